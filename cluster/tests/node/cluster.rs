//! Three nodes form a cluster, and continue when one of them is killed, frozen or removed.

mod joining;
mod mesh;
mod nat;
mod priority;
pub mod recovery;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::three::{join_token, joined, leader_of, three, voters};
use crate::common::{Node, VMS, create, id};
use blixard_tests::patience::Patience;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

#[test]
fn three_nodes_form_a_cluster_and_each_takes_writes_that_the_others_see() {
    let nodes = three();
    let mut newest = 0;
    for (n, node) in nodes.iter().enumerate() {
        let number = n as u128 + 1;
        let answer = node.post(VMS, &create(number, &format!("vm-{number}")));
        assert_eq!(answer.status, 201, "{}", answer.text());
        newest = answer.revision();
        // The node that got the request has the VM at once. The others have it when asked for that revision,
        // or for the newest one.
        assert_eq!(node.get(&format!("{VMS}/vm-{number}")).status, 200);
        for other in &nodes {
            assert_eq!(other.get(&format!("{VMS}/vm-{number}?min_revision={newest}")).status, 200);
            assert_eq!(other.get(&format!("{VMS}/vm-{number}?linearizable=true")).status, 200);
        }
    }
    let list = nodes[2].get(&format!("{VMS}?min_revision={newest}")).json();
    assert_eq!(list["items"].as_array().unwrap().len(), 3);
    let roles: Vec<Value> = nodes[1].get("/v1/nodes").json()["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|n| n["role"].clone())
        .collect();
    assert_eq!(roles.iter().filter(|role| **role == "leader").count(), 1, "{roles:?}");
    assert_eq!(roles.iter().filter(|role| **role == "voter").count(), 2, "{roles:?}");
}

/// Creates VMs until `stop`, and records those that were acknowledged. Goes to the next node when one fails.
fn write_until(
    sockets: &[PathBuf],
    part: u128,
    stop: &AtomicBool,
    acknowledged: &Mutex<Vec<(u128, Instant)>>,
) {
    let mut number = part * 1_000_000;
    let mut at = part as usize;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let body = create(number, &format!("vm-{number}")).to_string();
        while !stop.load(Ordering::Relaxed) {
            if written(&sockets[at % sockets.len()], &body) {
                acknowledged.lock().unwrap().push((number, Instant::now()));
                break;
            }
            at += 1;
        }
    }
}

/// Returns whether the node acknowledged the VM.
fn written(socket: &Path, body: &str) -> bool {
    let Ok(mut stream) = UnixStream::connect(socket) else { return false };
    stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let length = body.len();
    let head =
        format!("POST {VMS} HTTP/1.1\r\nHost: n\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    let mut answer = String::new();
    stream.write_all(head.as_bytes()).is_ok()
        && stream.write_all(body.as_bytes()).is_ok()
        && stream.read_to_string(&mut answer).is_ok()
        && (answer.starts_with("HTTP/1.1 201") || answer.starts_with("HTTP/1.1 200"))
}

/// Ends the writers when it is dropped.
pub struct StopAtEnd<'a>(pub &'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `disturb` while four clients write, and waits until more writes succeed. Returns the acknowledged
/// VMs.
fn under_load(nodes: &mut [Node], disturb: impl FnOnce(&mut [Node])) -> Vec<u128> {
    let sockets: Vec<PathBuf> = nodes.iter().map(Node::socket).collect();
    let (stop, acknowledged) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        // Also needed if this thread panics: otherwise it would wait forever for the writers.
        let _stop = StopAtEnd(&stop);
        for part in 1..=4 {
            let (sockets, stop, acknowledged) = (&sockets, &stop, &acknowledged);
            scope.spawn(move || write_until(sockets, part, stop, acknowledged));
        }
        let mut patience = Patience::new(Duration::from_secs(30));
        let count = || acknowledged.lock().unwrap().len();
        while count() < 40 {
            assert!(!patience.is_over(), "no writes");
            std::thread::sleep(Duration::from_millis(5));
        }
        disturb(nodes);
        let (moment, mut patience) = (Instant::now(), Patience::new(Duration::from_secs(30)));
        let after = || acknowledged.lock().unwrap().iter().filter(|(_, at)| *at > moment).count();
        while after() < 20 {
            assert!(!patience.is_over(), "no writes after the disturbance");
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    acknowledged.into_inner().unwrap().into_iter().map(|(number, _)| number).collect()
}

fn all_know(nodes: &[Node], numbers: &[u128]) {
    for node in nodes {
        // One linearizable read makes the rest of this node's answers new enough.
        assert_eq!(node.get("/v1/cluster?linearizable=true").status, 200);
        for number in numbers {
            let answer = node.get(&format!("{VMS}/{}", id(*number)));
            assert_eq!(answer.status, 200, "vm-{number} on {}", node.name());
        }
    }
}

#[test]
fn no_acknowledged_write_is_lost_when_the_leader_is_killed_and_restarted() {
    let mut nodes = three();
    let leader = leader_of(&nodes);
    let numbers = under_load(&mut nodes, |nodes| nodes[leader].kill());
    nodes[leader].start();
    all_know(&nodes, &numbers);
}

#[test]
fn a_frozen_leader_follows_the_new_one_and_catches_up() {
    let mut nodes = three();
    let leader = leader_of(&nodes);
    let numbers = under_load(&mut nodes, |nodes| nodes[leader].signal(Signal::SIGSTOP));
    nodes[leader].signal(Signal::SIGCONT);
    let others = (leader + 1) % 3;
    nodes[leader].until("it follows", || {
        let status = |node: &Node| node.get("/v1/cluster").json();
        let (old, new) = (status(&nodes[leader]), status(&nodes[others]));
        old["leader"] == new["leader"] && old["applied"].as_u64() >= new["applied"].as_u64()
    });
    all_know(&nodes, &numbers);
}

#[test]
fn a_node_that_is_cut_off_logs_each_missing_voter_once() {
    const MISSING: &str = "cannot be asked for its vote";
    let mut nodes = three();
    let leader = leader_of(&nodes);
    let (left, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let failures = |node: &Node| -> u64 {
        let (metrics, name) = (node.get("/metrics").text(), "blixard_peer_call_failures_total");
        let count =
            metrics.lines().find_map(|it| it.strip_prefix(name)?.strip_prefix(r#"{call="pre_vote"} "#));
        count.map_or(0, |count| count.parse().unwrap())
    };
    let (failed, logged) = (failures(&nodes[left]), nodes[left].logged(MISSING).len());
    nodes[other].kill();
    nodes[leader].kill();
    nodes[left].until("it has asked both three times", || failures(&nodes[left]) >= failed + 6);
    let back = nodes[left].logged("answers again").len();
    nodes[other].start();
    nodes[left].until("a voter is back", || nodes[left].logged("answers again").len() > back);
    assert!((1..=2).contains(&(nodes[left].logged(MISSING).len() - logged)));
    assert_eq!(nodes[left].logged("while requesting"), [""; 0]);
}

#[test]
fn a_write_that_a_new_leader_discards_is_retried_and_applied_once() {
    let nodes = three();
    let leader = leader_of(&nodes);
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let last_log = || -> u64 {
        let metrics = nodes[leader].get("/metrics").text();
        let line = metrics.lines().find(|l| l.starts_with(r#"blixard_raft{what="last_log"}"#)).unwrap();
        line.rsplit_once(' ').unwrap().1.parse().unwrap()
    };
    let before = last_log();
    followers.iter().for_each(|f| nodes[*f].signal(Signal::SIGSTOP));
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| nodes[leader].post(VMS, &create(1, "once")));
        nodes[leader].until("it is in the log of the leader alone", || last_log() > before);
        nodes[leader].signal(Signal::SIGSTOP);
        followers.iter().for_each(|f| nodes[*f].signal(Signal::SIGCONT));
        let next = &nodes[followers[0]];
        next.until("another one leads", || {
            let leader_now = next.get("/v1/cluster").json()["leader"].clone();
            followers.iter().any(|f| leader_now == nodes[*f].name())
        });
        nodes[leader].signal(Signal::SIGCONT);
        let answer = asked.join().unwrap();
        assert_eq!(answer.status, 201, "{}", answer.text());
    });
    all_know(&nodes, &[1]);
}

#[test]
fn a_node_that_joins_late_gets_a_snapshot_and_no_more_data_once_it_is_removed() {
    let nodes = three();
    // The log is cut every 50 entries.
    for number in 1..=200 {
        assert_eq!(nodes[0].post(VMS, &create(number, &format!("vm-{number}"))).status, 201);
    }
    let four = joined("four", &join_token(&nodes[1]));
    let list = "/v1/projects/default/vms?linearizable=true";
    four.until("it has everything", || {
        four.get(list).json()["items"].as_array().is_some_and(|items| items.len() == 200)
    });
    assert_eq!(voters(&four).len(), 3, "a fourth voter would gain nothing");
    // The removal also ends its right to connect.
    assert_eq!(nodes[2].delete("/v1/nodes/four").status, 200);
    four.until("no member confirms its state", || four.get(list).status == 503);
    assert_eq!(nodes[0].get("/v1/nodes?linearizable=true").json()["items"].as_array().unwrap().len(), 3);
}

#[test]
fn the_removal_of_a_voter_is_confirmed_once_it_no_longer_votes() {
    let mut nodes = three();
    let leader = leader_of(&nodes);
    // The second one is the leader, which first hands over.
    for (gone, asked) in [((leader + 1) % 3, (leader + 2) % 3), (leader, (leader + 2) % 3)] {
        let name = nodes[gone].name().to_owned();
        let answer = nodes[asked].delete(&format!("/v1/nodes/{name}"));
        assert_eq!((answer.status, &answer.json()["role"]), (200, &json!("learner")), "{}", answer.text());
        assert!(!voters(&nodes[asked]).contains(&json!(name)), "{name} votes");
        nodes[gone].kill();
        join_token(&nodes[asked]);
    }
}

#[test]
fn a_leader_that_shuts_down_hears_its_successor() {
    let mut nodes = three();
    // On a busy machine, an election can take longer than the leader waits.
    let is_heard = (0..5).any(|_| {
        let leader = leader_of(&nodes);
        let failures = |node: &Node| node.logged("leadership was not handed over").len();
        let before = failures(&nodes[leader]);
        assert!(nodes[leader].terminate());
        nodes[leader].start();
        failures(&nodes[leader]) == before
    });
    assert!(is_heard);
}

#[test]
fn leadership_moves_on_request_and_when_the_leader_shuts_down() {
    let mut nodes = three();
    let leader = leader_of(&nodes);
    let other = (leader + 1) % 3;
    let wanted = nodes[other].name().to_owned();
    // Any node can be asked: the leader, the future leader, or a third one.
    for asked in [leader, other, (leader + 2) % 3] {
        let answer = nodes[asked].post("/v1/cluster:transfer-leader", &json!({"to": wanted}));
        assert_eq!(answer.status, 200, "{}", answer.text());
        assert_eq!(answer.json()["leader"], *wanted);
    }
    let back = nodes[leader].name().to_owned();
    let answer = nodes[(leader + 2) % 3].post("/v1/cluster:transfer-leader", &json!({"to": back}));
    assert_eq!((answer.status, &answer.json()["leader"]), (200, &json!(back)), "{}", answer.text());
    let answer = nodes[other].post("/v1/cluster:transfer-leader", &json!({"to": wanted}));
    assert_eq!((answer.status, &answer.json()["leader"]), (200, &json!(wanted)), "{}", answer.text());
    assert!(nodes[other].terminate());
    let rest = if leader == 0 { 0 } else { leader };
    assert_eq!(nodes[rest].post(VMS, &create(1, "a")).status, 201);
    let name = nodes[rest].get("/v1/cluster").json()["leader"].clone();
    assert_ne!(name, *wanted);
    // A dead voter is not made the leader: no write would succeed until another one is elected.
    let leader = nodes.iter().find(|node| name == node.name()).unwrap();
    leader.until("it is silent", || {
        let view = leader.get(&format!("/v1/nodes/{wanted}")).json();
        view["heard_ms_ago"].as_u64().is_none_or(|ms| ms > 2_500)
    });
    let term = leader.get("/v1/cluster").json()["term"].clone();
    let answer = leader.post("/v1/cluster:transfer-leader", &json!({"to": wanted}));
    assert_eq!(answer.status, 409, "{}", answer.text());
    assert!(answer.text().contains("does not answer"), "{}", answer.text());
    assert_eq!(leader.get("/v1/cluster").json()["term"], term, "there was no election");
    leader.until("it is not up", || leader.get(&format!("/v1/nodes/{wanted}")).json()["status"] != "up");
    let answer = leader.post("/v1/cluster:transfer-leader", &json!({}));
    assert_eq!(answer.status, 200, "the one that is left: {}", answer.text());
    assert_ne!(answer.json()["leader"], name);
}
