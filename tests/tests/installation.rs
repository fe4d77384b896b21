//! Checks shell functions that install Blixard (`nix/systemd`), as far as they do not change a host.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::io::Write;
use std::process::{Command, Stdio};

/// Returns where 10,000 free ids begin from 700000 on, if others have these ones.
fn free_range(taken: &str) -> String {
    let mut shell = Command::new("sh")
        .args(["-euc", ". ../nix/systemd/steps.sh; free_range 700000 10000"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    shell.stdin.take().unwrap().write_all(taken.as_bytes()).unwrap();
    let output = shell.wait_with_output().unwrap();
    assert!(output.status.success());
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn user_ids_of_vms_do_not_overlap_with_those_of_others() {
    assert_eq!(free_range(""), "700000");
    assert_eq!(free_range("root:1000000:1000000000\n"), "700000", "these begin behind them");
    assert_eq!(free_range("anna:655360:65536\n"), "720896");
    assert_eq!(free_range("bert:720896:65536\nanna:655360:65536\n"), "786432");
    assert_eq!(free_range("carl:705000:1\nnoise\ndora:700000:0\n"), "705001");
}

/// Lays out a folder with these programs, and returns the files that belong to Ceph.
fn files_for_ceph(programs: &str) -> Vec<String> {
    let script = r#"units=$PWD/../nix/systemd; . "$units/files.sh"; cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT
        for name in '' -node -agent -names -netd -vmm -init $1; do echo : >blixard$name; done
        chmod +x blixard; make_tree . tree; find tree -name '*rbd*' -o -name '*.rules' | LC_ALL=C sort"#;
    let output = Command::new("sh").args(["-euc", script, "sh", programs]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(|path| path.replace("tree/usr/", "")).collect()
}

#[test]
fn the_units_for_ceph_are_installed_only_with_their_program() {
    let expected = [
        "lib/systemd/system/blixard-rbd.service",
        "lib/systemd/system/blixard-rbd.socket",
        "lib/udev/rules.d/58-blixard.rules",
        "libexec/blixard/blixard-rbd",
        "share/blixard/settings/rbd.toml",
    ];
    assert_eq!(files_for_ceph("-rbd"), expected);
    assert_eq!(files_for_ceph("-backup"), [""; 0]);
}

#[test]
fn services_have_few_rights_that_they_do_not_need() {
    // The highest exposure that `systemd-analyze security` may find, of 100. The agent needs capabilities,
    // devices and mounts.
    let limits = [
        ("node", 30),
        ("netd", 35),
        ("names", 30),
        ("link", 30),
        ("guard", 32),
        ("rbd", 30),
        ("sandbox", 30),
        ("agent", 56),
    ];
    for (service, most) in limits {
        let output = Command::new("systemd-analyze")
            .args(["security", "--no-pager", "--offline=yes", &format!("--threshold={most}")])
            .arg(format!("./blixard-{service}.service"))
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../nix/systemd"))
            .output();
        // Before version 250 it can only examine services that are installed.
        let usable =
            output.ok().filter(|output| !output.stderr.ends_with(b"unrecognized option '--offline=yes'\n"));
        let Some(output) = usable else {
            blixard_needs::missing("the program systemd-analyze, version 250 or newer");
            return;
        };
        let found = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{service}: {found}{}", String::from_utf8_lossy(&output.stderr));
    }
}

/// The policies of Fedora and RHEL let systemd start programs in these folders, but not in `/usr/lib`.
#[test]
fn units_start_only_programs_in_folders_that_selinux_labels_as_executable() {
    let files = std::fs::read_dir("../nix/systemd").unwrap().map(|entry| entry.unwrap().path());
    let units = files.filter(|path| path.extension().is_some_and(|kind| kind == "service"));
    let units: Vec<String> = units.map(|path| std::fs::read_to_string(path).unwrap()).collect();
    assert!(!units.is_empty());
    for line in units.iter().flat_map(|unit| unit.lines()).filter(|line| line.starts_with("Exec")) {
        let program = line.split_once('=').unwrap().1.trim_start_matches(['-', '+']);
        let folders = ["/usr/libexec/", "/usr/bin/", "/bin/"];
        assert!(folders.iter().any(|folder| program.starts_with(folder)), "{line}");
    }
}
