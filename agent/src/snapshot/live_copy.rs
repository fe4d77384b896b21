//! The copy of one disk to which a guest may be writing: what its VMM reports, and single steps of copying.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::snapshot::DISK_PIECE;

use super::backlog::Backlog;
use super::error::{SnapshotError, wrong};
use super::pauses::REST_TIME_MAX;
use crate::disk::Saved;
use crate::disk::file_copy::FileCopy;
use crate::host::Host;
use crate::vm_disks::Disk;
use crate::vmm_call::{CallError, VmmCall};

/// A reply with fewer runs has all that the VMM had recorded.
const FEW_RUNS: usize = 1000;
/// After steps have locked a disk for this long, its guest gets a quarter of that time for its queue.
const LOCKED_TIME_MAX: Duration = Duration::from_millis(5);

/// A copy that is being made.
#[derive(Debug)]
pub struct LiveCopy<'a> {
    host: &'a Host,
    disk: &'a Disk,
    to: &'a Saved,
    /// `None` if the copy is made at once in the end, because that takes no time.
    file: Option<FileCopy>,
    /// What `file` lacks.
    pub backlog: Backlog,
    /// The VMM cannot tell what is written, so all must be copied during one pause.
    is_blind: bool,
    locked_time: Duration,
}

impl<'a> LiveCopy<'a> {
    /// Begins a copy of the whole disk, or else of what its backlog is told to want. The disk has an id if a
    /// running VM writes to it.
    pub fn begin(
        host: &'a Host,
        disk: &'a Disk,
        to: &'a Saved,
        is_whole: bool,
    ) -> Result<Self, SnapshotError> {
        let file = host.disks.save_ahead(disk.volume, to).map_err(SnapshotError::Volume)?;
        let mut file = file.map(|file| if disk.id.is_empty() { file } else { file.beside_guest() });
        let mut backlog = Backlog::default();
        if let Some(file) = &mut file {
            backlog.grow(file.follow_size().map_err(SnapshotError::Volume)?, is_whole);
        }
        Ok(Self { host, disk, to, file, backlog, is_blind: false, locked_time: Duration::ZERO })
    }

    /// Whether the copy takes as much space as its data.
    pub fn takes_space(&self) -> bool {
        self.file.as_ref().is_some_and(|file| !file.shares())
    }

    /// About how many bytes the steps take that were not read yet.
    pub fn needed_bytes(&self) -> Result<u64, SnapshotError> {
        let needed = self.file.as_ref().map_or(Ok(0), |file| file.needed_bytes(self.backlog.unread()));
        needed.map_err(SnapshotError::Volume)
    }

    pub(super) fn is_blind(&self) -> bool {
        self.is_blind
    }

    /// Asks the VMM what the guest has written. The first call starts its recording, so no step may precede
    /// it. Only a call during a pause gets everything.
    pub fn collect(&mut self, vmm: &VmmCall, is_paused: bool) -> Result<(), SnapshotError> {
        let Some(file) = self.file.as_mut().filter(|_| !self.is_blind) else { return Ok(()) };
        let mut total = 0;
        loop {
            let runs = take_written(vmm, self.disk)?;
            // The VMM learns of a new size after the file has got it.
            let size_bytes = file.follow_size().map_err(SnapshotError::Volume)?;
            self.backlog.grow(size_bytes, true);
            let end = size_bytes.next_multiple_of(DISK_PIECE);
            // A paused VMM names each piece once.
            let fits = |runs: &Vec<Range<u64>>| {
                total = runs.iter().fold(total, |sum: u64, run| sum.saturating_add(run.end - run.start));
                runs.iter().all(|run| !run.is_empty() && run.end <= end) && !(is_paused && total > end)
            };
            let Some(runs) = runs.filter(fits) else { return self.lose_track() };
            let is_last = if is_paused { runs.is_empty() } else { runs.len() < FEW_RUNS || total > end };
            runs.into_iter().for_each(|run| self.backlog.note_written(run));
            if is_last {
                break;
            }
        }
        // This takes as long as there are dirty pages.
        if is_paused { Ok(()) } else { file.start_writeback().map_err(SnapshotError::Volume) }
    }

    /// Notes that the VMM cannot tell what is written, so that all is copied during one pause.
    pub(super) fn lose_track(&mut self) -> Result<(), SnapshotError> {
        let Some(file) = &mut self.file else { return Ok(()) };
        tracing::info!(volume = %self.disk.volume, "cannot copy a volume in advance");
        let size_bytes = file.follow_size().map_err(SnapshotError::Volume)?;
        self.backlog.grow(size_bytes, true);
        self.backlog.note_written(0..size_bytes);
        self.is_blind = true;
        Ok(())
    }

    /// Copies stale pieces if `again`, or else the next step that was not read. Returns how many bytes it had
    /// to write; `None` if there was no such work.
    pub(super) fn step(&mut self, again: bool, is_paused: bool) -> Result<Option<u64>, SnapshotError> {
        let bytes = if again { self.backlog.take_stale() } else { self.backlog.take_unread() };
        let (Some(file), Some(bytes)) = (&mut self.file, bytes) else { return Ok(None) };
        if !again {
            let data = file.next_data(bytes.start).map_err(SnapshotError::Volume)?;
            if data >= bytes.end {
                self.backlog.skip_to(data);
                return Ok(Some(0));
            }
        }
        let begin = Instant::now();
        let written = if again { file.copy_again(bytes) } else { file.copy_new(bytes) };
        if file.shares() && !is_paused {
            self.locked_time += begin.elapsed();
        }
        if self.locked_time > LOCKED_TIME_MAX {
            thread::sleep(std::mem::take(&mut self.locked_time) / 4);
        }
        written.map(Some).map_err(SnapshotError::Volume)
    }

    /// Copies a whole disk to which no guest writes, if that takes no space. Returns whether it has.
    pub fn share_at_rest(&self) -> Result<bool, SnapshotError> {
        self.file.as_ref().map_or_else(|| self.complete().map(|()| true), |file| Ok(file.share_all()))
    }

    /// Copies the next step of a disk to which no guest writes. Returns the same as [`Self::step`].
    pub fn step_at_rest(&mut self) -> Result<Option<u64>, SnapshotError> {
        self.step(false, true)
    }

    /// Completes the copy during the pause in which its backlog has become empty.
    pub(super) fn complete(&self) -> Result<(), SnapshotError> {
        match self.file {
            Some(_) => Ok(()),
            None => self.host.disks.save(self.disk.volume, self.to).map_err(SnapshotError::Volume),
        }
    }
}

/// Some of the ranges of a disk that were written since the last call; `None` if the VMM does not know.
fn take_written(vmm: &VmmCall, disk: &Disk) -> Result<Option<Vec<Range<u64>>>, SnapshotError> {
    let in_bytes = |(first, count): (u32, u32)| {
        u64::from(first) * DISK_PIECE..(u64::from(first) + u64::from(count)) * DISK_PIECE
    };
    match vmm.ask(&Request::TakeWritten { id: disk.id.clone() }, &[], Instant::now() + REST_TIME_MAX) {
        Ok(Reply::Written { runs }) => Ok(Some(runs.into_iter().map(in_bytes).collect())),
        Ok(_) | Err(CallError::Refused(_) | CallError::Confused) => Ok(None),
        Err(error) => Err(wrong("get the written pieces of the volume")(error)),
    }
}
