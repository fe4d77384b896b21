//! Measures how full a file system is, and holds a fast writer until the host has enlarged its disk.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use blixard_vmm_api::share::{AWAIT_GROWTH, HOLD_MAX};
use nix::sys::statvfs::fstatvfs;

use super::writes;
use crate::grow::Growing;
use crate::open_folder::path_of;
use crate::sys;

/// Time between two measurements while programs write.
const STEP: Duration = Duration::from_millis(50);
/// After so many equal measurements the thread waits for a writer, so that an idle guest sleeps.
const QUIET_STEPS: u32 = 10;
/// Longest wait for a writer. The kernel does not announce writes to mapped files.
const IDLE_MAX: Duration = Duration::from_secs(15);
/// Writers are held if they would fill the file system within so many steps.
const URGENT_STEPS: u64 = 200;
/// Bytes and inodes that should be free, unless that is more than half of all.
const RESERVES: [u64; 2] = [2 << 30, 1 << 17];

/// Bytes and inodes of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Space {
    total: [u64; 2],
    free: [u64; 2],
}

impl Space {
    fn of(top: &File) -> io::Result<Self> {
        let found = fstatvfs(top)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
        let free = [bytes(found.blocks_available()), found.files_free()];
        Ok(Self { total: [bytes(found.blocks()), found.files()], free })
    }

    /// A fifth always stays free, because some databases refuse writes on a fuller disk.
    fn is_short(&self) -> bool {
        let wanted =
            self.total.iter().zip(RESERVES).map(|(total, reserve)| reserve.clamp(total / 5, total / 2));
        wanted.zip(self.free).any(|(wanted, free)| free < wanted)
    }

    fn is_urgent(&self, before: &Self) -> bool {
        let runs_out =
            |(now, before): (u64, u64)| before.saturating_sub(now).saturating_mul(URGENT_STEPS) > now;
        self.free.into_iter().zip(before.free).any(runs_out)
    }
}

/// Reports the capacity in MiB while the file system is getting full, and `None` otherwise.
///
/// # Errors
/// The file system cannot be measured any more.
pub fn watch(
    top: &File,
    disk: Option<&Growing>,
    is_root: bool,
    report: impl Fn(Option<u32>),
) -> io::Result<()> {
    sys::run_first();
    // The kernel announces writes through the overlay only for the overlay.
    let paths: &[&CStr] = if is_root { &[c".", c"/"] } else { &[c"."] };
    let (mut before, mut quiet, mut held_at) = (Space::of(top)?, 0, None);
    loop {
        sleep(STEP);
        let mut now = Space::of(top)?;
        if let Some(disk) = disk.filter(|_| now.is_short()) {
            // The host may have replied, and the thread that follows disks starts only after all mounts.
            disk.grow();
            now = Space::of(top)?;
        }
        let [bytes, _] = now.total;
        report(now.is_short().then(|| u32::try_from(bytes >> 20).unwrap_or(u32::MAX)));
        if now.is_short() && now.is_urgent(&before) && held_at != Some(bytes) {
            held_at = Some(bytes);
            match disk {
                Some(disk) => hold_writers(top, disk),
                None => hold_writers_on_host(top, bytes),
            }
        }
        quiet = if now == before { quiet + 1 } else { 0 };
        before = now;
        if quiet >= QUIET_STEPS {
            let begin = Instant::now();
            if writes::wait(top, paths, IDLE_MAX).is_err() {
                sleep(STEP * QUIET_STEPS);
            } else if begin.elapsed() < IDLE_MAX {
                quiet = 0;
            }
        }
    }
}

fn hold_writers(top: &File, disk: &Growing) {
    writes::hold_during(top, || {
        let end = Instant::now() + HOLD_MAX;
        while !disk.has_new_size() && Instant::now() < end {
            sleep(STEP);
        }
    });
    disk.grow();
}

fn hold_writers_on_host(top: &File, bytes: u64) {
    let request = path_of(top).join(format!("{AWAIT_GROWTH}{bytes}"));
    // The file exists only if the host has not intercepted the request.
    let _ = File::create_new(&request).and_then(|_| std::fs::remove_file(&request));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(total_mib: u64, free_mib: u64, free_inodes: u64) -> Space {
        Space { total: [total_mib << 20, total_mib * 64], free: [free_mib << 20, free_inodes] }
    }

    #[test]
    fn small_file_systems_ask_earlier_than_large_ones_and_inodes_count() {
        for (total, least) in [(64, 32), (1024, 512), (8192, 2048), (100_000, 20_000)] {
            let is_short = |free| space(total, free, total * 64).is_short();
            assert!(is_short(least - 1) && !is_short(least), "{total}");
        }
        assert!(space(1024, 1000, 30_000).is_short());
    }

    #[test]
    fn only_a_writer_that_would_fill_the_disk_within_seconds_is_held() {
        let now = space(1024, 500, 60_000);
        assert!(now.is_urgent(&space(1024, 510, 60_000)) && now.is_urgent(&space(1024, 500, 61_000)));
        assert!(!now.is_urgent(&space(1024, 501, 60_010)) && !now.is_urgent(&space(1024, 100, 100)));
    }
}
