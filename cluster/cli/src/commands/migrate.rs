//! `migrate`: moves a VM to another node.

use blixard_api::endpoint;
use blixard_api::moves::{Migrate, MoveMethod, MoveOutline, MovePhase, MoveRestart, MoveSubject, MoveView};
use blixard_api::vm::Desired;
use clap::Args;

use crate::error::{CliError, code};
use crate::options::vm::parse_vm;
use crate::options::wait::StartWait;
use crate::output::Table;
use crate::output::results::{created, list};
use crate::remote::context::Context;
use crate::remote::lifecycle::started;
use crate::remote::moves::{self, activity, companions, manner, show_pause};
use crate::units::{self, now_ms, show_age, show_bytes};

/// Options of `migrate`.
#[derive(Debug, Args)]
pub struct MigrateOptions {
    /// Name, id or unambiguous prefix of an id
    #[arg(value_parser = parse_vm, required_unless_present = "list")]
    vm: Option<String>,
    /// The node that gets the VM [default: the best one that has room]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Stop running VMs, move them with their data, and start them again
    ///
    /// Without this, a running VM that cannot move live is refused.
    #[arg(long)]
    restart: bool,
    /// With --restart: seconds that the guests get to shut down [default: their --stop-timeout]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds, requires = "restart")]
    time: Option<u32>,
    /// Compare checksums of all memory and disks in the pause; this makes it much longer
    #[arg(long, conflicts_with = "restart")]
    verify: bool,
    /// Only print what would move, where and how
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    /// Return as soon as the cluster has accepted the request
    #[arg(short, long)]
    detach: bool,
    /// End the move of the VM; it stays where it was
    #[arg(long, conflicts_with_all = ["to", "restart", "verify", "dry_run", "detach"])]
    cancel: bool,
    /// List the unfinished and the newest ended moves of the project, or those of the VM
    #[arg(long, conflicts_with_all = ["to", "restart", "verify", "dry_run", "detach", "cancel"])]
    list: bool,
}

/// `migrate`.
pub async fn migrate(context: &Context, options: &MigrateOptions) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    let Some(name) = options.vm.as_deref().filter(|_| !options.list) else {
        return show_all(context, options.vm.as_deref()).await;
    };
    if options.cancel {
        return cancel(context, name).await;
    }
    let wanted = Migrate {
        restart: if options.restart { MoveRestart::Always } else { MoveRestart::Never },
        grace_ms: options.time.map(units::seconds_in_ms),
        verify: options.verify,
        ..moves::request(options.to.as_deref())?
    };
    if options.dry_run {
        let outline = client.call(endpoint::MigrateVm.at((project, name)).dry_run().json(&wanted)).await?;
        return created(context.output, &outline, &describe(name, &outline));
    }
    let mut moved = client.migrate(project, (MoveSubject::Vm, name), &wanted).await?;
    if !options.detach {
        moved = moves::watch(context, moved).await?;
        for vm in moved.vms.iter().filter(|_| moved.method == MoveMethod::Restart) {
            let view = client.call(endpoint::GetVm.at((project, vm))).await?;
            if view.desired == Desired::Running && view.inactive.is_none() {
                started(context, context.vm(vm), StartWait::Ready, None).await?;
            }
        }
    }
    created(context.output, &moved, &moved.name)
}

fn describe(name: &str, outline: &MoveOutline) -> String {
    let MoveOutline { from, to, vms, volumes, .. } = outline;
    let (how, size) = (manner(outline.method), show_bytes(outline.size_bytes));
    format!("{name} would move{how} from {from} to {to}{} (up to {size})", companions(name, vms, volumes))
}

async fn cancel(context: &Context, name: &str) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    let vm = client.call(endpoint::GetVm.at((project, name))).await?;
    let Some(migration) = &vm.migration else {
        return Err(CliError::Vm {
            message: format!("VM {:?} is not moving to another node", vm.name),
            suggestion: format!("blixard migrate -p {project} --list {}", vm.name),
            code: code::CONFLICT,
        });
    };
    created(
        context.output,
        &client.call(endpoint::CancelMove.at((project, &migration.id.to_string()))).await?,
        &vm.name,
    )
}

async fn show_all(context: &Context, of: Option<&str>) -> Result<u8, CliError> {
    let mut all = context.client.call(endpoint::ListMoves.at([&context.project])).await?.items;
    if let Some(vm) = of {
        let name = context.client.call(endpoint::GetVm.at((&context.project, vm))).await?.name;
        all.retain(|one| one.vms.contains(&name));
    }
    list(context.output, &all, |one| one.id.to_string(), |_| table(&all, now_ms()))?;
    Ok(0)
}

fn table(all: &[MoveView], now_ms: u64) -> String {
    let mut table =
        Table::new(&["NAME", "FROM", "TO", "METHOD", "CAUSE", "PHASE", "PAUSE", "AGE", "DETAILS"]);
    for one in all {
        let kind = if one.subject == MoveSubject::Volume { "volume:" } else { "" };
        let details = match one.phase {
            MovePhase::Copying => Some(activity(one)),
            _ => one.reason.clone().or_else(|| one.method_reason.clone()),
        };
        table.row(vec![
            format!("{kind}{}", one.name),
            one.from.clone(),
            one.to.clone(),
            one.method.to_string(),
            one.cause.to_string(),
            one.phase.to_string(),
            one.pause_us.map(show_pause).unwrap_or_default(),
            show_age(now_ms.saturating_sub(one.created_at_ms)),
            details.unwrap_or_default(),
        ]);
    }
    table.render()
}
