//! The events through which a driver's notifications (kicks) reach its device.
//!
//! KVM signals a registered event without an exit to this process. But each registration waits for all
//! readers of KVM's I/O bus, which can take milliseconds. So only the event of a busy queue is registered.

use std::os::fd::{AsRawFd, RawFd};

use kvm_ioctls::{IoEventAddress, NoDatamatch, VmFd};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

/// Number of kicks that arrive as exits before the event is registered. A warm start has fewer in each queue.
const EXITS_MAX: u8 = 64;

/// The event of one queue.
pub(super) struct Kick {
    event: EventFd,
    exits: u8,
    /// The guest address at which the event is registered.
    registered_at: Option<u64>,
}

impl Kick {
    /// Creates the event, and signals it if the queue `was_kicked` earlier. `None` if no descriptor is left.
    pub fn new(was_kicked: bool) -> Option<Self> {
        let kick =
            Self { event: EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC).ok()?, exits: 0, registered_at: None };
        if was_kicked {
            kick.signal();
        }
        Some(kick)
    }

    /// The descriptor of the event.
    pub fn fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }

    /// Passes on a kick that has arrived as an exit. `address` is where the guest kicks this queue. If KVM
    /// refuses the event, kicks keep arriving as exits.
    pub fn on_exit(&mut self, vm: Option<&VmFd>, address: Option<u64>) {
        self.signal();
        self.exits = self.exits.saturating_add(1);
        if let (Some(vm), Some(address), EXITS_MAX) = (vm, address, self.exits) {
            let registered = vm.register_ioevent(&self.event, &IoEventAddress::Mmio(address), NoDatamatch);
            self.registered_at = registered.ok().map(|()| address);
        }
    }

    /// Lets kicks arrive as exits again, until the queue is busy.
    pub fn unregister(&mut self, vm: Option<&VmFd>) {
        self.exits = 0;
        if let (Some(vm), Some(address)) = (vm, self.registered_at.take()) {
            // This fails only for an event that is not registered.
            let _ = vm.unregister_ioevent(&self.event, &IoEventAddress::Mmio(address), NoDatamatch);
        }
    }

    fn signal(&self) {
        // This fails only at the largest count, and then the device has been notified anyway.
        let _ = self.event.write(1);
    }
}
