//! Messages from vCPU threads to the I/O thread.
//!
//! The queue stays short without a limit. A device has at most one request in progress. The serial port sends
//! a message only when its empty output buffer gets a byte or its full input buffer has room again. A vCPU
//! thread sends one when it ends.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::ExitReason;
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use crate::sync::Mutex;

/// A message to the I/O thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The driver of this device is ready.
    Activate(usize),
    /// The driver resets this device.
    Reset(usize),
    /// The guest printed, or it read input, so that there is room for more.
    Serial,
    /// A new timestamp of the boot is known.
    Progress,
    /// The VM has ended.
    Exit(ExitReason),
}

/// A queue of messages. `W` wakes the thread that takes them.
#[derive(Debug)]
pub struct Mailbox<W = EventFd> {
    messages: Mutex<VecDeque<Message>>,
    wake: W,
}

/// Wakes the I/O thread, and keeps it awake until it is cleared.
pub trait Wake {
    /// Wakes the thread, now or as soon as it waits.
    fn wake(&self);
    /// Lets the thread, which is awake, wait again.
    fn clear(&self);
}

impl Wake for EventFd {
    fn wake(&self) {
        // Writing fails only at the largest count, and then the reader is awake anyway.
        let _ = self.write(1);
    }

    fn clear(&self) {
        // An empty eventfd is fine: its count serves only to wake.
        let _ = self.read();
    }
}

impl Mailbox {
    /// An empty mailbox.
    ///
    /// # Errors
    /// The system has no descriptor left.
    pub fn new() -> io::Result<Self> {
        EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC).map(Self::with)
    }
}

impl<W: Wake> Mailbox<W> {
    /// An empty mailbox.
    pub fn with(wake: W) -> Self {
        Self { messages: Mutex::new(VecDeque::new()), wake }
    }

    /// What wakes the receiving thread.
    #[cfg(all(test, loom))]
    pub fn waker(&self) -> &W {
        &self.wake
    }

    /// Adds a message and wakes the I/O thread.
    pub fn post(&self, message: Message) {
        let mut messages = ignore_poison(self.messages.lock());
        messages.push_back(message);
        let first = messages.len() == 1;
        // If the I/O thread woke while the lock is held, it would have to wait for it.
        drop(messages);
        if first {
            self.wake.wake();
        }
    }

    /// Takes all messages.
    pub fn take(&self) -> VecDeque<Message> {
        // Clear first: a message that comes in between is taken now, and only wakes the thread once more for
        // nothing.
        self.wake.clear();
        std::mem::take(&mut *ignore_poison(self.messages.lock()))
    }
}

impl AsRawFd for Mailbox {
    fn as_raw_fd(&self) -> RawFd {
        self.wake.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_arrive_in_order_and_once() {
        let mailbox = Mailbox::new().unwrap();
        mailbox.post(Message::Serial);
        mailbox.post(Message::Reset(3));
        assert_eq!(mailbox.take(), [Message::Serial, Message::Reset(3)]);
        assert!(mailbox.take().is_empty());
        mailbox.post(Message::Serial);
        assert_eq!(mailbox.take().len(), 1);
    }
}
