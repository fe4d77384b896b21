//! VMs that move to other hosts with their disks and their memory.

use blixard_lab::{Cluster, Host, STATE, eventually, until};
use serde_json::Value;

use crate::disks::use_pool;
use crate::echo::WORD;
use crate::place::is_cold;
use crate::scenario::{Scenario, three_hosts};
use crate::warm::is_warm;
use crate::workers::only_on;

pub const ALL: &[Scenario] = &[
    three_hosts!(a_running_vm_keeps_its_memory_disks_connections_secrets_and_logs).also_in_rig(),
    three_hosts!(vms_with_a_shared_volume_leave_a_drained_node_with_its_files).long().also_in_rig(),
    three_hosts!(disks_move_between_files_and_a_thin_pool).only_in_rig(),
    three_hosts!(warm_and_forked_vms_move_and_forks_start_on_other_hosts).warm().long().also_in_rig(),
    three_hosts!(no_connection_is_lost_in_a_hundred_moves).long(),
];

pub const SMALL: [&str; 4] = ["--memory", "96M", "--disk", "64M"];

/// Changes whenever the guest boots.
pub fn boot_id(host: Host, vm: &str) -> String {
    host.retry(&["exec", vm, "cat", "/proc/sys/kernel/random/boot_id"])
}

/// Waits until a host has no disk, kept disk, folder, cgroup or nic of any VM or volume.
#[track_caller]
pub fn until_empty(host: Host) {
    let list = format!(
        "find {STATE}/agent/volumes {STATE}/agent/named {STATE}/agent/kept {STATE}/agent/vm /run/blixard/vm \
            /sys/fs/cgroup/blixard /sys/class/net -mindepth 1 -maxdepth 1 | grep -E '[0-9A-Z]{{26}}|/bxv'"
    );
    eventually("nothing is left on the host", || host.sh(&list).out, String::is_empty);
}

#[track_caller]
fn migrate(cluster: &Cluster, vm: &str, to: Host, options: &[&str]) -> Value {
    let [first] = cluster.hosts();
    let done = first.blixard(&[&["-o", "json", "migrate", vm, "--to", &to.name()], options].concat()).json();
    assert_eq!(done["method"], "live", "{done}");
    assert_eq!(cluster.place(vm), Some(to));
    done
}

/// Checks that a VM has printed 1, 2, 3, … without a gap or a repetition, and waits for three more numbers.
#[track_caller]
fn assert_counts_on(host: Host, vm: &str) {
    let count = || {
        let log = host.retry(&["logs", vm]);
        let numbers: Vec<usize> = log.lines().filter_map(|line| line.parse().ok()).collect();
        assert!(numbers.iter().copied().eq(1..=numbers.len()), "the log of {vm}:\n{log}");
        numbers.len()
    };
    let before = count();
    until("the VM prints three more numbers", || count() >= before + 3);
}

fn a_running_vm_keeps_its_memory_disks_connections_secrets_and_logs(cluster: &Cluster) {
    let [first, source, target] = cluster.hosts();
    first.blixard_with_input(&["secret", "set", "key"], b"open-sesame").good();
    // The server accepts only one connection. It writes each line to its volume, its log and the client.
    let server = "echo own >/own; echo memory >/dev/shm/memory; trap 'cat /run/secrets/key' HUP
        nc -l -p 7000 -e sh -c 'while read -r n; do echo $n >>/data/lines; echo $n >&3; echo $n; done' 3>&1 &
        while :; do wait $!; sleep 1; done";
    let options = [&SMALL[..], &["-v", "data:/data:size=64M", "--secret", "key"]].concat();
    only_on(cluster, source, || first.run("server", &options, "busybox", &["sh", "-c", server]));
    first.blixard(&["snapshot", "--disk-only", "server", "before"]).good();
    let client = "until nc server 7000 -e sh -c 'n=0; while n=$((n+1)); echo $n; read -r back; do
        echo $back >&3; sleep 0.2; done' 3>&1; do sleep 1; done";
    only_on(cluster, first, || first.run("client", &SMALL, "busybox", &["sh", "-c", client]));
    assert_counts_on(first, "client");
    let (boot, before) = (boot_id(first, "server"), first.vm("server"));

    for (from, to, options) in [(source, target, &["--verify"][..]), (target, source, &[])] {
        let done = migrate(cluster, "server", to, options);
        assert!(done["pause_us"].as_u64().is_some(), "{done}");
        assert_counts_on(first, "client");
        assert_counts_on(first, "server");
        assert_eq!(boot_id(first, "server"), boot);
        assert_eq!(first.exec("server", &["cat", "/own", "/dev/shm/memory"]), "own\nmemory\n");
        until_empty(from);
    }
    until("the check is logged", || source.log().contains("checksums are equal"));
    let after = first.vm("server");
    for field in ["id", "start", "addresses", "started_at"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    let seconds = |text: String| text.trim().parse::<i64>().unwrap();
    let guest = seconds(first.exec("server", &["date", "+%s"]));
    assert!((seconds(source.sh("date +%s").good()) - guest).abs() <= 3, "the guest's clock is wrong");

    first.blixard(&["kill", "-s", "HUP", "server"]).good();
    let log =
        eventually("the secret is logged", || first.retry(&["logs", "server"]), |it| it.contains("***"));
    assert!(!log.contains("open-sesame"), "{log}");

    // Without the page cache, the guest shows what its disks have.
    let on_disk = "sync; echo 3 >/proc/sys/vm/drop_caches; awk '$0 != NR { exit 1 }' /data/lines && cat /own";
    assert_eq!(first.exec("server", &["sh", "-c", on_disk]), "own\n");
    assert!(first.blixard(&["snapshot", "ls"]).good().contains("server@before"));
}

fn vms_with_a_shared_volume_leave_a_drained_node_with_its_files(cluster: &Cluster) {
    let [first, source, other] = cluster.hosts();
    let options = [&SMALL[..], &["-v", "files:/files"]].concat();
    first.blixard(&["volume", "create", "--shared", "--size", "64M", "files"]).good();
    only_on(cluster, source, || {
        for vm in ["app", "web"] {
            first.run(vm, &options, "busybox", &["sh", "-c", "trap 'exit 0' TERM; sleep 9999 & wait"]);
        }
    });
    let inside = |vm, script: &str| first.exec(vm, &["sh", "-ec", &format!("cd /files; {script}")]);
    inside("app", "mkdir up; head -c 3000000 /dev/urandom >up/photo; ln up/photo two; chown -R 33:44 up");
    first.blixard(&["volume", "snapshot", "files", "before"]).good();
    inside("web", "echo later >later; ln -s up/photo link; chmod 640 later");

    // A path that is too long fails the move in the middle. The VMs start again where they were.
    let thirty_times =
        |steps| format!("name=$(printf %0200d 0); for _ in $(seq 30); do {steps}; mv w x; done");
    inside("app", &format!("mkdir x; {}", thirty_times("mkdir w; mv x w/$name")));
    first.blixard(&["migrate", "app", "--to", &other.name(), "--restart"]).refused(1, &["name too long"]);
    until_empty(other);
    first.blixard(&["wait", "--for", "ready", "app", "web"]).good();
    inside("app", &thirty_times("mv x/$name w; rmdir x"));

    let examine = "find . -exec stat -c '%N %a %u %g %h %y' {} + | sort; sha256sum two later";
    let before = inside("app", examine);
    let plan = first.blixard(&["node", "drain", "--dry-run", &source.name()]).good();
    assert!(plan.contains("use the same volumes"), "{plan}");
    first.blixard(&["node", "drain", "--wait", &source.name()]).good();
    until_empty(source);
    first.blixard(&["wait", "--for", "ready", "app", "web"]).good();
    assert_eq!(inside("web", examine), before);
    inside("web", "echo both >later");
    until("the VMs share the files again", || inside("app", "cat later") == "both\n");
    first.blixard(&["volume", "clone", "files@before", "old"]).good();
    let run = ["run", "--rm", "-v", "old:/old", "busybox", "ls", "/old"];
    assert_eq!(first.blixard(&run).good(), "two\nup\n");
}

fn disks_move_between_files_and_a_thin_pool(cluster: &Cluster) {
    let [first, pool, last] = cluster.hosts();
    // The rig's second disk is empty.
    use_pool(pool, "/dev/vdb");
    first
        .blixard(&["volume", "create", "--shared", "--size", "64M", "--node", &first.name(), "files"])
        .good();
    let options = [&SMALL[..], &["-v", "data:/data:size=128M"]].concat();
    let writer = "while :; do date >>/data/dates; sync; sleep 1; done";
    only_on(cluster, first, || first.run("db", &options, "busybox", &["sh", "-c", writer]));
    first.exec("db", &["sh", "-c", "head -c 4000000 /dev/urandom | tee /own >/data/file; sync"]);
    first.blixard(&["volume", "snapshot", "data", "before"]).good();
    let with_files =
        |script| first.blixard(&["run", "--rm", "-v", "files:/files", "busybox", "sh", "-c", script]).good();
    with_files("echo shared >/files/file");
    let digests =
        || first.exec("db", &["sh", "-c", "echo 3 >/proc/sys/vm/drop_caches; md5sum /own /data/file"]);
    let before = digests();
    for (from, to) in [(first, pool), (pool, last)] {
        migrate(cluster, "db", to, &["--verify"]);
        assert_eq!(digests(), before);
        first.blixard(&["volume", "move", "files", "--node", &to.name()]).good();
        until_empty(from);
        let files = to.sh(&format!("ls {STATE}/agent/volumes")).good();
        assert_eq!(files.contains(".img"), to != pool, "the host has these files:\n{files}");
    }
    assert_eq!(with_files("cat /files/file"), "shared\n");
    let mib: u64 = last.sh(&format!("du -sm {STATE}/agent/volumes | cut -f1")).good().trim().parse().unwrap();
    assert!(mib < 64, "the disks take {mib} MiB, so their holes were filled");

    let boot = boot_id(first, "db");
    first.blixard(&["suspend", "db"]).good();
    first.blixard(&["migrate", "db", "--to", &pool.name()]).good();
    assert_eq!(cluster.place("db"), Some(pool));
    first.blixard(&["resume", "db"]).good();
    assert_eq!((digests(), boot_id(first, "db")), (before.clone(), boot));
    first.blixard(&["stop", "db"]).good();
    first.blixard(&["migrate", "db", "--to", &first.name()]).good();
    until_empty(pool);
    first.blixard(&["start", "db"]).good();
    first.blixard(&["wait", "--for", "ready", "db"]).good();
    assert_eq!(digests(), before);
    first.blixard(&["volume", "clone", "data@before", "old"]).good();
    let old = first.blixard(&["run", "--rm", "-v", "old:/data", "busybox", "md5sum", "/data/file"]).good();
    assert!(before.ends_with(&old) && !old.is_empty(), "the snapshot has {old}, and the volume had {before}");
}

fn warm_and_forked_vms_move_and_forks_start_on_other_hosts(cluster: &Cluster) {
    let [first, second, third] = cluster.hosts();
    let counter = "head -c 4m /dev/urandom >/dev/shm/data; md5sum /dev/shm/data >/sum; n=0
        while :; do n=$((n+1)); echo $n; sleep 0.5; done";
    only_on(cluster, first, || first.run("parent", &[], "busybox", &["sh", "-c", counter]));
    assert!(is_warm(&first.inspect("parent")) || is_cold());
    assert_counts_on(first, "parent");
    first.blixard(&["fork", "parent", "child"]).good();
    first.blixard(&["fork", "--node", &third.name(), "parent", "far"]).good();
    assert_eq!(cluster.place("far"), Some(third));

    for (vm, to) in [("parent", second), ("child", third), ("far", second)] {
        let boot = boot_id(first, vm);
        migrate(cluster, vm, to, &["--verify"]);
        assert_eq!(boot_id(first, vm), boot);
        assert_eq!(first.exec(vm, &["sh", "-c", "md5sum -s -c /sum && hostname"]), format!("{vm}\n"));
    }
    assert_counts_on(first, "parent");
    until_empty(first);
}

fn no_connection_is_lost_in_a_hundred_moves(cluster: &Cluster) {
    let [first, second, third] = cluster.hosts();
    let program = std::env::current_exe().unwrap().display().to_string();
    let vms = [("mover", second, &["-p", "7000:7000", "-p", "7000:7000/udp"][..]), ("far", first, &[])];
    for (vm, host, ports) in vms.into_iter().chain([("near", second, &[][..])]) {
        only_on(cluster, host, || first.run_idle(vm, &[&["--memory", "128M"], ports].concat()));
        first.blixard(&["cp", &program, &format!("{vm}:/echo")]).good();
    }
    // The first host is the outside for `mover`, which never runs there.
    let outside = format!("{}:7001", first.ip());
    let mover = format!("far:7000 near:7000 {outside}");
    for (vm, servers) in [("mover", mover.as_str()), ("far", "mover:7000"), ("near", "mover:7000")] {
        let start = format!("setsid /echo {WORD} 7000 /dev/shm/replies {servers} >/errors 2>&1 </dev/null &");
        first.exec(vm, &["sh", "-c", &start]);
    }
    let published = cluster.hosts::<3>().map(|host| format!("{}:7000", host.ip())).join(" ");
    first.sh(&format!("systemd-run -q {program} {WORD} 7001 /run/replies {published}")).good();

    let replies = || {
        let read = |vm| first.blixard(&["exec", vm, "cat", "/dev/shm/replies"]).out;
        let all = ["mover", "far", "near"].map(read).concat() + &first.sh("cat /run/replies").out;
        let count = |line: &str| line.split_once(' ').map(|(name, n)| (name.to_owned(), n.parse().unwrap()));
        all.lines().filter_map(count).collect::<Vec<(String, u64)>>()
    };
    let moves = std::env::var("MOVES").map_or(100, |text| text.parse().unwrap());
    for done in 0..=moves {
        if done > 0 {
            let to = if done % 2 == 1 { third } else { second };
            // The host that the VM has just left must first delete its copy.
            first.retry(&["migrate", "mover", "--to", &to.name()]);
            assert_eq!(cluster.place("mover"), Some(to));
        }
        let before = eventually("all 16 connections are counted", replies, |all| all.len() == 16);
        eventually(&format!("all connections get replies after {done} moves"), replies, |now| {
            now.len() == 16 && now.iter().zip(&before).all(|(now, before)| now.1 >= before.1 + 3)
        });
    }
}
