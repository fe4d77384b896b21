//! The streams of a workload, byte for byte: from its start for the one client that follows it, or from now
//! on for those that join it.

use std::time::Duration;

use blixard_api::client::exec::{self, ReceiveError, Received};
use blixard_api::client::{ClientError, LogsQuery, Stream};
use blixard_api::vm::VmView;
use blixard_vmm_api::guest::frame::{FROM_NOW, Frame};
use blixard_vmm_api::mask::MASK;
use blixard_vmm_api::output::OutputStream;
use blixard_workflow::wait::VmRef;
use tokio::sync::mpsc;

use super::exec::lost;
use super::pump::{self, PumpError, Viewer};
use crate::error::CliError;
use crate::exit::ended;

/// Phases in which the guest accepts streams, or no longer does.
const BEGUN: [&str; 5] = ["running", "paused", "stopping", "stopped", "failed"];
/// Pause before another attempt.
const AGAIN: Duration = Duration::from_millis(200);
/// Follows output that was taken from a masked record. Its positions differ from those of the real output.
const MASKED_NOTE: &[u8] = b"blixard: this command was not connected to the VM all the time, so output \
    is from its log, where secrets are masked; some bytes may be missing\n";

/// Why a [`Follower`] has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The workload of the start with this number has ended. The VM may start again.
    Exited(u64),
    /// The VM has ended, and all its output was shown.
    Recorded,
    /// The VM has ended without a record of its output, which is on the serial console.
    Unrecorded,
    /// The guest has an older init, its workload needs the console, or it has dropped output.
    Refused,
}

/// The client that gets all output of a workload, also over broken connections.
#[derive(Debug, Default)]
pub struct Follower {
    /// The log has the output of earlier starts before this moment.
    since_ms: Option<u64>,
    start: Option<u64>,
    /// Bytes that were shown of each stream.
    shown: (u64, u64),
    /// Bytes that were shown of both, since the newest start of the VM.
    since_start: u64,
    has_secrets: bool,
    /// Output came from a record that has masks.
    pub is_masked: bool,
    /// The VM, if it had ended before this client was connected.
    pub ended: Option<VmView>,
}

/// Counts what a viewer gets.
struct Counted<'a, V>(&'a mut Follower, &'a mut V);

impl<V: Viewer> Viewer for Counted<'_, V> {
    async fn show(&mut self, from: OutputStream, bytes: &[u8]) -> Result<(), PumpError> {
        let count = u64::try_from(bytes.len()).unwrap_or(0);
        match from {
            OutputStream::Stdout => self.0.shown.0 += count,
            OutputStream::Stderr => self.0.shown.1 += count,
        }
        self.0.since_start += count;
        self.1.show(from, bytes).await
    }
}

impl Follower {
    /// A follower that leaves out what the VM has written before this moment.
    pub fn since(since_ms: Option<u64>) -> Self {
        Self { since_ms, ..Self::default() }
    }

    /// Shows the output of one start. With `has_input`, the workload gets the input among `frames`.
    pub async fn follow(
        &mut self,
        vm: VmRef<'_>,
        has_input: bool,
        frames: &mut mpsc::Receiver<Frame>,
        viewer: &mut impl Viewer,
    ) -> Result<End, CliError> {
        loop {
            let view = vm.wait(&BEGUN, None).await?;
            if self.start.replace(view.start) != Some(view.start) {
                self.since_start = 0;
            }
            self.has_secrets = !view.secrets.is_empty();
            if ended(&view) {
                let is_recorded = self.rest(vm, self.shown, viewer).await?;
                self.ended = Some(view);
                return Ok(if is_recorded { End::Recorded } else { End::Unrecorded });
            }
            let stream = match vm.client.exec(vm.project, vm.name).await {
                Ok(stream) => stream,
                Err(error) if is_passing(&error) => {
                    tokio::time::sleep(AGAIN).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            let mut first = vec![Frame::Attach { from: self.since_start, stdin: has_input }];
            // The input has ended before the guest rebooted.
            first.extend((frames.is_closed() && frames.is_empty()).then(|| Frame::Stdin(vec![])));
            match pump::relay(stream, &first, frames, &mut Counted(self, viewer)).await {
                Ok(_exit) => return Ok(End::Exited(view.start)),
                Err(PumpError::Output(error)) => return Err(CliError::Output(error)),
                Err(PumpError::Refused(_)) if self.shown == (0, 0) => return Ok(End::Refused),
                Err(error) if has_input || matches!(error, PumpError::Refused(_)) => {
                    return Err(lost(vm, error).await);
                }
                // The workload waits a while for this client to continue where it was.
                Err(_) => tokio::time::sleep(AGAIN).await,
            }
        }
    }

    /// Says so if the record has masks. For a caller that has shown the whole log itself.
    pub async fn note_masks(&mut self, vm: VmRef<'_>, viewer: &mut impl Viewer) -> Result<(), CliError> {
        if self.has_secrets {
            self.rest(vm, (u64::MAX, u64::MAX), viewer).await?;
        }
        Ok(())
    }

    /// Shows what the host has recorded after the `shown` bytes of each stream, because the workload ended
    /// before this client was connected. Returns false if nothing was recorded.
    async fn rest(
        &mut self,
        vm: VmRef<'_>,
        (out, err): (u64, u64),
        viewer: &mut impl Viewer,
    ) -> Result<bool, CliError> {
        for (stream, name, mut skip) in
            [(OutputStream::Stdout, "stdout", out), (OutputStream::Stderr, "stderr", err)]
        {
            let query = LogsQuery { stream: Some(name), since_ms: self.since_ms, ..LogsQuery::default() };
            let mut record = match vm.client.logs(vm.project, vm.name, &query).await {
                Ok(record) => record,
                Err(error) if matches!(error.status(), Some(404 | 409)) => return Ok(false),
                Err(error) => return Err(error.into()),
            };
            // A mask may be split between two parts of the answer.
            let mut stars = 0_usize;
            while let Some(bytes) = record.next().await? {
                for byte in &bytes {
                    stars = if *byte == b'*' { stars.saturating_add(1) } else { 0 };
                    self.is_masked |= self.has_secrets && stars >= MASK.len();
                }
                let known = usize::try_from(skip).unwrap_or(usize::MAX).min(bytes.len());
                skip -= u64::try_from(known).unwrap_or(0);
                let unknown = bytes.get(known..).unwrap_or_default();
                Counted(self, viewer).show(stream, unknown).await?;
            }
        }
        if self.is_masked {
            viewer.show(OutputStream::Stderr, MASKED_NOTE).await?;
        }
        Ok(true)
    }
}

/// Whether the VM may take a stream soon, or else will have ended.
pub fn is_passing(error: &ClientError) -> bool {
    error.retryable() || matches!(error.status(), Some(409 | 503))
}

/// Returns a stream for [`pump::relay`] that has all output from now on, or `None` if the workload uses the
/// serial console.
pub async fn join(vm: VmRef<'_>, has_input: bool) -> Result<Option<Stream>, CliError> {
    let mut stream = vm.client.exec(vm.project, vm.name).await?;
    let joined = async {
        let attach = Frame::Attach { from: FROM_NOW, stdin: has_input };
        exec::send(&mut stream, &attach).await.map_err(ReceiveError::Lost)?;
        exec::receive(&mut stream).await
    };
    match joined.await {
        Ok(Received::Refused(_)) => Ok(None),
        Ok(_) => Ok(Some(stream)),
        Err(error) => Err(lost(vm, error.into()).await),
    }
}
