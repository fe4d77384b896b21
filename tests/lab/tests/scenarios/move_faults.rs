//! A process is killed or a link is cut at each step of a live move.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use blixard_lab::{Cluster, Host, STATE, eventually, until};

use crate::moves::{SMALL, boot_id, until_empty};
use crate::scenario::{Scenario, three_hosts};
use crate::workers::only_on;

pub const ALL: &[Scenario] = &[
    three_hosts!(a_move_survives_the_death_of_each_service_at_each_step).long().only_in_lab(),
    three_hosts!(a_move_survives_the_death_of_each_vmm_at_each_step).long().only_in_lab(),
    three_hosts!(a_move_survives_a_cut_link_and_a_cancellation_at_each_step).long().only_in_lab(),
    three_hosts!(a_move_survives_a_cut_between_two_hosts_at_each_step).long().only_in_lab(),
    three_hosts!(a_move_survives_the_loss_of_the_leader_at_each_step).long().only_in_lab(),
    three_hosts!(a_new_connection_goes_on_if_the_target_restarts_after_the_handover).long().only_in_lab(),
];

/// A development build of the node waits at the step that its file `hold-move` names.
const STEPS: [&str; 7] = ["prepared", "disks", "memory", "primed", "paused", "loaded", "handed-over"];
/// Several times the lab's election timeout.
const CUT_TIME: Duration = Duration::from_secs(6);

/// Continues from the last number on its volume. It flushes each number, and then tells its host. So a host
/// hears a number twice if the VM runs twice, or loses a flushed write.
const COUNTER: &str = "n=$(tail -n 1 /data/numbers); host=$(ip route | awk '/^default/ { print $3 }')
    while :; do n=$((n+1)); echo $n >>/data/numbers; sync; echo $n | nc -w 1 $host 7000; sleep 0.1; done";

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill(&'static str),
    KillVmm,
    Cut,
    CutFrom(Side),
    Cancel,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Side {
    Source,
    Target,
    Leader,
}

fn a_move_survives_the_death_of_each_service_at_each_step(cluster: &Cluster) {
    let services = ["node", "agent", "netd", "guard"].map(Fault::Kill);
    play(cluster, &services.map(on_both_sides).concat());
}

fn a_move_survives_the_death_of_each_vmm_at_each_step(cluster: &Cluster) {
    play(cluster, &on_both_sides(Fault::KillVmm));
}

fn a_move_survives_a_cut_link_and_a_cancellation_at_each_step(cluster: &Cluster) {
    play(cluster, &[(Fault::Cancel, Side::Source), (Fault::Cut, Side::Source), (Fault::Cut, Side::Target)]);
}

fn a_move_survives_a_cut_between_two_hosts_at_each_step(cluster: &Cluster) {
    let [source, target] = on_both_sides(Fault::CutFrom(Side::Leader));
    play(cluster, &[(Fault::CutFrom(Side::Target), Side::Source), source, target]);
}

fn a_move_survives_the_loss_of_the_leader_at_each_step(cluster: &Cluster) {
    play(cluster, &[(Fault::Kill("node"), Side::Leader), (Fault::Cut, Side::Leader)]);
}

fn a_new_connection_goes_on_if_the_target_restarts_after_the_handover(cluster: &Cluster) {
    let [first, source, target] = cluster.hosts();
    let options = [&SMALL[..], &["-p", "7000:7000"]].concat();
    let server = ["sh", "-c", "nc -ll -p 7000 -e cat"];
    only_on(cluster, source, || first.run("server", &options, "busybox", &server));
    first.until(&format!("echo up | socat -t 5 - TCP:{}:7000 | grep -q up", target.ip()));
    let hold = format!("{STATE}/node/hold-move");
    let hold_at = |step| source.sh(&format!("printf {step} >{hold}.new; mv {hold}.new {hold}")).good();
    let until_held = || source.until(&format!("rm {hold}.reached"));
    let replies = || first.sh("wc -l </run/replies").out.trim().parse().unwrap_or(0_usize);

    hold_at("primed");
    first.blixard(&["migrate", "-d", "server", "--to", &target.name()]).good();
    until_held();
    let client = format!("while sleep 0.1; do echo line; done | socat - TCP:{}:7000", target.ip());
    first.sh(&format!("systemd-run -q sh -c '{client} >/run/replies'")).good();
    until("the server answers through the target", || replies() > 0);
    hold_at("handed-over");
    until_held();
    let handed_over = Instant::now();
    cause(cluster, Fault::Kill("node"), target, |_| target);
    source.sh(&format!("rm {hold}")).good();
    until_empty(source);
    let before = replies();
    until("the server answers again", || replies() >= before + 3);
    // Without the second copy, the target drops the connection's packets for a minute.
    assert!(handed_over.elapsed() < Duration::from_secs(55), "the connection has stalled");
}

fn on_both_sides(fault: Fault) -> [(Fault, Side); 2] {
    [(fault, Side::Source), (fault, Side::Target)]
}

fn play(cluster: &Cluster, faults: &[(Fault, Side)]) {
    let [first, second, _] = cluster.hosts();
    let listen = "systemd-run -q socat -u TCP-LISTEN:7000,fork,reuseaddr OPEN:/run/numbers,creat,append";
    cluster.on_all(|host| drop(host.sh(&format!("touch /run/numbers; {listen}")).good()));
    let options = [&SMALL[..], &["-v", "data:/data:size=64M", "--restart", "always"]].concat();
    only_on(cluster, second, || first.run("counter", &options, "busybox", &["sh", "-c", COUNTER]));
    for step in STEPS {
        for &(fault, side) in faults {
            println!("{fault:?} on the {side:?} at {step}");
            disturb_a_move(cluster, step, fault, side);
        }
    }
    let on_disk = "sync; echo 3 >/proc/sys/vm/drop_caches; awk '$0 != NR { exit 1 }' /data/numbers";
    first.exec("counter", &["sh", "-c", on_disk]);
}

fn disturb_a_move(cluster: &Cluster, step: &str, fault: Fault, side: Side) {
    let [first, second, third] = cluster.hosts();
    cluster.make_leader(first);
    let (source, target) =
        if cluster.place("counter") == Some(second) { (second, third) } else { (third, second) };
    let host_of = |side| match side {
        Side::Source => source,
        Side::Target => target,
        Side::Leader => first,
    };
    let victim = host_of(side);
    let boot = boot_id(first, "counter");

    let hold = format!("{STATE}/node/hold-move");
    source.sh(&format!("rm -f {hold}.reached; printf {step} >{hold}")).good();
    let begin = || first.blixard(&["-o", "json", "migrate", "-d", "counter", "--to", &target.name()]);
    let begun = eventually("the move begins", begin, |answer| answer.code == 0).json();
    let record = format!("/v1/projects/default/moves/{}", begun["id"].as_str().unwrap());
    source.until(&format!("test -e {hold}.reached"));
    cause(cluster, fault, victim, host_of);
    source.sh(&format!("rm {hold}")).good();
    match fault {
        Fault::Cut => {
            let witness = if victim == first { source } else { first };
            eventually("the host is down", || witness.node(victim), |node| node["status"] != "up");
            victim.reconnect();
        }
        // The third host still reaches both, so the cluster may never notice this cut.
        Fault::CutFrom(_) => {
            std::thread::sleep(CUT_TIME);
            victim.reconnect();
        }
        _ => drop(first.retry(&["ps"])),
    }

    let has_ended = |it: &serde_json::Value| it["phase"] == "done" || it["phase"] == "failed";
    let ended = eventually("the move ends", || first.get(&record), has_ended);
    println!("    {} {}", ended["phase"], ended["reason"]);
    cluster.on_all(|host| cluster.until_up(host));
    let (here, there) = if ended["phase"] == "done" { (target, source) } else { (source, target) };
    assert_eq!(cluster.place("counter"), Some(here));
    until_empty(there);
    let before = heard(cluster);
    until("the VM counts on", || heard(cluster) >= before + 3);
    let has_lost_its_vmm = matches!(fault, Fault::KillVmm) && victim == here;
    assert!(has_lost_its_vmm || boot_id(first, "counter") == boot, "the guest has booted again");
}

fn cause(cluster: &Cluster, fault: Fault, victim: Host, host_of: impl Fn(Side) -> Host) {
    match fault {
        Fault::Kill(service) => {
            let unit = format!("blixard-{service}.service");
            victim
                .sh(&format!("systemctl reset-failed; systemctl kill -s KILL --kill-whom=main {unit}"))
                .good();
        }
        // After the handover, the source's VMM may be gone already.
        Fault::KillVmm => drop(victim.sh(&format!("echo 1 >{}/cgroup.kill", cluster.cgroup("counter")))),
        Fault::Cut => victim.disconnect(),
        Fault::CutFrom(other) => victim.disconnect_from(host_of(other)),
        // It is refused after the handover.
        Fault::Cancel => drop(victim.blixard(&["migrate", "--cancel", "counter"])),
    }
}

/// How many numbers the hosts have heard. None may have been heard twice.
#[track_caller]
fn heard(cluster: &Cluster) -> usize {
    let all = cluster.hosts::<3>().map(|host| host.sh("cat /run/numbers").good()).concat();
    let mut numbers = BTreeSet::new();
    for number in all.lines() {
        assert!(numbers.insert(number), "{number} was counted twice");
    }
    numbers.len()
}
