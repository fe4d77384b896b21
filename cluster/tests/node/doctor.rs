//! The checks of a host. Any node returns what another one has found on its host.

use blixard_agent_api::{Generation, HostPlan};
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::Value;

use crate::common::Node;
use crate::common::three::three;

#[test]
fn a_node_returns_the_checks_of_another_one_and_reports_if_it_does_not_respond() {
    let mut nodes = three();
    let of = |node: &Node| format!("/v1/nodes/{}/doctor", node.name());
    let checks = |answer: &Value| -> Vec<String> {
        answer.as_array().unwrap().iter().map(|f| f["check"].as_str().unwrap().to_owned()).collect()
    };
    let other = nodes[0].get(&of(&nodes[1])).json();
    assert!(checks(&other).contains(&"forwarding".into()), "{other}");
    assert_eq!(checks(&other), checks(&nodes[1].get("/v1/doctor").json()), "as it answers itself");
    nodes[2].kill();
    let lost = nodes[0].get(&of(&nodes[2])).json();
    assert_eq!((checks(&lost), &lost[0]["state"]), (vec!["node".to_owned()], &"bad".into()), "{lost}");
    assert!(lost[0]["found"].as_str().unwrap().contains(nodes[2].name()), "{lost}");
    assert_eq!(nodes[0].get("/v1/nodes/nobody/doctor").status, 404);
}

pub fn finding(node: &Node, check: &str) -> Option<Value> {
    let findings = node.get("/v1/doctor").json();
    findings.as_array().unwrap().iter().find(|finding| finding["check"] == check).cloned()
}

/// Waits for a finding of this check, which must have this state and these texts.
fn shows(node: &Node, check: &str, state: &str, found: &str, fix: &str) {
    node.until(check, || finding(node, check).is_some_and(|f| f["found"].as_str().unwrap().contains(found)));
    let shown = finding(node, check).unwrap();
    assert_eq!(shown["state"], state, "{shown}");
    assert!(shown["fix"].as_str().unwrap().contains(fix), "{shown}");
}

#[test]
fn the_problems_of_the_agent_are_shown_with_a_next_step_until_they_end() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    agent.set_problems(&["damaged content", "netd cannot be reached: connection refused", "no cgroups"]);
    shows(&node, "connection to netd", "bad", "connection refused", "systemctl start blixard-netd.socket");
    shows(
        &node,
        "problems of the agent",
        "warning",
        "damaged content; no cgroups",
        "journalctl -u blixard-agent",
    );
    agent.set_problems(&[]);
    for check in ["connection to netd", "problems of the agent"] {
        node.until("the finding is gone", || finding(&node, check).is_none());
    }
}

#[test]
fn an_agent_that_refuses_its_plan_is_bad_with_the_reason() {
    let node = Node::alone();
    let newer = HostPlan { generation: Generation(1 << 62), ..HostPlan::default() };
    let _agent = SimAgent::start_with(&node.agent_socket(), Manner::Prompt, 1, newer).unwrap();
    shows(
        &node,
        "plan of the agent",
        "bad",
        "an older plan than the stored one",
        "journalctl -u blixard-agent",
    );
}
