//! A [spare VMM](blixard_vmm_api::spare): prepares memory and vCPUs, and waits for the VM that it will run.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};

use blixard_vmm_api::VmConfig;
use blixard_vmm_api::snapshot::MemoryConfig;
use blixard_vmm_api::spare::{DESCRIPTORS_MAX, GO, READY, RUN};

use crate::arch::x86_64::prefault;
use crate::descriptors::Descriptors;
use crate::devices::generation;
use crate::machine::{Board, Source, SpareError};
use crate::memory::pages;
use crate::poll::{Owner, Poll};
use crate::snapshot::Id;
use crate::{StartError, fd_passing, own_process, signals};

/// What a spare has prepared.
pub struct Spare {
    /// Size in MiB and kind of its memory.
    memory: (u32, MemoryConfig),
    /// `None` for a blank spare.
    template: Option<Id>,
    board: Board,
}

impl Spare {
    /// Creates the VM in the kernel, and maps the pages of the template into it, if there is one.
    ///
    /// # Errors
    /// The template is refused, or the host lacks something.
    pub(crate) fn prepare(config: &VmConfig, mut given: Descriptors) -> Result<Box<Self>, StartError> {
        let source = config.is_warm().then(|| Source::new(config, &mut given)).transpose()?;
        let mut board = Board::new(config, &mut given, source.as_ref(), None, false)?;
        let mut template = None;
        if let Some(Source::Snapshot(mut restore)) = source {
            board.complete(config)?;
            let mut vcpus = board.vcpus.into_iter();
            let first = vcpus.next().ok_or(SpareError::Differs)?;
            restore.set_first_features(&board.vm, &first, &board.template)?;
            // A read of anonymous memory would map the huge zero page, which the guest's first write splits.
            let pages = pages::overlap(restore.touched(), &board.ram.mapped());
            let first = prefault::run(first, &board.first_thread, board.ram.memory(), pages);
            board.vcpus = std::iter::once(first.map_err(SpareError::from)?).chain(vcpus).collect();
            (board.first_has_run, template) = (true, Some(restore.id()));
        } else {
            // The kernel clears the huge page with the boot structures now, instead of during the start.
            generation::renew(board.ram.memory())?;
        }
        Ok(Box::new(Self { memory: (config.memory_mib, config.memory), template, board }))
    }

    /// Gives the prepared parts to a VM. A blank spare replaces memory that does not fit.
    ///
    /// # Errors
    /// [`SpareError::Differs`], or the host lacks memory.
    pub(crate) fn into_board(
        mut self,
        config: &VmConfig,
        given: &mut Descriptors,
        source: &Source,
    ) -> Result<Board, StartError> {
        let has_memory = (config.memory_mib, config.memory) == self.memory && config.file_systems.is_empty();
        let is_plain = has_memory && config.is_warm() && config.cpu.is_none();
        match (self.template, source) {
            _ if !config.fits_blank_spare() => return Err(SpareError::Differs.into()),
            (None, Source::Kernel(_)) if has_memory => {}
            (None, _) => self.board.replace_memory(config, given, source)?,
            // Opening the snapshot has checked the number of vCPUs.
            (Some(id), Source::Snapshot(restore)) if is_plain && restore.id() == id => {}
            (Some(_), _) => return Err(SpareError::Differs.into()),
        }
        Ok(self.board)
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
    /// Tells when the guest may run.
    pub release: Release,
}

/// The socket of a spare that has its VM, and must not run it yet.
pub struct Release(File);

impl Release {
    /// Waits for [`GO`], and gives the process the name of a VMM. Without that message the process ends.
    pub fn wait(mut self) {
        let mut text = [0; GO.len()];
        if self.0.read_exact(&mut text).is_err() || text != GO {
            own_process::exit(0);
        }
        own_process::set_name();
    }
}

/// Tells the agent that the spare is ready, and waits for a VM. Returns `None` if the agent has closed the
/// socket or a signal asks the process to end.
///
/// # Errors
/// The socket has failed, the message is wrong, or its limit is refused.
pub fn wait_for_vm(socket: OwnedFd) -> Result<Option<Handover>, SpareError> {
    let Some((vm, file_bytes_max)) = receive(socket).map_err(SpareError::Handover)? else { return Ok(None) };
    limit_file_bytes(file_bytes_max).map_err(SpareError::Limit)?;
    Ok(Some(vm))
}

fn receive(socket: OwnedFd) -> io::Result<Option<(Handover, u64)>> {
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
            let (descriptors, release) = (message.descriptors, Release(socket.into()));
            Ok(Some((Handover { config: config.into(), descriptors, release }, file_bytes_max)))
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
