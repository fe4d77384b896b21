//! Keeps the report's list of shares up to date.

use std::thread;
use std::time::Duration;

use blixard_util::locks::ignore_poison;

use super::Host;
use crate::share::declared;

/// Time between two checks. Neither the folder nor the program need exist, so they cannot be watched.
const PAUSE: Duration = Duration::from_secs(1);

impl Host {
    /// Reports changed declarations and a newly installed virtiofsd, until the agent ends.
    pub fn follow_shares(&self) -> ! {
        loop {
            thread::sleep(PAUSE);
            let (now, _) = declared::read(&self.config);
            let before = std::mem::replace(&mut *ignore_poison(self.sharing.lock()), now.clone());
            if before != now {
                self.core().count_change();
                self.notify_report();
            }
        }
    }
}
