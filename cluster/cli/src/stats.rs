//! `stats`: what VMs use, as often as it changes.

use std::io::IsTerminal;
use std::time::Duration;

use blixard_api::stats::{StatsList, VmStats};
use clap::Args;

use crate::Context;
use crate::error::CliError;
use crate::output::{Table, printable};
use crate::results::list;
use crate::units::show_bytes;
use crate::usage::{self, VmUse, show_pair, show_percent};

/// Time between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Time between the two looks of `--no-stream`: enough for rates, and short for scripts.
const SHORT_LOOK: Duration = Duration::from_millis(50);
/// How often `--no-stream` looks again if the node has not read the counters again.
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
    let project = (!options.all_projects).then_some(context.project.as_str());
    let look = async || Ok::<_, CliError>(context.client.stats(project, None).await?);
    let mut before = look().await?;
    check(context, &before, &options.vms).await?;
    warn(context, &before);
    if options.no_stream {
        let mut now = StatsList::default();
        for _ in 0..LOOKS_MAX {
            tokio::time::sleep(SHORT_LOOK).await;
            now = look().await?;
            let is_newer =
                |vm: &VmStats| before.vms.iter().all(|old| old.id != vm.id || old.at_us != vm.at_us);
            if now.vms.iter().all(is_newer) {
                break;
            }
        }
        let vms = selected(usage::vms(&before, &now), &options.vms);
        list(context, &vms, |vm| vm.stats.name.clone(), |wide| table(&vms, wide))?;
        return Ok(0);
    }
    let in_place = std::io::stdout().is_terminal() && !context.output.structured();
    let mut pause = SHORT_LOOK;
    loop {
        tokio::time::sleep(pause).await;
        let now = look().await?;
        print(context, &selected(usage::vms(&before, &now), &options.vms), in_place)?;
        (before, pause) = (now, LOOK);
    }
}

/// Checks that each named VM exists. One that does not run uses nothing and is not shown.
async fn check(context: &Context, list: &StatsList, names: &[String]) -> Result<(), CliError> {
    for name in
        names.iter().filter(|name| !list.vms.iter().any(|vm| is_named(&vm.name, &vm.id.to_string(), name)))
    {
        let view = context.client.vm(&context.project, name).await?;
        context.output.note(&format!("{} is not running: it is {}", view.name, view.phase));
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

fn is_named(name: &str, id: &str, wanted: &str) -> bool {
    name == wanted || (wanted.len() >= PREFIX_MIN && id.starts_with(&wanted.to_ascii_uppercase()))
}

fn selected(mut vms: Vec<VmUse>, names: &[String]) -> Vec<VmUse> {
    vms.retain(|vm| {
        names.is_empty() || names.iter().any(|name| is_named(&vm.stats.name, &vm.stats.id.to_string(), name))
    });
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
                stats.project.clone(),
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
    use crate::usage::tests::{list, vm};

    #[test]
    fn the_table_is_that_of_docker_stats_and_shows_only_named_vms() {
        let (before, now) =
            (vec![vm("web", 0, 0), vm("db", 0, 0)], vec![vm("web", 1_000_000, 123_000), vm("db", 1, 0)]);
        let used = usage::vms(&list(before), &list(now));
        assert_eq!(
            table(&selected(used.clone(), &["web".into()]), false),
            "NAME   NODE   CPU %   MEM USAGE / LIMIT   MEM %   NET I/O         BLOCK I/O\n\
             web    one    12.3%   64 MiB / 256 MiB    25.0%   120.1 KiB / -   120.1 KiB / 120.1 KiB\n"
        );
        let names: Vec<String> = selected(used, &[]).into_iter().map(|vm| vm.stats.name).collect();
        assert_eq!(names, ["db", "web"]);
    }
}
