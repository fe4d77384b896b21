//! Counts the starts, panics and lost log lines of a daemon in a file that outlives its process. The node
//! exports them.
//!
//! The file has one line with the numbers. Root creates it for the daemon's user, in a folder that only
//! root can change (`nix/systemd/blixard.tmpfiles`). So a daemon writes in place and creates nothing. The
//! folder is in memory, so the guard waits for no disk. A failure only loses a count.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use blixard_util::locks::ignore_poison;
use nix::libc::{O_NOCTTY, O_NOFOLLOW, O_NONBLOCK};

/// The variable in which the unit of a daemon names its file.
pub const VARIABLE: &str = "BLIXARD_RUNS_FILE";
/// Most bytes that are read. The longest valid line has 63.
const BYTES_MAX: u64 = 64;

/// The file of this process.
static FILE: OnceLock<PathBuf> = OnceLock::new();
/// The lost lines of this process that the file includes. The lock also orders the changes of the file.
static SAVED_LINES: Mutex<u64> = Mutex::new(0);

/// The counts of one daemon.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Runs {
    /// Its starts, also those that failed.
    pub starts: u64,
    /// Its panics.
    pub panics: u64,
    /// The lines that its log has lost.
    pub dropped_lines: u64,
}

impl Runs {
    /// Reads the file of a daemon that is not trusted. Returns `None` unless it is a regular file with
    /// counts.
    pub fn read(path: &Path) -> Option<Self> {
        Self::parse(&open(path, false).ok()?)
    }

    fn parse(file: &File) -> Option<Self> {
        let mut text = String::new();
        file.take(BYTES_MAX).read_to_string(&mut text).ok()?;
        let mut numbers = text.strip_suffix('\n')?.splitn(3, ' ');
        let mut next = || numbers.next()?.parse::<u64>().ok();
        Some(Self { starts: next()?, panics: next()?, dropped_lines: next()? })
    }
}

/// Counts this start, and the panics and lost lines from now on. Does nothing without [`VARIABLE`].
pub fn count() {
    let Some(path) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return };
    let path = FILE.get_or_init(|| path);
    change(path, |runs| runs.starts = runs.starts.saturating_add(1)).ok();
    after_panic(move || {
        let _turn = ignore_poison(SAVED_LINES.lock());
        change(path, |runs| runs.panics = runs.panics.saturating_add(1)).ok();
    });
}

/// Whether this process has a file for its counts.
pub(crate) fn has_file() -> bool {
    FILE.get().is_some()
}

/// Adds the lost lines that the file lacks. `total` is how many this process has lost.
pub(crate) fn save_dropped_lines(total: u64) {
    let Some(path) = FILE.get() else { return };
    let mut saved = ignore_poison(SAVED_LINES.lock());
    let new = total.saturating_sub(*saved);
    if new > 0 && change(path, |runs| runs.dropped_lines = runs.dropped_lines.saturating_add(new)).is_ok() {
        *saved = total;
    }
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
    let line = format!("{} {} {}\n", runs.starts, runs.panics, runs.dropped_lines);
    file.write_all_at(line.as_bytes(), 0)?;
    file.set_len(line.len() as u64)
}

/// Opens a regular file. It follows no link and does not wait for the other end of a FIFO.
fn open(path: &Path, write: bool) -> io::Result<File> {
    let flags = O_NOFOLLOW | O_NONBLOCK | O_NOCTTY;
    let file = OpenOptions::new().read(true).write(write).custom_flags(flags).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::ErrorKind::InvalidInput.into()) }
}
