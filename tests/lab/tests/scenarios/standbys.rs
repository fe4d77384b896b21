//! A Linux guest writes numbers to two disks, while the hosts of its disks and of their copy fail.

use std::process::Stdio;
use std::thread;
use std::time::Duration;

use blixard_lab::{Answer, Cluster, Host, eventually, until};

use crate::scenario::{Scenario, three_hosts};
use crate::workers;

pub const ALL: &[Scenario] =
    &[three_hosts!(a_vm_fails_over_to_one_instant_within_its_bound).long().also_in_rig()];

/// Long enough for an emulated host.
const BOUND_S: u32 = 10;
/// Appends each number to a file on both disks, and then reports it with the guest's time.
const COUNT: &str = r#": >/numbers; : >/data/numbers; sync; n=0; while :; do n=$((n + 1))
    for file in /numbers /data/numbers; do echo $n >>$file; sync -d $file; done
    read -r time _ </proc/uptime; echo "$n $time"; done"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The host loses its network, and its VM runs on.
    Cut,
    /// All its processes end too.
    Kill,
}

fn cause(fault: Fault, host: Host) {
    host.disconnect();
    if fault == Fault::Kill {
        host.sh(
            "echo 1 >/sys/fs/cgroup/blixard/cgroup.kill; systemctl kill -s KILL blixard-node blixard-agent",
        )
        .good();
    }
}

/// Returns the host of the current copy.
fn until_current(cluster: &Cluster, asked: Host) -> Host {
    let standby =
        eventually("the copy is current", || asked.vm("db")["standby"].take(), |it| it["state"] == "current");
    cluster.hosts::<3>().into_iter().find(|host| standby["node"] == host.name()).unwrap()
}

/// The last number of a file, which must have all before it.
fn last_in(host: Host, file: &str) -> usize {
    let text = host.retry(&["exec", "db", "cat", file]);
    assert!(text.lines().zip(1..).all(|(line, number)| line.parse() == Ok(number)), "{file} has {text}");
    text.lines().count()
}

fn lose_source(cluster: &Cluster, source: Host, fault: Fault, delay: Duration) -> Host {
    let cgroup = cluster.cgroup("db");
    until_current(cluster, source);
    // This client is on the VM's host, so it still gets the numbers when that is cut off.
    let mut client = source.script(&format!("exec blixard exec db sh -ec '{COUNT}'"));
    let client = client.stdout(Stdio::piped()).spawn().unwrap();
    let client = thread::spawn(move || Answer::from(client.wait_with_output().unwrap()));
    let copy_time = || source.vm("db")["standby"]["copy_at_ms"].as_u64();
    for _ in 0..3 {
        let before = copy_time();
        eventually("another cut is made", copy_time, |time| *time > before);
    }
    let standby = until_current(cluster, source);
    thread::sleep(delay);
    cause(fault, source);
    until("the VM is on its standby", || standby.vm("db")["node"] == standby.name());

    let runs = format!("grep -qs . {cgroup}/cgroup.procs && grep -qx 0 {cgroup}/cgroup.freeze");
    assert_ne!(source.sh(&runs).code, 0, "the VM runs twice");
    let [own, data] = ["/numbers", "/data/numbers"].map(|file| last_in(standby, file));
    assert!(data > 0 && (data..=data + 1).contains(&own), "{own} and {data} are not of one instant");

    source.reconnect();
    cluster.until_up(source);
    let reported = client.join().unwrap().out;
    let times: Vec<f64> = reported.lines().filter_map(|line| line.split_once(' ')?.1.parse().ok()).collect();
    let lost = times.get(data..).unwrap_or_default();
    let span = lost.last().zip(lost.first()).map_or(0.0, |(last, first)| last - first);
    println!("{fault:?}: {} of {} numbers are lost, of {span:.1} s", lost.len(), times.len());
    assert!(!times.is_empty() && span <= f64::from(BOUND_S) + 1.0);
    workers::assert_runs_once(cluster, "db");
    standby
}

fn a_vm_fails_over_to_one_instant_within_its_bound(cluster: &Cluster) {
    let [first, mut source] = cluster.hosts();
    first.blixard(&["cluster", "limit-down", "--percent", "100"]).good();
    let options = ["--standby", &format!("{BOUND_S}s"), "-v", "data:/data:size=64M"];
    workers::only_on(cluster, source, || workers::run(source, "db", &options));

    let (standby, life) = (until_current(cluster, source), cluster.life("db"));
    standby.disconnect();
    let writes = format!("for n in $(seq {}); do echo $n >/data/beat; sync; sleep 1; done", BOUND_S + 3);
    source.retry(&["exec", "db", "sh", "-c", &writes]);
    assert_eq!(source.vm("db")["standby"]["state"], "behind");
    standby.reconnect();
    cluster.until_up(standby);
    assert_eq!(cluster.life("db"), life);

    // The delays put the fault into other steps of a cut.
    for (round, fault) in (1..).zip([Fault::Cut, Fault::Kill, Fault::Cut]) {
        source = lose_source(cluster, source, fault, Duration::from_millis(round * 730 % 2000));
        let diverged =
            || source.blixard(&["-o", "json", "volume", "ls", "--kept"]).out.matches("\"diverged\"").count();
        eventually("the diverged disks are kept", diverged, |count| *count as u64 == 2 * round);
    }
}
