//! `stats`: what VMs use, as often as it changes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::IsTerminal;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::endpoint;
use blixard_api::stats::{StatsList, VmStats};
use clap::Args;
use tokio::time::{Instant, sleep_until};

use crate::error::CliError;
use crate::output::results::list;
use crate::output::{Table, printable};
use crate::rates::{self, VmUse, show_pair, show_percent};
use crate::remote::context::Context;
use crate::units::show_bytes;

/// Time between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Time from the start of the first look to the second one: enough for rates, and short for scripts.
const SHORT_LOOK: Duration = Duration::from_millis(50);
/// Shortest time between two readings from which `--no-stream` computes rates, in microseconds. The kernel
/// counts processor time in steps of a few milliseconds.
const SPAN_US_MIN: u64 = 25_000;
/// How often `--no-stream` looks again while the readings are closer than that.
const LOOKS_MAX: usize = 10;
/// Shortest prefix of an id that names a VM.
const PREFIX_MIN: usize = 4;

/// Options of `stats`.
#[derive(Debug, Args)]
pub struct StatsOptions {
    /// Print the usage once and return
    #[arg(long)]
    pub no_stream: bool,
    /// Include the VMs of all projects
    #[arg(short = 'A', long)]
    pub all_projects: bool,
    /// Names, ids or unambiguous prefixes of ids [default: all VMs that run]
    #[arg(value_name = "VM")]
    pub vms: Vec<String>,
}

/// `stats`.
pub async fn stats(context: &Context, options: &StatsOptions) -> Result<u8, CliError> {
    let project = (!options.all_projects).then_some(context.project.borrowed());
    let look = async || {
        Ok::<_, CliError>(context.client.call(endpoint::GetStats.at([]).query("project", project)).await?)
    };
    let mut next = Instant::now() + SHORT_LOOK;
    // Processor time is the only rate in a table.
    let mut before = match context.output.structured() {
        true => look().await?,
        false => {
            context
                .client
                .call(endpoint::GetStats.at([]).flag("cpu_only", true).query("project", project))
                .await?
        }
    };
    check(context, &before, &options.vms).await?;
    warn(context, &before);
    if options.no_stream {
        let read_at: HashMap<VmId, u64> = before.vms.iter().map(|vm| (vm.id, vm.at_us)).collect();
        let has_rates =
            |vm: &VmStats| read_at.get(&vm.id).is_none_or(|at| at.abs_diff(vm.at_us) >= SPAN_US_MIN);
        let mut now = StatsList::default();
        for _ in 0..LOOKS_MAX {
            sleep_until(next).await;
            next = Instant::now() + SHORT_LOOK;
            now = look().await?;
            if now.vms.iter().all(has_rates) {
                break;
            }
        }
        let vms = selected(rates::vms(&before, &now), &options.vms);
        list(context.output, &vms, |vm| vm.stats.name.clone(), |wide| table(&vms, wide))?;
        return Ok(0);
    }
    let in_place = std::io::stdout().is_terminal() && !context.output.structured();
    let mut pause = SHORT_LOOK;
    loop {
        tokio::time::sleep(pause).await;
        let now = look().await?;
        print(context, &selected(rates::vms(&before, &now), &options.vms), in_place)?;
        (before, pause) = (now, LOOK);
    }
}

/// Checks that each named VM exists. One that does not run uses nothing and is not shown.
async fn check(context: &Context, list: &StatsList, names: &[String]) -> Result<(), CliError> {
    for (name, _) in names.iter().zip(named(list.vms.iter(), names)).filter(|(_, vms)| vms.is_empty()) {
        let view = context.client.call(endpoint::GetVm.at((&context.project, name))).await?;
        let state = if view.asleep { "asleep".to_owned() } else { view.phase.to_string() };
        context.output.note(&format!("{} is not running: it is {state}", view.name));
    }
    Ok(())
}

/// Says which nodes did not answer, so that their VMs are missing.
pub fn warn(context: &Context, list: &StatsList) {
    if !list.unanswered.is_empty() {
        let names = list.unanswered.join(", ");
        context
            .output
            .note(&printable(&format!("the list lacks the VMs of nodes that do not respond: {names}")));
    }
}

/// For each of `names`, the VMs that have this name or whose id begins with it.
fn named<'a>(vms: impl Iterator<Item = &'a VmStats>, names: &[String]) -> Vec<Vec<VmId>> {
    if names.is_empty() {
        return Vec::new();
    }
    let mut by_name: HashMap<&str, Vec<VmId>> = HashMap::new();
    let mut by_id: BTreeMap<String, VmId> = BTreeMap::new();
    for vm in vms {
        by_name.entry(vm.name.as_str()).or_default().push(vm.id);
        by_id.insert(vm.id.to_string(), vm.id);
    }
    let find = |name: &String| {
        let mut found = by_name.get(name.as_str()).cloned().unwrap_or_default();
        if name.len() >= PREFIX_MIN {
            let prefix = name.to_ascii_uppercase();
            let ids = by_id.range(prefix.clone()..).take_while(|(text, _)| text.starts_with(&prefix));
            found.extend(ids.map(|(_, id)| *id));
        }
        found
    };
    names.iter().map(find).collect()
}

fn selected(mut vms: Vec<VmUse>, names: &[String]) -> Vec<VmUse> {
    let wanted: HashSet<VmId> = named(vms.iter().map(|vm| &vm.stats), names).into_iter().flatten().collect();
    vms.retain(|vm| names.is_empty() || wanted.contains(&vm.stats.id));
    vms.sort_by(|a, b| (&a.stats.project, &a.stats.name).cmp(&(&b.stats.project, &b.stats.name)));
    vms
}

fn print(context: &Context, vms: &[VmUse], in_place: bool) -> Result<(), CliError> {
    let output = context.output;
    if output.structured() {
        return output.event(&vms);
    }
    if output.names_only() {
        return vms.iter().try_for_each(|vm| output.line(&vm.stats.name));
    }
    let text = table(vms, output.wide());
    if in_place {
        // Each line replaces the old one, and what is below is removed.
        let lines = text.lines().map(|line| format!("{line}\x1b[K\n")).collect::<String>();
        return output.text(&format!("\x1b[H{lines}\x1b[J"));
    }
    output.text(&text)
}

fn table(vms: &[VmUse], wide: bool) -> String {
    let mut head = vec!["NAME", "NODE", "CPU %", "MEM USAGE / LIMIT", "MEM %", "NET I/O", "BLOCK I/O"];
    if wide {
        head.extend(["HOST MEM", "DISK USAGE / SIZE", "PROJECT", "ID"]);
    }
    let mut table = Table::new(&head);
    for VmUse { stats, rates, memory_percent } in vms {
        let mut row = vec![
            stats.name.clone(),
            stats.node.clone(),
            show_percent(rates.cpu_percent),
            show_pair(stats.memory_used_bytes.or(stats.memory_bytes), Some(stats.memory_limit_bytes)),
            show_percent(*memory_percent),
            show_pair(stats.received_bytes, stats.sent_bytes),
            show_pair(stats.read_bytes, stats.written_bytes),
        ];
        if wide {
            row.extend([
                stats.memory_bytes.map(show_bytes).unwrap_or_default(),
                show_pair(stats.disk_used_bytes, Some(stats.disk_bytes)),
                stats.project.to_string(),
                stats.id.to_string(),
            ]);
        }
        table.row(row);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rates::tests::{list, vm};

    #[test]
    fn the_table_is_that_of_docker_stats_and_shows_only_named_vms() {
        let (before, now) =
            (vec![vm("web", 0, 0), vm("db", 0, 0)], vec![vm("web", 1_000_000, 123_000), vm("db", 1, 0)]);
        let used = rates::vms(&list(before), &list(now));
        assert_eq!(
            table(&selected(used.clone(), &["web".into()]), false),
            "NAME   NODE   CPU %   MEM USAGE / LIMIT   MEM %   NET I/O         BLOCK I/O\n\
             web    one    12.3%   64 MiB / 256 MiB    25.0%   120.1 KiB / -   120.1 KiB / 120.1 KiB\n"
        );
        let names: Vec<String> = selected(used, &[]).into_iter().map(|vm| vm.stats.name).collect();
        assert_eq!(names, ["db", "web"]);
    }

    #[test]
    fn a_prefix_of_an_id_names_a_vm_unless_it_is_too_short() {
        let with_id = |name, id: &str| VmStats { id: id.parse().unwrap(), ..vm(name, 0, 0) };
        let vms = [with_id("a", "01ARZ3NDEKTSV4RRFFQ69G5FAV"), with_id("b", "01ASZ3NDEKTSV4RRFFQ69G5FAV")];
        let names = ["01ar", "01A", "b", "nobody"].map(String::from);
        assert_eq!(named(vms.iter(), &names), [vec![vms[0].id], vec![], vec![vms[1].id], vec![]]);
    }
}
