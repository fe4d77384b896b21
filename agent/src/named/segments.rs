//! The copy of one disk for a backup. If it is made in steps, it gets only the changed segments.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::time::{Duration, SystemTime};

use blixard_agent_api::{CapturedDisk, Mark, SEGMENT_BYTES, WantedDisk};
use blixard_vmm_api::VmId;

use super::{attach, shared};
use crate::disk::{DiskError, Saved, Space};
use crate::error::sentence;
use crate::histories;
use crate::host::Host;
use crate::snapshot::cycles::Copying;
use crate::snapshot::{LiveCopy, SnapshotError};
use crate::tracking::Tracked;
use crate::vm_disks::Disk;
use crate::vmm_call::VmmCall;

/// A write changes a modification time that is older than this, even if the file system stores only seconds.
const SETTLED: Duration = Duration::from_secs(2);

/// A copy that is being made.
pub struct SegmentCopy<'a> {
    host: &'a Host,
    disk: &'a Disk,
    to: &'a Saved,
    /// The volume. If no VM writes to it, this keeps VMs from opening it.
    _original: File,
    size_bytes: u64,
    /// A shared volume that the host has mounted.
    must_freeze: bool,
    live: LiveCopy<'a>,
    tracked: Option<Tracked<'a>>,
    /// A mark that the history knows.
    since: Option<Mark>,
    /// See [`CapturedDisk::modified`].
    modified: Option<SystemTime>,
}

/// Why a copy has failed, as one sentence.
pub struct Reason(pub String);

impl From<SnapshotError> for Reason {
    fn from(error: SnapshotError) -> Self {
        Self(reason(error))
    }
}

fn reason(error: SnapshotError) -> String {
    match error {
        SnapshotError::Volume(error) => not_copied(error),
        other => sentence(&other),
    }
}

/// The modification time of a volume, if the next write changes it.
fn settled_time(volume: &File) -> Option<SystemTime> {
    let time = volume.metadata().ok().filter(|data| data.is_file())?.modified().ok()?;
    (time.elapsed().ok()? > SETTLED).then_some(time)
}

fn not_tracked(error: io::Error) -> String {
    format!("cannot track the changes of a volume: {error}")
}

fn not_copied(error: DiskError) -> String {
    match error {
        DiskError::NoSpace { place, .. } => {
            format!("no room for the snapshot in {place}; free space there")
        }
        other => sentence(&other),
    }
}

fn bytes_of(first: u64, count: u64) -> Range<u64> {
    first * SEGMENT_BYTES..(first + count) * SEGMENT_BYTES
}

/// Refuses a copy of this many bytes if the host would become short of space. It would then delete kept
/// volumes early, and soon pause guests.
pub fn check_room(to: &Saved, bytes: u64) -> Result<(), String> {
    if bytes == 0 {
        return Ok(());
    }
    let space = Space::of(&to.folder);
    if !space.less(bytes).is_crowded() {
        return Ok(());
    }
    let (needed, reserve) = (bytes.div_ceil(1 << 20), space.reserve_bytes() >> 20);
    let free = space.less(space.reserve_bytes()).free_bytes >> 20;
    Err(format!(
        "no room for the snapshot: needs {needed} MiB, {free} MiB free beyond the host's reserve of {reserve} \
         MiB; free space on the host, or use a thin pool"
    ))
}

impl<'a> SegmentCopy<'a> {
    /// Begins the copy of a reserved volume. `writer` is the running VM that writes to it, if any.
    pub fn begin(
        host: &'a Host,
        (disk, to): (&'a Disk, &'a Saved),
        writer: Option<(VmId, &VmmCall)>,
        WantedDisk { since, in_place, .. }: WantedDisk,
    ) -> Result<Self, String> {
        let (volume, is_shared) = (disk.volume, host.core().named.is_shared(disk.volume));
        let open = || host.disks.open_to_read(volume).map(File::from).map_err(not_copied);
        let (mut original, must_freeze) = match writer.is_none().then(|| attach::open_unchanged(host, volume))
        {
            None => (open()?, false),
            Some(Ok(locked)) => (locked, false),
            Some(Err(_)) if is_shared => (open()?, true),
            Some(Err(text)) => return Err(text),
        };
        let size = original.seek(SeekFrom::End(0));
        let size_bytes = size.map_err(|error| format!("cannot get the size of a volume: {error}"))?;
        let live = LiveCopy::begin(host, disk, to, false).map_err(reason)?;
        let tracked = match writer {
            Some((vm, vmm)) => Tracked::running(host, vm, vmm, disk).map_err(not_tracked)?,
            // The host's kernel writes to it.
            None if is_shared => None,
            None => Some(Tracked::at_rest(host, volume).map_err(not_tracked)?),
        };
        let since = since.filter(|mark| tracked.as_ref().is_some_and(|it| it.history().knows(*mark)));
        let is_unused = writer.is_none() && !is_shared;
        let modified = settled_time(&original).filter(|_| in_place && live.takes_space() && is_unused);
        let mut copy = Self {
            host,
            disk,
            to,
            _original: original,
            size_bytes,
            must_freeze,
            live,
            tracked,
            since,
            modified,
        };
        if modified.is_none() {
            copy.wanted().into_iter().for_each(|segment| copy.live.backlog.want(bytes_of(segment, 1)));
        }
        Ok(copy)
    }

    /// Whether a running VM writes to the volume.
    pub fn is_written(&self) -> bool {
        !self.disk.id.is_empty()
    }

    /// The segments that the copy needs.
    fn wanted(&self) -> Vec<u64> {
        let known = self.tracked.as_ref().zip(self.since);
        let is_wanted = |segment| known.is_none_or(|(it, since)| it.history().has_changed(segment, since));
        let all = (0..histories::segments(self.size_bytes)).zip(0_u64..);
        all.filter(|(segment, _)| is_wanted(*segment)).map(|(_, number)| number).collect()
    }

    /// The space that the missing segments need, in bytes.
    pub fn needed_bytes(&self) -> Result<u64, String> {
        self.live.needed_bytes().map_err(reason)
    }

    /// Completes the copy of a volume to which no guest writes.
    pub fn complete(&mut self) -> Result<(), String> {
        let (host, volume, must_freeze) = (self.host, self.disk.volume, self.must_freeze);
        let mut save = || {
            if self.live.share_at_rest().map_err(reason)? {
                return Ok(());
            }
            while let Some(bytes) = self.live.step_at_rest().map_err(reason)? {
                check_room(self.to, bytes)?;
            }
            Ok(())
        };
        if !must_freeze {
            return save();
        }
        let saved = shared::mount(host, volume).and_then(|mounted| mounted.while_frozen(save));
        saved.map_err(|error| format!("cannot freeze its file system: {error}"))?
    }

    /// Opens the complete copy, and marks its position in the history.
    pub fn finish(mut self) -> Result<CapturedDisk, String> {
        let file = match self.modified {
            // `_original` has a lock, which would keep VMs from starting.
            Some(_) => self.host.disks.open_to_read(self.disk.volume),
            None => self.host.disks.open_saved(self.to),
        };
        let file = file.map_err(not_copied)?;
        let changed: Option<BTreeSet<u64>> = self.since.map(|_| self.wanted().into_iter().collect());
        let mark = self.tracked.take().map(Tracked::mark).transpose().map_err(not_tracked)?;
        Ok(CapturedDisk { file, mark, changed, modified: self.modified })
    }
}

impl<'a> Copying<'a> for &mut SegmentCopy<'a> {
    type Error = Reason;

    fn live(&mut self) -> &mut LiveCopy<'a> {
        &mut self.live
    }

    /// Also gets the segments that have changed.
    fn collect(&mut self, vmm: &VmmCall, is_paused: bool) -> Result<(), Reason> {
        self.live.collect(vmm, is_paused)?;
        let Some(tracked) = &mut self.tracked else { return Ok(()) };
        let want =
            |&(first, count): &(u32, u32)| self.live.backlog.want(bytes_of(first.into(), count.into()));
        let updated = tracked.update(vmm, histories::segments(self.size_bytes), is_paused, want);
        if !updated.map_err(|error| Reason(not_tracked(error)))? {
            self.tracked = None;
            // The rest of the disk may have no room.
            if self.since.take().is_some() && self.live.takes_space() {
                return Err(Reason("the VMM has lost track of the changes of a volume; try again".into()));
            }
            self.live.backlog.want(0..self.size_bytes);
        }
        Ok(())
    }

    /// Guests and other copies use the free space too, and a copy writes what it fails to share.
    fn wrote(&mut self, bytes: u64) -> Result<(), Reason> {
        check_room(self.to, bytes).map_err(Reason)
    }
}

impl Drop for SegmentCopy<'_> {
    /// A capture that fails has taken changes from the VMM, which the next one needs.
    fn drop(&mut self) {
        if let Some(Err(error)) = self.tracked.as_ref().map(Tracked::store) {
            tracing::warn!(volume = %self.disk.volume, %error, "cannot store the changes of a volume");
        }
    }
}
