//! The lease of a host with 4,000 VMs. The test needs the machine to itself.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::time::{ClockId, clock_gettime};
use serde_json::Value;

use crate::harness::{Case, Cgroups, Cluster, case, stays, until};

pub const ALL: &[Case] = &[case!(0, restarts_keep_the_lease_and_its_end_freezes_all_vms).long()];

const VMS: usize = 4000;
const RUN: &str = "blixard run -d --pull never --on-node-loss restart -m 32M --disk 16M img serve";

fn boottime_ms() -> u64 {
    Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap()).as_millis().try_into().unwrap()
}

fn lease_end_ms() -> u64 {
    let lease: Value = serde_json::from_slice(&fs::read("1/run/lease.json").unwrap()).unwrap();
    lease["until_ms"].as_u64().unwrap()
}

fn is_frozen(cgroup: &Path) -> bool {
    fs::read_to_string(cgroup.join("cgroup.events")).unwrap() == "populated 1\nfrozen 1\n"
}

fn restarts_keep_the_lease_and_its_end_freezes_all_vms(c: &Cluster) {
    let cgroups = Cgroups::new(c);
    c.form(3);
    c.good("blixard node set n1 --overcommit-cpu 1000000 --overcommit-memory 10000 --overcommit-disk 10000");
    c.good("blixard node cordon n2 n3");
    for _ in 0..VMS / 50 {
        let answer = c.quietly(format!("seq 50 | xargs -P 16 -I% {RUN}"));
        assert!(answer.is_good, "{}", answer.all);
    }
    let all = cgroups.of_vms();
    assert_eq!(all.len(), VMS);

    restart(c, "agent", "--node-lease 1/lease.json");
    for leader in ["n1", "n2"] {
        c.good(format!("blixard cluster transfer-leader {leader}"));
        restart(c, "node", "");
    }

    c.signal("node", 1, Signal::SIGSTOP);
    until("the lease ends within a second", || lease_end_ms() < boottime_ms() + 1000);
    assert!(!all.iter().any(|vm| is_frozen(vm)));
    sleep(Duration::from_millis(lease_end_ms().saturating_sub(boottime_ms())));
    for vm in all.iter().rev() {
        while !is_frozen(vm) {
            assert!(boottime_ms() < lease_end_ms() + 60_000, "a VM is not frozen");
            sleep(Duration::from_millis(1));
        }
    }
    println!("all VMs were seen frozen {} ms after the end of the lease", boottime_ms() - lease_end_ms());
    let is_down = || c.on(2).get("/v1/nodes/n1")["status"] == "down";
    assert!(!is_down(), "the cluster could have started them elsewhere");
    until("the cluster gives the host up", is_down);
    println!("the host was seen down after {} ms", boottime_ms() - lease_end_ms());
}

/// Restarts a service of host 1, and checks that the lease does not end.
fn restart(c: &Cluster, service: &'static str, options: &str) {
    let begin = Instant::now();
    c.stop(service, 1);
    let (stopped, before) = (begin.elapsed(), lease_end_ms());
    c.start_with(service, 1, options);
    while lease_end_ms() == before && boottime_ms() < before {
        sleep(Duration::from_millis(10));
    }
    let (renewed, left_ms) = (begin.elapsed(), before.saturating_sub(boottime_ms()));
    println!("the {service} ended after {stopped:?}, and renewed after {renewed:?} with {left_ms} ms left");
    c.until_serves(1);
    stays(10, "no VM is frozen", || !c.quietly("grep -q 'VM frozen\\|over=true' 1/agent.log").is_good);
    assert_eq!(c.on(2).get("/v1/nodes/n1")["status"], "up");
}
