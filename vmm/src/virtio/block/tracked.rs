//! A disk's access to the tracker of its standby.

use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::standby::Tracker;

use crate::times::now_us;

/// The tracker of all disks, and the index that this disk has in it.
pub struct Tracked(pub Arc<Mutex<Tracker>>, pub u8);

impl Tracked {
    pub(super) fn wrote(&self, offset: u64, length: u64) {
        ignore_poison(self.0.lock()).wrote(self.1, offset, length, now_us());
    }

    pub(super) fn may_write(&self) -> bool {
        ignore_poison(self.0.lock()).may_write(now_us())
    }

    pub(super) fn is_late(&self) -> bool {
        ignore_poison(self.0.lock()).is_late(now_us())
    }
}
