//! The bundle under its two names.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

#[path = "bundle/host.rs"]
mod host;
#[path = "bundle/independent.rs"]
mod independent;
#[path = "bundle/removals.rs"]
mod removals;
#[path = "bundle/repeated_steps.rs"]
mod repeated_steps;
#[path = "bundle/rollouts.rs"]
mod rollouts;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const BUNDLE: &str = env!("CARGO_BIN_EXE_blixard-bundle");

fn command_line() -> PathBuf {
    Path::new(BUNDLE).with_file_name("blixard")
}

fn name_in_version(command: &mut Command) -> String {
    let text = String::from_utf8(command.arg("--version").output().unwrap().stdout).unwrap();
    text.split(' ').next().unwrap().to_owned()
}

#[test]
fn a_renamed_copy_is_the_node_unless_its_name_begins_like_that_of_the_name_server() {
    for (name, program) in [("blixard-names/bx", "blixard-node"), ("./blixard-names.old", "blixard-names")] {
        assert_eq!(name_in_version(Command::new(BUNDLE).arg0(name)), program);
    }
}

#[test]
fn a_package_has_node_and_name_server_as_one_file() {
    let folder = tempfile::tempdir().unwrap();
    let script = r#"strip -o blixard-bundle "$1"
        strip -o blixard "$2"
        sh "$nix/link-bundle.sh" .
        touch blixard-agent blixard-backup blixard-netd blixard-vmm blixard-init
        units=$nix/systemd
        . "$units/files.sh"
        make_tree . tree"#;
    let mut shell = Command::new("sh");
    shell.args(["-ec", script, "sh", BUNDLE]).arg(command_line());
    shell.env("nix", concat!(env!("CARGO_MANIFEST_DIR"), "/../../nix"));
    assert!(shell.current_dir(&folder).status().unwrap().success());
    for (path, links) in
        [("bin/blixard", 1), ("libexec/blixard/blixard-node", 2), ("libexec/blixard/blixard-names", 2)]
    {
        let program = folder.path().join("tree/usr").join(path);
        assert_eq!(fs::metadata(&program).unwrap().nlink(), links);
        assert_eq!(name_in_version(&mut Command::new(program)), path.rsplit('/').next().unwrap());
    }
}
