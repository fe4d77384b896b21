//! The log of a VM as it grows, and its serial console.

use std::time::Duration;

use blixard_api::client::{ByteStream, ClientError, LogsQuery, Stream};
use blixard_api::endpoint;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::output::OutputStream;
use blixard_workflow::wait::VmRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::pump::{self, PumpError, Viewer};
use crate::error::CliError;
use crate::exit::ended;
use crate::output::screen::Screen;

/// Pause before a log stream that ended before its VM is opened again.
const AGAIN: Duration = Duration::from_millis(200);
/// Longest time to wait for a VM to start before its console is opened.
const BEGIN_TIME: Duration = Duration::from_secs(3600);
/// Phases in which a VM has a console, or no longer has one.
pub const BEGUN: [&str; 5] = ["starting", "running", "stopping", "stopped", "failed"];

/// Shows the log of a VM until the VM has ended.
pub async fn follow(vm: VmRef<'_>, raw: bool) -> Result<(), CliError> {
    let mut screen = Screen::new(raw);
    let followed = follow_on(vm, &mut screen).await;
    leave(&mut screen).await?;
    followed
}

/// Follows the log. If the stream breaks, reopens it and continues where it broke.
async fn follow_on(vm: VmRef<'_>, screen: &mut Screen) -> Result<(), CliError> {
    let mut shown = 0;
    let query = LogsQuery { follow: true, ..LogsQuery::default() };
    loop {
        let result = match vm.client.logs(vm.project, vm.name, &query).await {
            Ok(stream) => {
                let (bytes, result) = copy(stream, shown, screen).await;
                shown = shown.max(bytes);
                result
            }
            Err(error) => Err(error.into()),
        };
        match result {
            // The log does not exist before the VM has started.
            Err(CliError::Client(error)) if matches!(error.status(), Some(404 | 409)) => {}
            Err(CliError::Client(error)) if !error.retryable() => return Err(error.into()),
            Err(error @ CliError::Output(_)) => return Err(error),
            _ => {}
        }
        if ended(&vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?) {
            return Ok(());
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Resets the terminal's colours.
pub async fn leave(screen: &mut Screen) -> Result<(), CliError> {
    let mut out = tokio::io::stdout();
    out.write_all(screen.end()).await.map_err(CliError::Output)?;
    out.flush().await.map_err(CliError::Output)
}

/// Writes a stream to standard output, without its first `skip` bytes. Returns the length of the whole
/// stream.
pub async fn copy(mut stream: ByteStream, skip: usize, screen: &mut Screen) -> (usize, Result<(), CliError>) {
    let mut out = tokio::io::stdout();
    let mut seen = 0;
    loop {
        let bytes = match stream.next().await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return (seen, Ok(())),
            Err(error) => return (seen, Err(error.into())),
        };
        let fresh = bytes.get(skip.saturating_sub(seen)..).unwrap_or_default();
        seen += bytes.len();
        let fresh = screen.show(fresh);
        let written = async {
            out.write_all(&fresh).await?;
            out.flush().await
        };
        if let Err(error) = written.await {
            return (seen, Err(CliError::Output(error)));
        }
    }
}

/// Sends the input among `frames` to the console, and shows its output until the VM closes it.
pub async fn relay(
    stream: Stream,
    frames: &mut mpsc::Receiver<Frame>,
    viewer: &mut impl Viewer,
) -> Result<(), PumpError> {
    let (mut read, mut write) = tokio::io::split(stream);
    let typing = async {
        while let Some(frame) = frames.recv().await {
            // A console has no size and no end of input. If it is closed, its output ends too.
            if let Frame::Stdin(bytes) = frame {
                pump::show(&mut write, &bytes).await.ok();
            }
        }
        std::future::pending().await
    };
    let showing = async {
        let mut buffer = vec![0; 16 << 10];
        // A broken connection counts as the end of the console.
        while let Ok(length @ 1..) = read.read(&mut buffer).await {
            viewer.show(OutputStream::Stdout, buffer.get(..length).unwrap_or_default()).await?;
        }
        Ok(())
    };
    tokio::select! {
        never = typing => never,
        end = showing => end,
    }
}

/// Opens the console as soon as the VM has one. Returns `None` if the VM has already ended.
pub async fn open_early(vm: VmRef<'_>) -> Result<Option<Stream>, CliError> {
    let view = vm.wait(&BEGUN, Some(BEGIN_TIME)).await?;
    if ended(&view) {
        return Ok(None);
    }
    match vm.client.console(vm.project, vm.name).await {
        Ok(stream) => Ok(Some(stream)),
        Err(error @ ClientError::Refused(_)) => {
            // The VM may have ended in between.
            let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
            if ended(&view) { Ok(None) } else { Err(error.into()) }
        }
        Err(error) => Err(error.into()),
    }
}
