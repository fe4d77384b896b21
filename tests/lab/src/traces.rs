//! Finds what removed VMs have left on host 0.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{Answer, STATE, eventually};

/// Checks that nothing of a VM is left on host 0. It waits, because a removal ends after `rm` has returned.
#[track_caller]
pub fn assert_no_traces() {
    eventually("nothing of a VM is left", || traces(Path::new(STATE)), Vec::is_empty);
}

/// Lists everything of Blixard's VMs that is left on a host: interfaces, packet filter rules, processes,
/// volumes of a pool, cgroups and files below `folder`.
fn traces(folder: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let list = |program: &str, args: &[&str]| Answer::of(Command::new(program).args(args)).good();
    for line in list("ip", &["-o", "link"]).lines() {
        if line.split_whitespace().nth(1).is_some_and(|name| name.starts_with("bxv")) {
            found.push(format!("interface: {line}"));
        }
    }
    // The tables and their rules for all nics (`bxv*`) belong to the network and stay. Rules that name a
    // single nic must be gone.
    let names_a_nic = |line: &&str| line.contains("bxv") && !line.contains("bxv*");
    for line in list("nft", &["list", "ruleset"]).lines().filter(names_a_nic) {
        found.push(format!("rule: {}", line.trim()));
    }
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let comm = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        if comm.starts_with("blixard-vmm") {
            found.push(format!("process: {} {}", entry.file_name().display(), comm.trim()));
        }
        if ["blixard-warmup", "blixard-spare"].contains(&comm.trim()) {
            // The guest of a template and a spare VMM belong to no VM.
            continue;
        }
        let status = fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        let uid =
            status.lines().find_map(|l| l.strip_prefix("Uid:")).and_then(|l| l.split_whitespace().next());
        if uid.and_then(|u| u.parse::<u32>().ok()).is_some_and(|u| u >= 700_000) {
            found.push(format!("uid: {} of {}", uid.unwrap(), comm.trim()));
        }
    }
    for device in fs::read_dir("/sys/block").into_iter().flatten().flatten() {
        let name = fs::read_to_string(device.path().join("dm/name")).unwrap_or_default();
        // The name of the pool itself does not end with a number.
        let number = name.trim().rsplit('-').next().unwrap_or_default();
        if name.starts_with("blixard-") && number.parse::<u32>().is_ok() {
            found.push(format!("volume: {}", name.trim()));
        }
    }
    let id =
        |name: &str| name.len() == 26 && name.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit());
    for root in [Path::new("/sys/fs/cgroup"), folder] {
        walk(root, &mut |path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let stem = name.split('.').next().unwrap_or_default().trim_start_matches("vm-");
            if id(stem) {
                found.push(format!("file: {}", path.display()));
            }
        });
    }
    found
}

fn walk(folder: &Path, seen: &mut dyn FnMut(&Path)) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        seen(&entry.path());
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            walk(&entry.path(), seen);
        }
    }
}
