//! Files between the host and VMs: `cp` and `run -v ./folder:/path:copy`.

use std::fs;
use std::process::Command;

use blixard_lab::{Host, assert_no_traces};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(files_can_be_copied_to_and_from_running_and_stopped_vms).long(),
    one_host!(folders_of_the_user_are_copied_before_the_workload_starts).long(),
];

/// Compares two folders with everything in them.
fn assert_equal(one: &str, other: &str) {
    let compared = Command::new("diff").args(["-r", one, other]).output().unwrap();
    assert!(compared.status.success(), "{}", String::from_utf8_lossy(&compared.stdout));
}

fn files_can_be_copied_to_and_from_running_and_stopped_vms(host: Host) {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    fs::create_dir_all(folder.path().join("site/deep")).unwrap();
    let big: Vec<u8> = (0..8_u32 << 20).flat_map(|i| i.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    fs::write(folder.path().join("site/deep/big"), big).unwrap();
    for number in 0..1000 {
        fs::write(folder.path().join(format!("site/{number}")), number.to_string()).unwrap();
    }
    host.run_idle("files", &[]);
    // The image needs no programs for it.
    host.exec("files", &["rm", "-f", "/bin/tar", "/usr/bin/tar"]);
    host.blixard(&["cp", &path("site"), "files:/copied"]).good();
    assert_eq!(host.exec("files", &["cat", "/copied/999"]), "999");
    host.blixard(&["cp", "files:/copied", &path("back")]).good();
    assert_equal(&path("site"), &path("back"));
    assert_eq!(host.blixard(&["cp", "files:/missing", &path("new")]).code, 3);

    host.blixard(&["stop", "files"]).good();
    host.blixard(&["cp", "files:/copied/.", &path("later")]).good();
    assert_equal(&path("site"), &path("later"));
    assert_eq!(host.inspect("files")["phase"], "stopped");
    host.remove("files");
    assert_no_traces();
}

fn folders_of_the_user_are_copied_before_the_workload_starts(host: Host) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("greeting"), "hello\n").unwrap();
    let mount = format!("{}:/data:ro,copy", folder.path().display());
    let script = "cat /data/greeting; touch /data/new 2>/dev/null || echo read-only";
    let run = ["run", "--name", "folders", "-v", &mount, "busybox", "sh", "-c", script];
    assert_eq!(host.blixard(&run).good(), "hello\nread-only\n");
    // Later starts find the copy and wait for no client.
    fs::remove_file(folder.path().join("greeting")).unwrap();
    host.blixard(&["start", "folders"]).good();
    host.wait_for("stopped", "folders").good();
    assert_eq!(host.blixard(&["logs", "folders"]).good(), "hello\nread-only\n".repeat(2));
    host.remove("folders");
    assert_no_traces();
}
