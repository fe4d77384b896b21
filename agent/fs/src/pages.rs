//! Whether the guest may keep the cached pages of a file that it opens again.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use virtiofsd::fuse::Attr;

/// A write through a mapping changes a file's times only if the page is clean. Linux cleans each page within
/// 35 s, so after this long every write shows.
const SETTLED: Duration = Duration::from_secs(60);

/// For each node, the time of its last change when the guest last opened it.
#[derive(Default)]
pub struct Pages(BTreeMap<u64, (u64, u32)>);

impl Pages {
    /// Returns whether the `file` is certainly the same as when the guest last opened it.
    pub fn reopen(&mut self, node: u64, file: Option<&Attr>, now: SystemTime) -> bool {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        match file.filter(|file| file.ctime < now.saturating_sub(SETTLED).as_secs()) {
            Some(file) => {
                self.0.insert(node, (file.ctime, file.ctimensec)) == Some((file.ctime, file.ctimensec))
            }
            None => {
                self.forget(node);
                false
            }
        }
    }

    pub fn forget(&mut self, node: u64) {
        self.0.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_kept_only_between_two_opens_of_a_settled_file() {
        let mut pages = Pages::default();
        let mut open = |ctime, now| {
            pages.reopen(2, Some(&Attr { ctime, ..Attr::default() }), UNIX_EPOCH + Duration::from_secs(now))
        };
        assert_eq!(
            [open(100, 101), open(100, 102), open(100, 200), open(100, 201)],
            [false, false, false, true]
        );
        assert_eq!([open(300, 400), open(300, 401), open(402, 402)], [false, true, false]);
    }
}
