//! Three hosts form one cluster, with a stock kernel, real agents and VMs, systemd units and the command
//! line. One host is cut off, the leader is killed under load, a node is drained, and all are upgraded one
//! after the other.
//!
//! Runs on host 0 of the rig (`make test-hosts`, which sets `BLIXARD_THREE_HOSTS`). The tests build on each
//! other: each continues with the state that the previous one left. If only one is selected, the ones before
//! it run first. Programs are in `/opt/blixard`, a node that supports one more feature level in
//! `/opt/blixard/next`, guest images in `/opt/images`, units in `/opt/units`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, clippy::print_stdout)]

mod mishaps;
mod secret;
mod upgrade;

use std::collections::BTreeSet;
use std::io::Read;
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use blixard_tests::hosts::{Hosts, Life, address, name, request};
use libtest_mimic::{Arguments, Failed, Trial};
use serde_json::json;

static HOSTS: OnceLock<Hosts> = OnceLock::new();
/// How many tests have been done, counted from the first.
static DONE: AtomicUsize = AtomicUsize::new(0);
/// A test has failed. The later ones need what it did not finish.
static BROKEN: AtomicBool = AtomicBool::new(false);

/// VMs that may be started on other hosts. At first, each host has one of them.
const MOVE: [&str; 3] = ["moves-0", "moves-1", "moves-2"];
/// A VM that waits for its node, which is [`LAST`].
const STAYS: &str = "stays";
const LAST: usize = 2;
/// Pause before a client repeats a request that was not acknowledged.
const RETRY: Duration = Duration::from_millis(50);
/// What a workload prints when it is asked to end. A killed one prints nothing.
const FAREWELL: &str = "asked to end";

fn main() -> std::process::ExitCode {
    if std::env::var_os(secret::SEARCH).is_some() {
        secret::search_this_host();
        return std::process::ExitCode::SUCCESS;
    }
    let mut arguments = Arguments::from_args();
    if std::env::var_os("BLIXARD_THREE_HOSTS").is_none() && !arguments.list {
        println!("skipped: three hosts: runs in the rig (make test-hosts)");
        return std::process::ExitCode::SUCCESS;
    }
    arguments.test_threads = Some(1);
    let tests: Vec<(&str, fn())> = vec![
        ("three_hosts_form_a_cluster_with_init_token_and_join", form),
        ("vms_run_on_all_hosts_with_an_image_that_was_imported_on_one", run),
        ("vms_of_an_isolated_host_freeze_run_elsewhere_and_stop_when_it_returns", cut_off),
        ("no_acknowledged_write_or_vm_is_lost_when_the_leader_is_killed_under_load", leader_killed),
        ("an_isolated_host_without_an_agent_freezes_its_vms_in_time", cut_off_without_agent),
        ("vms_of_a_drained_node_shut_down_cleanly_and_run_elsewhere", drain),
        (
            "a_rolling_upgrade_keeps_vms_running_and_can_be_reverted_until_the_level_is_raised",
            upgrade::upgrade,
        ),
        ("after_common_mishaps_every_disk_exists_and_every_vm_runs_once", mishaps::all),
    ];
    let all: Vec<fn()> = tests.iter().map(|(_, test)| *test).collect();
    let trials = tests.into_iter().enumerate().map(|(number, (name, _))| {
        let all = all.clone();
        let story = move || {
            while DONE.load(Ordering::Relaxed) <= number {
                all[DONE.load(Ordering::Relaxed)]();
                DONE.fetch_add(1, Ordering::Relaxed);
            }
        };
        Trial::test(name, move || {
            if BROKEN.load(Ordering::Relaxed) {
                return Err(Failed::from("not run, because an earlier test failed"));
            }
            std::panic::catch_unwind(story).map_err(|e| {
                BROKEN.store(true, Ordering::Relaxed);
                let text = e.downcast_ref::<String>().cloned();
                Failed::from(
                    text.or_else(|| e.downcast_ref::<&str>().map(|s| (*s).into())).unwrap_or_default(),
                )
            })
        })
    });
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    if let Some(hosts) = HOSTS.get().filter(|_| conclusion.has_failed()) {
        for host in 0..3 {
            println!("-- {}: nodes, VMs, end of the log:", name(host));
            println!(
                "{}{}",
                hosts.blixard(host, &["node", "ls"]).out,
                hosts.blixard(host, &["ps", "-a"]).out
            );
            hosts.log(host, 120).lines().for_each(|line| println!("  | {line}"));
        }
    }
    conclusion.exit_code()
}

fn hosts() -> &'static Hosts {
    HOSTS.get().unwrap()
}

fn form() {
    let hosts = HOSTS.get_or_init(|| Hosts::prepare("/opt/blixard", "/opt/units"));
    hosts.say("programs are on all hosts");
    hosts.on_all(|host| {
        hosts.install(host, "/root/now").good();
        hosts.until("the node serves", || hosts.blixard(host, &["ps"]).code == 0);
    });
    hosts.say("installed");
    hosts.blixard(0, &["cluster", "init", "--address", &address(0)]).good();
    for host in 1..3 {
        let token = hosts.blixard(0, &["cluster", "token", "create"]).good();
        hosts.blixard(host, &["join", token.trim(), "--address", &address(host)]).good();
        hosts.say(&format!("{} has joined", name(host)));
    }
    for host in 0..3 {
        hosts.until("all vote", || {
            hosts.get(host, "/v1/cluster")["voters"].as_array().is_some_and(|voters| voters.len() == 3)
        });
        hosts.until("its agent enforces leases", || hosts.node(0, host)["leased"] == true);
    }
    hosts.say("all vote, and all agents enforce leases");
    let again = hosts.blixard(0, &["cluster", "init", "--address", &address(0)]);
    assert_eq!(again.code, 4, "{again:?}");
}

fn run() {
    let hosts = hosts();
    let release = hosts.sh(0, "ls /lib/modules | grep cloud").good().trim().to_owned();
    let (kernel, modules) = (format!("/boot/vmlinuz-{release}"), format!("/lib/modules/{release}"));
    let import = ["kernel", "import", "--name", "default", "--kernel", &kernel, "--modules", &modules];
    // The kernel comes last. While its modules are sent to the other hosts, a slow machine has no time for
    // the leader, and a write would time out.
    hosts.succeeds(0, &["image", "import", "/opt/images/busybox.tar", "--name", "busybox"]);
    hosts.succeeds(0, &import);
    hosts.say("kernel and image are imported on one host");
    // Each agent fetches them by itself. Wait for that before the VMs start, because it keeps all processors
    // busy. They are four files: kernel, initramfs, modules and image.
    let all = "[ $(ls /var/lib/blixard/agent/blobs | grep -vc incoming) = 4 ]";
    for host in 0..3 {
        hosts.until_there(host, all);
    }
    for host in 0..3 {
        let has_leader = || hosts.blixard(0, &["node", "ls"]).code == 0;
        hosts.until("the host is up", || has_leader() && hosts.node(0, host)["status"] == "up");
    }
    hosts.say("and arrived on all");
    secret::set();
    let print_secret = secret::print_command();
    // The workload does something each second without starting a process, which is expensive where processors
    // are emulated twice.
    let script = format!(
        "trap 'echo {FAREWELL}; exit 0' TERM; mkfifo /never; exec 3<>/never; {print_secret}; echo begun; \
         while :; do read -t 1 x <&3; done"
    );
    let begin = |vm: &str, place: &[&str]| {
        let mut args = vec!["run", "-d", "--memory", "96M", "--disk", "64M", "--name", vm];
        args.extend(place);
        args.extend(["busybox", "sh", "-c", &script]);
        hosts.blixard(0, &args).good();
    };
    for vm in MOVE {
        begin(vm, &["--anti-affinity", "apart:node:soft"]);
    }
    begin(
        STAYS,
        &[
            "--constraint",
            &format!("node={}", name(LAST)),
            "--on-node-loss",
            "wait",
            "--secret",
            secret::NAME,
        ],
    );
    for vm in [&MOVE[..], &[STAYS]].concat() {
        hosts.until_ready(vm);
    }
    hosts.say("four VMs run");
    let places: BTreeSet<_> = MOVE.iter().map(|vm| hosts.place(0, vm).unwrap()).collect();
    assert_eq!(places.len(), 3, "one on each host");
    assert_eq!(hosts.place(0, STAYS), Some(LAST));
    for vm in MOVE {
        let host = hosts.place(0, vm).unwrap();
        for asked in [host, (host + 1) % 3] {
            assert_eq!(hosts.blixard(asked, &["exec", vm, "uname", "-r"]).good().trim(), release);
            // The guest may be ready before the command has written anything.
            let is_shown = || hosts.blixard(asked, &["logs", vm]).good().contains("begun");
            hosts.until(&format!("host {asked} shows the output"), is_shown);
        }
        assert_eq!(hosts.vm(LAST, vm)["phase"], "running", "every node shows every VM");
    }
}

/// The VM on this host that may be started elsewhere.
fn mover_on(host: usize) -> &'static str {
    MOVE.into_iter().find(|vm| hosts().place(0, vm) == Some(host)).unwrap()
}

/// All VMs with their host and their [`Life`], to check later that they kept running.
fn lives() -> Vec<(&'static str, usize, Life)> {
    let place = |vm| hosts().place(0, vm).unwrap();
    let vms = [&MOVE[..], &[STAYS]].concat();
    vms.into_iter().map(|vm| (vm, place(vm), hosts().life(place(vm), vm))).collect()
}

/// Milliseconds of a host's clock.
const NOW_MS: &str = "date +%s%3N";

/// Cuts a host off and waits until its VM `moved` runs elsewhere. Checks that the VM was frozen before it was
/// placed there. Returns the new host.
fn cut_until_elsewhere(host: usize, moved: &str) -> usize {
    let hosts = hosts();
    let now_ms = |host: usize| hosts.sh(host, NOW_MS).good().trim().parse::<i64>().unwrap();
    // How far the clock of the cut-off host is ahead of ours. The true difference is smaller, because the
    // reply took time.
    let ahead = now_ms(host) - now_ms(0);
    let freeze = hosts.cgroup(moved).join("cgroup.freeze").display().to_string();
    // Do not start a process for each check: twenty per second are more than an emulated host can start.
    let when_frozen = format!(
        "exec bash -c 'exec 3<> <(:); until read -r x <{freeze} && [[ $x = 1 ]]; do read -t 0.05 -u 3; done; {NOW_MS}'"
    );
    let watcher = hosts.script(host, &when_frozen).stdout(Stdio::piped()).spawn().unwrap();
    hosts.cut(host);
    let (cut, cut_ms) = (Instant::now(), now_ms(0));
    hosts.say(&format!("{} is cut off", name(host)));
    hosts.until("it is placed elsewhere", || hosts.place(0, moved).is_some_and(|there| there != host));
    let (placed, placed_ms) = (cut.elapsed(), now_ms(0));
    let there = hosts.place(0, moved).unwrap();
    hosts.until("it runs there", || hosts.vm(0, moved)["phase"] == "running");
    let ran = cut.elapsed();
    let output = watcher.wait_with_output().unwrap();
    let frozen_ms = String::from_utf8(output.stdout).unwrap().trim().parse::<i64>().unwrap() - ahead;
    hosts.say(&format!(
        "frozen after {} ms, elsewhere planned after {} ms, running after {} ms",
        frozen_ms - cut_ms,
        placed.as_millis(),
        ran.as_millis()
    ));
    assert!(frozen_ms < placed_ms, "the VM must be frozen before it is placed elsewhere");
    there
}

fn cut_off() {
    let hosts = hosts();
    let (moved, stayed) = (mover_on(LAST), hosts.life(LAST, STAYS));
    let cgroup = hosts.cgroup(moved);
    let file = |vm: &str, name: &str| hosts.cgroup(vm).join(name).display().to_string();
    let there = cut_until_elsewhere(LAST, moved);

    // A frozen VM uses no processor time: not one microsecond within a second.
    let used = |vm: &str| {
        let stat = file(vm, "cpu.stat");
        hosts.sh(LAST, &format!("head -n 1 {stat}; sleep 1; head -n 1 {stat}")).good()
    };
    let (of_moved, of_stays) = (used(moved), used(STAYS));
    let same = |text: &str| text.lines().next() == text.lines().nth(1);
    assert!(same(&of_moved), "the VM that may run elsewhere must be frozen: {of_moved}");
    assert!(!same(&of_stays), "the VM that waits for its node must run: {of_stays}");
    let log = hosts.log(LAST, 400);
    assert!(log.contains("lease: VM frozen"), "its agent must log that: {log}");
    assert_eq!(hosts.life(LAST, STAYS), stayed, "the VM must keep running on the host that is cut off");
    assert_eq!(hosts.vm(0, moved)["epoch"], 2);
    let alone = request(&hosts.socket(LAST), "GET", "/v1/cluster?linearizable=true", "").unwrap();
    assert_eq!(alone.0, 503, "a node without a majority must not confirm reads");
    let new = hosts.life(there, moved);

    hosts.mend(LAST);
    let mended = Instant::now();
    hosts.until_there(LAST, &format!("[ ! -e {} ]", cgroup.display()));
    let gone = mended.elapsed();
    hosts.until("it is up", || hosts.node(0, LAST)["status"] == "up");
    hosts.say(&format!("back: frozen VM stopped after {} ms", gone.as_millis()));
    assert_eq!(hosts.life(there, moved), new, "the VM elsewhere must keep running");
    assert_eq!(hosts.vm(0, moved)["epoch"], 2);
    assert_eq!(hosts.life(LAST, STAYS), stayed, "the VM that waits for its node must have run all the time");
    assert_eq!(hosts.vm(0, STAYS)["epoch"], 1);
    hosts.until("it has leases again", || hosts.node(0, LAST)["leased"] == true);
}

/// True one second after the end of the last lease that the agent has received.
const TOLD_LEASE_IS_OVER: &str = "until=$(sed 's/.*\"until_ms\":\\([0-9]*\\).*/\\1/' /run/blixard/lease.json)
    [ \"$(awk '{printf \"%d\", $1 * 1000}' /proc/uptime)\" -gt $((until + 1000)) ]";

/// Whether a VM uses no processor.
fn stands_still(host: usize, vm: &str) -> bool {
    let stat = hosts().cgroup(vm).join("cpu.stat").display().to_string();
    let used = hosts().sh(host, &format!("head -n 1 {stat}; sleep 1; head -n 1 {stat}")).good();
    used.lines().next() == used.lines().nth(1)
}

fn cut_off_without_agent() {
    let hosts = hosts();
    let from = 1;
    let moved = mover_on(from);
    let stands_still = || stands_still(from, moved);
    let old = hosts.cgroup(moved);
    hosts.sh(from, "systemctl stop blixard-agent.service").good();
    hosts.until_there(from, TOLD_LEASE_IS_OVER);
    assert!(!stands_still(), "without an agent its VMs must keep running while the node has a lease");
    hosts.say("a host without an agent runs its VMs longer than the last lease of its agent");

    let there = cut_until_elsewhere(from, moved);
    assert!(stands_still(), "its guard must have frozen it");
    let new = hosts.life(there, moved);
    hosts.mend(from);
    // The node may count as down while it has no agent.
    hosts.until("its node takes part", || {
        request(&hosts.socket(from), "GET", "/v1/cluster?linearizable=true", "")
            .is_ok_and(|(status, _)| status == 200)
    });
    assert!(stands_still(), "nothing may thaw the VM while there is no agent");
    hosts.sh(from, "systemctl start blixard-agent.service").good();
    hosts.until_there(from, &format!("[ ! -e {} ]", old.display()));
    hosts.until("it has leases again", || hosts.node(there, from)["leased"] == true);
    assert_eq!(hosts.life(there, moved), new, "the VM elsewhere must keep running");
    hosts.say("its agent is back, and the frozen VM is gone");
}

/// Creates API tokens with different names until `stop`. Records those that were acknowledged, and when each
/// request began.
fn write(hosts: &Hosts, writer: usize, stop: &AtomicBool, acknowledged: &Mutex<Vec<(String, Instant)>>) {
    let mut at = writer;
    for number in 0.. {
        let name = format!("w-{writer}-{number}");
        let body = json!({"name": name}).to_string();
        loop {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let begun = Instant::now();
            // Use the nodes that are not killed. Repeat a request that was not acknowledged at the other one.
            let socket = hosts.socket(if at.is_multiple_of(2) { 0 } else { LAST });
            if matches!(request(&socket, "POST", "/v1/tokens", &body), Ok((201, _))) {
                acknowledged.lock().unwrap().push((name, begun));
                break;
            }
            at += 1;
            // Wait as a client would, instead of taking processor time from the node that has to restart.
            std::thread::sleep(RETRY);
        }
    }
}

fn leader_killed() {
    let hosts = hosts();
    let leader = hosts.leader(0).unwrap();
    if leader != 1 {
        hosts.blixard(leader, &["cluster", "transfer-leader", &name(1)]).good();
        hosts.until("node 1 leads", || hosts.leader(0) == Some(1) && hosts.leader(LAST) == Some(1));
    }
    let before = lives();
    let term = hosts.get(0, "/v1/cluster")["term"].as_u64();
    let (stop, acknowledged) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let since = |moment: Instant| {
        acknowledged.lock().unwrap().iter().filter(|(_, begun): &&(String, Instant)| *begun > moment).count()
    };
    let begin = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..4 {
            let (stop, acknowledged) = (&stop, &acknowledged);
            scope.spawn(move || write(hosts, writer, stop, acknowledged));
        }
        hosts.until("writes succeed", || since(begin) > 40);
        let count = since(begin);
        hosts.sh(1, "systemctl kill -s KILL blixard-node.service").good();
        let killed = Instant::now();
        hosts.until("writes succeed without the old leader", || since(killed) > 0);
        let again = killed.elapsed();
        hosts.until("writes continue to succeed", || since(killed) > 40);
        stop.store(true, Ordering::Relaxed);
        hosts
            .say(&format!("leader killed after {count} writes; the next one after {} ms", again.as_millis()));
    });
    hosts.until("systemd has started it again", || {
        request(&hosts.socket(1), "GET", "/v1/cluster?linearizable=true", "")
            .is_ok_and(|(status, _)| status == 200)
    });
    assert!(hosts.get(0, "/v1/cluster")["term"].as_u64() > term, "there must have been an election");
    let acknowledged = acknowledged.into_inner().unwrap();
    for host in 0..3 {
        let (status, _) = request(&hosts.socket(host), "GET", "/v1/cluster?linearizable=true", "").unwrap();
        assert_eq!(status, 200);
        let tokens = hosts.get(host, "/v1/tokens");
        let there: BTreeSet<&str> =
            tokens["items"].as_array().unwrap().iter().filter_map(|token| token["name"].as_str()).collect();
        for (name, _) in &acknowledged {
            assert!(there.contains(name.as_str()), "{name} was acknowledged, but is missing on host {host}");
        }
    }
    hosts.say(&format!("all {} acknowledged writes are on all nodes", acknowledged.len()));
    assert_eq!(lives(), before, "VMs must keep running");
}

fn drain() {
    let hosts = hosts();
    let from =
        [1, 0].into_iter().find(|host| MOVE.iter().any(|vm| hosts.place(0, vm) == Some(*host))).unwrap();
    let drained = mover_on(from);
    let epoch = hosts.vm(0, drained)["epoch"].as_u64().unwrap();
    let others: Vec<_> = lives().into_iter().filter(|(_, host, _)| *host != from).collect();
    let mut logs = hosts.command(from, &["logs", "-f", drained]);
    let mut logs = logs.stdout(Stdio::piped()).spawn().unwrap();
    // A log that has begun to arrive is sent to its end.
    logs.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    hosts.blixard(0, &["node", "drain", &name(from)]).good();
    let begin = Instant::now();
    hosts.until("the node is empty", || hosts.node(0, from)["vms"] == 0);
    hosts.say(&format!("drained after {} ms", begin.elapsed().as_millis()));
    // The command may wait for the next start of the VM.
    logs.kill().unwrap();
    let console = String::from_utf8_lossy(&logs.wait_with_output().unwrap().stdout).into_owned();
    assert!(console.contains(FAREWELL), "the workload must be asked to end:\n{console}");
    hosts.until("it runs elsewhere", || hosts.vm(0, drained)["phase"] == "running");
    let (view, there) = (hosts.vm(0, drained), hosts.place(0, drained).unwrap());
    assert_eq!(view["epoch"].as_u64(), Some(epoch + 1), "{view}");
    assert_ne!(there, from);
    hosts.blixard(there, &["exec", drained, "true"]).good();
    hosts.say("it runs elsewhere");
    for (vm, host, life) in others {
        assert_eq!(hosts.life(host, vm), life, "the VMs of other hosts must keep running");
    }
    hosts.blixard(0, &["node", "uncordon", &name(from)]).good();
    assert_eq!(hosts.node(0, from)["draining"], false);
}
