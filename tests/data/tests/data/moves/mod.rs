//! VMs and volumes move to other hosts with their data.

mod drains;
mod faults;
mod full_hosts;
mod processors;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::harness::{Case, Cluster, case, stays, until, within};

pub const ALL: [&[Case]; 5] = [OWN, drains::ALL, faults::ALL, full_hosts::ALL, processors::ALL];

const OWN: &[Case] = &[
    case!(2, a_stopped_vm_moves_with_its_volume_its_snapshots_and_their_holes),
    case!(2, a_guest_that_writes_all_the_time_moves_live_and_loses_nothing),
    case!(2, a_move_is_done_only_when_its_pause_is_recorded),
    case!(2, volumes_move_alone).long(),
    case!(2, vms_that_cannot_move_live_are_restarted_only_on_request).long(),
    case!(2, paused_and_suspended_vms_move_with_their_memory).long(),
    case!(2, the_memory_of_a_vm_with_secrets_is_encrypted_and_waits_for_its_key).long(),
    case!(2, the_comparison_of_disks_finds_a_write_that_was_not_recorded).long(),
    case!(2, more_moves_than_copy_at_a_time_cross_each_other).long(),
];

/// Runs a VM on host 1.
fn run_on_n1(c: &Cluster, words: &str) {
    c.good("blixard node cordon n2");
    c.run(words);
    c.good("blixard node uncordon n2");
}

/// Begins the move of a VM, and returns its id.
fn begin(c: &Cluster, words: &str) -> String {
    println!("[migrate {words}]");
    c.json(format!("migrate -d {words}"))["id"].as_str().unwrap().into()
}

/// Waits until a move is done or has failed.
fn end_of(c: &Cluster, id: &str) -> Value {
    let view = || c.get(format!("moves/{id}?linearizable=true"));
    until("the move has ended", || matches!(view()["phase"].as_str(), Some("done" | "failed")));
    println!("[the move is {}, reason {}]", view()["phase"], view()["reason"]);
    view()
}

/// Moves a VM, and waits until its source has deleted its copy.
#[track_caller]
fn migrate(c: &Cluster, words: &str) -> Value {
    let ended = end_of(c, &begin(c, words));
    assert_eq!(ended["phase"], "done");
    ended
}

/// Keeps the moves from a host at one step, until it is dropped.
struct Hold(String);

impl Hold {
    /// Begins a move, and waits until it has reached the step.
    fn at(c: &Cluster, step: &str, host: u32, words: &str) -> (Self, String) {
        let hold = Self(format!("{host}/node/hold-move"));
        let reached = format!("{}.reached", hold.0);
        fs::remove_file(&reached).ok();
        c.write(&hold.0, step);
        let id = begin(c, words);
        until(&format!("the move is at the step {step}"), || {
            let view = c.get(format!("moves/{id}"));
            assert_ne!(view["phase"], "failed", "{view}");
            Path::new(&reached).exists()
        });
        (hold, id)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        fs::remove_file(&self.0).unwrap();
    }
}

/// Name, digest and used MiB of each disk of a host.
fn disks(c: &Cluster, host: u32) -> Vec<(String, u64)> {
    let sums = c.quietly(format!("cd {host}/agent/volumes; cksum *.img")).out;
    let used = |line: &str| {
        let file = format!("{host}/agent/volumes/{}", line.rsplit(' ').next().unwrap());
        (line.to_owned(), fs::metadata(file).unwrap().blocks() / 2048)
    };
    sums.lines().map(used).collect()
}

/// Waits until a host has no VMM, no disk and no file of a VM.
#[track_caller]
fn until_empty(c: &Cluster, host: u32) {
    let folders = ["volumes", "vm", "snapshots/kept"].map(|folder| format!("{host}/agent/{folder}"));
    let is_empty = |folder: &String| fs::read_dir(folder).map_or(true, |mut files| files.next().is_none());
    until(&format!("n{host} has nothing left"), || c.vmm_count(host) == 0 && folders.iter().all(is_empty));
}

fn a_stopped_vm_moves_with_its_volume_its_snapshots_and_their_holes(c: &Cluster) {
    c.good("blixard volume create --size 64M data");
    run_on_n1(c, "--name db -v data:/data img serve");
    c.good("blixard exec db put /file old + put /data/file rows + fill /data 40 3 a + fill / 60 2 b");
    c.good("blixard snapshot db before; blixard volume snapshot data first");
    c.good("blixard exec db put /file new + put /data/file more + fill /data 20 1 c; blixard stop db");
    let before = disks(c, 1);
    assert_eq!(before.len(), 5);
    let moved = migrate(c, "db --to n2");
    assert_eq!(moved["method"], "idle");
    for (old, new) in before.iter().zip(disks(c, 2)) {
        assert!(old.0 == new.0 && new.1 <= old.1, "{old:?} has become {new:?}");
    }
    assert_eq!((disks(c, 2).len(), c.host_of("db"), c.starts("db")), (5, 2, 1));
    until_empty(c, 1);
    assert!(c.list("volume ls --kept").is_empty());
    c.good("blixard start db");
    c.has("db", "/file /data/file", "new\nmore");
    c.good("blixard restore --stop db before; blixard stop db; blixard volume restore data first");
    c.good("blixard start db");
    c.has("db", "/file /data/file", "old\nrows");
}

fn a_guest_that_writes_all_the_time_moves_live_and_loses_nothing(c: &Cluster) {
    c.good("blixard volume create --size 64M data");
    run_on_n1(c, "--name db -v data:/data img writer");
    c.good("blixard exec db put /file cached + fill /data 30 2 a");
    let count = || c.good("blixard exec db get /count").parse::<u64>().unwrap();
    for (from, to, options) in [(1, 2, ""), (2, 1, "--verify")] {
        let (hold, id) = Hold::at(c, "disks", from, &format!("db --to n{to} {options}"));
        let digest = c.good(format!("blixard exec db fill /data 31 3 {to} + digest /data 30 4"));
        let before = count();
        drop(hold);
        let moved = end_of(c, &id);
        assert_eq!([&moved["phase"], &moved["method"]], ["done", "live"]);
        assert_eq!(c.host_of("db"), to);
        until("the guest goes on", || count() > before + 20);
        c.has("db", "/file /lost", "cached\n-");
        assert_eq!(c.good("blixard exec db digest /data 30 4"), digest);
        println!("[the pause took {} us]", moved["pause_us"].as_u64().unwrap());
        until_empty(c, from);
    }
    assert_eq!(c.vm("db")["start"], 1);
    c.until("grep -q 'checksums are equal' 2/node.log");
}

fn a_move_is_done_only_when_its_pause_is_recorded(c: &Cluster) {
    run_on_n1(c, "--name db img serve");
    let (hold, id) = Hold::at(c, "handed-over", 1, "db --to n2");
    until_empty(c, 1);
    stays(1, "the move is not done", || c.get(format!("moves/{id}"))["phase"] != "done");
    drop(hold);
    let moved = end_of(c, &id);
    assert!(moved["phase"] == "done" && moved["pause_us"].is_u64(), "{moved}");
}

fn volumes_move_alone(c: &Cluster) {
    run_on_n1(c, "--name first -v one:/one -v two:/two img serve");
    c.good("blixard exec first put /one/file 1 + put /two/file 2; blixard stop first; blixard rm first");
    c.good("blixard volume snapshot one copy; blixard volume move one --node n2");
    assert_eq!(["one", "two"].map(|it| c.get(format!("volumes/{it}"))["node"].take()), ["n2", "n1"]);
    c.good("blixard volume move two --node n2");
    until_empty(c, 1);
    c.good("blixard volume restore one copy");
    c.run("--name second -v one:/one -v two:/two img serve");
    c.has("second", "/one/file /two/file", "1\n2");
    assert_eq!(c.host_of("second"), 2);
}

fn vms_that_cannot_move_live_are_restarted_only_on_request(c: &Cluster) {
    run_on_n1(c, "--name db -v data:/data img pinned");
    c.good("blixard exec db put /file own + put /data/file rows");
    c.fails("blixard migrate db", "--restart");
    for (start, to) in [(2, 2), (3, 1)] {
        c.good("blixard migrate --restart db");
        c.has("db", "/file /data/file", "own\nrows");
        assert_eq!((c.host_of("db"), c.vm("db")["start"].take()), (to, start.into()));
        until_empty(c, 3 - to);
    }
}

fn paused_and_suspended_vms_move_with_their_memory(c: &Cluster) {
    run_on_n1(c, "--name db img serve");
    c.good("blixard exec db put /file cached; blixard pause db");
    migrate(c, "db");
    assert_eq!((c.host_of("db"), c.vm("db")["phase"].take()), (2, "paused".into()));
    c.good("blixard unpause db");
    c.has("db", "/file", "cached");
    c.good("blixard suspend db");
    migrate(c, "db");
    assert_eq!((c.host_of("db"), c.vm("db")["phase"].take()), (1, "suspended".into()));
    until_empty(c, 2);
    c.good("blixard resume db");
    c.has("db", "/file", "cached");
    assert_eq!(c.vm("db")["start"], 1);
}

fn the_memory_of_a_vm_with_secrets_is_encrypted_and_waits_for_its_key(c: &Cluster) {
    c.good("echo value | blixard secret set password");
    run_on_n1(c, "--name db --secret password img serve");
    c.good("blixard exec db put /file only-in-memory; blixard suspend db");
    migrate(c, "db");
    assert_eq!(c.good("grep -Lr only-in-memory 2/agent/vm/*/memory | wc -l").trim(), "1");
    c.good("for it in ?/node/secret-keys/00000000-*; do mv $it $it.away; done");
    c.restart("agent", 2);
    c.fails("blixard resume db", "the key 00000000-");
    c.good("for it in 1/node/secret-keys/*.away; do mv $it ${it%.away}; done");
    until("the VM runs", || c.vm("db")["phase"] == "running");
    c.has("db", "/file", "only-in-memory");
    assert_eq!(c.vm("db")["start"], 1);

    c.good("blixard suspend db; rm ?/node/secret-keys/00000000-*");
    c.restart("agent", 2);
    c.good("timeout 1 blixard stop db || :");
    within(Duration::from_secs(120), "a stop does not wait for the key", || {
        ["stopped", "failed"].iter().any(|it| c.vm("db")["phase"] == *it)
    });
}

fn the_comparison_of_disks_finds_a_write_that_was_not_recorded(c: &Cluster) {
    run_on_n1(c, "--name db img serve");
    let (hold, id) = Hold::at(c, "disks", 1, "db --verify");
    c.good(format!("echo unseen | dd of={} bs=1M seek=50 conv=notrunc", c.file_of("vms/db")));
    drop(hold);
    assert!(end_of(c, &id)["reason"].as_str().unwrap().contains("differs"));
    c.until("blixard exec db sync");
    until_empty(c, 2);
}

fn more_moves_than_copy_at_a_time_cross_each_other(c: &Cluster) {
    let names: Vec<String> = (1..=8).map(|number| format!("vm{number}")).collect();
    names[..6].iter().for_each(|vm| run_on_n1(c, &format!("--name {vm} img writer")));
    c.good("blixard node cordon n1");
    names[6..].iter().for_each(|vm| c.run(format!("--name {vm} img writer")));
    c.good("blixard node uncordon n1");
    names.iter().for_each(|vm| drop(c.good(format!("blixard exec {vm} put /file {vm}"))));
    let (hold, first) = Hold::at(c, "disks", 1, &names[0]);
    let mut ids: Vec<String> = names[1..].iter().map(|vm| begin(c, vm)).collect();
    let copying = || c.quietly("grep -c 'step=\"\\?disks' 1/node.log").out;
    until("four moves copy", || copying() == "4");
    stays(1, "the others wait", || copying() == "4");
    drop(hold);
    ids.push(first);
    ids.iter().for_each(|id| assert_eq!(end_of(c, id)["phase"], "done"));
    for (number, vm) in names.iter().enumerate() {
        c.has(vm, "/file /lost", &format!("{vm}\n-"));
        assert_eq!(c.host_of(vm), if number < 6 { 2 } else { 1 });
    }
}
