//! Limits, privileges and signals of workloads.

use blixard_lab::{Host, assert_no_traces};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(process_settings_and_signals_reach_the_workload).warm().long(),
    one_host!(a_compose_service_keeps_its_input_open_and_a_wrong_sysctl_fails_its_start).long(),
    one_host!(the_logs_stay_when_memory_is_restored).long(),
];

const LOOK: &str = "echo $(ulimit -Sn) $(ulimit -Hn) $(ulimit -l) $(ulimit -u) $(id -G) $(umask) \
    $(awk '/^(CapEff|CapBnd|NoNewPrivs)/ { print $2 }' /proc/self/status) $(env | grep ^HOSTNAME) \
    $(cat /proc/self/oom_score_adj /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup)/pids.max)";
const SEEN: &str =
    "4096 65536 unlimited unlimited 0 44 0022 0000000000001000 0000000000001000 1 HOSTNAME=box 300 50\n";

fn process_settings_and_signals_reach_the_workload(host: Host) {
    let options = "-h box --init --restart always --ulimit nofile=4096:65536 --ulimit memlock=-1 \
        --cap-drop ALL --cap-add NET_ADMIN --security-opt no-new-privileges --group-add 44 --pids-limit 50 \
        --oom-score-adj 300 --stop-signal USR1 --device /dev/net/tun --health-interval 1h \
        --health-start-period 30m --health-start-interval 1s --sysctl net.ipv4.conf.eth0.rp_filter=2 \
        --sysctl net.netfilter.nf_conntrack_udp_timeout=77";
    let check = format!("{LOOK} >/checked");
    let more = ["--sysctl", "net.ipv4.ip_local_port_range=2000 3000", "--health-cmd", check.as_str()];
    let options: Vec<&str> = options.split(' ').chain(more).collect();
    let script = format!(
        "trap 'echo HUP >>/got; echo reloaded' HUP; trap 'exit 7' USR1; {LOOK} >/seen
        echo begun $(cat /got); while :; do sleep 1; done"
    );
    host.run("set", &options, "busybox", &["sh", "-c", &script]);
    host.wait_for("healthy", "set").good();
    host.until("blixard logs set | grep begun");
    assert_eq!(host.exec("set", &["sh", "-c", &format!("cat /seen /checked; {LOOK}")]), SEEN.repeat(3));
    let kernel = "cd /proc/sys/net; : </dev/net/tun; echo $(grep -c /dev/mqueue /etc/mtab) \
        $(cat ipv4/conf/eth0/rp_filter netfilter/nf_conntrack_udp_timeout ipv4/ip_local_port_range)";
    assert_eq!(host.exec("set", &["sh", "-c", kernel]), "1 2 77 2000 3000\n");
    // Only a copy may still give files away.
    host.sh("f=$(mktemp); chown 5 $f; blixard cp -a $f set:/given; rm $f").good();
    assert_eq!(host.exec("set", &["sh", "-c", "chown 6 /given; stat -c %u /given"]), "5\n");

    host.blixard(&["kill", "-s", "HUP", "set"]).good();
    host.until("blixard logs set | grep reloaded");
    host.blixard(&["kill", "set"]).good();
    assert_eq!(host.blixard(&["wait", "set"]).good().trim(), "137");
    host.blixard(&["kill", "set"]).refused(4, &["not running"]);

    host.blixard(&["start", "set"]).good();
    host.until("blixard logs set | grep 'begun HUP'");
    host.blixard(&["kill", "-s", "USR1", "set"]).good();
    assert_eq!(host.blixard(&["wait", "set"]).good().trim(), "7");
    assert_eq!(host.inspect("set")["desired"], "stopped");
    host.remove("set");
    assert_no_traces();
}

fn a_compose_service_keeps_its_input_open_and_a_wrong_sysctl_fails_its_start(host: Host) {
    let file = "name: open\nservices: {a: {image: busybox, command: cat, stdin_open: true, user: nobody, \
        mem_limit: 256m, ulimits: {memlock: -1}}}";
    host.blixard_with_input(&["compose", "-f", "-", "up", "-d"], file.as_bytes()).good();
    let look = "sleep 1; pidof cat >/dev/null && ulimit -l";
    assert_eq!(host.exec("open-a-1", &["sh", "-c", look]), "unlimited\n");
    let wrong = host.blixard(&["update", "--now", "--sysctl", "net.core.nonsense=1", "open-a-1"]);
    wrong.refused(1, &["net.core.nonsense"]);
    host.blixard_with_input(&["compose", "-f", "-", "down", "-v"], file.as_bytes()).good();
}

fn the_logs_stay_when_memory_is_restored(host: Host) {
    let script = "trap 'echo after' HUP; echo before; while :; do sleep 1; done";
    host.run("back", &[], "busybox", &["sh", "-c", script]);
    host.until("blixard logs back | grep before");
    host.blixard(&["snapshot", "--memory", "back", "memory"]).good();
    host.blixard(&["restore", "--stop", "back", "memory"]).good();
    host.retry(&["kill", "-s", "HUP", "back"]);
    host.until("blixard logs back | grep after");
    assert_eq!(host.blixard(&["logs", "back"]).good().trim(), "before\nafter");
}
