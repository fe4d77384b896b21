//! Keeps the guest from caching many shared files.
//!
//! The daemon holds a descriptor for each inode in the guest's cache. That costs the host about 2 KiB, which
//! it cannot reclaim.

use std::fs;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Time between two measurements.
const PAUSE: Duration = Duration::from_millis(250);
const DROP_CACHES: &str = "/proc/sys/vm/drop_caches";

/// The caches are dropped when they have gained so many inodes of shared files. The host has memory for about
/// twice as many.
static GAIN_MAX: AtomicU64 = AtomicU64::new(50_000);

/// Lowers the limit for a daemon that has few descriptors.
pub fn allow(count: u64) {
    GAIN_MAX.fetch_min(count, Ordering::Relaxed);
}

/// Returns only if the kernel's files cannot be used.
pub fn limit() -> io::Result<()> {
    // With this value the kernel stops logging each drop.
    fs::write(DROP_CACHES, "4")?;
    // Files that are open or watched stay in the cache, so the count need not return to zero.
    let (mut least, mut all_before) = (0, 0);
    loop {
        std::thread::sleep(PAUSE);
        // This file is much cheaper to read than the list of slabs.
        let all = first_number(&fs::read_to_string("/proc/sys/fs/inode-nr")?).unwrap_or_default();
        if std::mem::replace(&mut all_before, all) == all {
            continue;
        }
        let gain_max = GAIN_MAX.load(Ordering::Relaxed);
        let count = if all < gain_max { 0 } else { shared_inodes().unwrap_or(all).min(all) };
        least = count.min(least);
        if count > least + gain_max {
            // The first pass only ages the entries that were used recently.
            fs::write(DROP_CACHES, "2").and_then(|()| fs::write(DROP_CACHES, "2"))?;
            least = count;
        }
    }
}

fn shared_inodes() -> Option<u64> {
    let slabs = fs::read_to_string("/proc/slabinfo").ok()?;
    first_number(slabs.lines().find_map(|line| line.strip_prefix("fuse_inode "))?)
}

fn first_number(text: &str) -> Option<u64> {
    text.split_whitespace().next()?.parse().ok()
}
