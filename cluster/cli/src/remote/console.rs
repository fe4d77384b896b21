//! The log of a VM as it grows, and its serial console.

use std::time::Duration;

use blixard_api::client::{ByteStream, ClientError, LogsQuery, Stream};
use blixard_api::endpoint;
use blixard_workflow::wait::VmRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::error::CliError;
use crate::exit::ended;
use crate::output::screen::Screen;
use crate::output::terminal::DetachKeys;

/// Pause before a log stream that ended before its VM is opened again.
const AGAIN: Duration = Duration::from_millis(200);
/// Longest time to wait for a VM to start before its console is opened.
const BEGIN_TIME: Duration = Duration::from_secs(3600);

/// How an attached console ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsoleEnd {
    /// The VM closed it.
    Closed,
    /// The user typed the detach keys.
    Detached,
}

/// The same as [`follow`]. With `interactive`, connects standard input to the console instead.
pub async fn follow_any(vm: VmRef<'_>, interactive: bool, raw: bool) -> Result<(), CliError> {
    if !interactive {
        return follow(vm, raw).await;
    }
    match open_early(vm).await? {
        Some(stream) => attach(stream, false).await.map(|_closed| ()),
        None => Ok(()),
    }
}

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

/// Copies bytes both ways until the VM closes the console or, with `keys`, the user detaches.
pub async fn attach(stream: Stream, keys: bool) -> Result<ConsoleEnd, CliError> {
    let (mut read, mut write) = tokio::io::split(stream);
    let typing = async {
        let (mut input, mut buffer, mut detach) = (tokio::io::stdin(), vec![0; 4096], DetachKeys::default());
        loop {
            let length = input.read(&mut buffer).await.unwrap_or(0);
            let typed = buffer.get(..length).unwrap_or_default();
            let (bytes, left) = if keys { detach.feed(typed) } else { (typed.to_vec(), false) };
            let sent = async {
                write.write_all(&bytes).await?;
                write.flush().await
            };
            if sent.await.is_err() || length == 0 {
                // Keep showing the VM's output.
                return std::future::pending().await;
            }
            if left {
                return ConsoleEnd::Detached;
            }
        }
    };
    let showing = async {
        let (mut out, mut buffer) = (tokio::io::stdout(), vec![0; 16 << 10]);
        loop {
            // A broken connection counts as the end of the console.
            let length = read.read(&mut buffer).await.unwrap_or(0);
            if length == 0 {
                return Ok(ConsoleEnd::Closed);
            }
            out.write_all(buffer.get(..length).unwrap_or_default()).await.map_err(CliError::Output)?;
            out.flush().await.map_err(CliError::Output)?;
        }
    };
    tokio::select! {
        end = typing => Ok(end),
        end = showing => end,
    }
}

/// Opens the console as soon as the VM has one. Returns `None` if the VM has already ended.
pub async fn open_early(vm: VmRef<'_>) -> Result<Option<Stream>, CliError> {
    let began = ["starting", "running", "stopping", "stopped", "failed"];
    let view = vm.wait(&began, Some(BEGIN_TIME)).await?;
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
