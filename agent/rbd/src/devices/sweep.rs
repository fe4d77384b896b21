//! Unmaps images that are not in use, and has temporary ones removed.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_rbd_api::Image;

use super::{CLOSE_PAUSE, Devices, in_background};
use crate::images;

/// An image is unmapped when it has not been open for this long. The agent often opens it several times in a
/// row.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// Time between two attempts to remove a temporary image. Ceph keeps the watch of a dead client for 30 s.
const TIDY_PAUSE: Duration = Duration::from_secs(15);

impl Devices {
    /// Begins to unmap the images that have not been open for a while. Each has a thread, because unmapping
    /// hangs while Ceph is away.
    pub fn sweep(self: &Arc<Self>) {
        self.sweep_after(IDLE_TIME);
        let due: Vec<_> = self.table().untidy.extract_if(.., |(at, _)| at.elapsed() >= TIDY_PAUSE).collect();
        for (_, volume) in due {
            let devices = Arc::clone(self);
            in_background(move || images::tidy(&devices, &volume));
        }
    }

    fn sweep_after(self: &Arc<Self>, idle_time: Duration) {
        for mapping in self.find(|_| true) {
            let is_open = mapping.is_open();
            let mut table = self.table();
            let Some(entry) = table.entries.iter_mut().find(|entry| entry.mapping == mapping) else {
                continue;
            };
            let is_idle = !is_open && entry.used_at.elapsed() >= idle_time;
            if is_open || is_idle {
                entry.used_at = Instant::now();
            }
            drop(table);
            if is_idle {
                self.retire(mapping.volume, mapping.name);
            }
        }
        self.strays.list().into_iter().for_each(|(volume, name)| self.retire(volume, name));
    }

    /// Begins to unmap an image, unless another thread is busy with it.
    fn retire(self: &Arc<Self>, volume: Image, name: String) {
        if self.table().busy.contains(&name) {
            return;
        }
        let devices = Arc::clone(self);
        in_background(move || {
            let turn = devices.turn(&name);
            let unmapped = devices.unmap_closed(&volume, &name);
            drop(turn);
            match unmapped {
                Ok(()) if name != volume.name() => images::tidy(&devices, &volume),
                Ok(()) => {}
                Err(problem) => tracing::warn!(image = name, %problem, "an image stays mapped"),
            }
        });
    }

    /// Unmaps all images that are not open, and waits for that until `deadline`.
    pub fn finish(self: &Arc<Self>, deadline: Instant) {
        self.sweep_after(Duration::ZERO);
        while self.find(|_| true).iter().any(|it| !it.is_open()) && Instant::now() < deadline {
            thread::sleep(CLOSE_PAUSE);
        }
    }
}
