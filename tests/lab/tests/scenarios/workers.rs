//! VMs for scenarios with several hosts, and checks of where they and their disks are.

use blixard_lab::{Cluster, Host, STATE, eventually};

/// What a worker prints when it is asked to end. A killed one prints nothing.
pub const FAREWELL: &str = "asked to end";
/// Succeeds one second after the end of the last lease that the host's agent has received.
pub const LEASE_IS_OVER: &str = r#"jq -e --argjson now "$(cut -d' ' -f1 /proc/uptime)" \
    '$now * 1000 > (.. | .until_ms? | numbers) + 1000' /run/blixard/lease.json"#;

/// Starts a VM that wakes up every second, and writes its name to its disk.
pub fn run(host: Host, vm: &str, options: &[&str]) {
    // The loop starts no process, because that is expensive on an emulated processor.
    let script = format!(
        "trap 'echo {FAREWELL}; exit 0' TERM; echo disk-of-$(hostname) >/marker; sync; echo begun
        mkfifo /run/never; exec 3<>/run/never; while :; do read -t 1 x <&3; done"
    );
    host.run(
        vm,
        &[&["--memory", "96M", "--disk", "64M"], options].concat(),
        "busybox",
        &["sh", "-c", &script],
    );
    eventually("the worker has begun", || host.blixard(&["logs", vm]), |log| log.out.contains("begun"));
}

/// Starts a worker on this host that waits for the host if it is lost.
pub fn run_pinned(host: Host, vm: &str) {
    run(host, vm, &["--constraint", &format!("node={}", host.name()), "--on-node-loss", "wait"]);
}

/// Runs `work` while only this host takes new VMs.
pub fn only_on(cluster: &Cluster, host: Host, work: impl FnOnce()) {
    let others = |verb: &str| {
        for other in cluster.hosts::<3>().into_iter().filter(|other| *other != host) {
            host.blixard(&["node", verb, &other.name()]).good();
        }
    };
    others("cordon");
    work();
    others("uncordon");
}

/// Starts a worker on this host that the cluster may start elsewhere.
pub fn run_movable(cluster: &Cluster, host: Host, vm: &str) {
    only_on(cluster, host, || run(host, vm, &["--on-node-loss", "restart"]));
    assert_eq!(cluster.place(vm), Some(host));
}

/// Waits until a VM is placed on another host than this one.
pub fn until_elsewhere(cluster: &Cluster, host: Host, vm: &str) -> Host {
    eventually("the VM is placed elsewhere", || cluster.place(vm), |at| at.is_some_and(|at| at != host))
        .unwrap()
}

/// Checks that a VM runs where it is placed, and that it is frozen or absent on all other hosts.
pub fn assert_runs_once(cluster: &Cluster, vm: &str) {
    cluster.life(vm);
    let (place, cgroup) = (cluster.place(vm), cluster.cgroup(vm));
    cluster.on_all(|host| {
        let runs = host.sh(&format!("grep -qs . {cgroup}/cgroup.procs && grep -qx 0 {cgroup}/cgroup.freeze"));
        assert_eq!(runs.code == 0, place == Some(host), "{vm} on {host:?}, placed on {place:?}");
    });
}

/// Checks that a host has the disk of a worker, in use if the worker is placed there, and otherwise kept.
pub fn assert_has_disk(cluster: &Cluster, host: Host, vm: &str) {
    let view = cluster.hosts::<1>()[0].vm(vm);
    let name = if cluster.place(vm) == Some(host) { view["id"].as_str().unwrap() } else { "*" };
    // The agent may be renaming a kept disk.
    host.until(&format!("grep -qsF disk-of-{vm} {STATE}/agent/volumes/{name}.img"));
}
