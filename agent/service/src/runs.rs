//! Counts the starts and panics of a service in a file that outlives its process. The node exports them.
//!
//! The file has one line with both numbers. Root creates it for the service's user, in a folder that only
//! root can change (`nix/systemd/blixard.tmpfiles`). So a service writes in place and creates nothing. The
//! folder is in memory, so the guard waits for no disk. A failure only loses a count.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::libc::{O_NOCTTY, O_NOFOLLOW, O_NONBLOCK};

/// The variable in which the unit of a service names its file.
pub const VARIABLE: &str = "BLIXARD_RUNS_FILE";
/// Most bytes that are read. The longest valid line has 42.
const BYTES_MAX: u64 = 64;

/// The counts of one service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Runs {
    /// Its starts, also those that failed.
    pub starts: u64,
    /// Its panics.
    pub panics: u64,
}

impl Runs {
    /// Reads the file of a service that is not trusted. Returns `None` unless it is a regular file with
    /// counts.
    pub fn read(path: &Path) -> Option<Self> {
        Self::parse(&open(path, false).ok()?)
    }

    fn parse(file: &File) -> Option<Self> {
        let mut text = String::new();
        file.take(BYTES_MAX).read_to_string(&mut text).ok()?;
        let (starts, panics) = text.strip_suffix('\n')?.split_once(' ')?;
        Some(Self { starts: starts.parse().ok()?, panics: panics.parse().ok()? })
    }
}

/// Counts this start, and the panics from now on. Does nothing without [`VARIABLE`].
pub fn count() {
    let Some(path) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return };
    change(&path, |runs| runs.starts = runs.starts.saturating_add(1)).ok();
    after_panic(move || {
        change(&path, |runs| runs.panics = runs.panics.saturating_add(1)).ok();
    });
}

/// Calls `record` at each panic, after its message has been written.
pub fn after_panic(record: impl Fn() + Send + Sync + 'static) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        record();
    }));
}

fn change(path: &Path, change: impl FnOnce(&mut Runs)) -> io::Result<()> {
    let file = open(path, true)?;
    let mut runs = Runs::parse(&file).unwrap_or_default();
    change(&mut runs);
    let line = format!("{} {}\n", runs.starts, runs.panics);
    file.write_all_at(line.as_bytes(), 0)?;
    file.set_len(line.len() as u64)
}

/// Opens a regular file. It follows no link and does not wait for the other end of a FIFO.
fn open(path: &Path, write: bool) -> io::Result<File> {
    let flags = O_NOFOLLOW | O_NONBLOCK | O_NOCTTY;
    let file = OpenOptions::new().read(true).write(write).custom_flags(flags).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::ErrorKind::InvalidInput.into()) }
}
