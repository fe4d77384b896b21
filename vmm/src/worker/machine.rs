//! The VM as the I/O thread sees it, and the replies to requests of the control socket.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use blixard_vmm_api::changes::{Changes, RUNS_MAX};
use blixard_vmm_api::control::{Phase, Reply, Request, Status};
use blixard_vmm_api::snapshot::SnapshotMade;
use blixard_vmm_api::stats::FlightEvent;
use blixard_vmm_api::{ExitReason, VmId};

use super::guest::{Guest, GuestNotifier};
use super::kvm::Kvm;
use super::migrate::Outgoing;
use super::standby::Standby;
use super::storage::Storage;
use crate::bus::Bus;
use crate::control::RequestHandler;
use crate::device_id::DeviceId;
use crate::devices::console::Console;
use crate::flight::{self, Subject};
use crate::log_mask::LogMask;
use crate::mailbox::Message;
use crate::memory::ram::Ram;
use crate::poll::{DeviceWatch, Owner, Poll};
use crate::slot::Slot;
use crate::snapshot::Id;
use crate::snapshot::file::StateWriter;
use crate::snapshot::save::SaveError;
use crate::snapshot::working_set::WorkingSet;
use crate::stats::Samples;
use crate::times::now_us;
use crate::vcpu_stats::VcpuStats;
use crate::virtio::balloon::Balloon;
use crate::virtio::block::Block;
use crate::virtio::device::Activation;
use crate::virtio::fs::FileSystem;

/// Edge-triggered: a kick wakes the loop once and its count is never read, which saves a system call per
/// kick. So a device must look at its whole queue, or ask for another turn.
const KICK: u32 = libc::EPOLLIN.cast_unsigned() | libc::EPOLLET.cast_unsigned();
/// Longest reason for the failure of a device in an exit record, in characters.
const FAILURE_CHARS_MAX: usize = 200;

/// What executes the guest's instructions.
pub(crate) trait Processor: Sized {
    /// How often a throttle stops the vCPUs.
    const THROTTLE_PERIOD: Duration;

    /// Stops all vCPUs and waits for them.
    fn pause(&self);
    /// Lets them run.
    fn resume(&self);
    /// The counters of each vCPU.
    fn stats(&self) -> &[Arc<VcpuStats>];
    /// Writes the state file and the memory file of the paused `machine`.
    fn save(machine: &mut Machine<Self>, id: Id, files: [&File; 2]) -> Result<SnapshotMade, SaveError>;
    /// The state of the paused `machine`.
    fn state(machine: &Machine<Self>, id: Id) -> Result<StateWriter, SaveError>;
    /// The pages that the next restore of the same snapshot should prepare.
    fn working_set(machine: &mut Machine<Self>) -> Result<WorkingSet, SaveError>;
    /// The same machine if it runs on KVM, which logs the pages that a guest writes.
    fn on_kvm(machine: &mut Machine<Self>) -> Option<&mut Machine<Kvm>>;
}

/// A VM and what happened to it since its start.
pub(crate) struct Machine<P> {
    pub(crate) id: VmId,
    pub(crate) processor: P,
    pub(crate) slots: Vec<Slot>,
    pub(crate) ram: Ram,
    /// Devices that vCPU threads access directly.
    pub(crate) bus: Arc<Bus>,
    pub(crate) guest: Guest,
    /// `None` without a vsock device.
    pub(crate) notifier: Option<GuestNotifier>,
    pub(crate) phase: Phase,
    /// Why the VM ends, as soon as it does.
    pub(crate) exit: Option<ExitReason>,
    pub(crate) console_counters: Vec<(&'static str, u64)>,
    /// The status has changed since it was sent to subscribers.
    pub(crate) changed: bool,
    /// How long the VM was paused to begin copying its memory ahead.
    pub(crate) pre_copy_pause_us: u64,
    pub(crate) storage: Storage,
    pub(crate) standby: Standby,
    /// The mask of the console's log.
    pub(crate) log_mask: LogMask,
    pub(crate) outgoing: Option<Box<Outgoing>>,
    /// The move that has brought the VM, until it is resumed or moves on.
    pub(crate) received: Option<VmId>,
    /// The VM was received and has not run yet. Its client may still write the log files.
    pub(crate) has_stale_logs: bool,
    /// Their state cannot be saved, and nothing logs their writes to memory.
    pub(crate) has_host_devices: bool,
}

impl<P: Processor> Machine<P> {
    pub(super) fn on_message(&mut self, message: Message, poll: &mut Poll) {
        match message {
            Message::Activate(index) => self.activate(index, poll),
            Message::Reset(index) => self.reset(index, poll),
            Message::Progress | Message::Serial => self.changed = true,
            Message::Exit(reason) => {
                self.exit.get_or_insert(reason);
            }
        }
    }

    fn activate(&mut self, index: usize, poll: &mut Poll) {
        let Some(slot) = self.slots.get_mut(index) else { return };
        let Some(ready) = slot.transport.take_ready() else { return };
        for (queue, fd) in ready.kicks {
            // If this fails, for example because the kernel has no memory left, the queue is never served:
            // the driver sees a device that does not respond.
            let _ = poll.add(Owner::Kick(index), fd, KICK, queue.into());
        }
        slot.active = true;
        let activation = Activation {
            memory: self.ram.memory().clone(),
            features: ready.features,
            queues: ready.queues,
            interrupt: slot.transport.clone(),
        };
        flight::note(Subject::device(index), "activated");
        slot.device.activate(activation, &mut DeviceWatch { poll, device: index });
    }

    fn reset(&mut self, index: usize, poll: &mut Poll) {
        let Some(slot) = self.slots.get_mut(index) else { return };
        if std::mem::take(&mut slot.active) {
            flight::note(Subject::device(index), "reset");
            slot.device.deactivate(&mut DeviceWatch { poll, device: index });
        }
        for fd in slot.transport.kicks() {
            poll.remove(fd);
        }
        slot.transport.confirm_reset();
    }

    pub(super) fn status(&self) -> Status {
        self.guest.with(|reports| Status {
            vm: self.id,
            phase: if self.storage.is_full() { Phase::Paused } else { self.phase },
            storage_problem: self.storage_problem(),
            guest_ready: reports.ready,
            workload: reports.workload,
            guest_problem: reports.problem.clone(),
            health: reports.health.clone(),
            shortage: reports.shortage.clone().into(),
            times: self.bus.times.all(),
            landlock: crate::sandbox::landlock_version(),
            io_uring_errno: crate::virtio::block::engine::io_uring_errno(),
            migration: self.migration(),
            can_migrate: !self.has_file_system() && !self.has_host_devices,
            has_secrets: self.log_mask.has_values(),
            standby: self.standby.tracking(),
        })
    }

    fn stats(&self) -> BTreeMap<String, u64> {
        let mut stats = BTreeMap::new();
        for slot in &self.slots {
            let name = &slot.name;
            stats.extend(slot.device.counters().into_iter().map(|(n, v)| (format!("{name}.{n}"), v)));
            stats.insert(format!("{name}.refused_activations"), slot.transport.failures());
        }
        stats.extend(self.console_counters.iter().map(|(n, v)| (format!("console.{n}"), *v)));
        stats
    }

    /// The disk `id` and its number.
    fn disk(&mut self, id: &DeviceId) -> Option<(&mut Block, usize)> {
        let (index, slot) = self.slots.iter_mut().enumerate().find(|(_, slot)| slot.id == *id)?;
        Some((slot.device.as_kind::<Block>()?, index))
    }

    /// Executes a request on the disk `id`. The request gets the disk and its number.
    fn ask_disk(&mut self, id: &str, request: impl FnOnce(&mut Block, usize) -> Result<(), String>) -> Reply {
        let id = DeviceId::Disk(id.to_owned());
        let result = self.disk(&id).map(|(disk, index)| request(disk, index));
        reply(&id, result)
    }

    fn ask_balloon(&mut self, request: impl FnOnce(&mut Balloon) -> Result<(), String>) -> Reply {
        let balloon = self.slots.iter_mut().find_map(|slot| slot.device.as_kind::<Balloon>());
        reply(&DeviceId::Balloon, balloon.map(request))
    }

    fn save_file_system(&mut self, tag: &str, to: Option<OwnedFd>) -> Reply {
        let Some(to) = to.filter(|_| self.phase == Phase::Paused) else {
            return Reply::Refused { reason: "this request needs a paused VM and a descriptor".into() };
        };
        let id = DeviceId::FileSystem(tag.to_owned());
        let slot = self.slots.iter_mut().find(|slot| slot.id == id);
        let device = slot.and_then(|slot| slot.device.as_kind::<FileSystem>());
        reply(&id, device.map(|device| device.save_daemon(&to).map_err(String::from)))
    }

    fn ask_kvm(&mut self, request: impl FnOnce(&mut Machine<Kvm>) -> Reply) -> Reply {
        let refused = || Reply::Refused { reason: "this request needs KVM".into() };
        P::on_kvm(self).map_or_else(refused, request)
    }

    pub(super) fn take_written(&mut self, id: &str) -> Reply {
        let id = DeviceId::Disk(id.to_owned());
        match self.disk(&id).and_then(|(disk, _)| disk.take_written()) {
            Some(runs) => Reply::Written { runs },
            None => Reply::Refused { reason: format!("the VM has no writable disk {:?}", id.to_string()) },
        }
    }

    fn take_changes(&mut self, id: &str, token: u64) -> Reply {
        let id = DeviceId::Disk(id.to_owned());
        match self.disk(&id).and_then(|(disk, _)| disk.take_changes(token)) {
            Some(changes) => Reply::Changes(changes),
            None => Reply::Refused { reason: format!("the changes of {:?} are not known", id.to_string()) },
        }
    }

    /// The changes of all disks that no client has taken, for the exit record.
    pub(crate) fn last_changes(&mut self) -> BTreeMap<String, Changes> {
        let mut disks = vec![];
        for Slot { id, device, .. } in &mut self.slots {
            if let (DeviceId::Disk(id), Some(disk)) = (&*id, device.as_kind::<Block>())
                && disk.knows_changes()
            {
                disks.push((id, &*disk));
            }
        }
        let most = RUNS_MAX / disks.len().max(1);
        disks.into_iter().filter_map(|(id, disk)| Some((id.clone(), disk.last_changes(most)?))).collect()
    }

    fn samples(&self) -> Samples {
        let mut samples = Samples::default();
        for slot in &self.slots {
            slot.device.samples(samples.of(&slot.name));
            samples.counters(None, &[("refused_activations", slot.transport.failures())]);
        }
        samples.of("console").counters(None, &self.console_counters);
        for (index, stats) in self.processor.stats().iter().enumerate() {
            stats.read(samples.of(&format!("vcpu{index}")));
        }
        samples
    }

    /// The events of the flight recorder, and why devices have failed.
    pub(crate) fn flight_events(&self) -> Vec<FlightEvent> {
        let name = |index: u8| self.slots.get(usize::from(index)).map(|slot| slot.name.clone());
        let mut events = flight::events(&name);
        let failed = |slot: &Slot| {
            let event = slot.device.failure()?.chars().take(FAILURE_CHARS_MAX).collect();
            Some(FlightEvent { at_us: now_us(), what: slot.name.clone(), event })
        };
        events.extend(self.slots.iter().filter_map(failed));
        events
    }
}

/// A machine and its console, which handle requests together.
pub(super) struct Handler<'a, P>(pub &'a mut Machine<P>, pub &'a mut Console);

impl<P: Processor> RequestHandler for Handler<'_, P> {
    fn handle(&mut self, request: &Request, given: Vec<OwnedFd>, poll: &mut Poll) -> Reply {
        flight::note_request(request);
        match self.0.refusal(request, poll) {
            Some(reason) => Reply::Refused { reason: reason.into() },
            None => self.0.handle(request, given, poll, self.1),
        }
    }
}

impl<P: Processor> Machine<P> {
    fn handle(
        &mut self,
        request: &Request,
        mut given: Vec<OwnedFd>,
        poll: &mut Poll,
        console: &mut Console,
    ) -> Reply {
        match request {
            Request::Status | Request::Subscribe => Reply::Status(self.status()),
            Request::Pause => match self.pause_for_copy(poll) {
                Ok(()) => Reply::Done,
                Err(error) => Reply::Refused { reason: crate::chain(&error) },
            },
            Request::Resume => {
                if self.outgoing.is_none() {
                    self.forget_pre_copy();
                }
                if std::mem::take(&mut self.has_stale_logs) {
                    console.reopen_log();
                    self.slots.iter_mut().for_each(|slot| slot.device.reopen_files());
                }
                self.received = None;
                self.resume(poll);
                self.end_unused_tracking();
                Reply::Done
            }
            Request::Proceed if self.outgoing.is_some() || self.received.is_some() => {
                Reply::Refused { reason: "the VM is being migrated".into() }
            }
            Request::Proceed => {
                self.resume(poll);
                Reply::Done
            }
            Request::Stop => match &self.notifier {
                Some(guest) => {
                    guest.request_stop();
                    Reply::Done
                }
                None => Reply::Refused { reason: "the VM has no vsock device to reach its guest".into() },
            },
            Request::Kill => {
                self.exit.get_or_insert(ExitReason::Killed);
                Reply::Done
            }
            Request::Stats => Reply::Stats(self.stats()),
            Request::Cpu => self.ask_kvm(|machine| Reply::Cpu(machine.processor.features())),
            Request::Snapshot(_) => self.snapshot(given, poll),
            Request::PreCopy => self.ask_kvm(|machine| machine.pre_copy(given, poll)),
            Request::TakeWritten { id } => self.take_written(id),
            Request::TakeChanges { id, token } => self.take_changes(id, *token),
            Request::WorkingSet => self.working_set(given),
            Request::ResizeDisk { id } => self.ask_disk(id, |disk, _| disk.resize()),
            Request::SwapDisk { .. } if self.standby.tracking().is_some() => {
                Reply::Refused { reason: "the VM has a standby".into() }
            }
            Request::SwapDisk { id } => match given.pop() {
                Some(backing) => {
                    self.ask_disk(id, |disk, device| disk.swap(backing, &mut DeviceWatch { poll, device }))
                }
                None => Reply::Refused { reason: "no descriptor was passed with the request".into() },
            },
            Request::SetBalloon { mib } => self.ask_balloon(|balloon| balloon.inflate(*mib)),
            Request::StartHinting => self.ask_balloon(Balloon::start_hinting),
            Request::StopHinting => self.ask_balloon(Balloon::stop_hinting),
            Request::Metrics { from } => Reply::Metrics(self.samples().page(*from)),
            Request::SaveFileSystem { tag } => self.save_file_system(tag, given.pop()),
            Request::OpenStandby { period } => self.standby.open(*period, given.pop(), &mut self.slots, poll),
            Request::Disarm { claim } => self.standby.disarm(*claim),
            Request::EndStandby => self.standby.end(&mut self.slots, poll),
            Request::Migrate(request) => self.migrate(request, given, poll, console),
        }
    }
}

/// The reply to a request to the device `id`. `result` is `None` if the VM does not have this device.
fn reply(id: &DeviceId, result: Option<Result<(), String>>) -> Reply {
    match result {
        Some(Ok(())) => Reply::Done,
        Some(Err(reason)) => Reply::Refused { reason: format!("{id}: {reason}") },
        None => Reply::Refused { reason: format!("the VM has no device {:?}", id.to_string()) },
    }
}
