//! A build through `tests/lints.sh`, as in CI, fails on any warning of clippy or rustdoc.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::process::Command;

use blixard_tests::host::Answer;

/// Builds a crate that consists of this file in `src`, and its tests.
fn build(file: &str, code: &str) -> Answer {
    let folder = tempfile::tempdir().unwrap();
    let manifest = folder.path().join("Cargo.toml");
    fs::write(&manifest, "[package]\nname = 'sample'\nedition = '2024'\n[workspace]").unwrap();
    fs::create_dir(folder.path().join("src")).unwrap();
    fs::write(folder.path().join("src").join(file), code).unwrap();
    let mut cargo = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    cargo.args(["build", "--offline", "--all-targets", "--manifest-path"]).arg(manifest);
    cargo.env("CARGO_TARGET_DIR", folder.path().join("target"));
    cargo.env("RUSTC_WORKSPACE_WRAPPER", concat!(env!("CARGO_MANIFEST_DIR"), "/lints.sh"));
    cargo.output().unwrap().into()
}

#[test]
fn a_crate_without_warnings_is_built() {
    build("main.rs", "//! Calls [`main`].\nfn main() {}").good();
}

#[test]
fn a_warning_in_code_tests_or_documentation_fails_the_build() {
    for (file, code, lint) in [
        ("lib.rs", "pub fn one() -> u8 { return 1; }", "clippy::needless_return"),
        ("lib.rs", "#![forbid(unsafe_code)]\npub fn one() -> u8 { return 1; }", "clippy::needless_return"),
        ("lib.rs", "#[test] fn test() { return; }", "clippy::needless_return"),
        ("lib.rs", "//! See [`nothing`].", "rustdoc::broken_intra_doc_links"),
        ("main.rs", "/// See [`nothing`].\nfn main() {}", "rustdoc::broken_intra_doc_links"),
    ] {
        let answer = build(file, code);
        assert!(answer.code != 0 && answer.err.contains(lint), "{code}: {answer:?}");
    }
}
