//! `blixard doctor --try --long` passes on sound hosts, and finds faults that are put in from outside.

mod gate;
mod pages;
mod processors;

use std::collections::BTreeSet;
use std::path::PathBuf;

use blixard_lab::{Answer, Cluster, Host, STATE};
use serde_json::Value;

use crate::moves::until_empty;
use crate::scenario::{Scenario, one_host, two_hosts};
use pages::Pages;

pub const ALL: &[Scenario] = &[
    one_host!(the_long_trial_passes_with_numa_threads_and_large_sectors).on_server(),
    two_hosts!(the_long_trial_passes_with_a_move).long(),
    one_host!(the_long_trial_finds_a_lost_register_page_and_flush_and_an_earlier_clock).long().also_in_rig(),
    one_host!(an_interrupted_long_trial_leaves_nothing_behind).long(),
];

const TRIAL: [&str; 5] = ["doctor", "--try", "--long", "-o", "json"];
const CHECKS: [&str; 5] = ["clock", "memory", "registers", "disk", "stream"];
const ON_ONE_HOST: [&str; 5] = ["start", "snapshot", "restore", "suspension", "fork"];

/// The report of a trial that has ended with this exit code.
#[track_caller]
fn report(answer: &Answer, code: i32) -> Value {
    println!("{}", answer.out);
    assert_eq!(answer.code, code);
    for private in ["rig0", "rig1", "10.77.0.", "blixard-trial"] {
        assert!(!answer.out.contains(private), "the report has {private}");
    }
    serde_json::from_str(&answer.out).unwrap()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[track_caller]
fn step<'a>(report: &'a Value, name: &str) -> &'a Value {
    list(&report["steps"]).find(|step| step["step"] == name).unwrap_or_else(|| panic!("no step {name}"))
}

/// Checks that the witness has verified something in each of these checks, and found no fault.
#[track_caller]
fn assert_verified(report: &Value, steps: &[&str], checks: &[&str]) {
    for step in steps.iter().map(|name| step(report, name)) {
        for name in checks {
            let check = list(&step["checks"]).find(|check| check["check"] == *name);
            let is_good = check.is_some_and(|it| it["state"] == "ok" && it["work"].as_u64() > Some(0));
            assert!(is_good, "{name}: {step}");
        }
    }
}

/// Runs a trial that must pass, and returns its report.
fn pass(host: Host) -> Value {
    let report = report(&gate::run(host, &TRIAL, drop), 0);
    assert_verified(&report, &ON_ONE_HOST, &CHECKS);
    assert_verified(&report, &["forked"], &CHECKS[..4]);
    assert_verified(&report, &["kill"], &["disk"]);
    report
}

#[track_caller]
fn assert_nothing_is_left(host: Host) {
    assert_eq!(host.blixard(&["ps", "-a", "-o", "name"]).good(), "");
    assert!(!host.blixard(&["image", "ls"]).good().contains("blixard-trial"));
    until_empty(host);
    host.until(&format!("[ -z \"$(find {STATE}/agent/snapshots -name memory)\" ]"));
}

fn the_long_trial_passes_with_numa_threads_and_large_sectors(host: Host) {
    let places = "lscpu --parse=core,node | grep -v '#'";
    assert_eq!(host.sh(places).good(), "0,0\n0,0\n1,1\n1,1\n");
    let sector = format!("blockdev --getss $(findmnt -no source -T {STATE}/agent)");
    assert_eq!(host.sh(&sector).good(), "4096\n");
    // Debian builds its kernels without core scheduling.
    let findings = host.blixard(&["doctor", "-o", "json"]).out;
    assert!(findings.contains("missing: VMs share cores"), "{findings}");

    let report = pass(host);
    let facts = ["NUMA nodes", "SMT", "file system", "sector size"].map(|name| &report["system"][name]);
    assert_eq!(facts, ["0-1", "on", "xfs", "4096"]);
    assert_eq!(step(&report, "move")["state"], "skipped");
    assert_nothing_is_left(host);
}

fn the_long_trial_passes_with_a_move(cluster: &Cluster) {
    let [first, second] = cluster.hosts();
    assert_verified(&pass(first), &["move", "move_back"], &CHECKS);
    assert!(second.log().contains("a move has reached a step"), "the witness has not left the second host");
    cluster.on_all(assert_nothing_is_left);
}

fn the_long_trial_finds_a_lost_register_page_and_flush_and_an_earlier_clock(host: Host) {
    let (mut memory, mut blocks) = (None, None);
    let answer = gate::run(host, &TRIAL, |held| {
        let id = || host.vm(&held.vm)["id"].as_str().unwrap().to_owned();
        let disk = || PathBuf::from(format!("{STATE}/agent/volumes/{}.img", id()));
        match held.verb.as_str() {
            "restore" => {
                let snapshot = host.sh(&format!("echo {STATE}/agent/snapshots/kept/*/")).good();
                let snapshot = PathBuf::from(snapshot.trim());
                memory = Some(Pages::read(&snapshot.join("memory"), pages::MEMORY));
                processors::forget_a_register(&snapshot.join("state"));
                processors::turn_the_clock_back(&snapshot.join("state"));
            }
            "resume" => {
                let saved = PathBuf::from(format!("{STATE}/agent/vm/{}", id()));
                blocks = Some(Pages::read(&disk(), pages::DISK));
                processors::forget_a_register(&saved.join("state"));
                memory.take().unwrap().put_one_back(&saved.join("memory"));
            }
            "start" => blocks.take().unwrap().put_one_back(&disk()),
            _ => {}
        }
    });

    let report = report(&answer, 1);
    let mut found = BTreeSet::new();
    for step in list(&report["steps"]).filter(|step| step["state"] != "skipped") {
        assert!(step["error"].is_null(), "{step}");
        let bad = list(&step["checks"]).filter(|check| check["state"] == "bad");
        found.extend(bad.map(|check| (step["step"].as_str().unwrap(), check["check"].as_str().unwrap())));
    }
    // A pause can fall between two rounds of the witness, when its registers hold nothing.
    let registers = ["restore", "suspension"].map(|step| found.remove(&(step, "registers")));
    assert!(registers.contains(&true), "the lost register was not found");
    assert_eq!(found, [("restore", "clock"), ("suspension", "memory"), ("kill", "disk")].into());
    assert_nothing_is_left(host);
}

fn an_interrupted_long_trial_leaves_nothing_behind(host: Host) {
    // At this moment there are a running VM, a suspended one and a snapshot.
    let answer = gate::run(host, &TRIAL, |held| {
        if held.verb == "resume" {
            host.sh(&format!("kill -INT {}", held.pid)).good();
        }
    });
    let report = report(&answer, 130);
    assert_verified(&report, &["restore"], &CHECKS);
    assert_eq!(step(&report, "removal")["state"], "ok");
    assert_nothing_is_left(host);
}
