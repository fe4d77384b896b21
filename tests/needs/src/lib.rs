//! What a test does if the machine lacks one of its prerequisites.
//!
//! With `BLIXARD_TESTS_STRICT=1` the test fails. Otherwise it is left out: it prints the line
//! `REASON<TAB>TEST`, appends that line to the file that `BLIXARD_LEFT_OUT` names, and passes.

use std::fs::{self, File};
use std::io::{self, Write};
use std::panic::Location;
use std::{env, thread};

/// Whether the test runs as root. Calls [`missing`] otherwise.
#[must_use]
#[track_caller]
pub fn root() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().nth(1));
    check(effective == Some("0"), "root")
}

/// Whether a program exists, in `PATH` or at an absolute path. Calls [`missing`] otherwise.
#[must_use]
#[track_caller]
pub fn program(name: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    check(env::split_paths(&path).any(|folder| folder.join(name).is_file()), &format!("the program {name}"))
}

/// The path of virtiofsd: the installed one, or that of `tests/virtiofsd.sh`. Calls [`missing`] otherwise.
#[must_use]
#[track_caller]
pub fn virtiofsd() -> Option<&'static str> {
    let places = ["/usr/libexec/virtiofsd", "/var/cache/blixard-tests/virtiofsd/virtiofsd"];
    let found = places.into_iter().find(|path| fs::metadata(path).is_ok());
    if found.is_none() {
        missing("virtiofsd (sudo sh tests/virtiofsd.sh)");
    }
    found
}

/// Returns `is_there`. Calls [`missing`] if that is false.
#[must_use]
#[track_caller]
pub fn check(is_there: bool, what: &str) -> bool {
    if !is_there {
        missing(what);
    }
    is_there
}

/// Reports that the test needs `what`. The caller then returns.
///
/// # Panics
/// Tests are strict, or the line cannot be appended.
#[track_caller]
pub fn missing(what: &str) {
    let is_strict = env::var_os("BLIXARD_TESTS_STRICT").is_some_and(|value| value == "1");
    assert!(!is_strict, "this test needs {what}, and BLIXARD_TESTS_STRICT=1 does not allow leaving it out");
    missing_optional(what);
}

/// Like [`missing`], but the test also passes if tests are strict. This is for features of processors and
/// boot options of the kernel, which CI cannot install.
///
/// # Panics
/// The line cannot be appended.
#[track_caller]
pub fn missing_optional(what: &str) {
    let what = what.split_whitespace().collect::<Vec<_>>().join(" ");
    let line = format!("needs {what}\t{}\n", test_name());
    // The test harness would hide the output of `eprint!`.
    let _ = io::stderr().write_all(format!("left out: {line}").as_bytes());
    if let Some(path) = env::var_os("BLIXARD_LEFT_OUT").filter(|path| !path.is_empty()) {
        // A single write keeps the lines of parallel tests apart.
        let file = File::options().append(true).create(true).open(&path);
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        assert!(written.is_ok(), "cannot append to {} (BLIXARD_LEFT_OUT): {written:?}", path.display());
    }
}

/// The name from nextest, or else that of the test's thread, or else the caller's place in the source.
#[track_caller]
fn test_name() -> String {
    match (env::var("NEXTEST_BINARY_ID"), env::var("NEXTEST_TEST_NAME"), thread::current().name()) {
        (Ok(program), Ok(test), _) => format!("{program} {test}"),
        (_, _, Some(name)) if name != "main" => name.to_owned(),
        _ => Location::caller().to_string(),
    }
}
