//! Counts the starts and panics of real processes. The test program starts itself as the service.
#![allow(clippy::unwrap_used, reason = "a failed test is what these are for")]

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use blixard_service::runs::{self, Runs};

/// The variable that makes the test program a service. It says how the service ends.
const END: &str = "END_OF_SERVICE";

/// Runs the service once. Returns whether it succeeded, and its standard error.
fn service(file: &Path, end: &str) -> (bool, String) {
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", "starts_and_panics_are_counted_across_processes", "--nocapture"])
        .env(runs::VARIABLE, file)
        .env(END, end)
        .output()
        .unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn starts_and_panics_are_counted_across_processes() {
    if let Ok(end) = env::var(END) {
        runs::count();
        assert_ne!(end, "panic", "on purpose");
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_eq!(Runs::read(file.path()), None);
    assert!(service(file.path(), "exit").0);
    assert_eq!(Runs::read(file.path()), Some(Runs { starts: 1, panics: 0 }));
    let (succeeded, errors) = service(file.path(), "panic");
    assert!(!succeeded && errors.contains("on purpose"), "{errors}");
    assert!(service(file.path(), "exit").0);
    assert_eq!(Runs::read(file.path()), Some(Runs { starts: 3, panics: 1 }));
}

#[test]
fn the_counts_of_a_damaged_file_begin_again() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, [0xff; 1000]).unwrap();
    assert!(service(file.path(), "exit").0);
    assert_eq!(Runs::read(file.path()), Some(Runs { starts: 1, panics: 0 }));
}

#[test]
fn a_service_runs_without_its_file_and_does_not_write_through_a_link() {
    let folder = tempfile::tempdir().unwrap();
    let (file, other) = (folder.path().join("file"), folder.path().join("other"));
    assert!(service(&file, "exit").0);
    assert!(!file.exists());
    fs::write(&other, "kept").unwrap();
    std::os::unix::fs::symlink(&other, &file).unwrap();
    assert!(service(&file, "exit").0);
    assert_eq!(fs::read_to_string(&other).unwrap(), "kept");
}
