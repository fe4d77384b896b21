//! Pauses a VM for a copy, once or in turns, and lets it run again whatever becomes of the copy.

use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Reply, Request};

use super::error::{SnapshotError, wrong};
use crate::host::Host;
use crate::vmm_call::VmmCall;
use crate::vmm_link;

/// How long a VMM may take to pause its VM. The disks complete their requests first.
pub const REST_TIME_MAX: Duration = Duration::from_secs(30);

/// A running VM that is being copied. The caller has reserved it.
#[derive(Debug)]
pub struct Pauses<'a> {
    host: &'a Host,
    vm: VmId,
    /// The connection for all requests of the copy, so that they fail if another VMM takes the place of this.
    pub vmm: VmmCall,
    /// Whether a pause can end without ending the copy.
    pub can_proceed: bool,
    /// When the present pause has begun.
    pub paused_at: Option<Instant>,
    count: u64,
    longest: Duration,
}

impl<'a> Pauses<'a> {
    /// Calls `work`, and resumes the VM if that has paused it.
    ///
    /// # Errors
    /// Those of `work`, and [`SnapshotError::Vmm`].
    pub fn during<T, E: From<SnapshotError>>(
        host: &'a Host,
        vm: VmId,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let vmm = VmmCall::connect(&host.config.sockets_of(vm)).map_err(wrong("reach the VM"))?;
        let stays_paused = host.core().stays_paused(vm);
        let can_proceed = !stays_paused
            && matches!(vmm.ask(&Request::Proceed, &[], Instant::now() + REST_TIME_MAX), Ok(Reply::Done));
        let mut pauses =
            Self { host, vm, vmm, can_proceed, paused_at: None, count: 0, longest: Duration::ZERO };
        let done = work(&mut pauses);
        if pauses.count > 0 {
            pauses.resume()?;
        }
        done
    }

    /// Pauses all processors and devices.
    pub(super) fn pause(&mut self) -> Result<(), SnapshotError> {
        if self.count == 0 {
            self.set_copying(true);
        }
        let begin = Instant::now();
        (self.paused_at, self.count) = (Some(begin), self.count + 1);
        self.vmm.ask(&Request::Pause, &[], begin + REST_TIME_MAX).map(drop).map_err(wrong("pause the VM"))
    }

    /// Ends the present pause, if any, while the copy goes on.
    pub(super) fn proceed(&mut self) -> Result<(), SnapshotError> {
        let stays_paused = self.host.core().stays_paused(self.vm);
        if self.paused_at.is_some() && !stays_paused {
            let asked = self.vmm.ask(&Request::Proceed, &[], Instant::now() + REST_TIME_MAX);
            asked.map_err(wrong("resume the VM"))?;
        }
        self.note_end();
        Ok(())
    }

    fn note_end(&mut self) {
        self.longest = self.longest.max(self.paused_at.take().map_or(Duration::ZERO, |at| at.elapsed()));
    }

    fn resume(&mut self) -> Result<(), SnapshotError> {
        // Use a new connection: a late reply may still arrive on the first one.
        let resume = || {
            let vmm = VmmCall::connect(&self.host.config.sockets_of(self.vm))?;
            vmm.ask(&Request::Resume, &[], Instant::now() + REST_TIME_MAX).map(drop)
        };
        let stays_paused = self.host.core().stays_paused(self.vm);
        let resumed = if stays_paused { Ok(()) } else { resume() };
        self.note_end();
        let (stood_still_ms, pauses) = (self.longest.as_millis(), self.count);
        tracing::info!(vm = %self.vm, stood_still_ms, pauses, "paused a VM to copy it");
        self.set_copying(false);
        if resumed.is_err() {
            vmm_link::set_interrupted(self.host, self.vm);
        }
        resumed.map_err(wrong("resume the VM"))
    }

    fn set_copying(&self, copying: bool) {
        self.host.change(self.vm, |entry| {
            if let Some(vmm) = entry.vmm.running_mut() {
                vmm.copying = copying;
            }
        });
    }
}
