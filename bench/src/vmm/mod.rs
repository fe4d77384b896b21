//! Compares the VMM with Firecracker: small guests on this machine's `/dev/kvm`, with the programs
//! alternating in one run.
//!
//! * [`guest`]: the guests
//! * [`program`]: how the programs are started
//! * [`start`], [`footprint`], [`snapshot`]: the rows
//! * [`talk`]: requests to running VMs
//! * [`kernel`]: a stock kernel instead of a small guest
//! * [`throughput`]: disk and network of a stock kernel

pub mod guest;
pub mod kernel;
pub mod peer_starts;
pub mod program;
pub mod throughput;

mod footprint;
mod snapshot;
mod start;
mod talk;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use crate::compare::{CompareError, Comparison};
use guest::Guest;
use program::{Devices, Kind, Peer, Program, Running, Shape};

/// The programs to compare.
#[derive(Debug, Args)]
pub struct Contest {
    /// Our program.
    #[arg(long, default_value = "blixard-vmm")]
    vmm: PathBuf,
    /// The other program: firecracker=PATH, or blixard=PATH for another version of ours. Without it only ours
    /// is measured.
    #[arg(long)]
    peer: Option<Peer>,
}

impl Contest {
    /// Our program, and the other one if there is one.
    pub fn programs(&self) -> Vec<Program> {
        let ours = Program { kind: Kind::Blixard, path: self.vmm.clone() };
        let peer = self.peer.as_ref().map(|peer| peer.0.clone());
        [ours].into_iter().chain(peer).collect()
    }

    /// Whether there is another program.
    pub fn has_peer(&self) -> bool {
        self.peer.is_some()
    }
}

/// Options of `vmm`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    contest: Contest,
    /// Number of VMs that each program starts and ends; one more warms caches.
    #[arg(long, default_value_t = 40)]
    runs: u32,
    /// Number of rounds of the rows that take seconds.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Number of VMs in a round that measures the rate.
    #[arg(long, default_value_t = 200)]
    vms: u32,
    /// Number of idle VMs at once; 0 skips these rows.
    #[arg(long, default_value_t = 1000)]
    idle: u32,
    /// Number of restores from a snapshot; 0 skips snapshots and restores.
    #[arg(long, default_value_t = 30)]
    restores: u32,
    /// A folder on a file system in memory, for snapshots.
    #[arg(long, default_value = "/dev/shm")]
    memory_folder: PathBuf,
}

/// Why there is no result.
#[derive(Debug, thiserror::Error)]
pub enum VmmError {
    /// A program cannot be started.
    #[error("cannot start {program}")]
    Start {
        /// The program.
        program: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// A program has no standard output.
    #[error("a program has no standard output")]
    NoOutput,
    /// A guest did not print the expected text.
    #[error("a guest of {program:?} did not print {text:?}; it printed {heard:?}; the program {ended}")]
    Silent {
        /// The program.
        program: PathBuf,
        /// The expected text.
        text: String,
        /// What it has printed since the last expected text.
        heard: String,
        /// State of the program.
        ended: String,
    },
    /// A line of a program is not as expected.
    #[error("a program printed an unexpected line: {line:?}")]
    Line {
        /// The line.
        line: String,
    },
    /// Output cannot be waited for.
    #[error("cannot wait for output")]
    Poll(#[source] nix::Error),
    /// Output or the end of a program cannot be read.
    #[error("cannot read from a program")]
    Read(#[source] io::Error),
    /// The processor time of programs that have ended is not known.
    #[error("cannot read the usage of processor time")]
    Usage(#[source] nix::Error),
    /// The input of a guest's console cannot be opened or written.
    #[error("cannot write to the console of a guest")]
    Keyboard(#[source] std::io::Error),
    /// A thread of the benchmark failed.
    #[error("a thread that starts VMs failed")]
    Thread,
    /// `/dev/kvm` cannot create a VM.
    #[error("cannot create a VM")]
    Kvm(#[source] kvm_ioctls::Error),
    /// A file cannot be read or written.
    #[error("cannot use {path}")]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The results cannot be stored.
    #[error("cannot store the results")]
    Results(#[from] CompareError),
}

impl VmmError {
    fn file(path: &Path, source: io::Error) -> Self {
        Self::File { path: path.into(), source }
    }
}

/// What the measurements of all rows need.
pub struct Bench<'a> {
    options: &'a Options,
    programs: Vec<Program>,
    folder: PathBuf,
    memory_folder: Scratch,
}

/// A folder that is deleted when dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // Ignore errors: the name of the folder shows where it comes from.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Bench<'_> {
    fn folder(&self) -> &Path {
        &self.folder
    }

    fn memory_folder(&self) -> &Path {
        &self.memory_folder.0
    }

    /// A VM of 128 MiB with this guest.
    fn shape(&self, guest: Guest) -> Result<Shape, VmmError> {
        small_shape(guest, &self.folder)
    }
}

/// A VM of 128 MiB with this guest, whose file is written to `folder`.
fn small_shape(guest: Guest, folder: &Path) -> Result<Shape, VmmError> {
    let kernel = folder.join(format!("{guest:?}.elf"));
    fs::write(&kernel, guest.elf()).map_err(|e| VmmError::file(&kernel, e))?;
    let (cmdline, devices) = ("reboot=k panic=-1".into(), Devices::default());
    Ok(Shape { kernel, initramfs: None, cmdline, memory_mib: 128, devices })
}

/// Milliseconds from the start of a bare VMM to the first byte of a small guest.
///
/// # Errors
/// The program cannot be started, or its guest prints nothing.
pub fn first_byte_ms(program: &Program, out: &Path) -> Result<f64, VmmError> {
    let folder = out.join("vmm-guests");
    fs::create_dir_all(&folder).map_err(|e| VmmError::file(&folder, e))?;
    let mut vm = Running::start(program.command(&small_shape(Guest::Resets, &folder)?, &folder)?)?;
    let time = vm.hears("A")?;
    vm.ends().map(|_| ms(time))
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Measures all rows.
///
/// # Errors
/// A program cannot be started, or does not behave as expected.
pub fn run(options: &Options, out: &Path) -> Result<Comparison, VmmError> {
    let folder = out.join("vmm-guests");
    fs::create_dir_all(&folder).map_err(|e| VmmError::file(&folder, e))?;
    let scratch = options.memory_folder.join(format!("blixard-bench-{}", std::process::id()));
    fs::create_dir_all(&scratch).map_err(|e| VmmError::file(&scratch, e))?;
    let memory_folder = Scratch(scratch);
    let programs = options.contest.programs();
    let bench = Bench { options, programs, folder, memory_folder };
    let mut table = Comparison::new("vmm: small guest, 1 vCPU, 128 MiB", options.contest.has_peer());
    start::lives(&bench, &mut table)?;
    start::system_calls(&bench, &mut table)?;
    start::rates(&bench, &mut table)?;
    footprint::alone(&bench, &mut table)?;
    footprint::among_many(&bench, &mut table)?;
    if options.restores > 0 {
        snapshot::snapshots(&bench, &mut table)?;
    }
    Ok(table)
}
