//! The requests of a live migration, and what the I/O thread does for it between them.

use std::os::fd::OwnedFd;
use std::time::Instant;

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{self, Phase, Reply};
use blixard_vmm_api::migration::{Migration, Progress, Request, Stage, THROTTLE_PERCENT_MAX};

use super::{Machine, Processor};
use crate::devices::console::Console;
use crate::memory::pages::Pages;
use crate::migration::sender::{Last, Sender};
use crate::migration::throttle::Throttle;
use crate::migration::{digest, header};
use crate::poll::{Owner, Poll};
use crate::snapshot::Id;
use crate::snapshot::codec::Writer;
use crate::snapshot::file::StateWriter;
use crate::snapshot::save::{MASK_SECTION, SaveError};
use crate::virtio::block::Block;
use crate::virtio::fs::FileSystem;

const OUT: u32 = libc::EPOLLOUT.cast_unsigned();
const NOT_SENDING: &str = "the VM is not being migrated";
const SENDING: &str = "the VM is being migrated: wait for the end of the migration, or cancel it";
const SEALED: &str = "the VM may already run on another host: only cancelling its migration lets it continue";

/// A migration from this VMM.
pub(crate) struct Outgoing {
    id: VmId,
    sender: Sender,
    throttle: Option<Throttle>,
    /// Once the VM is sealed: the phase to which a cancellation returns.
    sealed_in: Option<Phase>,
}

impl<P: Processor> Machine<P> {
    pub(super) fn migration(&self) -> Option<Migration> {
        let Some(outgoing) = &self.outgoing else {
            return self.received.map(|id| Migration { id, stage: Stage::Received });
        };
        let stage = if outgoing.sealed_in.is_some() { Stage::Sealed } else { Stage::Sending };
        Some(Migration { id: outgoing.id, stage })
    }

    /// Nothing logs what a virtiofsd writes to memory, so the daemons must stand still.
    fn check_file_systems(&mut self) -> Result<(), SaveError> {
        let mut devices = self.slots.iter_mut().filter_map(|slot| slot.device.as_kind::<FileSystem>());
        if devices.all(|device| device.is_saved()) { Ok(()) } else { Err(SaveError::FileSystem) }
    }

    /// Why a migration rules out this request. The request instead ends a migration that has failed before
    /// the VM was sealed, because an older agent never cancels it.
    pub(super) fn refusal(&mut self, request: &control::Request, poll: &mut Poll) -> Option<&'static str> {
        use control::Request::{Pause, PreCopy, ResizeDisk, Resume, Snapshot, SwapDisk, TakeWritten};
        let has_file_system = self.has_file_system();
        let outgoing = self.outgoing.as_mut()?;
        match request {
            Resume if outgoing.sealed_in.is_some() => Some(SEALED),
            Resume => has_file_system.then_some(SENDING),
            Pause | Snapshot(_) | PreCopy | TakeWritten { .. } | SwapDisk { .. } | ResizeDisk { .. } => {
                outgoing.sender.check_socket();
                if outgoing.sealed_in.is_some() || outgoing.sender.progress().failure.is_none() {
                    return Some(SENDING);
                }
                self.cancel(poll);
                None
            }
            _ => None,
        }
    }

    pub(super) fn migrate(
        &mut self,
        request: &Request,
        mut given: Vec<OwnedFd>,
        poll: &mut Poll,
        console: &mut Console,
    ) -> Reply {
        self.outgoing.iter_mut().for_each(|outgoing| outgoing.sender.check_socket());
        let is_sealed = self.outgoing.as_ref().map(|outgoing| outgoing.sealed_in.is_some());
        let done = match (request, is_sealed) {
            (Request::Cancel, _) => {
                self.cancel(poll);
                return Reply::Done;
            }
            (Request::Begin { id }, None) => self.begin(*id, given.pop(), poll).map_err(text),
            (Request::Begin { .. }, Some(_)) => Err(SENDING.into()),
            (_, None) => Err(NOT_SENDING.into()),
            (Request::Written { disk }, _) => return self.take_written(disk),
            (Request::Round, Some(true)) => Err("the last round of the migration has begun".into()),
            (Request::Status, _) | (Request::Finish { .. } | Request::Throttle { .. }, Some(true)) => Ok(()),
            (Request::Round, _) => self.round().map_err(|error| self.fail(error)),
            (Request::Throttle { percent }, _) => self.throttle(*percent),
            (Request::Finish { checksum }, _) => self.finish(*checksum, poll, console),
        };
        self.watch_stream(poll);
        match (done, &self.outgoing) {
            (Ok(()), Some(outgoing)) => {
                let mut disks = self.slots.iter_mut().filter_map(|slot| slot.device.as_kind::<Block>());
                let has_sent_all_writes =
                    outgoing.sealed_in.is_some() && disks.all(|disk| disk.is_unwritten());
                Reply::Migrating(Progress { has_sent_all_writes, ..outgoing.sender.progress().clone() })
            }
            (Ok(()), None) => Reply::Done,
            (Err(reason), _) => Reply::Refused { reason },
        }
    }

    fn begin(&mut self, id: VmId, socket: Option<OwnedFd>, poll: &mut Poll) -> Result<(), SaveError> {
        let socket = socket.ok_or(SaveError::Descriptors("one descriptor is needed: the stream socket"))?;
        self.check_storage()?;
        self.check_file_systems()?;
        if self.guest.is_starting_warm() {
            return Err(SaveError::Starting);
        }
        self.forget_pre_copy();
        let header = self.describe(id, poll).inspect_err(|_| self.end_tracking())?;
        // The first call starts the recording.
        self.slots
            .iter_mut()
            .filter_map(|slot| slot.device.as_kind::<Block>())
            .for_each(|disk| _ = disk.take_written());
        let has_log = P::on_kvm(self).is_some();
        let sender = Sender::new(socket, &header, self.ram.memory(), has_log);
        self.outgoing = Some(Box::new(Outgoing { id, sender, throttle: None, sealed_in: None }));
        (self.received, self.changed) = (None, true);
        Ok(())
    }

    /// Starts the dirty log and returns the header. Only the header needs the short pause, and vhost-net to
    /// start its own log. KVM may take long to start its log, so that comes first.
    fn describe(&mut self, id: VmId, poll: &mut Poll) -> Result<Vec<u8>, SaveError> {
        if let Some(machine) = P::on_kvm(self) {
            machine.ram.begin_migration(&machine.processor.vm)?;
        }
        let (state, _) = self.during_pause(poll, |machine| machine.state_without_memory())?;
        Ok(header::write(state, id, &mut self.slots))
    }

    fn state_without_memory(&self) -> Result<StateWriter, SaveError> {
        P::state(self, Id([0; 16]))
    }

    /// The pages that the receiver lacks, besides those that are queued.
    fn unsent_pages(&mut self) -> Result<Pages, SaveError> {
        let is_first = self.outgoing.as_ref().is_some_and(|outgoing| outgoing.sender.progress().round == 0);
        self.slots.iter().for_each(|slot| slot.device.collect_writes());
        if let Some(machine) = P::on_kvm(self) {
            return Ok(machine.ram.take_unsent(&machine.processor.vm, is_first)?);
        }
        let content = self.ram.content()?;
        Ok(match self.outgoing.as_ref().and_then(|outgoing| outgoing.sender.sent_pages()) {
            Some(sent) if !is_first => sent.differing(self.ram.memory(), content),
            _ => content,
        })
    }

    fn failure(&self) -> Option<String> {
        self.outgoing.as_ref()?.sender.progress().failure.clone()
    }

    fn round(&mut self) -> Result<(), SaveError> {
        if self.failure().is_none() {
            let pages = self.unsent_pages()?;
            self.outgoing.iter_mut().for_each(|outgoing| outgoing.sender.begin_round(&pages, None));
        }
        Ok(())
    }

    /// Gives up after an error that may have lost a part of the dirty log. Returns the reason.
    fn fail(&mut self, error: SaveError) -> String {
        let reason = text(error);
        self.outgoing.iter_mut().for_each(|outgoing| outgoing.sender.fail(reason.clone()));
        reason
    }

    fn finish(&mut self, checksum: bool, poll: &mut Poll, console: &mut Console) -> Result<(), String> {
        self.failure().map_or(Ok(()), Err)?;
        let phase = self.phase;
        self.check_storage().and_then(|()| self.pause_for_copy(poll)).map_err(text)?;
        // The client copies the log after the reply, and the state of the mask follows the log.
        console.on_serial(poll);
        match (self.last_round(checksum), &mut self.outgoing) {
            (Ok((pages, last)), Some(outgoing)) => {
                outgoing.sender.begin_round(&pages, Some(last));
                (outgoing.sealed_in, outgoing.throttle, self.changed) = (Some(phase), None, true);
                Ok(())
            }
            (result, _) => {
                if phase == Phase::Running {
                    self.resume(poll);
                }
                Err(result.map_or_else(|error| self.fail(error), |_| NOT_SENDING.into()))
            }
        }
    }

    fn last_round(&mut self, checksum: bool) -> Result<(Pages, Last), SaveError> {
        // KVM may write to guest memory while it saves a vCPU, so the state comes before the pages.
        let (mut state, mut mask) = (self.state_without_memory()?, Writer::new());
        self.log_mask.save(&mut mask);
        state.add(MASK_SECTION, mask);
        let pages = self.unsent_pages()?;
        let content = checksum.then(|| self.ram.content()).transpose()?;
        let digest = content.map(|content| digest::of_memory(self.ram.memory(), &content));
        Ok((pages, Last { digest, state: state.into_bytes() }))
    }

    fn cancel(&mut self, poll: &mut Poll) {
        self.set_throttle(None);
        let Some(outgoing) = self.outgoing.take() else { return };
        poll.remove(outgoing.sender.fd());
        outgoing.sender.close();
        if outgoing.sealed_in == Some(Phase::Running) {
            self.resume(poll);
        }
        self.end_tracking();
        self.changed = true;
    }

    fn end_tracking(&mut self) {
        self.forget_pre_copy();
        if let Some(machine) = P::on_kvm(self) {
            machine.ram.end_migration(&machine.processor.vm);
        }
    }

    /// The stream has room.
    pub(super) fn on_stream(&mut self, poll: &mut Poll) {
        self.outgoing.iter_mut().for_each(|outgoing| outgoing.sender.turn(self.ram.memory()));
        self.watch_stream(poll);
    }

    /// Watches the stream as long as there is something to send.
    fn watch_stream(&mut self, poll: &mut Poll) {
        let Some(Outgoing { sender, .. }) = self.outgoing.as_deref_mut() else { return };
        if !sender.has_work() {
            poll.remove(sender.fd());
        } else if poll.owner(sender.fd()).is_none()
            && let Err(error) = poll.add(Owner::Migration, sender.fd(), OUT, 0)
        {
            sender.fail(format!("cannot watch the migration stream: {error}"));
        }
        if sender.progress().failure.is_some() {
            self.set_throttle(None);
        }
    }

    fn throttle(&mut self, percent: u8) -> Result<(), String> {
        if percent > THROTTLE_PERCENT_MAX {
            return Err(format!("vCPUs can sleep for at most {THROTTLE_PERCENT_MAX} percent of the time"));
        }
        self.set_throttle((percent > 0).then(|| Throttle::new(percent, P::THROTTLE_PERIOD, Instant::now())));
        Ok(())
    }

    fn set_throttle(&mut self, throttle: Option<Throttle>) {
        let Some(outgoing) = &mut self.outgoing else { return };
        if std::mem::replace(&mut outgoing.throttle, throttle).is_some_and(|old| old.holds) {
            self.hold_vcpus(false);
        }
    }

    /// Stops or releases the vCPUs, unless they are stopped for another reason.
    pub(super) fn hold_vcpus(&self, holds: bool) {
        if self.phase == Phase::Running && !self.storage.is_full() {
            if holds { self.processor.pause() } else { self.processor.resume() }
        }
    }

    /// When the throttle next stops or releases the vCPUs.
    pub(super) fn throttle_switches_at(&self) -> Option<Instant> {
        Some(self.outgoing.as_ref()?.throttle?.until)
    }

    pub(super) fn check_throttle(&mut self) {
        let Some(mut throttle) = self.outgoing.as_ref().and_then(|outgoing| outgoing.throttle) else {
            return;
        };
        if throttle.until <= Instant::now() {
            self.hold_vcpus(!throttle.holds);
            throttle.switch(Instant::now());
            self.outgoing.iter_mut().for_each(|outgoing| outgoing.throttle = Some(throttle));
        }
    }
}

fn text(error: SaveError) -> String {
    crate::chain(&error)
}
