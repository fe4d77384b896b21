//! The time to live of VMs, and their annotations.

use std::time::{Duration, Instant, SystemTime};

use blixard_tests::sim_agent::{Manner, Moves, SimAgent};
use serde_json::{Value, json};

use crate::auto_remove::assert_goes;
use crate::common::port::token;
use crate::common::three::{leader_of, without_agents};
use crate::common::{Answer, Node, VMS, create, id};
use crate::moves::{Cli, expect};
use crate::rights::{put, with_vms};

fn expiring(number: u128, name: &str, ttl_ms: u64, action: &str) -> Value {
    let mut request = create(number, name);
    request["spec"]["expiry"] = json!({ "ttl_ms": ttl_ms, "action": action });
    request
}

pub fn run(node: &Node, number: u128, name: &str, ttl_ms: u64, action: &str) {
    expect(&node.post(VMS, &expiring(number, name, ttl_ms, action)), 201, "expires_at_ms");
}

fn ask(node: &Node, path: &str, body: &Value) -> Answer {
    node.post(&format!("{VMS}/{path}"), body)
}

fn vm(node: &Node, path: &str) -> Value {
    node.get(&format!("{VMS}/{path}")).json()
}

/// The seconds until a VM expires, rounded up to tens.
fn left(vm: &Value) -> Option<u64> {
    let now_ms = u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    Some(vm["expires_at_ms"].as_u64()?.saturating_sub(now_ms).div_ceil(10_000) * 10)
}

#[test]
fn a_vm_is_removed_when_its_time_has_ended_unless_it_was_renewed() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    run(&node, 1, "renewed", 3000, "remove");
    run(&node, 2, "cleared", 3000, "remove");
    assert_eq!(left(&ask(&node, "renewed:renew", &json!({"ttl_ms": 600_000})).json()), Some(600));
    assert_eq!(left(&ask(&node, "cleared:renew", &json!({"ttl_ms": 0})).json()), None);
    run(&node, 3, "runs", 3000, "remove");
    assert_eq!(
        node.post(&format!("{VMS}?stopped=true"), &expiring(4, "created", 3000, "remove")).status,
        201
    );
    assert_goes(&node, "runs");
    assert_goes(&node, "created");
    node.until("it is an event", || node.get("/v1/events").text().contains("its time to live has ended"));
    assert_eq!(["renewed", "cleared"].map(|name| vm(&node, name)["desired"].clone()), ["running"; 2]);

    let extend =
        |name, ttl_ms: u64| left(&ask(&node, name, &json!({"ttl_ms": ttl_ms, "extend_only": true})).json());
    assert_eq!([extend("renewed:renew", 1000), extend("renewed:renew", 900_000)], [Some(600), Some(900)]);
    assert_eq!(extend("cleared:renew", 1000), None);
    let (before, after) = (vm(&node, "renewed"), ask(&node, "renewed:renew", &json!({})).json());
    assert!(after["expires_at_ms"].as_u64() >= before["expires_at_ms"].as_u64());
    assert_eq!((&after["generation"], &after["next_start"]), (&before["generation"], &Value::Null));
}

#[test]
fn a_suspended_vm_does_not_expire_and_gets_its_whole_time_when_it_is_resumed() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    agent.offer_moves(Moves::Empty);
    run(&node, 1, "sandbox", 1000, "suspend");
    let suspended = vm(&node, "sandbox?wait=suspended&timeout_ms=25000");
    assert_eq!((&suspended["inactive"], left(&suspended)), (&json!("suspended"), None));
    expect(&node.get("/v1/events"), 200, "it is suspended");
    let renewed = ask(&node, "sandbox:renew", &json!({"ttl_ms": 1000, "action": "remove"})).json();
    assert_eq!(left(&renewed), None);
    run(&node, 2, "later", 2000, "remove");
    assert_goes(&node, "later");
    expect(&ask(&node, "sandbox:renew", &json!({"ttl_ms": 300_000})), 200, "suspended");
    agent.set_manner(Manner::Manual);
    let waiting = node.ask("POST", &format!("{VMS}/sandbox:resume"), &[], b"").json();
    assert_eq!(left(&waiting), None, "its host has not resumed it yet");
    assert!(agent.happen(id(1).parse().unwrap(), |report| report.phase = blixard_agent_api::Phase::Running));
    assert_eq!(left(&vm(&node, "sandbox?wait=running&timeout_ms=25000")), Some(300));
}

#[test]
fn a_fork_has_its_own_expiry_and_annotations_need_no_restart_and_stay_out_of_the_plan() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mut request = expiring(1, "parent", 600_000, "remove");
    let text = format!("\0\n{}", "ä".repeat(32_000));
    request["spec"]["annotations"] = json!({ "owner": "first", "text": text });
    assert_eq!(node.post(VMS, &request).status, 201);
    let before = vm(&node, "parent?wait=ready");
    let patch = br#"{"spec":{"annotations":{"owner":"second"}}}"#;
    let changed = node.ask("PATCH", &format!("{VMS}/parent?restart=true"), &[], patch).json();
    assert_eq!(changed["spec"]["annotations"], json!({ "owner": "second", "text": text }));
    assert_eq!((&changed["start"], &changed["expires_at_ms"]), (&json!(1), &before["expires_at_ms"]));
    assert!(!format!("{:?}", agent.plan()).contains("ääää"));

    let plain = ask(&node, "parent:fork", &json!({"id": id(2)})).json();
    assert_eq!((left(&plain), &plain["spec"]["annotations"]), (None, &changed["spec"]["annotations"]));
    let mut own = json!({"id": id(3), "expiry": {"ttl_ms": 60_000}, "annotations": {"a": "b"}});
    let fork = ask(&node, "parent:fork", &own).json();
    assert_eq!((left(&fork), &fork["spec"]["annotations"]), (Some(60), &own["annotations"]));
    (own["id"], own["name"], own["suspended"]) = (json!(id(4)), json!("saved"), json!(true));
    assert_eq!(left(&ask(&node, "parent:fork", &own).json()), None);
    assert_eq!(left(&ask(&node, "saved:start", &json!({})).json()), Some(60));
}

#[test]
fn wrong_times_jobs_and_too_large_annotations_are_refused() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "web");
    let mut large = create(2, "large");
    large["spec"]["annotations"] = json!({ "a": "x".repeat(64 << 10) });
    for (answer, field) in [
        (node.post(VMS, &large), "spec.annotations"),
        (node.post(VMS, &expiring(2, "hasty", 999, "remove")), "spec.expiry.ttl_ms"),
        (node.post(VMS, &expiring(2, "odd", 1000, "burn")), "spec.expiry"),
        (node.post("/v1/projects/default/jobs", &expiring(2, "job", 1000, "remove")), "spec.expiry"),
        (ask(&node, "web:renew", &json!({})), "ttl_ms"),
        (ask(&node, "web:renew", &json!({"ttl_ms": u64::MAX})), "ttl_ms"),
        (ask(&node, "web:fork", &json!({"id": id(2), "expiry": {"ttl_ms": 0}})), "expiry.ttl_ms"),
        (ask(&node, "web:fork", &json!({"id": id(2), "annotations": {"": ""}})), "annotations"),
    ] {
        assert!(answer.status == 422 && answer.details()[0].0.starts_with(field), "{}", answer.text());
    }
}

#[test]
fn a_user_renews_vms_but_needs_the_right_to_delete_one_to_make_it_expire_sooner() {
    let (node, _agent, port) = with_vms();
    let policy = r#"forbid (principal, action == Action::"vm:delete", resource)
        when { resource.hasTag("env") && resource.getTag("env") == "prod" };"#;
    assert!(put(&node, "/v1/policies/prod", policy).status < 300);
    let user = token(&node, "ci", &json!({"role": "user", "projects": ["a"]}));
    let status = |method, path: &str, body: &str| {
        port.ask(&user, method, &format!("/v1/projects/a/vms{path}"), body).status
    };
    assert_eq!(status("POST", "/web:renew", r#"{"ttl_ms":60000}"#), 200);
    assert_eq!(status("POST", "/db:renew", r#"{"ttl_ms":60000}"#), 403);
    assert_eq!(status("PATCH", "/db", r#"{"spec":{"expiry":{"ttl_ms":60000},"labels":null}}"#), 403);
    assert_eq!(node.post("/v1/projects/a/vms/db:renew", &json!({"ttl_ms": 60_000})).status, 200);
    assert_eq!(status("POST", "/db:renew", ""), 200);
    assert_eq!(status("POST", "/db:renew", r#"{"ttl_ms":59000}"#), 403);
    for _ in 0..20 {
        let suspends = json!({"ttl_ms": 600_000, "action": "suspend"});
        assert_eq!(node.post("/v1/projects/a/vms/db:renew", &suspends).status, 200);
        std::thread::scope(|scope| {
            for body in [r#"{"ttl_ms":0}"#, r#"{"ttl_ms":600000}"#] {
                scope.spawn(move || status("POST", "/db:renew", body));
            }
        });
        assert_ne!(node.get("/v1/projects/a/vms/db").json()["spec"]["expiry"]["action"], "remove");
    }
}

#[test]
fn a_fork_with_its_own_outbound_rules_needs_the_right_to_update_it() {
    let (node, _agent, port) = with_vms();
    let policy = r#"forbid (principal, action == Action::"vm:update", resource);"#;
    assert!(put(&node, "/v1/policies/fixed", policy).status < 300);
    assert_eq!(node.get("/v1/projects/a/vms/web?wait=ready&timeout_ms=20000").json()["phase"], "running");
    let user = token(&node, "ci", &json!({"role": "user", "projects": ["a"]}));
    let status =
        |body: Value| port.ask(&user, "POST", "/v1/projects/a/vms/web:fork", &body.to_string()).status;
    assert_eq!(status(json!({"id": id(77), "outbound": {}})), 403);
    assert_eq!(status(json!({"id": id(77), "isolated": true})), 201);
}

#[test]
fn clients_can_renew_after_a_time_without_a_majority() {
    let mut nodes = without_agents();
    let leader = nodes.remove(leader_of(&nodes));
    let _agent = SimAgent::start(&leader.agent_socket(), Manner::Prompt).unwrap();
    let own = format!("/v1/nodes/{}", leader.name());
    leader.until("its room is known", || leader.get(&own).json()["room"].is_object());
    run(&leader, 1, "renewed", 5000, "remove");
    run(&leader, 2, "left", 5000, "remove");
    nodes.iter_mut().for_each(Node::kill);
    std::thread::sleep(Duration::from_secs(7));
    nodes.iter_mut().for_each(Node::start);
    let path = format!("{VMS}/renewed?linearizable=true");
    leader.until("it has a majority", || leader.get(&path).status != 503);
    // The leader has had two rounds by then.
    std::thread::sleep(Duration::from_secs(1));
    expect(&ask(&leader, "renewed:renew", &json!({"ttl_ms": 600_000})), 200, "expires_at_ms");
    assert_goes(&leader, "left");
    assert_eq!(vm(&leader, "renewed")["desired"], "running");
}

#[test]
fn a_thousand_vms_expire_and_leave_nothing() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let begin = Instant::now();
    for number in 1..=1000 {
        let mut request = expiring(number, &format!("v{number}"), 1000, "remove");
        (request["spec"]["memory_mib"], request["spec"]["disk_mib"]) = (json!(32), json!(16));
        node.until("it has room", || node.post(VMS, &request).status == 201);
    }
    let created = begin.elapsed();
    node.until("all are gone", || node.get(VMS).json()["items"] == json!([]));
    assert!(agent.wait_for_plan(|plan| plan.vms.is_empty() && plan.removed.is_empty()).is_some());
    assert!(begin.elapsed() - created < Duration::from_secs(10), "{created:?} {:?}", begin.elapsed());
}

#[test]
fn the_command_line_sets_shows_renews_and_clears_an_expiry() {
    if !Cli::is_built() {
        return;
    }
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let cli = Cli(&node);
    cli.run("run -d --name web --ttl 10m --annotation a=b=c --annotation bare --pull never img", 0);
    let first = vm(&node, "web");
    assert_eq!((left(&first), &first["spec"]["annotations"]), (Some(600), &json!({"a": "b=c", "bare": ""})));
    cli.says("ps -o wide", 0, "in 9m");
    cli.run("update web --ttl 10m --annotation bare-", 0);
    let second = vm(&node, "web");
    assert!(second["expires_at_ms"].as_u64() > first["expires_at_ms"].as_u64());
    assert_eq!(second["spec"]["annotations"], json!({"a": "b=c"}));
    cli.run("fork web child --ttl 1h --on-expiry suspend --annotation d=e", 0);
    cli.says("ps -o wide", 0, "in 59m (suspend)");
    assert_eq!(vm(&node, "child")["spec"]["annotations"], json!({"a": "b=c", "d": "e"}));
    cli.run("update web --ttl never", 0);
    assert_eq!(left(&vm(&node, "web")), None);
    cli.says("update web --on-expiry suspend", 2, "--ttl 10m");
    cli.run("create --name brief --ttl 1s --pull never img", 0);
    assert_goes(&node, "brief");
    cli.says("events --filter event=expired", 0, "brief");
}
