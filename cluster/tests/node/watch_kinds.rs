//! Watches of all kinds of resources, and watches that continue after a restart or at another node.

use std::collections::BTreeSet;
use std::io::BufRead;

use blixard_agent_api::KeptDisk;
use blixard_api::watch::{Event, Kind};
use blixard_tests::sim_agent::{Manner, Moves};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::changes::{full, has_backup_program, import_data, until_complete};
use crate::common::port::{Port, token};
use crate::common::three::{founder_with_agent, leader_of, without_agents};
use crate::common::{Node, VMS, create, id, image, kernel, read_chunk, read_head};
use crate::moves::{second, until_movable};
use crate::volumes::kept_disk;

/// Opens a watch on the node's socket.
fn watch(node: &Node, query: &str) -> impl BufRead + use<> {
    let mut reader = std::io::BufReader::new(node.open("GET", &format!("/v1/watch?{query}"), &[], 0));
    assert_eq!(read_head(&mut reader).0, 200, "{query}");
    reader
}

/// The events as `KIND NAME`, or `gone KIND NAME`, up to and including `last`. Each chunk has one event.
pub fn until(watch: &mut impl BufRead, last: &str) -> Vec<String> {
    let mut seen: Vec<String> = Vec::new();
    let mut beats = 0;
    while seen.last().is_none_or(|event| event != last) {
        let line = read_chunk(watch).unwrap();
        serde_json::from_slice::<Event>(&line).unwrap();
        let event: Value = serde_json::from_slice(&line).unwrap();
        let Some((kind, what)) = event["change"].as_object().and_then(|change| change.iter().next()) else {
            beats += 1;
            assert!(beats < 3, "{last:?} does not come: {seen:#?}");
            continue;
        };
        let name = what["name"].as_str().or(what["project"].as_str());
        let words = [Some(kind.as_str()), what["kind"].as_str(), name];
        seen.push(words.into_iter().flatten().collect::<Vec<_>>().join(" "));
    }
    seen
}

fn change(node: &Node, method: &str, path: &str, body: &[u8]) -> Value {
    let answer = node.ask(method, path, &[], body);
    assert!(answer.status < 300, "{method} {path}: {}", answer.text());
    answer.json()
}

/// Creates and removes one resource of each kind, those of a project in `project`. Returns the events.
fn one_of_each(node: &Node, project: &str, number: u128) -> Vec<String> {
    let at = |rest: &str| format!("/v1/projects/{project}/{rest}");
    let text = |body: Value| body.to_string().into_bytes();
    let mut job = create(number, "x");
    job["spec"]["network"] = json!("none");
    job["settings"] = json!({"schedule": "0 0 1 1 *"});
    let mut events = Vec::new();
    for (kind, method, path, body, own) in [
        ("volume", "POST", at("volumes"), text(json!({"id": id(number + 1), "name": "x"})), at("volumes/x")),
        ("network", "POST", at("networks"), text(json!({"name": "x"})), at("networks/x")),
        ("job", "POST", at("jobs"), text(job), at("jobs/x")),
        ("secret", "PUT", at("secrets/x"), b"hush".to_vec(), at("secrets/x")),
        ("application", "PUT", at("applications/x"), text(json!({"content": "a"})), at("applications/x")),
        ("policy", "PUT", at("policies/x"), text(json!({"text": FORBID})), at("policies/x")),
        ("image", "POST", "/v1/images?name=x".into(), image(), "/v1/images/x".into()),
        ("kernel", "POST", "/v1/kernels?name=x".into(), kernel(), "/v1/kernels/x".into()),
        (
            "token",
            "POST",
            "/v1/tokens".into(),
            text(json!({"name": "x", "allow_unlimited": true})),
            "/v1/tokens/x".into(),
        ),
    ] {
        change(node, method, &path, &body);
        events.push(format!("{kind} x"));
        if kind == "network" {
            let service = json!({"name": "x", "spec": {"network": "x", "selector": {"a": "b"}}});
            change(node, "POST", &at("services"), &text(service));
            change(node, "DELETE", &at("services/x"), b"");
            events.extend(["service x", "gone service x"].map(String::from));
        }
        change(node, "DELETE", &own, b"");
        events.push(format!("gone {kind} x"));
    }
    let join = change(node, "POST", "/v1/join-tokens", b"")["name"].as_str().unwrap().to_owned();
    change(node, "DELETE", &format!("/v1/join-tokens/{join}"), b"");
    let limit = text(json!({"percent": number, "within_ms": 1000}));
    change(node, "POST", "/v1/cluster:limit-down", &limit);
    change(node, "PUT", "/v1/nodes/one/policy", &text(json!({ "cost": number })));
    change(node, "PUT", &at("quota"), br#"{"vms": 9}"#);
    change(node, "PUT", &at("quota"), b"{}");
    events.extend([format!("join_token {join}"), format!("gone join_token {join}")]);
    events.extend(["cluster".to_owned(), "node one".to_owned()]);
    events.extend([format!("quota {project}"), format!("gone quota {project}")]);
    events
}

/// The kinds whose events have no view. `usage.rs` has the test of anomalies.
const NAMED: [Kind; 8] = [
    Kind::BackupTarget,
    Kind::Backup,
    Kind::BackupRestore,
    Kind::Schedule,
    Kind::Move,
    Kind::Rollout,
    Kind::KeptDisk,
    Kind::Anomaly,
];

const FORBID: &str = r#"forbid (principal == Token::"nobody", action, resource);"#;

/// A node also reports about itself at any time.
fn without_nodes(mut events: Vec<String>) -> Vec<String> {
    events.retain(|event| event != "node one" && !event.ends_with(" anomaly one"));
    events
}

#[test]
fn a_watch_reports_the_kinds_that_it_asks_for_and_only_vms_by_default() {
    let (node, _agent) = founder_with_agent();
    let after = node.get(VMS).revision();
    let expected = one_of_each(&node, "a", 10);
    node.create(1, "web");
    let all = until(&mut watch(&node, &format!("after={after}&kinds=all")), "vm web");
    for kind in Kind::ALL.into_iter().filter(|kind| !NAMED.contains(kind)) {
        assert!(all.iter().any(|event| event.split(' ').next() == Some(kind.name())), "{kind:?}: {all:#?}");
    }
    assert_eq!(without_nodes(all), without_nodes([expected, vec!["vm web".into()]].concat()));
    let some = until(&mut watch(&node, &format!("after={after}&kinds=secret,vm")), "vm web");
    assert_eq!(some, ["secret x", "gone secret x", "vm web"]);
    assert_eq!(until(&mut watch(&node, &format!("after={after}")), "vm web"), ["vm web"]);
    assert_eq!(node.get("/v1/watch?kinds=vms").status, 422);

    // The VM has taken an address, which watchers of the network need not know.
    change(&node, "POST", "/v1/projects/default/networks", br#"{"name": "last"}"#);
    let networks = until(&mut watch(&node, &format!("after={after}&kinds=network")), "network last");
    assert_eq!(networks, ["network x", "gone network x", "network last"]);
}

#[test]
fn a_watch_has_only_what_its_caller_may_read() {
    let (node, _agent) = founder_with_agent();
    let viewer = token(&node, "viewer", &json!({"role": "viewer"}));
    let tenant = token(&node, "tenant", &json!({"role": "admin", "projects": ["a"]}));
    let after = node.get(VMS).revision();
    let (of_b, of_a) = (one_of_each(&node, "b", 10), one_of_each(&node, "a", 20));
    let port = Port::of(&node);
    let seen = |token: &str| {
        let (status, mut watch) = port.stream(token, "GET", &format!("/v1/watch?after={after}&kinds=all"));
        assert_eq!(status, 200);
        until(&mut watch, "gone quota a")
    };
    let without = |events: &[String], words: &[&str]| -> Vec<String> {
        events.iter().filter(|event| !words.iter().any(|word| event.contains(*word))).cloned().collect()
    };
    let both = [of_b, of_a.clone()].concat();
    assert_eq!(without_nodes(seen(&viewer)), without(&both, &["node", "policy", "token"]));
    let public = ["image x", "gone image x", "kernel x", "gone kernel x"].map(String::from).to_vec();
    assert_eq!(seen(&tenant), [public, without(&of_a, &["node", "cluster", "token"])].concat());
}

#[test]
fn a_watch_names_backups_schedules_moves_rollouts_and_kept_disks_to_those_who_may_read_them() {
    if !has_backup_program() {
        return;
    }
    let ((node, agent), folder) = (founder_with_agent(), tempfile::tempdir().unwrap());
    let tenant = token(&node, "tenant", &json!({"role": "admin", "projects": ["other"]}));
    let viewer = token(&node, "viewer", &json!({"role": "viewer", "projects": ["default"]}));
    let after = node.get(VMS).revision();
    let send = |method: &str, path: &str, body: Value| {
        change(&node, method, &full(path), body.to_string().as_bytes());
    };
    import_data(&node, &agent);
    send("PUT", "/v1/backup-targets/nas", json!({"place": {"folder": folder.path()}}));
    send("POST", "P/backups", json!({"id": id(2), "subject": {"kind": "volume", "name": "data"}}));
    until_complete(&node, &format!("P/backups/{}", id(2)));
    send("POST", "P/backup-restores", json!({"id": id(3), "backup": id(2), "copy_as": "copy"}));
    let spec = json!({"kind": "snapshot", "subject": {"kind": "project"}, "cron": "0 0 1 1 *"});
    send("POST", "P/schedules", json!({"name": "yearly", "spec": spec}));
    change(&node, "DELETE", &full("P/schedules/yearly"), b"");
    let application = json!({"name": "shop", "services": [], "volumes": [{"name": "more"}]});
    send("POST", "P/applications/shop:rollout", json!({"goal": "apply", "application": application}));
    agent.offer_moves(Moves::Stuck);
    node.create(4, "web");
    let (_two, _other) = second(&node, Moves::Stuck);
    // A VM can move before the mesh forms, but not while only its own node has joined it.
    let is_in_mesh = |at: usize| node.get("/v1/cluster/mesh").json()["nodes"][at]["in_mesh"] == true;
    node.until("both are in the mesh", || is_in_mesh(0) && is_in_mesh(1));
    until_movable(&node, "web");
    send("POST", "P/vms/web:migrate", json!({"id": id(5)}));
    agent.keep(KeptDisk { project: "default".into(), ..kept_disk(6, 7) });
    let (port, kinds) = (Port::of(&node), NAMED.map(Kind::name).join(","));
    let seen = |token: &str, last: &str| {
        let (status, mut watch) =
            port.stream(token, "GET", &format!("/v1/watch?after={after}&kinds={kinds}"));
        assert_eq!(status, 200);
        until(&mut watch, last).into_iter().collect::<BTreeSet<_>>()
    };
    let expected = [
        "updated backup_target nas".to_owned(),
        format!("updated backup {}", id(2)),
        format!("updated backup_restore {}", id(3)),
        "updated schedule yearly".into(),
        "gone schedule yearly".into(),
        "updated rollout shop".into(),
        format!("updated move {}", id(5)),
        format!("updated kept_disk {}", id(6)),
    ];
    assert_eq!(seen(&viewer, &expected[7]), expected.clone().into());
    send("POST", "/v1/projects/other/schedules", json!({"name": "last", "spec": spec}));
    let last = "updated schedule last".to_owned();
    assert_eq!(seen(&tenant, &last), [expected[0].clone(), last].into());
}

#[test]
fn a_watch_continues_after_a_crash_and_after_a_restart() {
    let (mut node, _agent) = Node::with_agent(Manner::Manual);
    let after = node.get(VMS).revision();
    node.create(1, "web");
    let mut expected = vec!["vm web".to_owned()];
    for round in 0..2 {
        // Enough for a snapshot: the entries up to it are not applied again.
        for number in 0..60 {
            let project = format!("p{round}-{number}");
            change(&node, "PUT", &format!("/v1/projects/{project}/quota"), br#"{"vms": 9}"#);
            expected.push(format!("quota {project}"));
        }
        let uncut = "blixard_raft{what=\"snapshot\"} 0\n";
        node.until("there is a snapshot", || !node.get("/metrics").text().contains(uncut));
        if round == 0 {
            node.kill();
        } else {
            assert!(node.terminate());
        }
        node.start();
        let mut watch = watch(&node, &format!("after={after}&kinds=vm,quota"));
        let mut seen = until(&mut watch, expected.last().unwrap());
        // The agent's reports change the VM again.
        let others = seen.split_off(1);
        seen.extend(others.into_iter().filter(|event| event != "vm web"));
        assert_eq!(seen, expected);
    }
}

#[test]
fn a_watch_continues_at_a_node_that_is_behind() {
    let nodes = without_agents();
    let leader = &nodes[leader_of(&nodes)];
    let behind = nodes.iter().find(|node| node.name() != leader.name()).unwrap();
    let set = |project: &str| {
        let answer = leader.ask("PUT", &format!("/v1/projects/{project}/quota"), &[], br#"{"vms": 9}"#);
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.revision()
    };
    behind.signal(Signal::SIGSTOP);
    let after = set("a");
    // The request waits in the socket, so the node reads it before it has applied the change.
    let request = behind.open("GET", &format!("/v1/watch?after={after}&kinds=quota"), &[], 0);
    set("b");
    behind.signal(Signal::SIGCONT);
    let mut watch = std::io::BufReader::new(request);
    assert_eq!(read_head(&mut watch).0, 200);
    assert_eq!(until(&mut watch, "quota b"), ["quota b"]);
}
