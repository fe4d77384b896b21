//! `make check` looks for security advisories of dependencies. Cargo is a stand-in here, because the database
//! of advisories is on a server that tests must not depend on.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

/// Whether `make check` passes if `cargo deny check advisories` ends with this exit code.
fn check_passes(code: u8) -> bool {
    let folder = tempfile::tempdir().unwrap();
    let script = format!("#!/bin/sh\n[ \"$*\" != 'deny check advisories' ] || exit {code}\n");
    let programs = "cargo cargo-deny flake8 lychee mdbook micromamba mypy node npm python shellcheck";
    for name in programs.split(' ') {
        let program = folder.path().join(name);
        std::fs::write(&program, &script).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    // In the source tree, make would record the time of this run as that of the real checks.
    for name in ["Makefile", "docs", "tests"] {
        symlink(format!("{}/../{name}", env!("CARGO_MANIFEST_DIR")), folder.path().join(name)).unwrap();
    }
    let mut make = Command::new("make");
    make.args(["-s", "-o", "prerequisites-build", "check", "CARGO=cargo"])
        .current_dir(folder.path())
        .env_clear()
        .env("PATH", format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap()));
    make.output().unwrap().status.success()
}

#[test]
fn an_advisory_for_a_dependency_makes_the_checks_fail() {
    assert!(check_passes(0), "the checks must pass without an advisory");
    assert!(!check_passes(1), "the checks must fail with an advisory");
}
