//! The leader removes VMs with `spec.auto_remove`.

use blixard_agent_api::Phase;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::guest::WorkloadExit;
use serde_json::{Value, json};

use crate::common::port::token;
use crate::common::three::{leader_of, without_agents};
use crate::common::{Node, VMS, create, id};
use crate::rights::{put, with_vms};

pub fn temporary(number: u128, name: &str, delay_ms: u64) -> Value {
    let mut request = create(number, name);
    request["spec"]["auto_remove"] = json!({ "delay_ms": delay_ms });
    request
}

pub fn run(node: &Node, number: u128, name: &str, delay_ms: u64) {
    let created = node.post(VMS, &temporary(number, name, delay_ms));
    assert_eq!(created.status, 201, "{}", created.text());
    assert_eq!(node.get(&format!("{VMS}/{name}?wait=ready")).status, 200);
}

pub fn end(agent: &SimAgent, number: u128) {
    assert!(agent.happen(id(number).parse().unwrap(), |vm| {
        (vm.phase, vm.workload) = (Phase::Stopped, Some(WorkloadExit::Code(3)));
    }));
}

#[track_caller]
pub fn assert_goes(node: &Node, name: &str) {
    let answer = node.get(&format!("{VMS}/{name}?wait=gone&timeout_ms=25000"));
    assert_eq!(answer.status, 404, "{}", answer.text());
}

#[test]
fn a_vm_is_removed_after_its_end_or_a_stop_but_not_after_a_restart() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    for (number, name) in [(1, "ends"), (2, "stops"), (3, "restarts")] {
        run(&node, number, name, 1000);
    }
    node.create(4, "plain");
    for path in ["plain:stop", "restarts:restart", "stops:stop"] {
        assert_eq!(node.post(&format!("{VMS}/{path}"), &json!({})).status, 200);
    }
    end(&agent, 1);
    assert_goes(&node, "ends");
    assert_goes(&node, "stops");
    assert_eq!(node.get(&format!("{VMS}/restarts?wait=ready")).json()["start"], 2);
    assert_eq!(node.get(&format!("{VMS}/plain")).json()["desired"], "stopped");
    node.until("it is an event", || node.get("/v1/events").text().contains("--rm"));
}

#[test]
fn a_request_at_a_follower_holds_a_vm_and_a_new_leader_removes_it_when_the_client_has_left() {
    let mut nodes = without_agents();
    let mut leader = nodes.remove(leader_of(&nodes));
    let node = &nodes[0];
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    let own = format!("/v1/nodes/{}", node.name());
    node.until("its room is known", || node.get(&own).json()["room"].is_object());
    run(node, 1, "held", 3000);
    run(node, 2, "free", 4000);
    let client = node.open("GET", &format!("{VMS}/held?wait=gone&hold=true"), &[], 0);
    end(&agent, 1);
    end(&agent, 2);
    assert_eq!(node.get(&format!("{VMS}/free?wait=stopped")).status, 200);
    leader.kill();
    assert_goes(node, "free");
    let held = node.get(&format!("{VMS}/held")).json();
    assert!(held["desired"] == "running" && held["workload"]["code"] == 3, "{held}");
    drop(client);
    assert_goes(node, "held");
}

#[test]
fn a_restart_policy_a_job_and_a_wrong_delay_are_refused() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    run(&node, 1, "web", 1000);
    let restart = br#"{"spec":{"restart":{"when":"always"}}}"#;
    for answer in [
        node.ask("PATCH", &format!("{VMS}/web"), &[], restart),
        node.post("/v1/projects/default/jobs", &temporary(2, "job", 1000)),
        node.post(VMS, &temporary(3, "hasty", 0)),
    ] {
        assert_eq!(answer.status, 422, "{}", answer.text());
        assert!(answer.details()[0].0.starts_with("spec.auto_remove"), "{}", answer.text());
    }
}

#[test]
fn setting_the_field_and_holding_a_vm_need_the_right_to_delete_that_vm() {
    let (node, _agent, port) = with_vms();
    let policy = r#"forbid (principal, action == Action::"vm:delete", resource)
        when { resource.hasTag("env") && resource.getTag("env") == "prod" };"#;
    assert!(put(&node, "/v1/policies/prod", policy).status < 300);
    let ci = token(&node, "ci", &json!({}));
    let status = |method, path: &str, body: &str| {
        port.ask(&ci, method, &format!("/v1/projects/a/vms{path}"), body).status
    };
    let mut request = temporary(3, "new", 1000);
    request["spec"]["labels"] = json!({ "env": "prod" });
    let denied = port.ask(&ci, "POST", "/v1/projects/a/vms", &request.to_string());
    assert_eq!((denied.status, denied.details()), (403, vec![("spec.auto_remove".into(), "denied".into())]));
    assert_eq!(status("POST", "", &temporary(3, "new", 1000).to_string()), 201);
    assert_eq!(status("PATCH", "/db", r#"{"spec":{"auto_remove":{},"labels":null}}"#), 403);
    assert_eq!(status("PATCH", "/web", r#"{"spec":{"auto_remove":{}}}"#), 200);
    assert_eq!(status("GET", "/db?wait=ready&hold=true", ""), 403);
    assert_eq!(status("GET", "/web?wait=ready&hold=true", ""), 200);
}
