//! `run` in the foreground: the streams of the workload are those of this command, byte for byte.

use std::time::Duration;

use blixard_api::client::{ClientError, Wait};
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_vmm_api::guest::frame::Frame;
use blixard_workflow::wait::VmRef;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

use crate::error::{CliError, code};
use crate::local::signals::told_to_end;
use crate::output::terminal::RawMode;
use crate::remote::console;
use crate::remote::own_streams::{Shown, send_input, send_typed};
use crate::remote::workload::{End, Follower};

/// How often to check whether a VM whose workload has ended was started again.
const LOOK: Duration = Duration::from_secs(2);

/// How a command is connected to its VM. The fields are the options of `run` with these names.
#[derive(Clone, Copy)]
pub struct Foreground {
    pub tty: bool,
    pub interactive: bool,
    pub raw: bool,
    pub rm: bool,
}

/// What a command knows that has stayed with its workload.
pub struct Followed {
    /// The VM, if it was seen to end.
    pub last: Option<VmView>,
    /// Output came from a record with masked secrets.
    pub is_masked: bool,
}

/// Connects the workload until the VM has ended. Returns `None` if the user has detached.
pub async fn follow(
    vm: VmRef<'_>,
    options: Foreground,
    on_console: bool,
) -> Result<Option<Followed>, CliError> {
    let Foreground { tty, interactive, raw, .. } = options;
    let (raw, has_input) = (raw || tty, interactive || tty);
    let (mut follower, mut shown) = (Follower::default(), Shown::new(raw));
    let (send, mut frames) = mpsc::channel(1);
    let mut last = None;
    let followed = async {
        let mut end = End::Refused;
        if !on_console {
            end = follower.follow(vm, has_input, &mut frames, &mut shown).await?;
        }
        while let End::Exited(start) = end {
            last = end_of(vm, start).await?;
            if last.is_some() {
                break;
            }
            end = follower.follow(vm, has_input, &mut frames, &mut shown).await?;
        }
        match end {
            End::Exited(_) | End::Recorded => Ok(()),
            End::Unrecorded => console::follow(vm, raw).await,
            End::Refused if has_input => use_console(vm, &mut frames, &mut shown).await,
            End::Refused => {
                console::follow(vm, raw).await?;
                follower.note_masks(vm, &mut shown).await
            }
        }
    };
    let has_stayed = tokio::select! {
        followed = followed => followed.map(|()| true),
        left = provide_input(vm, options, send) => left.map(|()| false),
    };
    shown.end().await?;
    Ok(has_stayed?.then_some(Followed { last: last.or(follower.ended), is_masked: follower.is_masked }))
}

/// Returns when the user has detached.
async fn provide_input(
    vm: VmRef<'_>,
    options: Foreground,
    send: mpsc::Sender<Frame>,
) -> Result<(), CliError> {
    if options.tty {
        // Until then, Ctrl-C stops the VM.
        vm.wait(&console::BEGUN, None).await?;
        let _raw = RawMode::enter()?;
        tokio::select! {
            () = send_typed(send) => {}
            // `run` handles the other signals.
            _ = told_to_end([SignalKind::hangup()]) => {}
        }
    } else if options.interactive {
        send_input(send, None).await;
    } else {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// After a reboot of the guest, its console is opened again.
async fn use_console(
    vm: VmRef<'_>,
    frames: &mut mpsc::Receiver<Frame>,
    shown: &mut Shown,
) -> Result<(), CliError> {
    while let Some(stream) = console::open_early(vm).await? {
        let start = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?.start;
        console::relay(stream, frames, shown).await?;
        if end_of(vm, start).await?.is_some() {
            break;
        }
    }
    Ok(())
}

/// The error of a workload that has succeeded, but whose output was shown with masks. A script would
/// otherwise take that output for the real one.
pub fn masked_output() -> CliError {
    CliError::Vm {
        message: "the command has succeeded, but its output may differ from what it wrote".into(),
        suggestion: "run it again, and read its output without long pauses".into(),
        code: code::OWN,
    }
}

/// Waits until a VM whose workload has ended ends too. Returns `None` if the VM starts again instead.
async fn end_of(vm: VmRef<'_>, start: u64) -> Result<Option<VmView>, CliError> {
    loop {
        let wait = Wait { until: vec!["stopped".into(), "failed".into()], time: LOOK };
        match vm.client.wait_vm(vm.project, vm.name, &wait).await {
            Ok(view) => return Ok(Some(view)),
            Err(error) if error.status() == Some(408) => {}
            // A burst of starts can keep a node from replying. The read below has a longer timeout.
            Err(ClientError::NoAnswer { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        if vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?.start != start {
            return Ok(None);
        }
    }
}
