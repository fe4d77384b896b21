//! The I/O thread: one epoll loop that serves every device, the console and the control socket.

mod guest;
mod kvm;
mod machine;
mod migrate;
mod patience;
mod pause;
mod promote;
mod standby;
mod storage;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Instant;

use blixard_vmm_api::ExitReason;
use blixard_vmm_api::control::{Event, FromVmm};

use crate::control::Control;
use crate::devices::console::Console;
use crate::flight::{self, Subject};
use crate::mailbox::Message;
use crate::poll::{DeviceWatch, Owner, Poll};
pub use crate::slot::Slot;
pub use guest::{Guest, GuestNotifier};
pub(crate) use kvm::Kvm;
use machine::Handler;
pub(crate) use machine::{Machine, Processor};
pub(crate) use pause::Restored;
pub(crate) use standby::Standby;
pub(crate) use storage::Storage;

const IN: u32 = libc::EPOLLIN.cast_unsigned();

/// The loop and everything that it serves.
pub(crate) struct Worker<P> {
    poll: Poll,
    console: Console,
    control: Option<Control>,
    signals: OwnedFd,
    /// Set unless the VM boots.
    restored: Option<Restored>,
    pub(crate) machine: Machine<P>,
}

impl<P: Processor> Worker<P> {
    /// Creates the loop without starting it. `poll` has the descriptors of `console` and `control`. `signals`
    /// is a signalfd: any signal ends the VM.
    ///
    /// # Errors
    /// A descriptor cannot be watched.
    pub(crate) fn new(
        machine: Machine<P>,
        mut poll: Poll,
        console: Console,
        control: Option<Control>,
        signals: OwnedFd,
        restored: Option<Restored>,
    ) -> io::Result<Self> {
        poll.add(Owner::Mailbox, machine.bus.mailbox.as_raw_fd(), IN, 0)?;
        poll.add(Owner::Signals, signals.as_raw_fd(), IN, 0)?;
        Ok(Self { poll, console, control, signals, restored, machine })
    }

    /// Lets the guest run and serves it until it ends.
    pub fn run(&mut self) -> ExitReason {
        flight::note(Subject::Vm, "started");
        if let Some(restored) = self.restored {
            self.machine.start_restored(&mut self.poll, restored);
        } else {
            self.machine.processor.resume();
        }
        let mut ready = vec![];
        let reason = loop {
            if let Some(reason) = self.machine.exit.take() {
                break reason;
            }
            let (asks_by, is_late) = self.machine.guest.asks_by();
            if is_late {
                break ExitReason::GuestFault { detail: "it does not continue from its template".into() };
            }
            let machine = &self.machine;
            let deadlines = [
                machine.storage.next_try(),
                asks_by,
                machine.throttle_switches_at(),
                machine.promotes_at(),
                machine.standby.deadline(),
            ];
            let deadline = deadlines.into_iter().flatten().min();
            if let Err(error) = self.poll.wait(wait_ms(deadline), &mut ready) {
                break ExitReason::Internal { detail: format!("epoll_wait: {error}") };
            }
            let tracking = self.machine.standby.tracking();
            for (fd, events) in &ready {
                if let Some((owner, token)) = self.poll.owner(*fd) {
                    self.dispatch(owner, token, *events);
                }
            }
            self.machine.check_room(&mut self.poll);
            self.machine.check_throttle();
            self.machine.check_promotion(&mut self.poll);
            self.machine.standby.check(&mut self.machine.slots, &mut self.poll);
            self.machine.changed |= self.machine.standby.tracking() != tracking;
            self.send_status();
        };
        self.machine.standby.finish(&mut self.machine.slots, &mut self.poll);
        self.console.finish(&mut self.poll);
        if let Some(control) = &mut self.control {
            control.broadcast(&FromVmm::Event(Event::Exited(reason.clone())), &mut self.poll);
        }
        reason
    }

    fn dispatch(&mut self, owner: Owner, token: u64, events: u32) {
        let Self { poll, console, control, machine, .. } = self;
        match owner {
            Owner::Mailbox => {
                for message in machine.bus.mailbox.take() {
                    match message {
                        Message::Serial => {
                            machine.changed |=
                                console.counters().first().is_some_and(|(_, bytes)| *bytes == 0);
                            console.on_serial(poll);
                        }
                        other => machine.on_message(other, poll),
                    }
                }
            }
            Owner::Signals => {
                flight::note(Subject::Vm, "signal");
                machine.exit.get_or_insert(ExitReason::Killed);
                // Reading consumes the signal. Which signal it was does not matter.
                drop(read_signal(&self.signals));
            }
            Owner::Console => console.on_event(token, poll),
            Owner::Migration => machine.on_stream(poll),
            Owner::Standby => machine.standby.on_channel(&mut machine.slots, poll),
            Owner::Control => {
                if let Some(control) = control {
                    machine.console_counters = console.counters().to_vec();
                    control.on_event(token, poll, &mut Handler(machine, console));
                }
            }
            Owner::Device(index) => {
                if let Some(slot) = machine.slots.get_mut(index).filter(|slot| slot.active) {
                    slot.device.on_event(token, events, &mut DeviceWatch { poll, device: index });
                }
            }
            Owner::Kick(index) => {
                let slot = machine.slots.get_mut(index).filter(|slot| slot.active);
                if let (Some(slot), Ok(queue)) = (slot, u16::try_from(token)) {
                    slot.device.on_kick(queue, &mut DeviceWatch { poll, device: index });
                }
            }
        }
    }

    /// Sends the status to subscribers if it has changed.
    fn send_status(&mut self) {
        let reported = self.machine.guest.take_changed();
        let changed = std::mem::take(&mut self.machine.changed);
        if let Some(control) = self.control.as_mut().filter(|_| reported || changed) {
            control.send_status(&self.machine.status(), &mut self.poll);
        }
    }
}

/// The timeout in milliseconds of a wait for events that ends after `deadline`; -1 without one.
fn wait_ms(deadline: Option<Instant>) -> i32 {
    deadline.map_or(-1, |at| {
        let left = at.saturating_duration_since(Instant::now()).as_millis();
        i32::try_from(left).unwrap_or(i32::MAX).saturating_add(1)
    })
}

fn read_signal(signals: &OwnedFd) -> io::Result<usize> {
    let mut bytes = [0u8; 128];
    // SAFETY: the buffer has the size of a signalfd_siginfo.
    let got = unsafe { libc::read(signals.as_raw_fd(), bytes.as_mut_ptr().cast(), bytes.len()) };
    usize::try_from(got).map_err(|_| io::Error::last_os_error())
}
