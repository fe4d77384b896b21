//! Runs the program of a hook.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};

use super::notice::Notice;
use super::{OUTPUT_MAX, Unsuccessful, text_of};

/// `PATH` of the program. It gets no variables of the node, which may contain tokens.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/run/current-system/sw/bin";

/// A program that runs. If it is dropped before its end, it is killed with all that it has started.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The id is absent once the program was reaped, so it cannot be that of another process.
        if let Some(group) = self.0.id().and_then(|id| i32::try_from(id).ok()) {
            killpg(Pid::from_raw(group), Signal::SIGKILL).ok();
        }
    }
}

/// Runs a program with the notice as its standard input. Exit code 0 is success, any other one a refusal.
pub(super) async fn run(command: &[String], notice: &Notice<'_>, json: &[u8]) -> Result<(), Unsuccessful> {
    let ended = run_to_end(command, notice, json).await;
    let (status, output) =
        ended.map_err(|error| Unsuccessful::Fails(format!("cannot run its program: {error}")))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Unsuccessful::Refuses(text_of(&output, format!("exit code {code}")))),
        None => Err(Unsuccessful::Fails(format!("its program was ended ({status})"))),
    }
}

/// Returns how the program ended, and the beginning of both of its outputs.
async fn run_to_end(
    command: &[String],
    notice: &Notice<'_>,
    json: &[u8],
) -> io::Result<(ExitStatus, Vec<u8>)> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let (reader, writer) = io::pipe()?;
    let mut reader = Receiver::from_owned_fd(OwnedFd::from(reader))?;
    let child = Command::new(program)
        .args(arguments)
        .env_clear()
        .env("PATH", PATH)
        .env("HOOK_EVENT", notice.event.to_string())
        .env("HOOK_PROJECT", notice.topic.place().0.as_str())
        .env("HOOK_NAME", notice.topic.place().1)
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    let mut running = Running(child);
    let (input, mut output) = (running.0.stdin.take(), Vec::new());
    let write = async {
        if let Some(mut input) = input {
            // A program does not have to read its input.
            input.write_all(json).await.ok();
        }
    };
    let read = async {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = reader.read(&mut buffer).await {
            output.extend(buffer.iter().take(count.min(OUTPUT_MAX.saturating_sub(output.len()))));
        }
    };
    let talk = async {
        tokio::join!(write, read);
        std::future::pending().await
    };
    // The end of the output is not awaited, because a process that the program left behind may keep it open.
    let status = tokio::select! {
        status = running.0.wait() => status?,
        never = talk => never,
    };
    let mut rest = [0; OUTPUT_MAX];
    let count = nix::unistd::read(&reader, &mut rest).unwrap_or(0);
    output.extend(rest.iter().take(count));
    Ok((status, output))
}
