//! Pause and resume, and the snapshot of a paused VM.

use std::fs::File;
use std::os::fd::OwnedFd;

use blixard_vmm_api::control::{Phase, Reply};
use blixard_vmm_api::snapshot::SnapshotMade;
use blixard_vmm_api::{ExitReason, VmConfig};

use super::{Machine, Processor};
use crate::device_id::DeviceId;
use crate::devices::generation;
use crate::flight::{self, Subject};
use crate::mailbox::Message;
use crate::memory::sparse;
use crate::poll::{DeviceWatch, Poll};
use crate::snapshot::Id;
use crate::snapshot::file::StateWriter;
use crate::snapshot::save::{self, ProcessorState, SaveError};
use crate::times::now_us;
use crate::virtio::block::Block;

/// How a VM begins that does not boot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Restored {
    /// It stays paused at first.
    pub paused: bool,
    /// It is no copy, so it keeps its identity.
    pub same_vm: bool,
}

impl Restored {
    /// `None` for a VM that boots.
    pub(crate) fn of(config: &VmConfig) -> Option<Self> {
        let restored = config.restore.as_ref().map(|how| Self { paused: how.paused, same_vm: how.same_vm });
        config.incoming.as_ref().map(|_| Self { paused: true, same_vm: true }).or(restored)
    }
}

impl<P: Processor> Machine<P> {
    /// Stops vCPUs, then devices. Afterwards nothing in the VM changes, except by a virtio-fs daemon.
    pub(super) fn pause(&mut self, poll: &mut Poll) {
        if self.phase == Phase::Paused {
            return;
        }
        self.processor.pause();
        self.take_messages(poll);
        self.notify_devices(true, poll);
        self.set_phase(Phase::Paused);
    }

    /// Pauses the VM for a copy. With a storage problem it refuses and the VM continues to run.
    pub(super) fn pause_for_copy(&mut self, poll: &mut Poll) -> Result<(), SaveError> {
        if self.phase == Phase::Paused {
            return Ok(());
        }
        self.check_storage()?;
        self.pause(poll);
        // Requests that were in flight may have failed meanwhile.
        self.check_storage().inspect_err(|_| self.resume(poll))
    }

    /// Resumes devices and vCPUs.
    pub(super) fn resume(&mut self, poll: &mut Poll) {
        if self.phase == Phase::Running {
            return;
        }
        self.set_phase(Phase::Running);
        self.notify_devices(false, poll);
        self.processor.resume();
    }

    /// Ends the tracking of writes that a copy has begun, as soon as the guest need not wait for that.
    pub(super) fn end_unused_tracking(&mut self) {
        if let Some(machine) = P::on_kvm(self).filter(|machine| machine.phase == Phase::Running) {
            machine.ram.end_tracking(&machine.processor.vm);
        }
    }

    /// Starts a restored VM, or leaves it paused.
    pub(super) fn start_restored(&mut self, poll: &mut Poll, Restored { paused, same_vm }: Restored) {
        if paused {
            // A vCPU thread gives its state only if it was waiting before it was asked.
            self.processor.pause();
            self.notify_devices(true, poll);
        }
        // Activates the devices that were active in the snapshot.
        self.take_messages(poll);
        if !same_vm {
            if let Err(error) = generation::renew(self.ram.memory()) {
                self.exit.get_or_insert(ExitReason::HostProblem { detail: crate::chain(&error) });
                return;
            }
            generation::announce(&self.bus.ioapic);
            self.guest.with(|reports| reports.lacks_identity = true);
        }
        self.slots.iter().for_each(|slot| slot.transport.wake_driver());
        if let Some(guest) = &self.notifier {
            // A copy may have been suspended or moved before it took on its identity.
            if self.guest.with(|reports| reports.lacks_identity) {
                guest.restored();
            }
            if same_vm {
                guest.slept();
            }
        }
        if paused {
            self.set_phase(Phase::Paused);
        } else {
            self.processor.resume();
        }
    }

    /// Handles the messages that vCPUs sent before they stopped.
    fn take_messages(&mut self, poll: &mut Poll) {
        let mut printed = false;
        loop {
            let messages = self.bus.mailbox.take();
            if messages.is_empty() {
                break;
            }
            for message in messages {
                if message == Message::Serial {
                    printed = true;
                } else {
                    self.on_message(message, poll);
                }
            }
        }
        if printed {
            // Serial output belongs to the console loop: put the message back.
            self.bus.mailbox.post(Message::Serial);
        }
    }

    fn notify_devices(&mut self, paused: bool, poll: &mut Poll) {
        for (index, slot) in self.slots.iter_mut().enumerate() {
            slot.device.on_pause(paused, &mut DeviceWatch { poll, device: index });
        }
    }

    fn set_phase(&mut self, phase: Phase) {
        if self.phase != phase {
            flight::note(Subject::Vm, if phase == Phase::Paused { "paused" } else { "running" });
        }
        self.changed |= self.phase != phase;
        self.phase = phase;
    }

    pub(super) fn snapshot(&mut self, given: Vec<OwnedFd>, poll: &mut Poll) -> Reply {
        let made = self.while_paused(poll, |machine| machine.write_snapshot(given));
        self.end_unused_tracking();
        match made.map(|made| self.with_pause(made)) {
            Ok(made) => Reply::Snapshot(made),
            Err(error) => refused(&error),
        }
    }

    pub(super) fn forget_pre_copy(&mut self) {
        self.ram.forget_pre_copy();
        self.pre_copy_pause_us = 0;
        self.slots
            .iter_mut()
            .filter_map(|slot| slot.device.as_kind::<Block>())
            .for_each(Block::forget_written);
    }

    /// Adds the pause at the beginning of copying ahead to that of the snapshot.
    fn with_pause(&mut self, (made, pause_us): (SnapshotMade, Option<u64>)) -> SnapshotMade {
        let before = std::mem::take(&mut self.pre_copy_pause_us);
        SnapshotMade { pause_us: pause_us.map(|pause| pause + before), ..made }
    }

    /// Lets `act` copy the memory of the paused VM, and resumes the VM if it was running. Also returns the
    /// length of the pause in microseconds, unless the VM was paused before.
    pub(super) fn while_paused<T>(
        &mut self,
        poll: &mut Poll,
        act: impl FnOnce(&mut Self) -> Result<T, SaveError>,
    ) -> Result<(T, Option<u64>), SaveError> {
        if self.has_file_system() {
            return Err(SaveError::FileSystem);
        }
        self.during_pause(poll, act)
    }

    pub(super) fn has_file_system(&self) -> bool {
        self.slots.iter().any(|slot| matches!(slot.id, DeviceId::FileSystem(_)))
    }

    /// Like [`Self::while_paused`], also for a VM with virtio-fs.
    pub(super) fn during_pause<T>(
        &mut self,
        poll: &mut Poll,
        act: impl FnOnce(&mut Self) -> Result<T, SaveError>,
    ) -> Result<(T, Option<u64>), SaveError> {
        if self.has_host_devices {
            return Err(SaveError::HostDevices);
        }
        let was_running = self.phase == Phase::Running;
        let start = now_us();
        self.pause_for_copy(poll)?;
        let made = act(self);
        if was_running {
            self.resume(poll);
        }
        let pause_us = was_running.then(|| now_us().saturating_sub(start));
        made.map(|made| (made, pause_us))
    }

    fn write_snapshot(&mut self, given: Vec<OwnedFd>) -> Result<SnapshotMade, SaveError> {
        let files = <[OwnedFd; 2]>::try_from(given);
        let [state, memory] = files
            .map_err(|_| SaveError::Descriptors("two descriptors are needed: state file, memory file"))?
            .map(File::from);
        if !save::is_regular(&state) || !save::is_regular(&memory) {
            return Err(SaveError::Descriptors("the state file and the memory file must be regular files"));
        }
        let id = Id::random().map_err(system("get random bytes for the snapshot's id"))?;
        P::save(self, id, [&state, &memory])
    }

    /// The state of snapshot `id`.
    pub(crate) fn state(&self, processor: ProcessorState<'_>, id: Id) -> StateWriter {
        let memory = sparse::size(self.ram.memory());
        save::Parts { processor, bus: &self.bus, slots: &self.slots, memory, guest: &self.guest }.state(id)
    }

    pub(super) fn working_set(&mut self, given: Vec<OwnedFd>) -> Reply {
        match self.write_working_set(given) {
            Ok(()) => Reply::Done,
            Err(error) => refused(&error),
        }
    }

    fn write_working_set(&mut self, given: Vec<OwnedFd>) -> Result<(), SaveError> {
        let [file] = <[OwnedFd; 1]>::try_from(given)
            .map_err(|_| SaveError::Descriptors("one descriptor is needed: the working set file"))?
            .map(File::from);
        if !save::is_regular(&file) {
            return Err(SaveError::Descriptors("the working set file must be a regular file"));
        }
        Ok(P::working_set(self)?.write_to(&file)?)
    }
}

fn system(what: &'static str) -> impl FnOnce(std::io::Error) -> SaveError {
    move |source| SaveError::System { what, source }
}

pub(super) fn refused(error: &SaveError) -> Reply {
    Reply::Refused { reason: crate::chain(error) }
}
