//! The io_uring of an engine, and the operations that the kernel works on.

use std::io;
use std::os::fd::AsRawFd;

use io_uring::register::Restriction;
use io_uring::{IoUring, opcode, squeue, types};

use super::{ENTRIES, Finished, Operation, transfer};
use crate::virtio::backing::Backing;
use crate::virtio::iovec::IoVecs;

/// Most kernel threads for operations that would block: bounded ones (files), unbounded ones.
const WORKERS: [u32; 2] = [4, 2];

pub(super) struct Slot {
    pub(super) id: u16,
    pub(super) operation: Operation,
    pub(super) buffers: IoVecs,
}

pub(super) struct Ring {
    pub(super) io: IoUring,
    /// Operations that the kernel works on, by id. Their buffers stay here until it reports completion.
    slots: Vec<Option<Slot>>,
    pub(super) in_flight: usize,
    completed: Vec<(u64, i32)>,
}

/// `IORING_REGISTER_FILES_UPDATE`.
const REGISTER_FILES_UPDATE: u8 = 6;
/// The only file of the ring, by its place in the ring's table of files.
const FILE: types::Fixed = types::Fixed(0);

impl Ring {
    pub(super) fn new(backing: &Backing) -> io::Result<Self> {
        // This thread enters the kernel anyway, so completions need not interrupt it (from Linux 5.19).
        let cooperative =
            IoUring::builder().setup_r_disabled().setup_coop_taskrun().dontfork().build(ENTRIES.into());
        let io = cooperative
            .or_else(|_| IoUring::builder().setup_r_disabled().dontfork().build(ENTRIES.into()))?;
        let submitter = io.submitter();
        submitter.register_files(&[backing.fd().as_raw_fd()])?;
        // Kernels before 5.15 lack this limit. There the limit on processes applies.
        let _unbounded = submitter.register_iowq_max_workers(&mut WORKERS.clone());
        // From now on the ring accepts only reads, writes and flushes of this one file, whatever entries it
        // is given. The file can be replaced by another one.
        submitter.register_restrictions(&mut [
            Restriction::register_op(REGISTER_FILES_UPDATE),
            Restriction::sqe_op(opcode::Read::CODE),
            Restriction::sqe_op(opcode::Write::CODE),
            Restriction::sqe_op(opcode::Readv::CODE),
            Restriction::sqe_op(opcode::Writev::CODE),
            Restriction::sqe_op(opcode::Fsync::CODE),
            Restriction::sqe_flags_allowed(squeue::Flags::FIXED_FILE.bits()),
            Restriction::sqe_flags_required(squeue::Flags::FIXED_FILE.bits()),
        ])?;
        submitter.register_enable_rings()?;
        Ok(Self { io, slots: Vec::new(), in_flight: 0, completed: Vec::new() })
    }

    pub(super) fn buffers(&self) -> impl Iterator<Item = &IoVecs> {
        self.slots.iter().flatten().map(|slot| &slot.buffers)
    }

    pub(super) fn start(&mut self, slot: Slot) -> Option<Finished> {
        let index = usize::from(slot.id);
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, || None);
        }
        let Some(place) = self.slots.get_mut(index).filter(|place| place.is_none()) else {
            return Some(slot.end(Err(io::ErrorKind::AlreadyExists.into())));
        };
        let slot = place.insert(slot);
        let entry = entry(slot);
        // SAFETY: the entry points to the list of pieces of `slot.buffers`, and these point to guest memory
        // that `slot.buffers` keeps mapped. The slot stays unchanged in `slots` until the completion of its
        // id was reaped, and `Engine` waits for that before it is dropped. (The list is on the heap, so it
        // does not move when `slots` grows.)
        if unsafe { self.io.submission().push(&entry) }.is_err() {
            let slot = place.take()?;
            return Some(slot.end(Err(io::ErrorKind::ResourceBusy.into())));
        }
        self.in_flight += 1;
        None
    }

    pub(super) fn poll(&mut self, backing: &Backing, done: &mut Vec<Finished>) -> io::Result<bool> {
        loop {
            let waiting = self.io.submission().len();
            let again = match if waiting > 0 { self.io.submit() } else { Ok(0) } {
                Ok(_) => false,
                Err(error) => is_transient(&error).then_some(true).ok_or(error)?,
            };
            // `reap` starts the rest of short transfers, which has to be submitted too.
            if self.reap(backing, done) == 0 {
                return Ok(again);
            }
        }
    }

    pub(super) fn drain(&mut self, backing: &Backing, done: &mut Vec<Finished>) -> io::Result<()> {
        while self.in_flight > 0 {
            match self.io.submit_and_wait(1) {
                Ok(_) => {}
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
            self.reap(backing, done);
        }
        Ok(())
    }

    /// Takes completions. Returns how many operations were started again for the rest of their bytes.
    fn reap(&mut self, backing: &Backing, done: &mut Vec<Finished>) -> usize {
        let mut completed = std::mem::take(&mut self.completed);
        completed.extend(self.io.completion().map(|entry| (entry.user_data(), entry.result())));
        let mut restarted = 0;
        for (id, result) in completed.drain(..) {
            let place = usize::try_from(id).ok().and_then(|index| self.slots.get_mut(index));
            let Some(slot) = place.and_then(Option::take) else { continue };
            self.in_flight -= 1;
            let finished = match slot.advance(backing, result) {
                Ok(rest) => {
                    restarted += 1;
                    self.start(rest)
                }
                Err(finished) => Some(finished),
            };
            done.extend(finished);
        }
        self.completed = completed;
        restarted
    }
}

impl Slot {
    fn end(self, result: io::Result<()>) -> Finished {
        Finished { id: self.id, operation: self.operation, buffers: self.buffers, result }
    }

    /// Evaluates the kernel's `result`. Returns the slot to start again for the rest, or how it ended.
    fn advance(mut self, backing: &Backing, result: i32) -> Result<Self, Finished> {
        match usize::try_from(result) {
            Ok(0) if self.buffers.left() > 0 => Err(self.end(Err(io::ErrorKind::UnexpectedEof.into()))),
            Ok(count) => {
                self.buffers.advance(count);
                self.operation = self.operation.behind(count as u64);
                if self.buffers.left() > 0 { Ok(self) } else { Err(self.end(Ok(()))) }
            }
            Err(_) => match -result {
                libc::EINTR => Ok(self),
                // The ring does not wait for a descriptor with O_NONBLOCK, and it has no bounce buffer.
                error if error == libc::EAGAIN || (error == libc::EINVAL && backing.is_direct()) => {
                    let result = transfer(backing, &mut self.operation, &mut self.buffers);
                    Err(self.end(result))
                }
                error => Err(self.end(Err(io::Error::from_raw_os_error(error)))),
            },
        }
    }
}

/// Whether the kernel only lacks resources for the moment, so that the call can be repeated.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN | libc::EBUSY))
}

fn entry(slot: &Slot) -> squeue::Entry {
    let (pieces, count) = slot.buffers.raw();
    // Most small requests have a single piece, for which the kernel need not read the list.
    let single = slot.buffers.single();
    match (slot.operation, single) {
        (Operation::Read(offset), Some((address, length))) => {
            opcode::Read::new(FILE, address, length).offset(offset).build()
        }
        (Operation::Write { offset, durable }, Some((address, length))) => {
            let flags = if durable { libc::RWF_DSYNC } else { 0 };
            opcode::Write::new(FILE, address, length).offset(offset).rw_flags(flags).build()
        }
        (Operation::Read(offset), None) => opcode::Readv::new(FILE, pieces, count).offset(offset).build(),
        (Operation::Write { offset, durable }, None) => {
            let flags = if durable { libc::RWF_DSYNC } else { 0 };
            opcode::Writev::new(FILE, pieces, count).offset(offset).rw_flags(flags).build()
        }
        (Operation::Flush, _) => opcode::Fsync::new(FILE).flags(types::FsyncFlags::DATASYNC).build(),
    }
    .user_data(slot.id.into())
}
