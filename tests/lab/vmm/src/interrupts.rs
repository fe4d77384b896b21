//! Turns the interrupt messages of the VMM's devices into writes to eventfds.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use blixard_vmm::emulated::Signal;
use nix::sys::eventfd::EventFd;

/// The eventfd for each address and data of a message.
#[derive(Default)]
pub struct Interrupts(Mutex<BTreeMap<(u64, u32), OwnedFd>>);

impl Interrupts {
    /// Sends this message to `event` from now on.
    pub fn connect(&self, address: u64, data: u32, event: OwnedFd) {
        ignore_poison(self.0.lock()).insert((address, data), event);
        // The previous eventfd may have an interrupt that nobody reads any more.
        self.signal(address, data);
    }

    /// A new eventfd for this message.
    pub fn listen(&self, address: u64, data: u32) -> io::Result<EventFd> {
        let event = EventFd::new()?;
        self.connect(address, data, event.as_fd().try_clone_to_owned()?);
        Ok(event)
    }
}

impl Signal for Interrupts {
    fn signal(&self, address: u64, data: u32) {
        if let Some(event) = ignore_poison(self.0.lock()).get(&(address, data)) {
            // This fails only at the largest count, and then the reader wakes anyway.
            let _ = nix::unistd::write(event, &1u64.to_ne_bytes());
        }
    }
}
