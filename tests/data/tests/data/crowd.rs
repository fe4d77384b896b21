//! The lease of a host with 4,000 VMs. The test needs the machine to itself.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::time::{ClockId, clock_gettime};
use serde_json::Value;

use crate::harness::{Case, Cluster, case, stays, until, vmms};

pub const ALL: &[Case] = &[case!(3, restarts_keep_the_lease_and_its_end_freezes_all_vms).long()];

const VMS: usize = 4000;
const RUN: &str = "blixard run -d --wait ready --pull never -m 32M --disk 16M img serve";

fn boottime_ms() -> u128 {
    Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap()).as_millis()
}

fn lease_end_ms() -> u128 {
    let lease: Value = serde_json::from_slice(&fs::read("1/run/lease.json").unwrap()).unwrap();
    lease["until_ms"].as_u64().unwrap().into()
}

fn is_stopped(vmm: &nix::unistd::Pid) -> bool {
    fs::read_to_string(format!("/proc/{vmm}/stat")).unwrap().contains(") T ")
}

fn restarts_keep_the_lease_and_its_end_freezes_all_vms(c: &Cluster) {
    c.good("blixard node set n1 --overcommit-cpu 1000000 --overcommit-memory 10000 --overcommit-disk 10000");
    c.good("blixard node cordon n2 n3");
    for _ in 0..VMS / 50 {
        let answer = c.quietly(format!("seq 50 | xargs -P 16 -I% {RUN}"));
        assert!(answer.is_good, "{}", answer.all);
    }
    let all: Vec<_> = vmms(1).collect();
    assert_eq!(all.len(), VMS);

    for service in ["agent", "node"] {
        let (begin, mut least_ms) = (Instant::now(), u128::MAX);
        c.stop(service, 1);
        c.start_with(service, 1, if service == "agent" { "--node-lease 1/lease.json" } else { "" });
        let before = lease_end_ms();
        until("the lease is renewed", || {
            least_ms = least_ms.min(before.saturating_sub(boottime_ms()));
            lease_end_ms() > before
        });
        println!(
            "the lease was renewed {:?} after the stop of the {service}, with {least_ms} ms left",
            begin.elapsed()
        );
        c.until_serves(1);
        stays(10, "no VM is frozen", || !c.quietly("grep -q 'VM frozen\\|over=true' 1/agent.log").is_good);
        assert_eq!(c.on(2).get("/v1/nodes/n1")["status"], "up");
    }

    c.signal("node", 1, Signal::SIGSTOP);
    until("the lease ends within a second", || lease_end_ms() < boottime_ms() + 1000);
    assert!(!all.iter().any(is_stopped));
    std::thread::sleep(Duration::from_millis(
        lease_end_ms().saturating_sub(boottime_ms()).try_into().unwrap(),
    ));
    for vmm in all.iter().rev() {
        while !is_stopped(vmm) {
            assert!(boottime_ms() < lease_end_ms() + 60_000, "a VM is not frozen");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    println!("all VMs were seen frozen {} ms after the end of the lease", boottime_ms() - lease_end_ms());
    assert_ne!(
        c.on(2).get("/v1/nodes/n1")["status"],
        "down",
        "the cluster could have started them elsewhere"
    );
}
