//! The data of standby copies: cuts, failovers, and moves that use a copy.

use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{env, fs, thread};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::harness::{Case, Cluster, User, case, host_in, stays, until, within};
use crate::stand_in::{Entry, read_ledger};

pub const ALL: &[Case] = &[
    case!(3, a_vm_boots_from_one_instant_when_its_host_is_lost).long(),
    case!(3, a_host_that_is_cut_off_keeps_the_bound_and_freezes_its_vm).long(),
    case!(3, a_dead_standby_stalls_nothing_and_its_copy_is_not_used_without_a_word).long(),
    case!(3, a_copy_outlasts_restarts_of_all_services_and_of_its_host).long(),
    case!(3, a_stop_and_a_suspension_end_with_a_cut_and_a_disk_grows_with_its_copy).long(),
    case!(3, drains_and_moves_send_only_the_remainder_and_the_roles_swap).long(),
    case!(3, a_move_that_fails_leaves_a_vm_with_a_new_copy).long(),
    case!(3, a_copy_that_its_host_has_lost_is_made_again_while_the_vm_is_idle).long(),
    case!(3, a_vm_whose_group_cannot_be_opened_goes_on_writing).long(),
    case!(3, a_disk_that_has_lost_writes_reaches_its_copy_only_after_a_word).long(),
    case!(3, idle_vms_cause_no_cuts_and_no_entries).long(),
];

const BOUND_MS: u64 = 4000;
/// Two numbers are written a moment after they get their times.
const SLACK_MS: u64 = 250;
const DIGESTS: &str = "blixard exec db digest / 2 8 + digest /data 2 16";

/// Runs `db` with a volume and 24 MiB of data on n3. Returns the host of its current copy.
fn run_db(c: &Cluster) -> u32 {
    c.good("blixard -q cluster limit-down --percent 100");
    c.good("blixard volume create --size 64M data; blixard node cordon n1 n2");
    c.run("--name db -v data:/data img serve");
    c.good("blixard node uncordon n1 n2; blixard exec db fill / 2 8 a + fill /data 2 16 b");
    c.good(format!("blixard update db --standby {}s", BOUND_MS / 1000));
    until_current(c)
}

fn standby(user: &User) -> Value {
    user.vm("db")["standby"].take()
}

/// A busy machine can cost a copy its probation of 30 s.
#[track_caller]
fn until_current(user: &User) -> u32 {
    let mut last = Value::Null;
    within(Duration::from_secs(120), "the copy is current", || {
        let now = standby(user);
        if (&now["state"], &now["reason"]) != (&last["state"], &last["reason"]) {
            println!("[the standby is {now}]");
        }
        last = now;
        last["state"] == "current"
    });
    host_in(&last)
}

fn files(c: &User) -> [String; 2] {
    ["vms/db", "volumes/data"].map(|path| c.file_of(path))
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

/// The value of a sample of a node's metrics.
fn metric(c: &Cluster, host: u32, sample: &str) -> u64 {
    let text = c.quietly(format!("curl -sf --unix-socket {host}/api.sock http://node/metrics")).out;
    assert!(text.contains("blixard_standby_cuts_total"), "{text}");
    let value = text.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' '));
    value.map_or(0, |value| value.parse().unwrap())
}

fn cuts(c: &Cluster, host: u32) -> u64 {
    metric(c, host, r#"blixard_standby_cuts_total{result="done"}"#)
}

fn sent(c: &Cluster, host: u32) -> u64 {
    metric(c, host, r#"blixard_peer_message_bytes_total{direction="sent",type="standby"}"#)
}

/// Lets the guest count until some cuts are made and the copy is current.
fn count(c: &Cluster, host: u32) {
    let before = cuts(c, host);
    c.on(host).good("blixard exec db count /data");
    until("cuts are made", || cuts(c, host) >= before + 3);
    until_current(&c.on(host));
}

#[track_caller]
fn until_runs_on(user: &User, host: u32) {
    until("db runs on its standby", || {
        let vm = user.vm("db");
        vm["phase"] == "running" && host_in(&vm) == host
    });
}

/// Checks that the VM's disks show one instant within the bound. Returns the last entry of the old disks.
#[track_caller]
fn check_loss(user: &User, old: &[String; 2]) -> Entry {
    let (last, kept) = (read_ledger(old), read_ledger(&files(user)));
    println!("[{} numbers are lost, of {} ms]", last.number - kept.number, last.at_ms - kept.at_ms);
    // The first lost number follows the last one that is kept at once.
    assert!(kept.number > 0 && last.at_ms - kept.at_ms <= BOUND_MS + SLACK_MS, "{kept:?}, {last:?}");
    last
}

/// Waits until a host has kept two diverged disks, which end with this entry.
#[track_caller]
fn check_diverged(c: &Cluster, host: u32, last: Entry) {
    let kept = || {
        let all = c.list("volume ls --kept").into_iter();
        all.filter(|disk| disk["diverged"] == true && host_in(disk) == host).collect::<Vec<_>>()
    };
    until("the diverged disks are kept", || kept().len() == 2 && c.vmm_count(host) == 0);
    let mut kept = kept();
    kept.sort_by_key(|disk| !disk.to_string().contains("\"db\""));
    let file = |disk: &Value| format!("{host}/agent/volumes/{}.img", disk["id"].as_str().unwrap());
    assert_eq!(read_ledger(&[file(&kept[0]), file(&kept[1])]), last);
}

fn a_vm_boots_from_one_instant_when_its_host_is_lost(c: &Cluster) {
    let (mut source, mut copy) = (3, run_db(c));
    let digests = c.good(DIGESTS);
    for round in 0..3 {
        count(c, source);
        let (user, old, third) = (c.on(copy), files(c), 6 - source - copy);
        let address = user.vm("db")["address"].take();
        // Another phase of the cuts in each round.
        thread::sleep(Duration::from_millis(270 * round));
        c.power_off(&[source]);
        let (lost, lost_ms) = (Instant::now(), now_ms());
        until("the copy's time is known", || standby(&user)["copy_at_ms"].as_u64() > Some(lost_ms - 60_000));
        until_runs_on(&user, copy);
        println!("[db runs again after {:.1?}]", lost.elapsed());
        let last = check_loss(&user, &old);
        assert_eq!((user.good(DIGESTS), user.vm("db")["address"].take()), (digests.clone(), address));
        assert_eq!(until_current(&user), third);

        let starts = c.started_ids().len();
        c.boot(&[source]);
        c.until_formed(3);
        check_diverged(c, source, last);
        assert_eq!(c.started_ids().len(), starts);
        (source, copy) = (copy, third);
    }
}

fn a_host_that_is_cut_off_keeps_the_bound_and_freezes_its_vm(c: &Cluster) {
    let copy = run_db(c);
    count(c, 3);
    let old = files(c);
    let is_frozen = "grep -q '^State:.T' $(grep -l '^Uid:.93....\\s' /proc/[0-9]*/status)";
    assert!(!c.quietly(is_frozen).is_good);
    c.signal("node", 3, Signal::SIGSTOP);
    until("the VM has left", || c.host_of("db") == copy);
    c.good(is_frozen);
    until_runs_on(c, copy);
    let last = check_loss(c, &old);
    assert!(last.number > read_ledger(&files(c)).number);
    c.good("blixard exec db put /data/word new + sync");
    c.signal("node", 3, Signal::SIGCONT);
    check_diverged(c, 3, last);
    c.has("db", "/data/word", "new");
    until_current(c);
}

fn a_dead_standby_stalls_nothing_and_its_copy_is_not_used_without_a_word(c: &Cluster) {
    let copy = run_db(c);
    let user = c.on(3 - copy);
    count(c, 3);
    let old = files(c);
    c.power_off(&[copy]);
    until("the copy is behind", || standby(&user)["state"] == "behind");
    // These writes end only if the VMM is disarmed.
    until("the copy is too old", || standby(&user)["age_ms"].as_u64() > Some(2 * BOUND_MS));
    user.good("blixard exec db put /data/word late + sync");

    // The copy must not get that word.
    c.power_off(&[3]);
    let last = read_ledger(&old);
    c.boot(&[copy]);
    user.until("blixard node ls | grep -E '^n3 .*down'");
    stays(3, "db waits for its host", || user.host_of("db") == 3);
    until("the copy's time is known", || standby(&user)["copy_at_ms"].is_u64());
    assert!(standby(&user)["age_ms"].is_null());
    assert!(standby(&user)["copy_at_ms"].as_u64().unwrap() + BOUND_MS < last.at_ms);
    user.good("blixard start --from-standby --yes db");
    until_runs_on(&user, copy);
    user.has("db", "/data/word", "-");
    assert!((1..last.number).contains(&read_ledger(&files(&user)).number));
}

fn a_disk_that_has_lost_writes_reaches_its_copy_only_after_a_word(c: &Cluster) {
    let damage = |word: &str| {
        // The guest writes nothing more, so only the exit record tells of the loss.
        c.good("blixard exec db lose; blixard stop db");
        until("the copy is kept", || standby(c)["reason"].to_string().contains("--from-standby"));
        c.good("blixard start db");
        c.until(format!("blixard exec db put /data/word {word} + sync"));
        stays(3, "the copy is kept", || standby(c)["reason"].to_string().contains("--standby off"));
    };
    run_db(c);
    damage("accepted");
    c.good(format!("blixard update db --standby off; blixard update db --standby {}s", BOUND_MS / 1000));
    let user = c.on(until_current(c));
    damage("damaged");
    assert!(c.quietly("blixard migrate db 2>&1").out.contains("has lost writes"));
    c.power_off(&[3]);
    user.until("blixard start --from-standby --yes db");
    until("db runs elsewhere", || user.host_of("db") != 3 && user.vm("db")["phase"] == "running");
    user.has("db", "/data/word", "accepted");
}

fn a_copy_outlasts_restarts_of_all_services_and_of_its_host(c: &Cluster) {
    let copy = run_db(c);
    count(c, 3);
    let (old, digests) = (files(c), c.good(DIGESTS));
    for (service, host) in [("agent", copy), ("node", copy), ("agent", 3), ("node", 3)] {
        c.kill(service, host);
        c.start(service, host);
        c.until_serves(host);
        let before = cuts(c, 3);
        until("cuts are made", || cuts(c, 3) >= before + 2);
    }
    c.power_off(&[copy]);
    c.boot(&[copy]);
    assert_eq!((until_current(c), c.host_of("db")), (copy, 3));
    // A VMM that is killed takes its record of writes with it.
    c.kill_vmms(3);
    c.until("blixard start db; blixard exec db get /version");
    until_current(c);
    count(c, 3);
    c.power_off(&[3]);
    until_runs_on(c, copy);
    check_loss(c, &old);
    assert_eq!(c.good(DIGESTS), digests);
}

fn a_stop_and_a_suspension_end_with_a_cut_and_a_disk_grows_with_its_copy(c: &Cluster) {
    let copy = run_db(c);
    c.good("blixard volume grow data 128M");
    // Without CAP_SYS_RESOURCE, the agent cannot let a running VMM write more.
    c.until("blixard exec db fill /data 100 2 c || { blixard restart db; false; }");
    until_current(c);
    let far = c.good("blixard exec db digest /data 100 2");
    c.good("blixard exec db put /data/word first + sync; blixard suspend db");
    until("nothing is missing", || standby(c)["age_ms"] == 0);
    c.good("blixard resume db; blixard exec db put /data/word second; blixard restart db");
    until_current(c);
    let compared = metric(c, 3, r#"blixard_peer_message_bytes_total{direction="received",type="standby"}"#);
    c.good("blixard exec db put /data/word last + put /word own; blixard stop db");
    until("nothing is missing", || standby(c)["age_ms"] == 0);
    c.good("blixard start db; blixard stop db");
    until_current(c);
    // The checksums of these disks have 64 KiB.
    let received = metric(c, 3, r#"blixard_peer_message_bytes_total{direction="received",type="standby"}"#);
    assert!(received - compared < 16 << 10, "the disks were compared");
    c.power_off(&[3]);
    until("the VM has left", || c.host_of("db") == copy);
    c.good("blixard start db");
    c.has("db", "/word /data/word", "own\nlast");
    assert_eq!(c.good("blixard exec db digest /data 100 2"), far);
}

fn drains_and_moves_send_only_the_remainder_and_the_roles_swap(c: &Cluster) {
    let copy = run_db(c);
    count(c, 3);
    let digests = c.good(DIGESTS);
    c.good("blixard exec db put /word cached; blixard node drain --wait n3");
    assert_eq!((c.host_of("db"), c.starts("db")), (copy, 1));
    c.has("db", "/word", "cached");
    assert_eq!(c.good(DIGESTS), digests);
    assert!(read_ledger(&files(c)).number > 0);
    let moved = || metric(c, 3, r#"blixard_moved_bytes_total{kind="disk"}"#);
    until("the move is counted", || moved() > 0);
    assert!(moved() < 8 << 20, "{} bytes of disks were sent", moved());
    // A drained host keeps no copies.
    let third = 3 - copy;
    until("the third host has a copy", || standby(c)["node"] == format!("n{third}"));
    until_current(c);

    c.good(format!("blixard migrate db --to n{third}"));
    assert_eq!(until_current(c), copy);
    assert!(sent(c, third) < 8 << 20, "{} bytes were sent for the new copy", sent(c, third));

    // A VM at rest needs no bytes of its disks at all.
    c.good("blixard stop db");
    until("nothing is missing", || standby(c)["age_ms"] == 0);
    let last = read_ledger(&files(c));
    c.good(format!("blixard migrate db --to n{copy}; blixard start db"));
    assert!(metric(c, third, r#"blixard_moved_bytes_total{kind="disk"}"#) < 1 << 20);
    assert_eq!((c.good(DIGESTS), read_ledger(&files(c))), (digests.clone(), last));
    assert_eq!(until_current(c), third);
    c.power_off(&[copy]);
    let user = c.on(3);
    until_runs_on(&user, third);
    assert_eq!((user.good(DIGESTS), read_ledger(&files(&user))), (digests, last));
}

fn a_move_that_fails_leaves_a_vm_with_a_new_copy(c: &Cluster) {
    let copy = run_db(c);
    count(c, 3);
    let (old, digests) = (files(c), c.good(DIGESTS));
    c.write("3/node/hold-move", "memory");
    c.good(format!(
        "blixard migrate -d db --to n{copy}; until [ -e 3/node/hold-move.reached ]; do sleep .1; done"
    ));
    assert_eq!((standby(c)["state"].take(), standby(c)["usable"].take()), ("behind".into(), Value::Null));
    c.restart("agent", copy);
    fs::remove_file("3/node/hold-move").unwrap();
    assert_eq!((until_current(c), c.host_of("db")), (copy, 3));
    c.power_off(&[3]);
    until_runs_on(c, copy);
    check_loss(c, &old);
    assert_eq!(c.good(DIGESTS), digests);
}

fn a_copy_that_its_host_has_lost_is_made_again_while_the_vm_is_idle(c: &Cluster) {
    let copy = run_db(c);
    let (digests, before) = (c.good(DIGESTS), cuts(c, 3));
    c.stop("agent", copy);
    c.good(format!("rm {copy}/agent/volumes/*.img"));
    c.start("agent", copy);
    until("a cut is made", || cuts(c, 3) > before);
    assert_eq!(until_current(c), copy);
    c.power_off(&[3]);
    until_runs_on(c, copy);
    assert_eq!(c.good(DIGESTS), digests);
}

fn a_vm_whose_group_cannot_be_opened_goes_on_writing(c: &Cluster) {
    run_db(c);
    c.good("blixard stop db");
    c.run("--name other -v data:/data img serve");
    c.good("blixard stop other; blixard start db");
    until_current(c);
    c.good(format!("rm {}", c.file_of("vms/other")));
    c.restart("node", 3);
    c.good("blixard exec db count /data");
    let (disks, late_ms) = (files(c), now_ms() + 2 * BOUND_MS);
    until("the bound has passed twice", || now_ms() > late_ms);
    c.good("blixard exec db put /word late + sync; blixard pause db");
    assert!(read_ledger(&disks).at_ms > late_ms - BOUND_MS / 2);
    assert_eq!(standby(c)["state"], "behind");
}

/// The share of a processor that nodes and agents use together during six seconds, in percent.
fn busy_percent(c: &Cluster) -> f64 {
    let ticks = |(service, host)| {
        let stat = fs::read_to_string(format!("/proc/{}/stat", c.pid(service, host).unwrap())).unwrap();
        stat.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<f64>().unwrap()).sum::<f64>()
    };
    let all = || (1..=3).flat_map(|host| [("node", host), ("agent", host)]).map(ticks).sum::<f64>();
    let before = all();
    thread::sleep(Duration::from_secs(6));
    (all() - before) / 6.0
}

/// With `STANDBY_VMS`, this is a benchmark.
fn idle_vms_cause_no_cuts_and_no_entries(c: &Cluster) {
    let vms: usize = env::var("STANDBY_VMS").map_or(6, |vms| vms.parse().unwrap());
    let for_all = |command: &str| {
        for first in (0..vms).step_by(25) {
            let answer =
                c.quietly(format!("seq {first} {} | xargs -P 4 -I% {command}", vms.min(first + 25) - 1));
            assert!(answer.is_good, "{}", answer.all);
        }
    };
    c.good(
        "for n in 1 2 3; do blixard -q node set n$n \
        --overcommit-cpu 1000000 --overcommit-memory 10000 --overcommit-disk 10000; done",
    );
    for_all("blixard run -d --wait ready --pull never -m 32M --disk 16M --name idle-% img serve");
    let without = (0..3).map(|_| busy_percent(c)).fold(f64::MAX, f64::min);
    for_all("blixard update idle-% --standby 3s");
    let are_current = || c.list("ps").iter().all(|vm| vm["standby"]["state"] == "current");
    until("all are current", are_current);
    let work = || {
        let proposed = r#"blixard_raft_proposals_total{result="applied"}"#;
        [1, 2, 3].map(|host| (cuts(c, host), sent(c, host), metric(c, host, proposed)))
    };
    until("nothing happens for twice the bound", || {
        let before = work();
        thread::sleep(Duration::from_secs(6));
        work() == before
    });
    let with = (0..3).map(|_| busy_percent(c)).fold(f64::MAX, f64::min);
    println!("[{vms} idle VMs: {without:.1} % of a processor without standbys, {with:.1} % with them]");
    let (host, before) = (c.host_of("idle-0"), cuts(c, c.host_of("idle-0")));
    c.good("blixard exec idle-0 put /word one + sync");
    until("the write is in a cut", || cuts(c, host) == before + 1);
    assert!(are_current());
}
