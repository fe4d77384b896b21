//! The audit log: what it says, what it never says, and that all nodes have the same.

use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_api::audit::{Entry, Head};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::common::port::{Port, token};
use crate::common::telemetry::metric;
use crate::common::three::{join_token, joined, leader_of, without_agents};
use crate::common::{Node, VMS, create, read_head};
use crate::doctor::finding;
use crate::rights::with_vms;
use crate::settings::{configured, reload};

pub fn entries(node: &Node, path: &str) -> Vec<Entry> {
    let answer = node.get(path);
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.text().lines().filter(|line| !line.is_empty()).map(|line| Entry::verified(line).unwrap()).collect()
}

#[test]
fn changes_sessions_and_refusals_are_recorded_with_who_and_without_secrets() {
    let (node, _agent, port) = with_vms();
    let ci = token(&node, "ci", &json!({"role": "operator", "projects": ["a"]}));
    let mut vm = create(3, "api");
    vm["spec"]["env"] = json!({"PASSWORD": "hush-1"});
    vm["spec"]["command"] = json!(["/bin/app", "hush-2"]);
    let created = port.ask(&ci, "POST", "/v1/projects/a/vms", &vm.to_string());
    assert_eq!(created.status, 201);
    let patch = r#"{"spec": {"env": {"PASSWORD": "hush-3"}}}"#;
    assert_eq!(port.ask(&ci, "PATCH", "/v1/projects/a/vms/api", patch).status, 200);
    assert_eq!(port.ask(&ci, "DELETE", "/v1/projects/a/vms/web", "").status, 409);
    assert_eq!(port.stream(&ci, "POST", "/v1/projects/a/vms/web:console").0, 101);
    assert_eq!(port.ask(&ci, "GET", "/v1/projects/a/vms", "").status, 200);
    for _ in 0..20 {
        assert_eq!(port.ask(&ci, "GET", "/v1/projects/b/vms", "").status, 403);
    }
    assert!(node.ask("PUT", "/v1/projects/a/secrets/key", &[], b"hush-4").status < 300);
    let join = join_token(&node);
    assert_eq!(node.delete(&format!("/v1/tokens/blixard-api.x.y.{ci}")).status, 404);
    assert_eq!(node.post("/v1/cluster:rotate-authority", &json!({})).status, 200);

    let denied = || entries(&node, "/v1/projects/b/audit?outcome=denied&action=vm");
    node.until("all refusals are counted", || {
        denied().iter().map(|entry| entry.activity.count.unwrap_or(1)).sum::<u64>() == 20
    });
    assert!(denied().len() < 10);
    let own = entries(&node, "/v1/projects/a/audit?by=ci");
    let told: Vec<_> =
        own.iter().map(|one| [&*one.outcome, &one.activity.action, &one.activity.name]).collect();
    let expected = [
        ["done", "vm:create", "api"],
        ["done", "vm:update", "api"],
        ["failed", "vm:delete", "web"],
        ["allowed", "vm:console", "web"],
    ];
    assert_eq!(told, expected);
    assert_eq!(Some(own[0].activity.request_id.clone()), created.header("blixard-request-id"));
    assert_eq!((own[0].revision, own[0].activity.address), (created.revision(), Some(port.address.ip())));
    let made = entries(&node, "/v1/audit?action=token:create").remove(0).activity;
    assert_eq!((made.uid, made.detail.as_str()), (Some(nix::unistd::geteuid().as_raw()), "operator in a"));

    let all = node.get("/v1/audit").text();
    assert!(all.contains("cluster:rotate-authority") && all.contains("secret:set"), "{all}");
    for secret in ["hush", "PRIVATE", &ci, join.split('.').nth(3).unwrap()] {
        assert!(!all.contains(secret), "{secret}: {all}");
    }
}

#[test]
fn a_request_that_ends_while_its_node_stops_is_recorded() {
    let (mut node, _agent, port) = with_vms();
    let ci = format!("Bearer {}", token(&node, "ci", &json!({"role": "operator", "projects": ["a"]})));
    // The handler refuses this body.
    let body = r#"{"name": "large", "subnet": "/16"}"#;
    let head = format!(
        "POST /v1/projects/a/networks HTTP/1.1\r\nHost: node\r\nAuthorization: {ci}\r\n\
         Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut stream = BufReader::new(port.secure(TcpStream::connect(port.address).unwrap()));
    stream.get_mut().write_all(head.as_bytes()).unwrap();
    assert_eq!(read_head(&mut stream).0, 100);
    node.signal(Signal::SIGTERM);
    node.until("it takes no more connections", || TcpStream::connect(port.address).is_err());
    // The tasks that do not wait for requests end meanwhile.
    std::thread::sleep(Duration::from_millis(100));
    stream.get_mut().write_all(body.as_bytes()).unwrap();
    assert_eq!(read_head(&mut stream).0, 403);
    drop(stream);
    node.wait();
    node.start();
    let denied = || entries(&node, "/v1/audit?by=ci&outcome=denied&action=network:create");
    node.until("the refusal is recorded", || !denied().is_empty());
}

#[test]
fn a_node_that_stops_without_a_majority_warns_of_audit_lines_but_not_of_the_use_of_a_token() {
    let mut nodes = without_agents();
    let viewer = token(&nodes[0], "reader", &json!({"role": "viewer"}));
    nodes[1].until("it knows the token", || nodes[1].get("/v1/tokens").text().contains("reader"));
    nodes[2].kill();
    nodes[0].signal(Signal::SIGSTOP);
    assert_eq!(Port::of(&nodes[1]).ask(&viewer, "GET", "/v1/version", "").status, 200);
    assert!(nodes[1].terminate());

    nodes[0].signal(Signal::SIGCONT);
    assert_eq!(Port::of(&nodes[0]).ask(&viewer, "DELETE", &format!("{VMS}/web"), "").status, 403);
    assert!(nodes[0].terminate());
    let warns = |node: &Node| !node.logged("may be missing in the audit log").is_empty();
    nodes[0].until("it warns of the refusal", || warns(&nodes[0]));
    assert!(!warns(&nodes[1]));
}

#[test]
fn all_nodes_have_the_same_lines_after_crashes_snapshots_and_joins() {
    let mut nodes = without_agents();
    let change = |node: &Node, count: usize| {
        for number in 0..count {
            let path = format!("/v1/projects/p{number}/quota");
            node.until("it is changed", || node.ask("PUT", &path, &[], br#"{"vms": 9}"#).status == 200);
        }
    };
    change(&nodes[1], 5);
    // Its state is up to a second behind, so it applies entries again.
    nodes[1].kill();
    nodes[1].start();
    nodes[2].kill();
    // The others cut their logs meanwhile, so the third node and the new one get snapshots.
    change(&nodes[0], 200);
    nodes[2].start();
    let four = joined("four", &join_token(&nodes[0]));
    nodes.push(four);
    change(&nodes[2], 5);

    assert_eq!(nodes[0].get("/v1/cluster?linearizable=true").status, 200);
    let whole = entries(&nodes[0], "/v1/audit");
    let mut head = Head::default();
    for entry in &whole {
        assert_eq!((entry.seq, &entry.prev), (head.seq + 1, &head.hash));
        head = Head { seq: entry.seq, hash: entry.hash.clone() };
    }
    assert!(head.seq > 210, "{head:?}");
    assert!(whole.iter().any(|entry| entry.activity.by == "applicant" && entry.activity.name == "four"));
    let text = nodes[0].get("/v1/audit").text();
    for node in &nodes {
        node.until("it has the same lines", || node.get("/v1/audit").text() == text);
    }
    let chains = nodes[3].get("/v1/audit/chains").json();
    let hashes: Vec<_> =
        chains["nodes"].as_array().unwrap().iter().map(|node| node["hash"].clone()).collect();
    assert_eq!(hashes, [head.hash.as_str(); 4]);

    nodes[1].kill();
    std::fs::remove_dir_all(nodes[1].folder.path().join("state/raft/audit")).unwrap();
    nodes[1].start();
    nodes[1].until("it has fetched the lines again", || nodes[1].get("/v1/audit").text() == text);
}

fn folder(node: &Node) -> PathBuf {
    node.folder.path().join("state/raft/audit")
}

/// Makes a change that adds one line. Returns the status.
fn set_quota(node: &Node) -> u16 {
    node.ask("PUT", "/v1/projects/shop/quota", &[], br#"{"vms": 9}"#).status
}

/// Changes the time of the lines from `first` on in the files of a node, and gives them matching hashes.
fn rewrite(node: &Node, first: u64) {
    let mut paths: Vec<_> =
        std::fs::read_dir(folder(node)).unwrap().map(|file| file.unwrap().path()).collect();
    paths.sort();
    let mut head = Head::default();
    for path in paths {
        let mut text = String::new();
        for line in std::fs::read_to_string(&path).unwrap().lines() {
            let entry = Entry::verified(line).unwrap();
            if entry.seq < first {
                head = Head { seq: entry.seq, hash: entry.hash };
                text.push_str(line);
            } else {
                let activity = serde_json::to_string(&entry.activity).unwrap();
                text.push_str(&head.append(entry.revision, entry.at_ms + 1, &entry.outcome, &activity));
            }
            text.push('\n');
        }
        std::fs::write(path, text).unwrap();
    }
}

#[test]
fn doctor_names_the_first_line_that_differs_and_ignores_a_node_that_is_silent_or_behind() {
    let nodes = without_agents();
    let leader = leader_of(&nodes);
    let (one, away) = (&nodes[leader], &nodes[(leader + 1) % 3]);
    away.signal(Signal::SIGSTOP);
    for _ in 0..8 {
        one.until("it is changed", || set_quota(one) == 200);
    }
    one.until("doctor does not wait for the silent node", || {
        let begin = Instant::now();
        assert_eq!(finding(one, "audit chain"), None);
        begin.elapsed() < Duration::from_secs(4)
    });
    away.signal(Signal::SIGCONT);
    let text = one.get("/v1/audit").text();
    for node in [away].into_iter().chain(&nodes) {
        assert_eq!((finding(node, "audit chain"), finding(node, "audit files")), (None, None));
        node.until("it has the same lines", || node.get("/v1/audit").text() == text);
    }

    let first = entries(one, "/v1/audit").last().unwrap().seq - 5;
    rewrite(away, first);
    for (node, other) in [(one, away), (away, one)] {
        let expected = format!("node {} from line {first} on", other.name());
        node.until(&expected, || {
            finding(node, "audit chain").is_some_and(|found| {
                found["state"] == "bad" && found["found"].as_str().unwrap().contains(&expected)
            })
        });
    }
}

/// Waits until the node refuses changes and sessions for this cause, and checks that it serves reads.
fn refuses(node: &Node, cause: &str) {
    let web = format!("{VMS}/web");
    node.until("it refuses changes", || node.delete(&web).status == 503);
    for answer in [node.delete(&web), node.ask("POST", &format!("{web}:console"), &[], b"")] {
        let text = answer.text();
        assert_eq!(answer.status, 503, "{text}");
        assert!(text.contains(cause) && text.contains("audit-strict"), "{text}");
        assert!(answer.json()["suggestion"].is_string(), "{text}");
    }
    for path in [VMS, "/v1/health", "/health/live"] {
        node.until(path, || node.get(path).status == 200);
    }
    assert!(finding(node, "audit files").unwrap()["found"].as_str().unwrap().contains(cause));
}

#[test]
fn files_that_cannot_be_written_are_a_finding_and_stop_changes_only_on_a_strict_node() {
    let (node, file) = configured("");
    node.until("it is changed", || set_quota(&node) == 200);
    let before = entries(&node, "/v1/audit?action=quota").len();
    let aside = node.folder.path().join("aside");
    std::fs::rename(folder(&node), &aside).unwrap();
    std::fs::write(folder(&node), "in the way").unwrap();
    assert_eq!(set_quota(&node), 200);
    node.until("doctor reports it", || finding(&node, "audit files").is_some());
    assert_eq!(set_quota(&node), 200);

    let applied = reload(&node, &file, "retention.audit-strict = 1").json();
    assert_eq!(applied["applied"], json!(["retention.audit-strict"]));
    refuses(&node, "cannot write its audit log");

    std::fs::remove_file(folder(&node)).unwrap();
    std::fs::rename(aside, folder(&node)).unwrap();
    node.until("the finding is gone", || finding(&node, "audit files").is_none());
    assert_eq!(set_quota(&node), 200);
    assert_eq!(entries(&node, "/v1/audit?action=quota").len(), before + 3);
}

#[test]
fn a_strict_node_keeps_full_files_and_refuses_changes_until_a_reload_makes_room() {
    let (mut node, file) = configured("[retention]\naudit-strict = 1\naudit-mib = 16");
    for _ in 0..2 {
        node.until("it is changed", || set_quota(&node) == 200);
    }
    // At its start a node cuts off the lines that are newer than its stored state, and produces them again.
    let stored = || metric(&node, r#"blixard_storage_write_seconds_count{store="state"}"#).unwrap_or(0.0);
    let before = stored();
    node.until("the state is stored", || set_quota(&node) == 200 && stored() >= before + 2.0);
    let text = node.get("/v1/audit").text();
    assert!(node.terminate());
    // Padding fills the first file, because 16 MiB of lines would take 40,000 requests.
    let (first, rest) = text.split_once('\n').unwrap();
    let [oldest, newest] = [1, 2].map(|seq| folder(&node).join(format!("{seq:020}.jsonl")));
    std::fs::remove_dir_all(folder(&node)).unwrap();
    std::fs::create_dir(folder(&node)).unwrap();
    std::fs::write(&oldest, format!("{}\n{first}\n", " ".repeat(16 << 20))).unwrap();
    std::fs::write(newest, rest).unwrap();
    node.start();
    node.until("doctor reports it", || finding(&node, "audit files").is_some());
    refuses(&node, "16 MiB (retention.audit-mib)");

    assert_eq!(reload(&node, &file, "[retention]\naudit-strict = 1\naudit-mib = 32").status, 200);
    node.until("it takes changes again", || set_quota(&node) == 200);
    assert!(oldest.exists());
    assert_eq!(reload(&node, &file, "retention.audit-mib = 16").status, 200);
    node.until("the oldest file is removed", || !oldest.exists());
}
