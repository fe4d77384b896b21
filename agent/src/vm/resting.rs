//! What only this process knows about the sleep of a VM, and about its move to this host.

use std::os::fd::OwnedFd;
use std::time::Instant;

use blixard_netd_api::Traffic;
use blixard_vmm_api::MoveId;

/// A guest's kernel sends about this many frames by itself: router solicitations and multicast reports.
const CHATTER_FRAMES: u64 = 4;

/// Counters that change when a VM is used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Frames to the guest. The host sends none by itself.
    pub received_frames: u64,
    /// Frames from the guest.
    pub sent_frames: u64,
    /// Requests that needed the guest.
    pub requests: u64,
}

impl Usage {
    /// Adds the frames of a nic.
    pub fn add(&mut self, traffic: &Traffic) {
        self.received_frames = self.received_frames.wrapping_add(traffic.received_frames);
        self.sent_frames = self.sent_frames.wrapping_add(traffic.sent_frames);
    }

    /// Whether the VM was used between `before` and this moment.
    pub fn is_after_use(&self, before: &Self) -> bool {
        self.received_frames != before.received_frames
            || self.requests != before.requests
            || self.sent_frames.wrapping_sub(before.sent_frames) > CHATTER_FRAMES
    }
}

/// The sleep of a VM.
#[derive(Debug, Default)]
pub struct Sleep {
    /// The counters after its last use, and when they were read.
    pub last_use: Option<(Usage, Instant)>,
    /// When to read them next.
    pub check_at: Option<Instant>,
    /// It has not been used for as long as its plan allows.
    pub is_idle: bool,
    /// A packet or a request waits for the guest.
    pub is_wanted: bool,
    /// Number of all requests that needed the guest.
    pub requests: u64,
    /// Number of those that are not finished.
    pub holders: usize,
    /// Copies of the TAPs that the VMM has. The kernel drops waiting packets when the last one is closed.
    pub taps: Vec<OwnedFd>,
    /// The TAPs of the VM are watched.
    pub is_listening: bool,
    /// Another program has removed one of them meanwhile.
    pub has_lost_tap: bool,
}

impl Sleep {
    /// Starts the idle time again.
    pub fn restart(&mut self) {
        (self.last_use, self.check_at, self.is_idle) = (None, None, false);
    }
}

/// The move of a VM to this host.
#[derive(Debug, Default)]
pub struct Receiving {
    /// The other end of the socket of the receiving VMM, until the node takes it.
    pub stream: Option<OwnedFd>,
    /// Why there is no receiving VMM, and will be none for this move.
    pub failure: Option<String>,
    /// The move whose mark is cleared, while a power loss could still undo that.
    pub unflushed: Option<MoveId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_unanswered_frames_are_no_use_of_a_vm() {
        let before = Usage { received_frames: 10, sent_frames: 20, requests: 3 };
        assert!(!Usage { sent_frames: 24, ..before }.is_after_use(&before));
        for used in [
            Usage { sent_frames: 25, ..before },
            Usage { received_frames: 11, ..before },
            Usage { requests: 4, ..before },
            Usage { sent_frames: 0, ..before },
        ] {
            assert!(used.is_after_use(&before), "{used:?}");
        }
    }
}
