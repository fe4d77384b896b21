//! A move that fails leaves the VM where it was, and nothing on the target.

use nix::sys::signal::Signal;

use super::{Hold, begin, end_of, migrate, run_on_n1, until_empty};
use crate::harness::{Case, Cluster, case, stays, until};

pub const ALL: &[Case] = &[
    case!(2, a_move_can_be_cancelled_at_each_step_before_the_handover).long(),
    case!(0, a_full_target_fails_the_move_before_or_during_the_copy).long(),
    case!(2, a_link_that_crawls_fails_the_move_with_the_reason_in_the_events).long(),
    case!(2, a_guest_that_writes_too_fast_is_slowed_until_it_can_move).long(),
    case!(2, a_target_that_lacks_a_feature_refuses_before_any_disk_is_copied).long(),
    case!(2, a_receiver_that_refuses_the_last_round_leaves_the_guest_at_home).long(),
    case!(3, a_target_that_hangs_in_the_pause_lets_the_guest_continue_at_home).long(),
    case!(3, a_killed_node_never_costs_a_live_vm_its_memory).long(),
    case!(3, a_killed_agent_never_costs_a_live_vm_its_memory).long(),
    case!(3, a_killed_netd_never_costs_a_live_vm_its_memory).long(),
    case!(3, a_killed_service_never_costs_a_restarted_vm_its_disks).long(),
    case!(2, a_receiver_that_dies_leaves_the_guest_at_home).long(),
    case!(2, the_leader_fails_the_move_of_a_source_that_stays_silent).long(),
];

const BEFORE_HANDOVER: [&str; 6] = ["prepared", "disks", "memory", "primed", "paused", "loaded"];

/// Runs `db` on host 1, with a word that only its memory has.
fn run_db(c: &Cluster, workload: &str) {
    c.good("blixard volume create --size 64M data");
    c.quietly("blixard node cordon n3");
    run_on_n1(c, &format!("--name db -v data:/data img {workload}"));
    c.good("blixard exec db fill /data 8 16 a + put /data/file rows + sync + put /file cached");
}

/// Checks that `db` goes on in its first start on this host, and that the other one has nothing of it.
#[track_caller]
fn goes_on(c: &Cluster, host: u32) {
    let count = || c.quietly("blixard exec db get /count").out.parse::<u64>().ok();
    until("the guest answers", || count().is_some());
    let before = count();
    until("the guest goes on", || count() > before);
    c.has("db", "/file /data/file /lost", "cached\nrows\n-");
    assert_eq!((c.host_of("db"), c.vm("db")["start"].take()), (host, 1.into()));
    until_empty(c, 3 - host);
}

fn a_move_can_be_cancelled_at_each_step_before_the_handover(c: &Cluster) {
    run_db(c, "writer");
    for step in BEFORE_HANDOVER {
        let (_hold, id) = Hold::at(c, step, 1, "db");
        c.good("blixard migrate --cancel db");
        assert_eq!(end_of(c, &id)["failure"], "cancelled");
        goes_on(c, 1);
    }
    migrate(c, "db");
    goes_on(c, 2);
}

fn a_full_target_fails_the_move_before_or_during_the_copy(c: &Cluster) {
    c.good("mkdir -p 2/agent; mount -t tmpfs -o size=2G none 2/agent");
    c.form(2);
    run_db(c, "writer");
    let fill = "fallocate -l $(( $(df -B1 --output=avail 2/agent | tail -1) - 4194304 )) 2/agent/ballast";
    let (hold, id) = Hold::at(c, "prepared", 1, "db");
    // The target may write between `df` and `fallocate`.
    c.until(fill);
    drop(hold);
    let is_refused = |id: &str| {
        let ended = end_of(c, id);
        assert!(ended["failure"] == "no_room" && ended["reason"].as_str().unwrap().contains("n2"), "{ended}");
        goes_on(c, 1);
        ended["progress"]["disk_bytes"].as_u64().unwrap()
    };
    is_refused(&id);
    // A target that the copy has filled takes no move until that is deleted.
    c.until("[ $(df -m --output=avail 2/agent | tail -1) -ge 3 ]");
    c.until("! blixard node ls 2>&1 | grep 'is full'");
    assert_eq!(is_refused(&begin(c, "db")), 0);
    c.says("blixard events", "no room");
    c.good("rm 2/agent/ballast");
    migrate(c, "db");
    goes_on(c, 2);
}

fn a_link_that_crawls_fails_the_move_with_the_reason_in_the_events(c: &Cluster) {
    run_db(c, "writer");
    // Only the packets of a copy are this large.
    let rule = "meta length > 16000 limit rate over 6/minute drop";
    c.good(format!(
        "nft 'table inet slow {{ chain large {{ type filter hook input priority 0; {rule}; }}; }}'"
    ));
    c.fails("blixard migrate db", "hardly any data");
    c.says("blixard events", "hardly any data has reached node n2");
    c.good("nft delete table inet slow");
    goes_on(c, 1);
}

fn a_guest_that_writes_too_fast_is_slowed_until_it_can_move(c: &Cluster) {
    run_on_n1(c, "--name db img hasty");
    c.good("blixard exec db put /file cached");
    let ended = end_of(c, &begin(c, "db"));
    assert!(ended["phase"] == "done" && ended["progress"]["throttle_percent"] == 50, "{ended}");
    c.has("db", "/file", "cached");
}

fn a_target_that_lacks_a_feature_refuses_before_any_disk_is_copied(c: &Cluster) {
    run_on_n1(c, "--name db img picky");
    c.good("blixard exec db put /file cached");
    c.fails("blixard migrate db", "avx512f");
    assert_eq!(c.list("migrate --list")[0]["failure"], "incompatible");
    c.says("blixard events", "avx512f");
    assert!(!c.quietly("grep -q 'a move has reached a step' 1/node.log").is_good);
    c.has("db", "/file", "cached");
    until_empty(c, 2);
}

fn a_receiver_that_refuses_the_last_round_leaves_the_guest_at_home(c: &Cluster) {
    run_on_n1(c, "--name db img garbled");
    c.good("blixard exec db put /file cached");
    c.fails("blixard migrate db", "the stream is damaged");
    c.says("blixard events", "the stream is damaged");
    c.until("blixard exec db sync");
    c.has("db", "/file", "cached");
    assert_eq!((c.host_of("db"), c.starts("db")), (1, 1));
    until_empty(c, 2);
}

fn a_target_that_hangs_in_the_pause_lets_the_guest_continue_at_home(c: &Cluster) {
    run_db(c, "writer");
    let (hold, id) = Hold::at(c, "paused", 1, "db");
    c.signal("agent", 2, Signal::SIGSTOP);
    drop(hold);
    assert!(end_of(c, &id)["reason"].as_str().unwrap().contains("longest pause"));
    c.until("blixard exec db sync");
    c.signal("agent", 2, Signal::SIGCONT);
    goes_on(c, 1);
}

/// Kills a service of the source or the target at each step. `check` gets the host that must have the VM.
fn kill_at(c: &Cluster, service: &'static str, steps: &[&str], words: &str, check: impl Fn(u32)) {
    for (step, is_source) in steps.iter().flat_map(|step| [(*step, true), (*step, false)]) {
        let from = c.host_of("db");
        let victim = if is_source { from } else { 3 - from };
        let (hold, id) = Hold::at(c, step, from, words);
        c.kill(service, victim);
        c.start(service, victim);
        c.until_formed(3);
        drop(hold);
        let is_done = end_of(c, &id)["phase"] == "done";
        // The source's agent has no part in the handover, and netd none in the copy.
        let may_go_on = service == "netd" || (service == "agent" && is_source);
        assert!(if step == "handed-over" { is_done } else { !is_done || may_go_on }, "{service} at {step}");
        check(if is_done { 3 - from } else { from });
    }
}

fn kill_during_live_moves(c: &Cluster, service: &'static str) {
    run_db(c, "writer");
    kill_at(c, service, &[BEFORE_HANDOVER.as_slice(), &["handed-over"]].concat(), "db", |host| {
        goes_on(c, host)
    });
}

fn a_killed_node_never_costs_a_live_vm_its_memory(c: &Cluster) {
    kill_during_live_moves(c, "node");
}

fn a_killed_agent_never_costs_a_live_vm_its_memory(c: &Cluster) {
    kill_during_live_moves(c, "agent");
}

fn a_killed_netd_never_costs_a_live_vm_its_memory(c: &Cluster) {
    kill_during_live_moves(c, "netd");
}

fn a_killed_service_never_costs_a_restarted_vm_its_disks(c: &Cluster) {
    run_db(c, "serve");
    let digest = c.good("blixard exec db digest /data 8 16");
    for service in ["node", "agent"] {
        kill_at(c, service, &["prepared", "loaded", "handed-over"], "db --restart", |host| {
            c.has("db", "/file /data/file", "cached\nrows");
            assert_eq!(
                (c.host_of("db"), c.good("blixard exec db digest /data 8 16")),
                (host, digest.clone())
            );
            until_empty(c, 3 - host);
        });
    }
}

fn a_receiver_that_dies_leaves_the_guest_at_home(c: &Cluster) {
    run_db(c, "writer");
    for step in BEFORE_HANDOVER {
        let (_hold, id) = Hold::at(c, step, 1, "db");
        c.kill_vmms(2);
        assert_eq!(end_of(c, &id)["phase"], "failed");
        goes_on(c, 1);
    }
}

fn the_leader_fails_the_move_of_a_source_that_stays_silent(c: &Cluster) {
    // Only host 1 votes, so it stays the leader.
    run_db(c, "writer");
    migrate(c, "db");
    let (hold, id) = Hold::at(c, "disks", 2, "db");
    c.signal("node", 2, Signal::SIGSTOP);
    stays(1, "the move goes on", || c.get(format!("moves/{id}"))["phase"] == "copying");
    assert!(end_of(c, &id)["reason"].as_str().unwrap().contains("n2"));
    until_empty(c, 1);
    c.signal("node", 2, Signal::SIGCONT);
    drop(hold);
    goes_on(c, 2);
}
