//! The bundle under its three names.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

#[path = "bundle/host.rs"]
mod host;
#[path = "bundle/removals.rs"]
mod removals;
#[path = "bundle/repeated_steps.rs"]
mod repeated_steps;
#[path = "bundle/rollouts.rs"]
mod rollouts;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

const BUNDLE: &str = env!("CARGO_BIN_EXE_blixard-bundle");

fn name_in_version(command: &mut Command) -> String {
    let text = String::from_utf8(command.arg("--version").output().unwrap().stdout).unwrap();
    text.split(' ').next().unwrap().to_owned()
}

#[test]
fn a_renamed_copy_is_the_command_line_unless_its_name_begins_like_that_of_a_service() {
    for (name, program) in [("blixard-node/bx", "blixard"), ("./blixard-node.old", "blixard-node")] {
        assert_eq!(name_in_version(Command::new(BUNDLE).arg0(name)), program);
    }
}

#[test]
fn a_package_has_the_three_programs_as_one_file() {
    let folder = tempfile::tempdir().unwrap();
    let script = r#"strip -o blixard-bundle "$1"
        sh "$nix/link-bundle.sh" .
        touch blixard-agent blixard-backup blixard-netd blixard-vmm blixard-init
        units=$nix/systemd
        . "$units/files.sh"
        make_tree . tree"#;
    let mut shell = Command::new("sh");
    shell.args(["-ec", script, "sh", BUNDLE]).env("nix", concat!(env!("CARGO_MANIFEST_DIR"), "/../../nix"));
    assert!(shell.current_dir(&folder).status().unwrap().success());
    for path in ["bin/blixard", "libexec/blixard/blixard-node", "libexec/blixard/blixard-names"] {
        let program = folder.path().join("tree/usr").join(path);
        assert_eq!(fs::metadata(&program).unwrap().nlink(), 3);
        assert_eq!(name_in_version(&mut Command::new(program)), path.rsplit('/').next().unwrap());
    }
}
