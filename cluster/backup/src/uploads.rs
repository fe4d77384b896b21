//! Writes several packs at once. rustic_core writes one after the other, so the distance to a target would
//! limit the speed, whatever the bandwidth.

use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use blixard_util::locks::ignore_poison;

use crate::Error;

/// How many packs are under way at most. Each is in memory.
pub const UPLOADS_MAX: usize = 4;

/// The number of uploads that are under way. Cheap to clone.
#[derive(Clone, Default)]
pub struct Uploads(Arc<(Mutex<usize>, Condvar)>);

/// Counts as an upload until it is dropped.
struct Slot(Uploads);

impl Drop for Slot {
    fn drop(&mut self) {
        let (count, ended) = &*self.0.0;
        *ignore_poison(count.lock()) -= 1;
        ended.notify_all();
    }
}

impl Uploads {
    /// Waits for a free slot, and runs `upload` in a thread. That must record its own failure.
    pub fn begin(&self, upload: impl FnOnce() + Send + 'static) -> Result<(), Error> {
        let (count, ended) = &*self.0;
        *ignore_poison(ended.wait_while(ignore_poison(count.lock()), |count| *count >= UPLOADS_MAX)) += 1;
        let slot = Slot(self.clone());
        let run = move || {
            upload();
            drop(slot);
        };
        thread::Builder::new().name("upload".into()).spawn(run).map(drop).map_err(Error::thread)
    }

    /// Waits until none is under way.
    pub fn wait(&self) {
        let (count, ended) = &*self.0;
        drop(ignore_poison(ended.wait_while(ignore_poison(count.lock()), |count| *count > 0)));
    }
}
