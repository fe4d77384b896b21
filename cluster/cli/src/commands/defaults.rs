//! `defaults`: the sizes and the storage of VMs for which none are stated.

use blixard_api::sizes::{Defaults, Sizes};
use blixard_api::storage::{LOCAL, StorageDefaults};
use blixard_api::vm::VmSpec;
use blixard_manifest::sizes::COMPOSE_MEMORY_MIB;
use blixard_workflow::error::unless;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::error::CliError;
use crate::output::Table;
use crate::remote::context::Context;
use crate::units;

/// `defaults …`
#[derive(Debug, Subcommand)]
pub enum DefaultsCommand {
    /// Show the sizes and the storage that new VMs of the project (--project) get
    Show(DefaultsScope),
    /// Change default sizes or the default storage of the project (--project); `none` removes one
    ///
    /// VMs, jobs and volumes that exist keep their sizes and their storage.
    Set {
        #[command(flatten)]
        sizes: DefaultSizes,
        #[command(flatten)]
        scope: DefaultsScope,
    },
}

/// Whose defaults are meant.
#[derive(Debug, Args)]
pub struct DefaultsScope {
    /// Those of the cluster, which apply where a project has none
    #[arg(long)]
    cluster: bool,
}

/// A value, or `none`.
#[derive(Debug, Clone, Copy)]
struct Setting<T>(Option<T>);

/// Options of `defaults set`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct DefaultSizes {
    /// Number of vCPUs, 1 to 32
    #[arg(long, visible_alias = "cpus", value_name = "N", value_parser = vcpus)]
    vcpus: Option<Setting<u8>>,
    /// Memory, for example 2G
    #[arg(short, long, value_name = "SIZE", value_parser = |text: &str| setting(text, units::parse_mib_u32))]
    memory: Option<Setting<u32>>,
    /// Size with which disks and volumes begin before they grow, for example 10G
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| setting(text, units::parse_mib))]
    disk: Option<Setting<u64>>,
    /// Storage for new disks and volumes, or `local`; shared volumes are always local
    #[arg(long, value_name = "NAME", value_parser = |text: &str| setting(text, |name| Ok(name.to_owned())))]
    storage: Option<Setting<String>>,
    /// Standby copy for new volumes and for VMs that would wait for a lost host, for example 5s, or `off`
    #[arg(long, value_name = "TIME", value_parser = |text: &str| setting(text, units::parse_standby))]
    standby: Option<Setting<u64>>,
}

/// The result of both commands. The storage is absent if the user may not read it.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    sizes: Defaults,
    #[serde(skip_serializing_if = "Option::is_none")]
    storage: Option<StorageDefaults>,
}

fn setting<T>(text: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<Setting<T>, String> {
    (text != "none").then(|| read(text)).transpose().map(Setting)
}

fn vcpus(text: &str) -> Result<Setting<u8>, String> {
    setting(text, |text| text.parse().map_err(|_| "expected a number from 1 to 32, or none".to_owned()))
}

/// `defaults`.
pub async fn defaults(context: &Context, command: DefaultsCommand) -> Result<u8, CliError> {
    let (scope, wanted) = match command {
        DefaultsCommand::Show(scope) => (scope, None),
        DefaultsCommand::Set { sizes, scope } => (scope, Some(sizes)),
    };
    let (client, project) = (&context.client, (!scope.cluster).then_some(context.project.borrowed()));
    let storage = match wanted.as_ref().and_then(|wanted| wanted.storage.clone()) {
        Some(Setting(name)) => Some(client.set_default_storage(project, name).await?),
        // A policy may permit a change and no read.
        None => unless(403, client.default_storage(project).await)?,
    };
    let has_sizes = |it: &DefaultSizes| {
        it.vcpus.is_some() || it.memory.is_some() || it.disk.is_some() || it.standby.is_some()
    };
    let sizes = match wanted.filter(has_sizes) {
        None => client.defaults(project).await?,
        Some(sizes) => {
            let change = |before: Sizes| Sizes {
                vcpus: sizes.vcpus.map_or(before.vcpus, |new| new.0),
                memory_mib: sizes.memory.map_or(before.memory_mib, |new| new.0),
                disk_mib: sizes.disk.map_or(before.disk_mib, |new| new.0),
                standby_ms: sizes.standby.map_or(before.standby_ms, |new| new.0),
            };
            client.change_defaults(project, change).await?
        }
    };
    let shown = Shown { sizes, storage };
    if context.output.structured() {
        context.output.value(&shown)?;
    } else {
        table(&shown).lines().try_for_each(|line| context.output.line(line))?;
    }
    Ok(0)
}

fn table(Shown { sizes: defaults, storage }: &Shown) -> String {
    let mut table = Table::new(&["SIZE", "DEFAULT", "FROM"]);
    let mut row = |name: &str, built_in: String, show: fn(Sizes) -> Option<String>| {
        let origins =
            [("project", defaults.project), ("cluster", defaults.cluster), ("automatic", defaults.effective)];
        let found = origins.into_iter().find_map(|(origin, sizes)| Some((show(sizes)?, origin)));
        let (value, origin) = found.unwrap_or((built_in, "built in"));
        table.row(vec![name.to_owned(), value, origin.to_owned()]);
    };
    let VmSpec { vcpus, memory_mib, disk_mib, .. } = VmSpec::of_image("");
    let memory = format!("{memory_mib} MiB (compose: {COMPOSE_MEMORY_MIB} MiB)");
    row("vcpus", vcpus.to_string(), |sizes| Some(sizes.vcpus?.to_string()));
    row("memory", memory, |sizes| Some(format!("{} MiB", sizes.memory_mib?)));
    row("disk", format!("{disk_mib} MiB"), |sizes| Some(format!("{} MiB", sizes.disk_mib?)));
    if defaults.effective.standby_ms.is_some() {
        row("standby", String::new(), |sizes| {
            sizes.standby_ms.map(|ms| if ms == 0 { "off".to_owned() } else { units::show_age(ms) })
        });
    }
    if let Some(StorageDefaults { cluster, project, .. }) = storage {
        let origins = [("project", project), ("cluster", cluster)];
        let found = origins.into_iter().find_map(|(origin, name)| Some((name.as_deref()?, origin)));
        let (name, origin) = found.unwrap_or((LOCAL, "built in"));
        table.row(["storage", name, origin].map(str::to_owned).into());
    }
    table.render()
}
