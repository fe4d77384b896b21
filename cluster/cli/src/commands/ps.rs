//! `ps` and `inspect`.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use blixard_api::expiry::ExpiryAction;
use blixard_api::health::HealthState;
use blixard_api::moves::Inactive;
use blixard_api::server::NO_MAJORITY;
use blixard_api::vm::{Phase, ReasonCode, VmView};
use blixard_api::watch::Change;
use blixard_api::{ProjectStr, endpoint};
use clap::Args;
use futures::{StreamExt, TryStreamExt};
use serde_json::json;

use crate::error::CliError;
use crate::options::filter::{Filters, VmKey, mentions, passes, vm_has};
use crate::output::results::{inspect_each, list};
use crate::output::{Format, Table, ports, standby};
use crate::remote::context::{Context, REQUESTS_AT_ONCE};
use crate::units::{self, now_ms, show_age, show_bytes};

const HEAD: [&str; 9] = ["NAME", "ID", "IMAGE", "PHASE", "NODE", "ADDRESS", "VCPUS", "MEMORY", "AGE"];
const WIDE: [&str; 13] = [
    "NAME", "ID", "IMAGE", "PHASE", "NODE", "ADDRESS", "VCPUS", "MEMORY", "AGE", "USED", "DISK", "KERNEL",
    "REASON",
];
/// Characters of an id that a table shows: the timestamp and the first random ones. The API accepts them as
/// the id.
const SHORT_ID: usize = 13;
/// Longest wait for the health of the node, which only adds a warning.
const HEALTH_TIME: Duration = Duration::from_secs(1);

/// Options of `ps`.
#[derive(Debug, Args)]
pub struct PsOptions {
    /// Include stopped VMs
    #[arg(short, long)]
    pub all: bool,
    /// Show only VMs with this label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = units::parse_label)]
    pub label: Vec<(String, String)>,
    /// Show only VMs with this value: name, status, label, node, image, health or id
    ///
    /// Several values of one key mean any of them, different keys must all match, and `!=` excludes a value.
    /// A comma separates filters: `status=running,node!=a`.
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub filter: Vec<Filters<VmKey>>,
    /// Sort by this column; `-` in front of it reverses the order
    ///
    /// The columns are `name`, `created`, `memory`, `vcpus`, `disk`, `status`, `node` and `image`. The order
    /// is from A to Z, or begins with the newest or largest.
    #[arg(long, value_name = "COLUMN", default_value = "name", allow_hyphen_values = true)]
    pub sort: Order,
    /// Include the VMs of all projects
    #[arg(short = 'A', long)]
    pub all_projects: bool,
    /// Keep running and print each change
    ///
    /// With `-o json` it prints one value per line.
    #[arg(short, long)]
    pub watch: bool,
}

/// The order of a list of VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Order {
    column: Column,
    reverse: bool,
}

/// A column by which VMs can be sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Column {
    Name,
    Created,
    Memory,
    Vcpus,
    Disk,
    Status,
    Node,
    Image,
}

/// The columns with their names. The first name of each is the usual one.
const COLUMNS: [(&str, Column); 11] = [
    ("name", Column::Name),
    ("created", Column::Created),
    ("memory", Column::Memory),
    ("vcpus", Column::Vcpus),
    ("disk", Column::Disk),
    ("status", Column::Status),
    ("node", Column::Node),
    ("image", Column::Image),
    ("age", Column::Created),
    ("cpus", Column::Vcpus),
    ("phase", Column::Status),
];

impl FromStr for Order {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, reverse) = text.strip_prefix('-').map_or((text, false), |name| (name, true));
        let found = COLUMNS.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        let (_, column) =
            found.ok_or("name, created, memory, vcpus, disk, status, node and image are allowed")?;
        Ok(Self { column, reverse })
    }
}

impl Order {
    /// Sorts by name, or from the newest, the largest or the first letter on.
    fn sort(self, views: &mut [VmView]) {
        views.sort_by(|a, b| {
            let order = match self.column {
                Column::Name => a.name.cmp(&b.name),
                Column::Created => b.created_at_ms.cmp(&a.created_at_ms),
                Column::Memory => b.present_spec().memory_mib.cmp(&a.present_spec().memory_mib),
                Column::Vcpus => b.present_spec().vcpus.cmp(&a.present_spec().vcpus),
                Column::Disk => b.spec.disk_mib.cmp(&a.spec.disk_mib),
                Column::Status => (a.unknown.is_some(), a.phase).cmp(&(b.unknown.is_some(), b.phase)),
                Column::Node => a.node.cmp(&b.node),
                Column::Image => a.present_spec().image.cmp(&b.present_spec().image),
            };
            let order = if self.reverse { order.reverse() } else { order };
            order.then_with(|| a.name.cmp(&b.name))
        });
    }
}

impl PsOptions {
    /// Whether a VM is shown. A filter for the status also shows stopped VMs.
    fn shows(&self, view: &VmView) -> bool {
        let any_phase = self.all || mentions(&self.filter, VmKey::Status);
        (any_phase || view.phase != Phase::Stopped) && self.wants(view)
    }

    /// Whether a VM passes the filters.
    fn wants(&self, view: &VmView) -> bool {
        has_labels(view, &self.label) && passes(&self.filter, |key, value| vm_has(view, key, value))
    }
}

/// `ps`: lists VMs, and with `-w` each change after that.
pub async fn ps(context: &Context, options: &PsOptions) -> Result<u8, CliError> {
    let (mut views, revision) = read(context, options).await?;
    views.retain(|view| options.shows(view));
    options.sort.sort(&mut views);
    let output = context.output;
    if options.watch && output.structured() {
        for view in &views {
            output.event(view)?;
        }
    } else {
        show(context, &views, options.all_projects)?;
    }
    if options.watch {
        watch(context, revision, options).await?;
    } else if is_table(context) {
        warn_without_majority(context).await;
    }
    Ok(0)
}

fn is_table(context: &Context) -> bool {
    !context.output.structured() && !context.output.names_only()
}

/// The list of such a node may lack VMs, even if it knows the state of all that it shows.
async fn warn_without_majority(context: &Context) {
    if let Ok(Ok(health)) =
        tokio::time::timeout(HEALTH_TIME, context.client.call(endpoint::GetHealth.at([]))).await
        && health.lacks_majority
    {
        context.note(&format!("Warning: {NO_MAJORITY}, so this list may be out of date."));
    }
}

/// Prints a list of VMs in the format of the command.
pub fn show(context: &Context, views: &[VmView], has_projects: bool) -> Result<(), CliError> {
    list(
        context.output,
        views,
        |view| name_or_id(context, view),
        |wide| table(views, wide, has_projects, now_ms()),
    )?;
    let unknown = views.iter().filter(|_| is_table(context)).filter_map(|view| view.unknown.as_ref());
    let causes: BTreeSet<_> = unknown.map(|it| (&it.reason, &it.waits_for)).collect();
    for (reason, waits_for) in causes {
        context.note(&format!("VMs are unknown, because {reason}. They wait for {waits_for}."));
    }
    Ok(())
}

/// The VMs with the wanted labels, of the current project or of all, and the revision from which changes
/// follow.
async fn read(context: &Context, options: &PsOptions) -> Result<(Vec<VmView>, u64), CliError> {
    let labels = units::show_labels(&options.label);
    if !options.all_projects {
        let page = context.client.call(endpoint::ListVms.at([&context.project]).labelled(&labels)).await?;
        return Ok((page.items, page.revision));
    }
    let projects = context.client.call(endpoint::ListQuotas.at([])).await?;
    let with_vms = futures::stream::iter(projects.items.iter().filter(|of| of.used.vms > 0));
    let pages = with_vms.map(|of| context.client.call(endpoint::ListVms.at([&of.project]).labelled(&labels)));
    let views = pages.buffered(REQUESTS_AT_ONCE).map_ok(|page| page.items).try_concat().await?;
    Ok((views, projects.revision))
}

async fn watch(context: &Context, revision: u64, options: &PsOptions) -> Result<(), CliError> {
    let output = context.output;
    let is_wanted = |project: &ProjectStr| options.all_projects || project == context.project;
    let mut changes = context.client.watch(revision);
    loop {
        let event = changes.next().await?;
        match event.change {
            Change::Vm(view) if is_wanted(&view.project) && options.wants(&view) => {
                if output.structured() {
                    output.event(&view)?;
                } else if output.names_only() {
                    output.line(&name_or_id(context, &view))?;
                } else {
                    let text = table(&[*view], output.wide(), options.all_projects, now_ms());
                    output.text(text.split_once('\n').map_or("", |(_, row)| row))?;
                }
            }
            Change::VmGone { project, name, id } if is_wanted(&project) => {
                if output.structured() {
                    output.event(&json!({ "gone": { "project": project, "name": name, "id": id } }))?;
                } else if !output.names_only() {
                    output.line(&format!("{name} gone"))?;
                }
            }
            _ => {}
        }
    }
}

fn has_labels(view: &VmView, labels: &[(String, String)]) -> bool {
    labels.iter().all(|(k, v)| view.spec.labels.get(k) == Some(v))
}

fn name_or_id(context: &Context, view: &VmView) -> String {
    if context.output.format == Format::Name { view.name.clone() } else { view.id.to_string() }
}

/// The table that `ps` prints, with the projects of the VMs if `has_projects`.
fn table(views: &[VmView], wide: bool, has_projects: bool, now_ms: u64) -> String {
    let mut head = if wide { WIDE.to_vec() } else { HEAD.to_vec() };
    if has_projects {
        head.insert(0, "PROJECT");
    }
    let has_expiries = wide && views.iter().any(|view| view.spec.expiry.is_some());
    if has_expiries {
        head.push("EXPIRES");
    }
    let has_standbys = views.iter().any(|view| view.standby.is_some());
    if has_standbys {
        head.push("STANDBY");
    }
    let has_ports = views.iter().any(|view| !view.attachments.ports.is_empty());
    if has_ports {
        head.push("PORTS");
    }
    let mut table = Table::new(&head);
    for view in views {
        let (id, spec) = (view.id.to_string(), view.present_spec());
        let addresses = view.addresses.iter().map(ToString::to_string);
        let mut row = vec![
            view.name.clone(),
            if wide { id } else { id.chars().take(SHORT_ID).collect() },
            spec.image.clone(),
            status(view, now_ms),
            view.node.clone().unwrap_or_default(),
            if wide { addresses.collect::<Vec<_>>().join(",") } else { addresses.take(1).collect() },
            spec.vcpus.to_string(),
            show_bytes(u64::from(spec.memory_mib) << 20),
            show_age(now_ms.saturating_sub(view.created_at_ms)),
        ];
        if wide {
            row.push(view.memory_bytes.map(show_bytes).unwrap_or_default());
            row.push(show_bytes(spec.disk_mib.saturating_mul(1 << 20)));
            row.push(spec.kernel.clone().unwrap_or_else(|| "default".into()));
            row.push(view.reason.clone().unwrap_or_default());
        }
        if has_expiries {
            row.push(expires(view, now_ms));
        }
        if has_standbys {
            row.push(standby::cell(view.standby.as_deref(), now_ms));
        }
        if has_ports {
            row.push(ports::show(&view.attachments.ports));
        }
        if has_projects {
            row.insert(0, view.project.to_string());
        }
        table.row(row);
    }
    table.render()
}

/// When a VM expires, and what happens then.
fn expires(view: &VmView, now_ms: u64) -> String {
    let (Some(expiry), Some(at_ms)) = (view.spec.expiry, view.expires_at_ms) else { return String::new() };
    let action = if expiry.action == ExpiryAction::Suspend { " (suspend)" } else { "" };
    format!("in {}{action}", show_age(at_ms.saturating_sub(now_ms)))
}

/// The phase and, if there is a health check, the health, in the style of docker.
fn status(view: &VmView, now_ms: u64) -> String {
    if let Some(unknown) = &view.unknown {
        let age = unknown.since_ms.map(|ms| format!(" (for {})", show_age(now_ms.saturating_sub(ms))));
        return format!("unknown{}", age.unwrap_or_default());
    }
    if let Some(migration) = &view.migration {
        return format!("{} (moving to {})", view.phase, migration.to);
    }
    match view.health.as_ref().map(|health| health.state) {
        _ if view.inactive == Some(Inactive::Suspended) && view.phase == Phase::Running => {
            format!("{} (suspending)", view.phase)
        }
        // No health check runs meanwhile.
        _ if view.inactive.is_some() => view.phase.to_string(),
        _ if view.asleep => format!("{} (sleeping)", view.phase),
        _ if view.moving.is_some() => format!("{} (disk moving)", view.phase),
        None if view.is_unstarted() => format!("{} (created)", view.phase),
        None if view.has_reason(ReasonCode::OutOfMemory) => format!("{} (out of memory)", view.phase),
        None if view.rescue => format!("{} (rescue)", view.phase),
        None => view.phase.to_string(),
        Some(HealthState::Starting) => format!("{} (health: starting)", view.phase),
        Some(state) => format!("{} ({state})", view.phase),
    }
}

/// `inspect`: all details of VMs, as an array.
pub async fn inspect(context: &Context, names: &[String]) -> Result<u8, CliError> {
    let get =
        async |name: String| Ok(context.client.call(endpoint::GetVm.at((&context.project, &name))).await?);
    inspect_each(context.output, names, get).await
}

#[cfg(test)]
mod tests {
    use super::*;

    pub fn view(name: &str) -> VmView {
        serde_json::from_value(json!({
            "id": "01ARZ3NDEKTSV4RRFFQ69G5FAV", "name": name, "project": "default",
            "spec": { "image": "busybox" }, "generation": 1, "created_at_ms": 1_000_000, "desired": "running",
            "phase": "running", "node": "n1", "epoch": 1, "start": 1, "image_digest": "sha256:00",
            "addresses": ["10.88.0.2", "fd00::2"], "memory_bytes": 50_000_000, "reason": "fine"
        }))
        .unwrap()
    }

    #[test]
    fn the_table_shows_what_a_user_looks_for_first() {
        assert_eq!(
            table(&[view("web")], false, false, 1_090_000),
            "NAME   ID              IMAGE     PHASE     NODE   ADDRESS     VCPUS   MEMORY    AGE\n\
             web    01ARZ3NDEKTSV   busybox   running   n1     10.88.0.2   1       256 MiB   90s\n"
        );
    }

    #[test]
    fn published_ports_are_shown_if_a_vm_has_some() {
        let mut web = view("web");
        web.attachments.ports = vec!["8080:80".parse().unwrap()];
        let text = table(&[web, view("db")], false, false, 1_090_000);
        let ends: Vec<&str> =
            text.lines().filter_map(|line| line.split("  ").last()).map(str::trim).collect();
        assert_eq!(ends, ["PORTS", "8080->80/tcp", "-"]);
    }

    #[test]
    fn standby_copies_are_shown_if_a_vm_has_one() {
        let copy =
            json!({ "node": "n2", "bound_ms": 5000, "state": "current", "usable": true, "age_ms": 400 });
        let db = VmView { standby: serde_json::from_value(copy).unwrap(), ..view("db") };
        let text = table(&[db, view("web")], false, false, 1_090_000);
        let ends: Vec<&str> =
            text.lines().filter_map(|line| line.split("  ").last()).map(str::trim).collect();
        assert_eq!(ends, ["STANDBY", "n2 (0.4s)", "-"]);
    }

    #[test]
    fn the_phase_is_shown_with_the_health() {
        let mut vm = view("web");
        for (health, shown) in [
            ("healthy", "running (healthy)"),
            ("unhealthy", "running (unhealthy)"),
            ("starting", "running (health: starting)"),
        ] {
            vm.health = Some(serde_json::from_value(json!({ "state": health })).unwrap());
            assert_eq!(status(&vm, 0), shown);
        }
    }

    #[test]
    fn the_wide_table_shows_all_addresses_and_the_reason() {
        let text = table(&[view("web")], true, false, 1_090_000);
        for part in ["01ARZ3NDEKTSV4RRFFQ69G5FAV", "10.88.0.2,fd00::2", "47.6 MiB", "1 GiB", "fine"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn lists_begin_with_the_newest_or_largest_and_a_minus_reverses_them() {
        let mut views = ["a", "b", "c"].map(view);
        (views[1].spec.memory_mib, views[2].created_at_ms) = (512, 2_000_000);
        for (order, names) in
            [("name", "abc"), ("-name", "cba"), ("created", "cab"), ("memory", "bac"), ("-memory", "acb")]
        {
            order.parse::<Order>().unwrap().sort(&mut views);
            assert_eq!(views.iter().map(|view| view.name.as_str()).collect::<String>(), names, "{order}");
        }
        assert!("colour".parse::<Order>().unwrap_err().contains("created"));
    }

    #[test]
    fn only_vms_with_the_requested_labels_are_shown() {
        let mut vm = view("web");
        vm.spec.labels.insert("a".into(), "b".into());
        assert!(has_labels(&vm, &[]) && has_labels(&vm, &[("a".into(), "b".into())]));
        assert!(!has_labels(&vm, &[("a".into(), "c".into())]));
    }
}
