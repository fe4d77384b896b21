//! What this process uses, and how often it has started, crashed and panicked. A panic ends the process, so
//! these counts are in a file of the state folder. A failure to write it only loses a count.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use blixard_daemon::runs::after_panic;
use blixard_util::locks::ignore_poison;
use serde::{Deserialize, Serialize};

use super::sample::from_ms;
use super::text::Text;
use crate::clock;

/// Name of the file with the [`Runs`].
const FILE: &str = "runs.json";
/// Milliseconds of a tick, in which `/proc` counts processor time.
const TICK_MS: u64 = 10;

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Runs {
    starts: u64,
    crashes: u64,
    panics: u64,
    /// The newest run has not stopped in order.
    running: bool,
}

#[derive(Debug)]
struct Run {
    file: PathBuf,
    began_ms: u64,
    runs: Mutex<Runs>,
}

static RUN: OnceLock<Run> = OnceLock::new();

fn change(change: impl FnOnce(&mut Runs)) {
    let Some(run) = RUN.get() else { return };
    let mut runs = ignore_poison(run.runs.lock());
    change(&mut runs);
    if let Ok(bytes) = serde_json::to_vec(&*runs) {
        blixard_util::file::put(&run.file, 0o666, &bytes).ok();
    }
}

/// Counts this run of the node with this state folder, and its panics from now on. Later calls do nothing.
pub fn began(folder: &Path) {
    let file = folder.join(FILE);
    let runs = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    if RUN.set(Run { file, began_ms: clock::now_ms(), runs: Mutex::new(runs) }).is_err() {
        return;
    }
    change(|runs| {
        runs.starts = runs.starts.saturating_add(1);
        runs.crashes = runs.crashes.saturating_add(u64::from(runs.running));
        runs.running = true;
    });
    after_panic(|| change(|runs| runs.panics = runs.panics.saturating_add(1)));
}

/// When this run began, in milliseconds of Unix time.
pub fn began_ms() -> Option<u64> {
    RUN.get().map(|run| run.began_ms)
}

/// Records that this run has stopped because it was asked to.
pub fn stopped() {
    change(|runs| runs.running = false);
}

/// Writes the metrics of the process. Those that begin with `process_` have the names that all client
/// libraries of Prometheus use.
pub fn write(text: &mut Text) {
    let runs = RUN.get().map(|run| *ignore_poison(run.runs.lock()));
    let help = "Starts of the node with this state folder";
    text.if_known("blixard_node_starts_total", help, runs.map(|runs| runs.starts));
    let help = "Runs of the node that ended by an error, a panic, a kill or a power failure";
    text.if_known("blixard_node_crashes_total", help, runs.map(|runs| runs.crashes));
    let help = "Panics of the node, also in earlier runs";
    text.if_known("blixard_node_panics_total", help, runs.map(|runs| runs.panics));
    let began = began_ms().map(from_ms);
    text.if_known("process_start_time_seconds", "Start of the process in Unix time", began);

    let read = |name: &str| fs::read_to_string(Path::new("/proc/self").join(name)).unwrap_or_default();
    let (status, limits) = (read("status"), read("limits"));
    let help = "Processor time that the process has used";
    text.if_known("process_cpu_seconds_total", help, cpu_ms(&read("stat")).map(from_ms));
    let resident = number_after(&status, "VmRSS:").map(|kib| kib.saturating_mul(1024));
    text.if_known("process_resident_memory_bytes", "Resident memory of the process", resident);
    text.if_known("process_threads", "Threads of the process", number_after(&status, "Threads:"));
    let open = fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
    text.if_known("process_open_fds", "Open file descriptors", open);
    text.if_known(
        "process_max_fds",
        "Limit of open file descriptors",
        number_after(&limits, "Max open files"),
    );
}

/// Reads `/proc/self/stat`. User and system time are the 12th and 13th field behind the program's name.
fn cpu_ms(stat: &str) -> Option<u64> {
    let mut ticks = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11).map(str::parse::<u64>);
    ticks.next()?.ok()?.checked_add(ticks.next()?.ok()?)?.checked_mul(TICK_MS)
}

fn number_after(text: &str, beginning: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(beginning))?.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Begins the run of the test program, and returns its folder. A process has only one run, so all tests
    /// share it. The folder is never removed, so it is beside the program.
    pub(crate) fn shared_run() -> &'static Path {
        static FOLDER: std::sync::LazyLock<tempfile::TempDir> = std::sync::LazyLock::new(|| {
            let folder = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
            began(folder.path());
            folder
        });
        FOLDER.path()
    }

    #[test]
    fn processor_time_is_found_behind_any_name_of_the_program() {
        assert_eq!(cpu_ms("7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 12 30 0 0 20"), Some(420));
        assert_eq!(cpu_ms("7 (a) S 1"), None);
    }

    #[test]
    fn a_panic_is_counted_in_the_file() {
        let folder = shared_run();
        std::thread::spawn(|| panic!("on purpose")).join().unwrap_err();
        let runs: Runs = serde_json::from_slice(&fs::read(folder.join(FILE)).unwrap()).unwrap();
        // Other tests of this process may panic too.
        assert!(runs.starts == 1 && runs.crashes == 0 && runs.panics >= 1 && runs.running, "{runs:?}");
    }
}
