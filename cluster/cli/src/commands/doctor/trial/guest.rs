//! The guests of a trial. Their only program is a copy of `blixard-init`, whose commands are in
//! `vmm/init/src/trial.rs`, or with `--long` of `blixard-witness`.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::client::{self, LogsQuery, Upload};
use blixard_api::placement::Placement;
use blixard_api::vm::{CreateVm, Stdio, VmSpec, VmView};
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{ExecRequest, Frame};

use super::name::{LABEL, LIFETIME};
use super::state::{Trial, cause, failure};
use crate::error::{CliError, code};
use crate::exit::{ended, exit_code};
use crate::local::{programs, upload};
use crate::output::Output;
use crate::output::progress::Progress;
use crate::remote::exec;
use crate::remote::pump::converse;
use crate::units::{now_ms, show_short};

pub const PORT: &str = "7000";
/// Size of each disk.
pub const DISK_MIB: u64 = 32;
/// Longest time of a command. Those that use the network give up earlier, with the cause.
const COMMAND_TIME: Duration = Duration::from_secs(600);
/// Longest time to read the log of a VM that has failed.
const LOG_TIME: Duration = Duration::from_secs(30);
/// Most bytes that are read of a command's output or of a log.
const OUTPUT_MAX: usize = 64 << 10;

pub fn new_id() -> Result<VmId, CliError> {
    Ok(VmId::from_parts(now_ms(), client::random()?))
}

impl Trial<'_> {
    /// The path of the program in the guests.
    pub(super) fn program(&self) -> &'static str {
        if self.is_long { "/blixard-witness" } else { "/blixard-trial" }
    }

    /// The image of a trial. It contains the name, so that no two trials have the same digest.
    pub(super) fn image(&self, folder: Option<&Path>) -> Result<Upload, CliError> {
        let path = programs::find(folder, if self.is_long { "blixard-witness" } else { "blixard-init" })?;
        let program = std::fs::read(&path)
            .map_err(|e| CliError::local(format!("cannot read {}", path.display()), e))?;
        let name = self.name.clone().into_bytes();
        Ok(upload::of_files(
            0o755,
            vec![(self.program().trim_start_matches('/'), program), ("etc/trial", name)],
        ))
    }

    /// The request for a VM. It is small whatever the default sizes are, so that it fits on a busy host.
    pub(super) fn vm(&self, role: &str, placement: &Placement) -> Result<CreateVm, CliError> {
        let seconds = LIFETIME.as_secs().to_string();
        let spec = VmSpec {
            command: Some([self.program(), "serve", PORT, &seconds].map(String::from).into()),
            disk_mib: DISK_MIB,
            storage: self.storage.clone(),
            stdio: Stdio::Recorded,
            labels: [(LABEL.into(), self.name.clone())].into(),
            placement: placement.clone(),
            ..VmSpec::of_image(&self.name)
        };
        let name = Some(format!("{}-{role}", self.name));
        Ok(CreateVm { id: new_id()?, name, spec, attachments: Default::default(), chose_node_loss: false })
    }

    /// Creates a VM, and waits until it runs.
    pub(super) async fn start(&self, request: &CreateVm) -> Result<VmView, CliError> {
        let created = self.create(self.context.client.create_vm(&self.context.project, request)).await?;
        self.running(&created).await
    }

    /// Waits until a VM runs, for as long as it makes progress.
    pub(super) async fn running(&self, vm: &VmView) -> Result<VmView, CliError> {
        let silent = Progress::start(Output { quiet: true, ..self.context.output }, "");
        match self.context.vm(&vm.name).wait_ready(None, &silent).await.map_err(CliError::from) {
            Ok(view) if !ended(&view) => Ok(view),
            Ok(view) => {
                let ended = exit_code(&view).map(|code| format!("the VM has ended with code {code}"));
                Err(self.with_log(vm, ended.unwrap_or_else(|error| cause(&error))).await)
            }
            Err(error @ CliError::Client(_)) => Err(error),
            Err(error) => Err(self.with_log(vm, cause(&error)).await),
        }
    }

    /// Adds what the guest has printed to a message, because the log is removed with the VM.
    async fn with_log(&self, vm: &VmView, message: String) -> CliError {
        let query = LogsQuery { tail: Some(200), stream: Some("all"), ..LogsQuery::default() };
        let mut log = Vec::new();
        let read = async {
            let mut stream = self.context.client.logs(&self.context.project, &vm.name, &query).await.ok()?;
            while log.len() < OUTPUT_MAX {
                log.extend(stream.next().await.ok()??);
            }
            Some(())
        };
        // A VM that has not started has no log.
        let _ = tokio::time::timeout(LOG_TIME, read).await;
        match excerpt(&String::from_utf8_lossy(&log)).as_str() {
            "" => failure(message),
            lines => failure(format!("{message}; its log has: {lines}")),
        }
    }

    /// Runs a command of the trial's program in a VM, and returns its output.
    pub(super) async fn ask(&self, vm: &VmView, words: &[&str]) -> Result<String, CliError> {
        let args = [self.program()].iter().chain(words).map(|word| (*word).to_owned()).collect();
        let command = Command { args, ..Command::default() };
        let start = Frame::Start(ExecRequest { command, terminal: None, stdin: false });
        let mut output = Vec::new();
        let run = async {
            let stream = self.context.client.exec(&self.context.project, &vm.name).await?;
            let keep = async |_, bytes: &[u8]| {
                output.extend(bytes.iter().take(OUTPUT_MAX.saturating_sub(output.len())));
                Ok(())
            };
            // The sender is kept, because there are no further frames.
            let (_events, events) = tokio::sync::mpsc::channel(1);
            match converse(stream, &start, None::<tokio::io::Empty>, events, keep).await {
                Ok(exit) => Ok(exit.shell_code()),
                Err(error) => Err(exec::lost(self.context.vm(&vm.name), error).await),
            }
        };
        let result = tokio::time::timeout(COMMAND_TIME, run).await;
        let output = String::from_utf8_lossy(&output).trim().to_owned();
        let reason = match result {
            Ok(Ok(0)) => return Ok(output),
            Ok(Ok(code)) => format!("{output} (exit code {code})"),
            Ok(Err(error)) if error.code() == code::DENIED => return Err(error),
            Ok(Err(error)) => cause(&error),
            Err(_) => format!("no result within {}", show_short(COMMAND_TIME)),
        };
        Err(self.with_log(vm, format!("the guest cannot {}: {reason}", words.join(" "))).await)
    }

    /// Connects from one VM to an address of another. Returns the number that identifies the workload there.
    pub(super) async fn call(
        &self,
        from: &VmView,
        to: &VmView,
        family: fn(&IpAddr) -> bool,
    ) -> Result<String, CliError> {
        let address = to.addresses.iter().copied().find(family);
        let address = address.ok_or_else(|| failure("the VM has no address of this family".into()))?;
        let answer = self.ask(from, &["call", &address.to_string(), PORT]).await?;
        match answer.split_once(' ') {
            Some((name, number)) if name == to.name => Ok(number.to_owned()),
            _ => Err(failure(format!("{address} answers {answer:?} instead of the name {}", to.name))),
        }
    }
}

/// The lines that say where and why a kernel has crashed, or else the last lines.
fn excerpt(log: &str) -> String {
    const LINES: usize = 4;
    let mut lines: Vec<&str> = log.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let is_crash = |line: &&str| ["RIP: ", "Kernel panic", "PANIC: "].iter().any(|mark| line.contains(mark));
    if lines.iter().any(is_crash) {
        lines.retain(is_crash);
    }
    lines.split_off(lines.len().saturating_sub(LINES)).join(" | ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_place_of_a_crash_is_shown_instead_of_the_end_of_the_log() {
        let log = "RIP: 0010:fpu__init_cpu_xstate\r\n1\n2\n3\n4\nKernel panic - not syncing\nRebooting\n";
        assert_eq!(excerpt(log), "RIP: 0010:fpu__init_cpu_xstate | Kernel panic - not syncing");
        assert_eq!(excerpt("1\n2\n3\n\n4\n5\n"), "2 | 3 | 4 | 5");
    }
}
