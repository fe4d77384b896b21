//! Copies of disks from one instant, with the segments that have changed since an earlier copy.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::time::SystemTime;

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::plan::MOUNTS_MAX;

/// Size of a segment in bytes. The last segment of a disk may be shorter.
pub const SEGMENT_BYTES: u64 = blixard_vmm_api::changes::SEGMENT_BYTES;
/// Most disks of one capture: all that a VM can have.
pub const CAPTURED_DISKS_MAX: usize = MOUNTS_MAX + 1;

/// A position in the changes of one disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The random id of an unbroken period of tracking.
    pub period: u64,
    /// Grows with each capture in the period.
    pub counter: u64,
}

/// A disk to capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WantedDisk {
    /// A named volume, or the VM with the disk.
    pub id: VmId,
    /// The mark of an earlier capture whose data the caller has. An unknown mark gives the whole disk.
    pub since: Option<Mark>,
    /// The caller checks [`CapturedDisk::modified`], so a disk that no VM uses need not be copied.
    #[serde(default)]
    pub in_place: bool,
}

/// The copy of one disk.
#[derive(Debug)]
pub struct CapturedDisk {
    /// A read-only regular file or block device with the full size of the disk. Seek to its end to get the
    /// size. The copy is removed when the descriptor is closed.
    pub file: OwnedFd,
    /// The position of this copy. `None`: changes of this disk are not tracked.
    pub mark: Option<Mark>,
    /// Numbers of the segments that may differ from [`WantedDisk::since`]; then only these are valid in
    /// `file`. They include all segments by which the disk has grown. `None`: the whole file is valid.
    pub changed: Option<BTreeSet<u64>>,
    /// Set if `file` is the disk itself, with which a VM may start at any time. What the caller has read is
    /// valid only if the file still has this modification time afterwards.
    pub modified: Option<SystemTime>,
}

/// Copies of disks from one instant.
#[derive(Debug)]
pub struct Capture {
    /// The instant, in milliseconds of Unix time.
    pub at_ms: u64,
    /// The copies, in the order of the request.
    pub disks: Vec<CapturedDisk>,
}

/// A [`Capture`] without its descriptors, which the message carries in the same order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaptureReply {
    at_ms: u64,
    disks: Vec<DiskReply>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DiskReply {
    mark: Option<Mark>,
    /// One hexadecimal digit for four segments. A list of numbers would not fit into a message.
    changed: Option<String>,
    #[serde(default)]
    modified: Option<SystemTime>,
}

impl Capture {
    /// The reply and its descriptors.
    pub fn into_reply(self) -> (CaptureReply, Vec<OwnedFd>) {
        let split = |CapturedDisk { file, mark, changed, modified }| {
            (DiskReply { mark, changed: changed.as_ref().map(encode), modified }, file)
        };
        let (disks, files) = self.disks.into_iter().map(split).unzip();
        (CaptureReply { at_ms: self.at_ms, disks }, files)
    }
}

impl CaptureReply {
    /// The capture, or `None` if the reply is invalid or does not have `count` disks.
    pub(crate) fn with_files(self, files: Vec<OwnedFd>, count: usize) -> Option<Capture> {
        if self.disks.len() != count || files.len() != count {
            return None;
        }
        let join = |(DiskReply { mark, changed, modified }, file)| {
            let changed = match changed {
                Some(digits) => Some(decode(&digits)?),
                None => None,
            };
            Some(CapturedDisk { file, mark, changed, modified })
        };
        let disks = self.disks.into_iter().zip(files).map(join).collect::<Option<_>>()?;
        Some(Capture { at_ms: self.at_ms, disks })
    }
}

fn encode(segments: &BTreeSet<u64>) -> String {
    let mut rest = segments.iter().peekable();
    let digit = |place: u64| {
        let mut bits = 0_u32;
        while let Some(segment) = rest.next_if(|segment| **segment / 4 == place) {
            bits |= 1 << (segment % 4);
        }
        char::from_digit(bits, 16).unwrap_or('f')
    };
    (0..segments.last().map_or(0, |last| last / 4 + 1)).map(digit).collect()
}

fn decode(digits: &str) -> Option<BTreeSet<u64>> {
    let mut segments = BTreeSet::new();
    for (place, digit) in (0_u64..).zip(digits.chars()) {
        let bits = digit.to_digit(16)?;
        segments.extend((0..4_u64).filter(|bit| (bits >> bit) & 1 == 1).map(|bit| place * 4 + bit));
    }
    Some(segments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::VOLUME_BYTES_MAX;

    #[test]
    fn the_changes_of_the_most_and_largest_disks_fit_into_one_message() {
        let segments = BTreeSet::from([0, 1, 6, 7, 8, VOLUME_BYTES_MAX / SEGMENT_BYTES - 1]);
        let digits = encode(&segments);
        assert_eq!(decode(&digits), Some(segments));
        assert!(CAPTURED_DISKS_MAX * (digits.len() + 1000) < blixard_ipc::MESSAGE_BYTES_MAX);
        const { assert!(CAPTURED_DISKS_MAX <= blixard_ipc::DESCRIPTORS_MAX) };
        assert_eq!((decode(&encode(&BTreeSet::new())), decode("0x")), (Some(BTreeSet::new()), None));
    }
}
