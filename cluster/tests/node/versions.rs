//! Typed fields of a VM, in both spellings.

use blixard_agent_api::{Phase, Run};
use blixard_tests::sim_agent::Manner;
use serde_json::{Value, json};

use crate::common::{Answer, Node, VMS, create};
use crate::jobs::JOBS;

fn body(number: u128, name: &str, spec: Value) -> Value {
    let mut body = create(number, name);
    blixard_api::update::merge(&mut body["spec"], spec);
    body
}

#[track_caller]
fn good(answer: Answer) -> Value {
    assert!(answer.status < 300, "{}", answer.text());
    answer.json()
}

fn run(node: &Node, number: u128, name: &str, spec: Value) -> Value {
    good(node.post(VMS, &body(number, name, spec)));
    good(node.get(&format!("{VMS}/{name}?wait=ready&timeout_ms=20000")))
}

#[track_caller]
fn patch(node: &Node, path: &str, spec: Value) -> Value {
    good(node.ask("PATCH", &format!("{VMS}/{path}"), &[], json!({"spec": spec}).to_string().as_bytes()))
}

fn typed() -> Value {
    json!({
        "stdio": "recorded", "cold": true, "cloud_init": {"user_data": "#!hush"},
        "restart": {"after_boot": true}, "stop_grace_ms": 70_000,
    })
}

#[test]
fn both_spellings_give_the_same_vm_and_a_new_command_line_keeps_the_options() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let old = json!({
        "cmdline": "blixard.streams=recorded blixard.cold", "env": {"cloud-init.user-data": "#!hush"},
        "restart": {"when": "on_failure", "limit": 0}, "stop_grace_ms": 70_000,
    });
    let spec = run(&node, 1, "old", old.clone())["spec"].take();
    assert_eq!(run(&node, 2, "new", typed())["spec"], spec);
    assert_eq!(run(&node, 3, "copy", spec.clone())["spec"], spec);
    assert_eq!((&spec["env"], &spec["cloud_init"]), (&old["env"], &typed()["cloud_init"]));
    assert!(agent.plan().vms.iter().all(|vm| old["cmdline"] == vm.cmdline));

    let changed = patch(&node, "new?restart=true", json!({"cmdline": "quiet", "command": ["init"]}));
    assert_eq!((&changed["spec"]["cold"], &changed["spec"]["stdio"]), (&json!(true), &json!("recorded")));
    let vm = agent.wait_for_plan(|plan| plan.vms[1].start.0 == 2).unwrap().vms[1].clone();
    assert_eq!(vm.cmdline, "quiet blixard.streams=recorded blixard.cold");
    assert_eq!(vm.workload.unwrap().env["cloud-init.user-data"], "#!hush");
    assert_eq!(vm.replace_grace_ms, Some(70_000));

    let less = json!({"cmdline": "blixard.streams=recorded", "env": {"cloud-init.user-data": null}});
    let spec = patch(&node, "old", less)["spec"].take();
    assert!(spec["cold"].is_null() && spec["cloud_init"].is_null(), "{spec}");
    for path in ["/v1/audit", "/v1/events"] {
        assert!(!node.get(path).text().contains("hush"), "{path}");
    }
}

#[test]
fn the_order_of_stored_words_is_no_reason_for_a_restart() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let before = run(&node, 1, "web", json!({"cmdline": "blixard.cold quiet blixard.streams=recorded"}));
    for same in [json!({}), json!({"cold": true, "cmdline": "quiet"}), before["spec"].clone()] {
        assert_eq!(patch(&node, "web", same)["generation"], 1);
    }
    let warm = patch(&node, "web", json!({"cold": false}));
    assert_eq!(warm["next_start"], json!(["spec.cmdline", "spec.cold"]));
    let back = patch(&node, "web", json!({"cold": true, "stop_grace_ms": 5}));
    assert_eq!((&back["spec"]["cmdline"], &back["next_start"]), (&before["spec"]["cmdline"], &Value::Null));
}

#[test]
fn a_vm_has_its_own_time_to_shut_down_unless_the_request_names_one() {
    // This agent stops nothing, so the plan keeps each time.
    let (node, agent) = Node::with_agent(Manner::Manual);
    let stops_within = |name: &str, grace_ms: u64| {
        let is_planned =
            || agent.plan().vms.iter().any(|vm| vm.name == name && vm.run == Run::Stopped { grace_ms });
        node.until(&format!("{name} has {grace_ms} ms"), is_planned);
    };
    let own = || json!({"stop_grace_ms": 70_000});
    for (number, name, spec, request, grace_ms) in [
        (1, "own", own(), json!({}), 70_000),
        (2, "named", own(), json!({"grace_ms": 10_000}), 10_000),
        (3, "usual", json!({}), json!({}), 10_000),
    ] {
        good(node.post(VMS, &body(number, name, spec)));
        good(node.post(&format!("{VMS}/{name}:stop"), &request));
        stops_within(name, grace_ms);
    }
    let mut job = body(4, "late", own());
    job["settings"] = json!({"overlap": "replace"});
    good(node.post(JOBS, &job));
    node.until("the run has a VM", || node.get(&format!("{VMS}/late-1")).status == 200);
    good(node.ask("POST", &format!("{JOBS}/late:run"), &[], b""));
    stops_within("late-1", 70_000);
}

#[test]
fn requests_with_unknown_or_wrong_values_are_refused() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    for (spec, field, code) in [
        (json!({"stdio": "unknown"}), "spec.stdio", "bad_format"),
        (json!({"cloud_init": {"later": 1}}), "spec.cloud_init.later", "unknown"),
        (json!({"cloud_init": {"user_data": "#".repeat(900_000)}}), "spec.cloud_init", "bad_format"),
        (json!({"stop_grace_ms": 86_400_001}), "spec.stop_grace_ms", "out_of_range"),
    ] {
        assert_eq!(node.post(VMS, &body(1, "web", spec)).details(), [(field.to_owned(), code.to_owned())]);
    }
}

#[test]
fn a_reason_has_a_code() {
    let (node, agent) = Node::with_agent(Manner::Manual);
    node.create(1, "web");
    let vm = agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap().vms[0].vm;
    assert!(agent.happen(vm, |report| {
        (report.phase, report.reason) = (Phase::Preparing, Some("it waits".into()));
        report.cause = Some(blixard_agent_api::report::ReasonKind::Queued);
    }));
    let has = |code: &str| node.until(code, || node.get(&format!("{VMS}/web")).json()["reason_code"] == code);
    has("queued");
    drop(agent);
    has("agent_unreachable");
}
