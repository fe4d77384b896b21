//! `defaults`: the sizes of VMs for which none are stated.

use blixard_api::sizes::{Defaults, Sizes};
use blixard_api::vm::VmSpec;
use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::manifest::sizes::COMPOSE_MEMORY_MIB;
use crate::output::Table;
use crate::remote::context::Context;
use crate::units;

/// `defaults …`
#[derive(Debug, Subcommand)]
pub enum DefaultsCommand {
    /// Show the sizes that new VMs of the project (--project) get
    Show(DefaultsScope),
    /// Change default sizes of the project (--project); `none` removes one
    ///
    /// VMs, jobs and volumes that exist keep their sizes.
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

/// A size, or `none`.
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
}

fn setting<T>(text: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<Setting<T>, String> {
    (text != "none").then(|| read(text)).transpose().map(Setting)
}

fn vcpus(text: &str) -> Result<Setting<u8>, String> {
    setting(text, |text| text.parse().map_err(|_| "expected a number from 1 to 32, or none".to_owned()))
}

/// `defaults`.
pub async fn defaults(context: &Context, command: DefaultsCommand) -> Result<u8, CliError> {
    let project = |scope: DefaultsScope| (!scope.cluster).then_some(context.project.as_str());
    let defaults = match command {
        DefaultsCommand::Show(scope) => context.client.defaults(project(scope)).await?,
        DefaultsCommand::Set { sizes, scope } => {
            let change = |before: Sizes| Sizes {
                vcpus: sizes.vcpus.map_or(before.vcpus, |new| new.0),
                memory_mib: sizes.memory.map_or(before.memory_mib, |new| new.0),
                disk_mib: sizes.disk.map_or(before.disk_mib, |new| new.0),
            };
            context.client.change_defaults(project(scope), change).await?
        }
    };
    if context.output.structured() {
        context.output.value(&defaults)?;
    } else {
        table(&defaults).lines().try_for_each(|line| context.output.line(line))?;
    }
    Ok(0)
}

fn table(defaults: &Defaults) -> String {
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
    table.render()
}
