//! `stop`, `start`, `restart`, `rm`, `wait`: work on several VMs at once, with results in the order of the
//! command line.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::removal::KeepDisk;
use blixard_api::standby::StandbyState;
use blixard_api::vm::{StartVm, StopVm, VmView};
use blixard_workflow::wait::{DONE_TIME, VmRef};
use clap::{Args, ValueEnum};

use crate::error::{CliError, code};
use crate::exit::{ended, exit_code, failed};
use crate::options::vm::VmArgs;
use crate::options::wait::{StartWait, WaitOptions};
use crate::output::{standby, terminal};
use crate::remote::context::Context;
use crate::remote::lifecycle::{
    AUTO_REMOVE_TIME, LONG_GRACE, await_auto_removal, each, each_awaited, started,
};
use crate::units;

/// Options of `stop`.
#[derive(Debug, Args)]
pub struct StopOptions {
    /// Seconds that the guest gets to shut down before the VM is killed (0: kill it at once) [default: its
    /// --stop-timeout, or 10]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    pub time: Option<u32>,
    #[command(flatten)]
    pub waiting: WaitOptions,
    #[command(flatten)]
    pub vms: VmArgs,
}

/// Options of `restart`.
#[derive(Debug, Args)]
pub struct RestartOptions {
    /// Seconds that the guest gets to shut down before the VM is killed (0: kill it at once) [default: its
    /// --stop-timeout, or 10]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    pub time: Option<u32>,
    /// What to wait for before returning
    ///
    /// `ready` fails if another command stops or removes the VM first.
    #[arg(long, value_enum, value_name = "MOMENT", default_value = "ready")]
    pub wait: StartWait,
    /// Longest time to wait for that [default: as long as the VM makes progress]
    ///
    /// The time to shut down is added to it.
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub vms: VmArgs,
}

/// Options of `start`.
#[derive(Debug, Args)]
pub struct StartOptions {
    /// Boot without the workload, to repair the VM with `exec`; ends with `stop`
    ///
    /// The health check does not run either.
    #[arg(long)]
    pub rescue: bool,
    /// Boot from the standby copy although it is behind; shows its age, and asks
    ///
    /// The VM's host must be down. What the copy lacks stays there, as a kept disk.
    #[arg(long)]
    pub from_standby: bool,
    /// With --from-standby: do not ask
    #[arg(short, long, requires = "from_standby")]
    pub yes: bool,
    /// What to wait for before returning
    ///
    /// `ready` fails if another command stops or removes the VM first.
    #[arg(long, value_enum, value_name = "MOMENT", default_value = "ready")]
    pub wait: StartWait,
    /// Longest time to wait for that [default: as long as the VM makes progress]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub vms: VmArgs,
}

/// Options of `rm`.
#[derive(Debug, Args)]
pub struct RemoveOptions {
    /// Remove VMs even if they are running
    #[arg(short, long)]
    pub force: bool,
    /// With --force: keep their disks until `blixard volume rm`; they count for the quota
    #[arg(long, requires = "force")]
    pub keep_disk: bool,
    /// Delete their anonymous volumes too; otherwise a disk that has one is kept
    #[arg(short, long, conflicts_with = "keep_disk")]
    pub volumes: bool,
    #[command(flatten)]
    pub waiting: WaitOptions,
    #[command(flatten)]
    pub vms: VmArgs,
}

/// Options of `wait`.
#[derive(Debug, Args)]
pub struct WaitForOptions {
    /// What to wait for
    ///
    /// `stopped` prints the exit codes of the workloads. `healthy` fails if the VM has no health check.
    #[arg(long = "for", value_enum, value_name = "MOMENT", default_value = "stopped")]
    pub target: WaitTarget,
    /// Longest time to wait [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub vms: VmArgs,
}

/// A state of a VM that can be waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WaitTarget {
    /// The guest accepts `exec` and has its secrets
    #[value(aliases = ["condition=ready", "condition=Ready"])]
    Ready,
    /// Its health check has succeeded
    Healthy,
    /// Its vCPUs stand still
    Paused,
    /// Its memory is on disk after `suspend`
    Suspended,
    /// It sleeps because it was idle
    Asleep,
    /// It has ended
    Stopped,
    /// It is removed
    #[value(alias = "delete")]
    Gone,
}

/// `stop`.
pub async fn stop(context: &Context, options: &StopOptions) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| ask_to_stop(vm, options.time).await;
    let wait =
        async |vm: VmRef<'_>, view: &VmView| stopped(context, vm, view, &options.waiting, options.time).await;
    each_awaited(context, "stopping", &options.vms.vms, ask, wait).await
}

/// Asks a VM to stop. Without `seconds`, it gets its own time to shut down.
pub async fn ask_to_stop(vm: VmRef<'_>, seconds: Option<u32>) -> Result<VmView, CliError> {
    let request = StopVm { grace_ms: seconds.map(units::seconds_in_ms) };
    Ok(vm.client.call(endpoint::StopVm.at((vm.project, vm.name)).json(&request)).await?)
}

/// Waits for the effect of [`ask_to_stop`], which has returned `view`.
pub async fn stopped(
    context: &Context,
    vm: VmRef<'_>,
    view: &VmView,
    waiting: &WaitOptions,
    seconds: Option<u32>,
) -> Result<(), CliError> {
    if waiting.no_wait {
        return Ok(());
    }
    let mut last = None;
    // A fork that has not started stays suspended.
    if !ended(view) && view.start > 0 {
        let time = waiting.timeout.unwrap_or(DONE_TIME) + grace(view, seconds);
        last = Some(vm.wait(&["stopped", "failed"], Some(time)).await?);
    }
    let view = last.as_ref().unwrap_or(view);
    await_auto_removal(context, view, waiting.timeout.unwrap_or(AUTO_REMOVE_TIME)).await;
    Ok(())
}

fn grace(view: &VmView, seconds: Option<u32>) -> Duration {
    Duration::from_millis(view.spec.grace_ms(seconds.map(units::seconds_in_ms)))
}

/// `start`.
pub async fn start(context: &Context, options: &StartOptions) -> Result<u8, CliError> {
    if options.from_standby && !agrees_to_copies(context, options).await? {
        return Ok(code::ERROR);
    }
    let ask = async |vm: VmRef<'_>| {
        Ok(if options.from_standby {
            let request = StartVm { from_standby: true, rescue: options.rescue, stay: false };
            vm.client.call(endpoint::StartVm.at((vm.project, vm.name)).json(&request)).await?
        } else if options.rescue {
            vm.client.rescue_vm(vm.project, vm.name).await?
        } else {
            vm.client.call(endpoint::StartVm.at((vm.project, vm.name))).await?
        })
    };
    let wait = async |vm: VmRef<'_>, _: &VmView| started(context, vm, options.wait, options.timeout).await;
    each_awaited(context, "starting", &options.vms.vms, ask, wait).await
}

/// Shows the age of each copy that is behind, and asks once. The node refuses what cannot start from a copy.
async fn agrees_to_copies(context: &Context, options: &StartOptions) -> Result<bool, CliError> {
    let mut is_lossy = false;
    for name in &options.vms.vms {
        let view = context.client.call(endpoint::GetVm.at((&context.project, name))).await?;
        let Some(copy) = view.standby.as_deref() else { continue };
        if copy.state == StandbyState::Behind && copy.usable {
            context.output.note(&standby::question(&view.name, copy, units::now_ms()));
        }
        // A current copy may fall behind before the request.
        is_lossy |= copy.usable;
    }
    let question = "Start without the later writes?";
    Ok(!is_lossy || options.yes || terminal::confirm(question, "add --yes if you agree")?)
}

/// `restart`.
pub async fn restart(context: &Context, options: &RestartOptions) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| ask_to_restart(vm, options.time).await;
    let wait = async |vm: VmRef<'_>, view: &VmView| {
        restarted(context, vm, view, options.wait, options.timeout, options.time).await
    };
    each_awaited(context, "restarting", &options.vms.vms, ask, wait).await
}

/// Asks a VM to restart. Without `seconds`, it gets its own time to shut down.
pub async fn ask_to_restart(vm: VmRef<'_>, seconds: Option<u32>) -> Result<VmView, CliError> {
    let request = StopVm { grace_ms: seconds.map(units::seconds_in_ms) };
    Ok(vm.client.call(endpoint::RestartVm.at((vm.project, vm.name)).json(&request)).await?)
}

/// Waits for the effect of [`ask_to_restart`], which has returned `view`.
pub async fn restarted(
    context: &Context,
    vm: VmRef<'_>,
    view: &VmView,
    wait: StartWait,
    timeout: Option<Duration>,
    seconds: Option<u32>,
) -> Result<(), CliError> {
    let grace = grace(view, seconds);
    if wait == StartWait::Ready && timeout.is_none() && grace > LONG_GRACE {
        vm.wait_for_shutdown(grace).await?;
    }
    started(context, vm, wait, timeout.map(|time| time + grace)).await
}

/// `rm`.
pub async fn remove(context: &Context, options: &RemoveOptions) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| {
        let view = if options.keep_disk {
            vm.client.delete_vm_keeping_disk(vm.project, vm.name, KeepDisk::Stays).await?
        } else if options.volumes {
            vm.client
                .call(
                    endpoint::DeleteVm
                        .at((vm.project, vm.name))
                        .flag("force", options.force)
                        .flag("volumes", true),
                )
                .await?
        } else {
            vm.client.call(endpoint::DeleteVm.at((vm.project, vm.name)).flag("force", options.force)).await?
        };
        let has_copy = view.attachments.has_writable_copy() && view.forked_from.is_none();
        if (options.keep_disk || has_copy) && view.disk_is_volume {
            let (name, volume) = (&view.name, blixard_api::storage::disk_name(view.id));
            context.note(&format!("{name}: its disk stays as the volume {volume}"));
        } else if !options.keep_disk && has_copy {
            let name = &view.name;
            context
                .note(&format!("{name}: what it wrote to copied folders is kept (blixard volume ls --kept)"));
        }
        if let (Some(_), Some(node)) = (&view.unknown, &view.node) {
            context.note(&format!(
                "{}: it is removed when node {node} answers, or with that node: blixard node rm --force {node}",
                view.name
            ));
        }
        Ok(view)
    };
    let wait = async |vm: VmRef<'_>, view: &VmView| {
        if !options.waiting.no_wait {
            // Use the id: another VM may already have the name.
            let id = view.id.to_string();
            VmRef { name: &id, ..vm }.wait_gone(options.waiting.timeout.unwrap_or(DONE_TIME)).await?;
        }
        Ok(())
    };
    each_awaited(context, "removing", &options.vms.vms, ask, wait).await
}

/// The error for a VM that ended before it reached the state that was waited for.
fn never(view: &VmView, what: &str) -> CliError {
    let mut error = failed(view);
    if let (CliError::Vm { message, .. }, false) = (&mut error, view.phase == blixard_api::vm::Phase::Failed)
    {
        let how = blixard_workflow::exit::how_it_ended(view);
        *message = format!("VM {:?} has stopped, so it will not become {what}: {how}", view.name);
    }
    error
}

/// Waits for a state that a VM can only reach before it ends.
async fn reach(vm: VmRef<'_>, state: &str, time: Option<Duration>) -> Result<Option<String>, CliError> {
    let view = vm.wait(&[state, "stopped", "failed"], time).await?;
    if ended(&view) { Err(never(&view, state)) } else { Ok(None) }
}

/// `wait`: prints exit codes if it waits for VMs to stop.
pub async fn wait(context: &Context, options: &WaitForOptions) -> Result<u8, CliError> {
    let time = options.timeout;
    each(context, "waiting", &options.vms.vms, async |vm: VmRef<'_>| match options.target {
        WaitTarget::Ready => reach(vm, "ready", time).await,
        WaitTarget::Healthy => {
            let begin = std::time::Instant::now();
            let view = vm.wait(&["ready", "stopped", "failed"], time).await?;
            // A guest reports its health check before it reports that it is ready, so this one has none.
            if !ended(&view) && view.health.is_none() {
                return Err(CliError::Vm {
                    message: format!("VM {:?} has no health check", view.name),
                    suggestion: format!("blixard update --now --health-cmd LINE {}", view.name),
                    code: code::ERROR,
                });
            }
            let left = time.map(|time| time.saturating_sub(begin.elapsed()));
            let view = vm.wait(&["healthy", "stopped", "failed"], left).await?;
            if ended(&view) { Err(never(&view, "healthy")) } else { Ok(None) }
        }
        WaitTarget::Paused => reach(vm, "paused", time).await,
        WaitTarget::Suspended => reach(vm, "suspended", time).await,
        WaitTarget::Asleep => reach(vm, "asleep", time).await,
        WaitTarget::Stopped => {
            let view = vm.wait(&["stopped", "failed"], time).await?;
            context.note_lack_of_memory(&view);
            match exit_code(&view) {
                Ok(code) => Ok(Some(code.to_string())),
                Err(CliError::Own(error)) => Err(*error),
                Err(error) => Err(error),
            }
        }
        WaitTarget::Gone => {
            vm.wait_gone(time.unwrap_or(Duration::MAX)).await?;
            Ok(None)
        }
    })
    .await
}
