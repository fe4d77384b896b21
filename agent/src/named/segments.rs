//! The copy of one disk for a backup. If copies take time and space, it gets only the changed segments.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::time::{Duration, SystemTime};

use blixard_agent_api::{CapturedDisk, Mark, SEGMENT_BYTES, WantedDisk};
use blixard_vmm_api::VmId;
use blixard_vmm_api::snapshot::DISK_PIECE;

use super::{attach, shared};
use crate::disk::{DiskError, Saved, Space};
use crate::error::sentence;
use crate::host::Host;
use crate::snapshot::{self, SnapshotError};
use crate::tracking::Tracked;
use crate::vm_disks::Disk;
use crate::vmm_call::{CallError, VmmCall};
use crate::{copy, histories};

/// Most segments that are copied between two checks of the free space, which guests and other copies use too.
const BATCH: usize = 64;
/// A write changes a modification time that is older than this, even if the file system stores only seconds.
const SETTLED: Duration = Duration::from_secs(2);

/// A copy that is being made.
pub struct SegmentCopy<'a> {
    host: &'a Host,
    disk: &'a Disk,
    to: &'a Saved,
    /// The volume. If no VM writes to it, this keeps VMs from opening it.
    original: File,
    size_bytes: u64,
    /// A shared volume that the host has mounted.
    must_freeze: bool,
    /// `None` if the copy is whole, and takes no time.
    copied: Option<Vec<bool>>,
    /// Whether the VMM reports the pieces that are written after they were copied.
    reports_pieces: bool,
    tracked: Option<Tracked<'a>>,
    /// A mark that the history knows.
    since: Option<Mark>,
    /// See [`CapturedDisk::modified`].
    modified: Option<SystemTime>,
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

fn offset(segment: usize) -> u64 {
    u64::try_from(segment).unwrap_or(u64::MAX).saturating_mul(SEGMENT_BYTES)
}

/// Refuses a copy of this many bytes if the host would become short of space. It would then delete kept
/// volumes early, and soon pause guests.
pub fn check_room(to: &Saved, bytes: u64) -> Result<(), String> {
    let space = Space::of(&to.folder);
    if bytes == 0 || !space.less(bytes).is_crowded() {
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
            Some(Err(reason)) => return Err(reason),
        };
        let size = original.seek(SeekFrom::End(0));
        let size_bytes = size.map_err(|error| format!("cannot get the size of a volume: {error}"))?;
        let needs_parts = host.disks.begin_parts(volume, to).map_err(not_copied)?;
        let tracked = match writer {
            Some((vm, vmm)) => Tracked::running(host, vm, vmm, disk).map_err(not_tracked)?,
            // The host's kernel writes to it.
            None if is_shared => None,
            None => Some(Tracked::at_rest(host, volume).map_err(not_tracked)?),
        };
        let since = since.filter(|mark| tracked.as_ref().is_some_and(|it| it.history().knows(*mark)));
        let is_unused = writer.is_none() && !is_shared;
        let modified = settled_time(&original).filter(|_| in_place && needs_parts && is_unused);
        let copied = needs_parts.then(|| vec![modified.is_some(); histories::segments(size_bytes)]);
        let reports_pieces = needs_parts && writer.is_some();
        Ok(Self {
            host,
            disk,
            to,
            original,
            size_bytes,
            must_freeze,
            copied,
            reports_pieces,
            tracked,
            since,
            modified,
        })
    }

    /// Whether a running VM writes to the volume.
    pub fn is_written(&self) -> bool {
        !self.disk.id.is_empty()
    }

    fn is_wanted(&self, segment: usize) -> bool {
        let known = self.tracked.as_ref().zip(self.since);
        known.is_none_or(|(tracked, since)| tracked.history().has_changed(segment, since))
    }

    /// The segments that the copy needs and does not have, in batches.
    fn missing(&self) -> Vec<Range<usize>> {
        let mut batches: Vec<Range<usize>> = vec![];
        let all = self.copied.iter().flatten().enumerate();
        for (segment, _) in all.filter(|(segment, copied)| !**copied && self.is_wanted(*segment)) {
            match batches.last_mut() {
                Some(batch) if batch.end == segment && batch.len() < BATCH => batch.end += 1,
                _ => batches.push(segment..segment + 1),
            }
        }
        batches
    }

    fn data_bytes(&self, batch: &Range<usize>) -> Result<u64, String> {
        let used = copy::data_bytes(&self.original, offset(batch.start), offset(batch.end));
        used.map_err(|error| format!("cannot find the data of a volume: {error}"))
    }

    /// The space that the missing segments need, in bytes.
    pub fn needed_bytes(&self) -> Result<u64, String> {
        self.missing().iter().map(|batch| self.data_bytes(batch)).sum()
    }

    fn copy_part(&self, bytes: Range<u64>) -> Result<(), String> {
        self.host.disks.save_part(self.disk.volume, self.to, bytes).map_err(not_copied)
    }

    /// Copies the missing segments. Returns the number of bytes.
    fn copy_missing(&mut self) -> Result<u64, String> {
        let mut total = 0;
        for batch in self.missing() {
            let bytes = self.data_bytes(&batch)?;
            check_room(self.to, bytes)?;
            self.copy_part(offset(batch.start)..offset(batch.end))?;
            if let Some(copied) = self.copied.as_mut().and_then(|copied| copied.get_mut(batch)) {
                copied.fill(true);
            }
            total += bytes;
        }
        Ok(total)
    }

    /// Copies again what the VM has written to copied segments. Returns the number of bytes that the VMM has
    /// reported, at most `most`. If the VMM cannot tell, the whole copy is made during the pause.
    fn copy_written(&mut self, vmm: &VmmCall, most: u64) -> Result<u64, String> {
        let Some(copied) = self.copied.as_mut().filter(|_| self.reports_pieces) else { return Ok(0) };
        let runs = match snapshot::take_written(vmm, self.disk) {
            Err(SnapshotError::Vmm { source: CallError::Refused(_) | CallError::Confused, .. }) => None,
            runs => Some(runs.map_err(|error| sentence(&error))?),
        };
        let bytes = |runs: &[(u32, u32)]| runs.iter().map(|(_, count)| u64::from(*count) * DISK_PIECE).sum();
        let most = most.next_multiple_of(DISK_PIECE);
        let Some((total, runs)) = runs.map(|runs| (bytes(&runs), runs)).filter(|(total, _)| *total <= most)
        else {
            copied.fill(false);
            self.reports_pieces = false;
            return Ok(0);
        };
        let mut parts = vec![];
        for (first, count) in runs {
            let (mut at, end) =
                (u64::from(first) * DISK_PIECE, (u64::from(first) + u64::from(count)) * DISK_PIECE);
            while at < end {
                let segment = usize::try_from(at / SEGMENT_BYTES).unwrap_or(usize::MAX);
                let next = (at + 1).next_multiple_of(SEGMENT_BYTES).min(end);
                parts.extend((copied.get(segment) == Some(&true)).then_some(at..next));
                at = next;
            }
        }
        parts.into_iter().try_for_each(|part| self.copy_part(part)).map(|()| total)
    }

    /// Gets the newest changes from the VMM.
    pub fn update(&mut self, vmm: &VmmCall, is_paused: bool) -> Result<(), String> {
        let segments = histories::segments(self.size_bytes);
        let Some(tracked) = &mut self.tracked else { return Ok(()) };
        if !tracked.update(vmm, segments, is_paused).map_err(not_tracked)? {
            self.tracked = None;
            // The rest of the disk may have no room, and would be copied during the pause.
            if self.since.take().is_some() && self.copied.is_some() {
                return Err("the VMM has lost track of the changes of a volume; try again".into());
            }
        }
        Ok(())
    }

    /// Copies what has changed since the last call, while the VM runs. Returns the number of bytes.
    pub fn catch_up(&mut self, vmm: &VmmCall) -> Result<u64, String> {
        // The first request starts the recording of pieces, so it must come before the first segment.
        let written = self.copy_written(vmm, self.size_bytes)?;
        if !self.reports_pieces {
            return Ok(0);
        }
        self.update(vmm, false)?;
        Ok(written + self.copy_missing()?)
    }

    /// Completes the copy while its VM is paused.
    pub fn complete_paused(&mut self, vmm: &VmmCall) -> Result<(), String> {
        let mut left = self.size_bytes;
        while let bytes @ 1.. = self.copy_written(vmm, left)? {
            left = left.saturating_sub(bytes);
        }
        self.update(vmm, true)?;
        self.complete()
    }

    /// Completes the copy of a volume to which no guest writes now.
    pub fn complete(&mut self) -> Result<(), String> {
        let (host, volume, must_freeze) = (self.host, self.disk.volume, self.must_freeze);
        let mut save = || match self.copied {
            Some(_) => self.copy_missing().map(drop),
            None => host.disks.save(volume, self.to).map_err(not_copied),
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
            // `original` has a lock, which would keep VMs from starting.
            Some(_) => self.host.disks.open_to_read(self.disk.volume),
            None => self.host.disks.open_saved(self.to),
        };
        let file = file.map_err(not_copied)?;
        let all = (0..histories::segments(self.size_bytes)).zip(0_u64..);
        let wanted = all.filter(|(segment, _)| self.is_wanted(*segment)).map(|(_, number)| number);
        let changed: Option<BTreeSet<u64>> = self.since.map(|_| wanted.collect());
        let mark = self.tracked.take().map(Tracked::mark).transpose().map_err(not_tracked)?;
        Ok(CapturedDisk { file, mark, changed, modified: self.modified })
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
