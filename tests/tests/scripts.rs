//! The scripts that `make` runs.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

/// Whether `make check` passes if `cargo deny check advisories` ends with this exit code. Cargo is a stand-in
/// here, because the database of advisories is on a server that tests must not depend on.
fn check_passes(code: u8) -> bool {
    let folder = tempfile::tempdir().unwrap();
    let script = format!("#!/bin/sh\n[ \"$*\" != 'deny check advisories' ] || exit {code}\n");
    let programs = "cargo cargo-deny flake8 lychee mdbook micromamba mypy node npm python shellcheck";
    for name in programs.split(' ') {
        let program = folder.path().join(name);
        fs::write(&program, &script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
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

/// Lets `prerequisites.sh` install Chromium where the package `mine` has this further field. Apt has lists
/// of its own, and only says what it would do. Returns the exit code and the messages.
fn install_beside(field: &str) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().unwrap();
    let (root, write) =
        (folder.path().display(), |name, text: &str| fs::write(folder.path().join(name), text));
    for name in ["bin", "etc/apt", "var/cache/apt/archives/partial", "var/lib/apt/lists/partial"] {
        fs::create_dir_all(folder.path().join(name)).unwrap();
    }
    let package = |name| format!("Package: {name}\nVersion: 1\nArchitecture: all\n");
    write("Packages", &format!("{}Filename: chromium.deb\nSize: 1\n", package("chromium"))).unwrap();
    write("status", &format!("{}Status: install ok installed\n{field}\n", package("mine"))).unwrap();
    write("etc/apt/sources.list", &format!("deb [trusted=yes] file:{root} ./\n")).unwrap();
    let places = format!("Dir \"{root}\";\nDir::State::status \"{root}/status\";\n");
    write("apt.conf", &format!("{places}APT::Get::Simulate true;\nAPT::Sandbox::User root;\n")).unwrap();
    write("bin/id", "#!/bin/sh\necho 0\n").unwrap();
    fs::set_permissions(folder.path().join("bin/id"), fs::Permissions::from_mode(0o755)).unwrap();
    for name in ["apt-get", "dpkg"] {
        symlink(format!("/usr/bin/{name}"), folder.path().join("bin").join(name)).unwrap();
    }
    let output = Command::new("/bin/sh")
        .args([concat!(env!("CARGO_MANIFEST_DIR"), "/prerequisites.sh"), "browser"])
        .env_clear()
        .envs([("PATH", format!("{root}/bin")), ("APT_CONFIG", format!("{root}/apt.conf"))])
        .output()
        .unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn a_missing_package_is_installed_unless_that_would_remove_another() {
    if !blixard_needs::program("apt-get") {
        return;
    }
    let (code, said) = install_beside("");
    assert!(code == Some(0) && said.contains("Inst chromium"), "{code:?}: {said}");
    let (code, said) = install_beside("Breaks: chromium");
    assert!(code == Some(3) && said.contains("remove is disabled"), "{code:?}: {said}");
    assert!(said.contains("install them with") && !said.contains("Remv"), "{said}");
}
