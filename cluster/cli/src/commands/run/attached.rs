//! `run` in the foreground without a terminal: the streams of the workload are those of this command, byte
//! for byte.

use std::time::Duration;

use blixard_api::client::{ClientError, LogsQuery, Stream, Wait};
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::mask::MASK;
use blixard_vmm_api::output::OutputStream;
use blixard_workflow::wait::VmRef;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use crate::error::{CliError, code};
use crate::exit::ended;
use crate::output::screen::Screen;
use crate::remote::console;
use crate::remote::exec::lost;
use crate::remote::pump::{PumpError, converse};

/// Phases in which the guest accepts streams, or no longer does.
const BEGUN: [&str; 5] = ["running", "paused", "stopping", "stopped", "failed"];
/// Pause before another attempt.
const AGAIN: Duration = Duration::from_millis(200);
/// How often to check whether a VM whose workload has ended was started again.
const LOOK: Duration = Duration::from_secs(2);
/// Follows output that was taken from a masked record. Its positions differ from those of the real output.
const MASKED_NOTE: &[u8] = b"blixard: this command was not connected to the VM all the time, so output \
    is from its log, where secrets are masked; some bytes may be missing\n";

/// Shows the output of the workload until the VM has ended. With `interactive` the workload gets standard
/// input. Returns the VM if it was seen to end, and whether output came from a record with masked secrets.
pub async fn follow(vm: VmRef<'_>, interactive: bool, raw: bool) -> Result<(Option<VmView>, bool), CliError> {
    let mut output = Output::new(raw);
    let followed = output.follow(vm, interactive, raw).await;
    output.end().await?;
    followed.map(|view| (view, output.is_masked))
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

struct Output {
    out: (Screen, tokio::io::Stdout),
    err: (Screen, tokio::io::Stderr),
    /// Bytes that were shown of each stream.
    shown: (u64, u64),
    /// Bytes that were shown of both, since the newest start of the VM.
    since_start: u64,
    /// Output came from a record that has masks.
    is_masked: bool,
}

impl Output {
    fn new(raw: bool) -> Self {
        Self {
            out: (Screen::new(raw), tokio::io::stdout()),
            err: (Screen::for_errors(raw), tokio::io::stderr()),
            shown: (0, 0),
            since_start: 0,
            is_masked: false,
        }
    }

    async fn follow(
        &mut self,
        vm: VmRef<'_>,
        interactive: bool,
        raw: bool,
    ) -> Result<Option<VmView>, CliError> {
        let mut start = None;
        loop {
            let view = vm.wait(&BEGUN, None).await?;
            if start.replace(view.start) != Some(view.start) {
                self.since_start = 0;
            }
            let has_secrets = !view.secrets.is_empty();
            if ended(&view) {
                if !self.rest(vm, self.shown, has_secrets).await? {
                    console::follow(vm, raw).await?;
                }
                return Ok(Some(view));
            }
            let stream = match vm.client.exec(vm.project, vm.name).await {
                Ok(stream) => stream,
                Err(error) if error.retryable() || matches!(error.status(), Some(409 | 503)) => {
                    tokio::time::sleep(AGAIN).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            match self.attach(stream, interactive).await {
                Ok(_exit) => {
                    if let Some(view) = end_of(vm, view.start).await? {
                        return Ok(Some(view));
                    }
                }
                Err(PumpError::Output(error)) => return Err(CliError::Output(error)),
                // The guest has an older init, its workload needs the console, or it has dropped output.
                Err(PumpError::Refused(_)) if self.shown == (0, 0) => {
                    console::follow_any(vm, interactive, raw).await?;
                    if has_secrets && !interactive {
                        // The whole log is shown already, so this only looks for masks.
                        self.rest(vm, (u64::MAX, u64::MAX), has_secrets).await?;
                    }
                    return Ok(None);
                }
                Err(error) if interactive || matches!(error, PumpError::Refused(_)) => {
                    return Err(lost(vm, error).await);
                }
                // The workload waits a while for this command to continue where it was.
                Err(_) => tokio::time::sleep(AGAIN).await,
            }
        }
    }

    async fn attach(&mut self, stream: Stream, interactive: bool) -> Result<WorkloadExit, PumpError> {
        let first = Frame::Attach { from: self.since_start, stdin: interactive };
        let input = interactive.then(tokio::io::stdin);
        // The sender is kept, because this command sends no further frames.
        let (_events, events) = mpsc::channel(1);
        let show = async |from, bytes: &[u8]| self.show(from, bytes).await.map_err(PumpError::Output);
        converse(stream, &first, input, events, show).await
    }

    /// Shows what the host has recorded after the `shown` bytes of each stream, because the workload ended
    /// before this command was connected. Returns false if nothing was recorded.
    async fn rest(&mut self, vm: VmRef<'_>, shown: (u64, u64), has_secrets: bool) -> Result<bool, CliError> {
        let (out, err) = shown;
        for (stream, name, mut skip) in
            [(OutputStream::Stdout, "stdout", out), (OutputStream::Stderr, "stderr", err)]
        {
            let query = LogsQuery { stream: Some(name), ..LogsQuery::default() };
            let mut record = match vm.client.logs(vm.project, vm.name, &query).await {
                Ok(record) => record,
                // Nothing was recorded.
                Err(error) if matches!(error.status(), Some(404 | 409)) => return Ok(false),
                Err(error) => return Err(error.into()),
            };
            // A mask may be split between two parts of the answer.
            let mut stars = 0_usize;
            while let Some(bytes) = record.next().await? {
                for byte in &bytes {
                    stars = if *byte == b'*' { stars.saturating_add(1) } else { 0 };
                    self.is_masked |= has_secrets && stars >= MASK.len();
                }
                let known = usize::try_from(skip).unwrap_or(usize::MAX).min(bytes.len());
                skip -= u64::try_from(known).unwrap_or(0);
                let unknown = bytes.get(known..).unwrap_or_default();
                self.show(stream, unknown).await.map_err(CliError::Output)?;
            }
        }
        if self.is_masked {
            self.show(OutputStream::Stderr, MASKED_NOTE).await.map_err(CliError::Output)?;
        }
        Ok(true)
    }

    async fn show(&mut self, from: OutputStream, bytes: &[u8]) -> std::io::Result<()> {
        let count = u64::try_from(bytes.len()).unwrap_or(0);
        let written = match from {
            OutputStream::Stdout => {
                self.shown.0 += count;
                let (screen, out) = &mut self.out;
                write(out, &screen.show(bytes)).await
            }
            OutputStream::Stderr => {
                self.shown.1 += count;
                let (screen, err) = &mut self.err;
                write(err, &screen.show(bytes)).await
            }
        };
        self.since_start += count;
        written
    }

    /// Resets the terminal's colours.
    async fn end(&mut self) -> Result<(), CliError> {
        let (out, err) = (self.out.0.end(), self.err.0.end());
        write(&mut self.out.1, out).await.map_err(CliError::Output)?;
        write(&mut self.err.1, err).await.map_err(CliError::Output)
    }
}

async fn write(to: &mut (impl AsyncWriteExt + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    // A flush starts a thread.
    if bytes.is_empty() {
        return Ok(());
    }
    to.write_all(bytes).await?;
    to.flush().await
}

/// Waits until a VM whose workload has ended ends too. Returns `None` if the VM starts again instead.
pub async fn end_of(vm: VmRef<'_>, start: u64) -> Result<Option<VmView>, CliError> {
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
