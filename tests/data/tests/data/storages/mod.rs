//! Volumes on a real Ceph with authentication. Starting Ceph takes long, so each test has several steps.

mod backups;
pub mod ceph;
mod copies;
mod failover;
mod live;
mod moves;
mod outages;
mod setup;

use serde_json::Value;

use crate::harness::{Case, User, until};

pub const ALL: [&[Case]; 7] =
    [backups::ALL, copies::ALL, failover::ALL, live::ALL, moves::ALL, outages::ALL, setup::ALL];

/// The storage of `vms/NAME` or `volumes/NAME`.
#[track_caller]
pub fn storage_of(user: &User, path: &str) -> String {
    let object = user.get(path);
    assert!(object["id"].is_string(), "{path}: {object}");
    let storage = if path.starts_with("vms/") { &object["spec"]["storage"] } else { &object["storage"] };
    storage.as_str().unwrap_or("local").into()
}

#[track_caller]
pub fn names(user: &User, list: &str) -> Vec<String> {
    let name = |item: &Value| item["name"].as_str().unwrap().to_owned();
    user.list(list).iter().map(name).collect()
}

/// Waits until the VM runs on another host than `old`, and returns that host.
#[track_caller]
pub fn until_moved(user: &User, vm: &str, old: u32) -> u32 {
    until(&format!("{vm} has left n{old}"), || {
        let vm = user.vm(vm);
        vm["phase"] == "running" && vm["node"] != format!("n{old}")
    });
    user.host_of(vm)
}

/// Removes all VMs, snapshots and volumes of the user's project.
#[track_caller]
fn remove_all(user: &User) {
    for (list, remove) in [("ps -a", "rm -f"), ("snapshot ls", "snapshot rm"), ("volume ls", "volume rm")] {
        let mut all = user.list(list);
        // Kept disks have no name.
        all.retain(|item| item["name"].is_string());
        let all = Vec::from_iter(all.iter().map(|item| item["name"].as_str().unwrap()));
        if !all.is_empty() {
            user.good(format!("blixard {remove} {}", all.join(" ")));
        }
    }
}
