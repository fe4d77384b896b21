//! A [spare VMM](blixard_vmm_api::spare): prepares memory and vCPUs, and waits for the VM that it will run.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use blixard_vmm_api::VmConfig;
use blixard_vmm_api::snapshot::MemoryConfig;
use blixard_vmm_api::spare::{DESCRIPTORS_MAX, READY, RUN};

use crate::arch::x86_64::prefault::{self, PrefaultError};
use crate::descriptors::Descriptors;
use crate::machine::{Board, Source};
use crate::memory::pages;
use crate::poll::{Owner, Poll};
use crate::snapshot::Id;
use crate::vcpu_thread::WaitingThread;
use crate::{StartError, fd_passing, signals};

/// Why a spare does not run a VM.
#[derive(Debug, thiserror::Error)]
pub enum SpareError {
    /// The nested page tables cannot be filled.
    #[error("cannot map the pages of the template into the guest")]
    Prefault(#[from] PrefaultError),
    /// The host refuses a thread.
    #[error("cannot start the thread of the first vCPU")]
    Thread(#[source] io::Error),
    /// The socket has failed, or its message is wrong.
    #[error("cannot receive the VM")]
    Handover(#[source] io::Error),
    /// The kernel refuses the limit that came with the VM.
    #[error("cannot limit the size of files")]
    Limit(#[source] io::Error),
    /// The VM does not fit what was prepared.
    #[error("the VM needs another template or none, other memory options, a CPU baseline or pmem")]
    Differs,
}

/// What a spare has prepared.
pub struct Spare {
    memory: MemoryConfig,
    template: Id,
    board: Board,
    /// The limit that came with the VM.
    pub(crate) file_bytes_max: Option<u64>,
}

impl Spare {
    /// Creates the VM in the kernel, and maps the pages of the template into it.
    ///
    /// # Errors
    /// The template is refused, or the host lacks something.
    pub(crate) fn prepare(config: &VmConfig, mut given: Descriptors) -> Result<Box<Self>, StartError> {
        let source = Source::new(config, &mut given)?;
        let mut board = Board::new(config, &mut given, &source, None)?;
        let mut vcpus = board.vcpus.into_iter();
        let (Source::Snapshot(mut restore), Some(mut first)) = (source, vcpus.next()) else {
            return Err(SpareError::Differs.into());
        };
        restore.set_first_features(&board.vm, &first, &board.template)?;
        // A read of anonymous memory would map the huge zero page, which the guest's first write splits.
        let pages = pages::overlap(restore.touched(), &board.ram.mapped());
        let memory = board.ram.memory().clone();
        // The thread inherits the signal mask.
        signals::block_signals().map_err(SpareError::Thread)?;
        let work = move || prefault::run(&mut first, &memory, &pages).map(|()| first);
        let (thread, first) = WaitingThread::start(work).map_err(SpareError::Thread)?;
        board.vcpus = std::iter::once(first.map_err(SpareError::from)?).chain(vcpus).collect();
        board.first_thread = Some(thread);
        Ok(Box::new(Self { memory: config.memory, template: restore.id(), board, file_bytes_max: None }))
    }

    /// Gives the prepared parts to a VM. Opening `source` has checked its vCPUs and memory size.
    ///
    /// # Errors
    /// [`SpareError::Differs`] or [`SpareError::Limit`].
    pub(crate) fn into_board(self, config: &VmConfig, source: &Source) -> Result<Board, SpareError> {
        self.file_bytes_max.map_or(Ok(()), limit_file_bytes).map_err(SpareError::Limit)?;
        let is_same = matches!(source, Source::Snapshot(restore) if restore.id() == self.template);
        let is_plain = config.is_warm() && config.cpu.is_none() && config.pmem.is_empty();
        let fits = is_same && is_plain && config.memory == self.memory;
        fits.then_some(self.board).ok_or(SpareError::Differs)
    }
}

/// Lowers `RLIMIT_FSIZE`, which needs no privilege. The C library would call `prlimit64`, which can also name
/// other processes and is therefore in no filter.
fn limit_file_bytes(most: u64) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: most, rlim_max: most };
    // SAFETY: the kernel reads one `rlimit`, which outlives the call.
    match unsafe { libc::syscall(libc::SYS_setrlimit, libc::RLIMIT_FSIZE, &raw const limit) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// What the agent sends to a spare.
pub struct Handover {
    /// The file with the VM's configuration.
    pub config: File,
    /// The descriptors that the configuration names.
    pub descriptors: Vec<OwnedFd>,
    /// The limit on file sizes.
    pub file_bytes_max: u64,
}

/// Tells the agent that the spare is ready, and waits for a VM. Returns `None` if the agent has closed the
/// socket or a signal asks the process to end.
///
/// # Errors
/// The socket has failed, or the message is wrong.
pub fn wait_for_vm(socket: OwnedFd) -> io::Result<Option<Handover>> {
    let mut poll = Poll::new()?;
    poll.add(Owner::Control, socket.as_raw_fd(), libc::EPOLLIN.cast_unsigned(), 0)?;
    let signals = signals::block_signals()?;
    poll.add(Owner::Signals, signals.as_raw_fd(), libc::EPOLLIN.cast_unsigned(), 0)?;
    if fd_passing::send(&socket, READY, &[]).is_err() {
        return Ok(None);
    }
    let mut text = [0; RUN.len() + size_of::<u64>()];
    let mut message = loop {
        let mut ready = vec![];
        poll.wait(-1, &mut ready)?;
        if ready.iter().any(|(fd, _)| *fd == signals.as_raw_fd()) {
            return Ok(None);
        }
        if let Some(message) = fd_passing::receive_up_to(&socket, &mut text, DESCRIPTORS_MAX)? {
            break message;
        }
    };
    let rest = text.get(..message.length).and_then(|text| text.strip_prefix(RUN));
    let file_bytes_max = rest.and_then(|rest| rest.try_into().ok()).map(u64::from_le_bytes);
    match (message.descriptors.pop(), file_bytes_max) {
        (None, _) if message.length == 0 => Ok(None),
        (Some(config), Some(file_bytes_max)) if !message.too_many => {
            Ok(Some(Handover { config: config.into(), descriptors: message.descriptors, file_bytes_max }))
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
