//! Counts the starts, panics and lost log lines of real processes. The test program starts itself as the
//! daemon.
#![allow(clippy::unwrap_used, reason = "a failed test is what these are for")]

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use blixard_daemon::Program;
use blixard_daemon::log::{self, LogSettings};
use blixard_daemon::runs::{self, Runs};

/// The variable that makes the test program a daemon. It says how the daemon ends.
const END: &str = "END_OF_SERVICE";

#[derive(Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    log: LogSettings,
}

static PROGRAM: Program = Program {
    name: "example",
    prefix: "EXAMPLE_",
    log_variable: "EXAMPLE_LOG",
    quiet: "",
    live: &[],
    tables: &[],
};

fn command(file: &Path, end: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args(["--exact", "starts_and_panics_are_counted_across_processes", "--nocapture"])
        .env(runs::VARIABLE, file)
        .env(END, end);
    command
}

/// Logs 5,000 lines of 1 KB, and waits for the end of standard input.
fn flood() {
    let (settings, reading) = PROGRAM.read_with::<Settings>(None, std::collections::BTreeMap::new());
    reading.finish(LogSettings::default(), settings.log).unwrap().start_log();
    log::detach();
    let text = "x".repeat(1000);
    (0..5000).for_each(|_| tracing::error!("{text}"));
    io::read_to_string(io::stdin()).unwrap();
    log::flush();
}

/// Runs the daemon once. Returns whether it succeeded, and its standard error.
fn daemon(file: &Path, end: &str) -> (bool, String) {
    let output = command(file, end).output().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn starts_and_panics_are_counted_across_processes() {
    if let Ok(end) = env::var(END) {
        runs::count();
        assert_ne!(end, "panic", "on purpose");
        if end == "flood" {
            flood();
        }
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_eq!(Runs::read(file.path()), None);
    assert!(daemon(file.path(), "exit").0);
    assert_eq!(Runs::read(file.path()), Some(Runs { starts: 1, panics: 0, dropped_lines: 0 }));
    let (succeeded, errors) = daemon(file.path(), "panic");
    assert!(!succeeded && errors.contains("on purpose"), "{errors}");
    assert!(daemon(file.path(), "exit").0);
    assert_eq!(Runs::read(file.path()), Some(Runs { starts: 3, panics: 1, dropped_lines: 0 }));
}

#[test]
fn the_counts_of_a_damaged_file_begin_again() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, [0xff; 1000]).unwrap();
    assert!(daemon(file.path(), "exit").0);
    assert_eq!(Runs::read(file.path()), Some(Runs { starts: 1, panics: 0, dropped_lines: 0 }));
}

#[test]
fn a_daemon_runs_without_its_file_and_does_not_write_through_a_link() {
    let folder = tempfile::tempdir().unwrap();
    let (file, other) = (folder.path().join("file"), folder.path().join("other"));
    assert!(daemon(&file, "exit").0);
    assert!(!file.exists());
    fs::write(&other, "kept").unwrap();
    std::os::unix::fs::symlink(&other, &file).unwrap();
    assert!(daemon(&file, "exit").0);
    assert_eq!(fs::read_to_string(&other).unwrap(), "kept");
}

#[test]
fn lines_that_a_full_target_refuses_are_counted_across_processes() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for starts in 1..=2 {
        let full = fs::File::options().write(true).open("/dev/full").unwrap();
        assert!(command(file.path(), "flood").stderr(full).output().unwrap().status.success());
        assert_eq!(Runs::read(file.path()), Some(Runs { starts, panics: 0, dropped_lines: starts * 5000 }));
    }
}

#[test]
fn lost_lines_are_counted_while_the_target_does_not_read() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = command(file.path(), "flood");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    // The buffer, the thread that writes and the pipe together hold less than half of the lines.
    let is_counted = || Runs::read(file.path()).is_some_and(|runs| runs.dropped_lines > 2500);
    let begin = Instant::now();
    while !is_counted() && begin.elapsed() < Duration::from_secs(60) {
        thread::sleep(Duration::from_millis(20));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(is_counted(), "{:?}", Runs::read(file.path()));
}
