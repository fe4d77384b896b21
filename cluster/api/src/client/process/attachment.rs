//! Reads the output of a process, and continues at the same byte when the connection breaks.

use std::io::ErrorKind;
use std::time::Duration;

use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::processes::{Attached, Position, Request, Selector};
use blixard_vmm_api::output::OutputStream;

use super::link::{self, Link};
use super::{ProcessError, Processes};
use crate::endpoint;
use crate::retry::{Pauses, Policy};
use crate::vm::{Desired, Phase};

/// How long a reader tries to attach again.
const RESUME_TIME: Duration = Duration::from_secs(60);
/// The process may block while its reader is away, so the pauses stay short.
const PAUSES: Policy = Policy { first_pause_ms: 100, longest_pause_ms: 1000 };

/// What a process has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessEvent {
    /// It has written these bytes. All output of a terminal is standard output.
    Output(OutputStream, Vec<u8>),
    /// The guest has dropped this many bytes, because the connection was broken for too long.
    Gap(u64),
    /// It has ended. This is the last event.
    Ended(WorkloadExit),
}

/// A reader of a process. The process blocks if the reader is slow, and continues when this is dropped.
pub struct Attachment {
    processes: Processes,
    link: Link,
    /// Its offset follows the last byte that the caller got.
    attached: Attached,
    /// The offset that the guest knows.
    confirmed: u64,
}

impl Attachment {
    pub(super) fn new(processes: Processes, link: Link, attached: Attached) -> Self {
        Self { processes, link, attached, confirmed: attached.offset }
    }

    /// The process, and the offset of its next byte.
    pub fn attached(&self) -> Attached {
        self.attached
    }

    /// Waits for the next event. The call confirms the events before it.
    ///
    /// # Errors
    /// The VM no longer runs, or could not be reached for a minute.
    pub async fn next(&mut self) -> Result<ProcessEvent, ProcessError> {
        loop {
            match self.read().await {
                Err(ProcessError::Lost(_)) => {}
                other => return other,
            }
            let before = self.attached.offset;
            let timed_out = |_| ProcessError::Lost(ErrorKind::TimedOut.into());
            let resumed = tokio::time::timeout(RESUME_TIME, self.processes.resume(self.attached)).await;
            (self.link, self.attached) = resumed.map_err(timed_out)??;
            self.confirmed = self.attached.offset;
            if self.attached.offset > before {
                return Ok(ProcessEvent::Gap(self.attached.offset - before));
            }
        }
    }

    async fn read(&mut self) -> Result<ProcessEvent, ProcessError> {
        let (stream, bytes) = loop {
            match self.link.take()? {
                Some(Frame::Stdout(bytes)) => break (OutputStream::Stdout, bytes),
                Some(Frame::Stderr(bytes)) => break (OutputStream::Stderr, bytes),
                Some(Frame::Exit(exit)) => return Ok(ProcessEvent::Ended(exit)),
                Some(_) => return Err(link::UNEXPECTED),
                None => {}
            }
            if self.confirmed < self.attached.offset {
                self.confirmed = self.attached.offset;
                // If the guest has closed the stream, its last frames may still be there to read.
                let _closed = self.link.send(&link::frame(&Request::Received(self.confirmed))).await;
            }
            self.link.fill().await?;
        };
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        self.attached.offset = self.attached.offset.saturating_add(length);
        Ok(ProcessEvent::Output(stream, bytes))
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // Without this message the guest keeps the output for a while.
        self.link.try_send(&Request::Leave(self.attached.offset));
    }
}

impl Processes {
    /// Tries to attach in the place of a reader until it succeeds or the error is permanent.
    async fn resume(&self, before: Attached) -> Result<(Link, Attached), ProcessError> {
        let request = Request::Attach(Selector::Pid(before.pid), Position::Resume(before));
        let mut pauses = Pauses::new(PAUSES);
        loop {
            // The pause comes first, so that a guest that closes each stream causes no busy loop.
            tokio::time::sleep(pauses.pause()).await;
            let attempt = async {
                let mut link = self.open(&request).await?;
                let attached = link.attached().await?;
                Ok::<_, ProcessError>((link, attached))
            };
            match attempt.await {
                Err(ProcessError::Lost(_) | ProcessError::Busy(_)) => {}
                Err(ProcessError::Client(error)) if error.retryable() => {}
                Err(ProcessError::Client(error)) if matches!(error.status(), Some(409 | 502..=504)) => {
                    if !self.may_return().await {
                        return Err(error.into());
                    }
                }
                other => return other,
            }
        }
    }

    /// Whether a VM that takes no streams will do so by itself, for example after a move.
    async fn may_return(&self) -> bool {
        match self.client.call(endpoint::GetVm.at((&self.project, &self.vm))).await {
            Ok(vm) => {
                let runs = vm.desired == Desired::Running && vm.inactive.is_none();
                vm.migration.is_some() || (runs && !matches!(vm.phase, Phase::Stopped | Phase::Failed))
            }
            Err(error) => error.retryable(),
        }
    }
}
