//! Outbound rules and permissions by port through the API, with a simulated agent.

use blixard_agent_api::HostPlan;
use blixard_tests::sim_agent::Manner;
use serde_json::{Value, json};

use crate::common::{Answer, Node, VMS, create, id};

const OUTBOUND: &str = "/v1/projects/default/outbound";

fn send(node: &Node, method: &str, path: &str, body: Value) -> Answer {
    node.ask(method, path, &[], body.to_string().as_bytes())
}

#[test]
fn rules_reach_the_plans_of_running_vms_and_forks_and_useless_ones_are_refused() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let set = send(&node, "PUT", OUTBOUND, json!({"rules": ["*.Example.COM.", "10.0.0.0/8"]}));
    assert_eq!(set.json(), json!({"rules": ["*.example.com", "10.0.0.0/8"]}));
    let run = |attachments: Value| {
        let mut body = create(1, "web");
        body["attachments"] = attachments;
        node.post(VMS, &body)
    };
    for (attachments, step) in [
        (json!({"outbound": ["example.org"]}), "outbound show"),
        (json!({"outbound": ["10.88.0.7"]}), "network allow"),
        (json!({"outbound": ["10.1.2.3/8"]}), "10.0.0.0/8"),
        (json!({"outbound": ["a.example.com"], "dns": ["192.0.2.53"]}), "leave out --dns"),
        (json!({"outbound": vec!["10.0.0.1"; 257]}), "at most 256"),
    ] {
        let refused = run(attachments);
        assert!(refused.status == 422 && refused.text().contains(step), "{}", refused.text());
    }
    assert_eq!(run(json!({"outbound": ["a.example.com", "10.88.0.1"]})).status, 201);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000")).json()["phase"], "running");

    assert_eq!(send(&node, "PUT", OUTBOUND, json!({"rules": []})).status, 200);
    assert!(agent.wait_for_plan(|plan| json!(plan.outbound) == json!({"default": []})).is_some());
    let own = json!(["a.example.com"]);
    let changed = send(
        &node,
        "PATCH",
        &format!("{VMS}/web"),
        json!({"attachments": {"outbound": own, "isolated": true}}),
    )
    .json();
    assert!(changed["project_outbound"] == json!([]) && changed["next_start"].is_null(), "{changed}");
    assert_eq!(node.post(&format!("{VMS}/web:fork"), &json!({"id": id(2)})).status, 201);
    let plan = agent.wait_for_plan(|plan| plan.vms.len() == 2).unwrap();
    assert!(
        plan.vms.iter().all(|vm| json!(vm.outbound) == own && vm.isolated && vm.start.0 == 1),
        "{plan:?}"
    );
}

#[test]
fn ports_are_added_and_removed_and_never_look_like_a_full_permission() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let networks = "/v1/projects/default/networks";
    assert_eq!(node.post(networks, &json!({"name": "web"})).status, 201);
    node.create(1, "db");
    let ask = |verb: &str, ports: &str| {
        let ports: Vec<&str> = ports.split_whitespace().collect();
        node.post(&format!("{networks}/default:{verb}"), &json!({"from": "web", "ports": ports}))
    };
    for (verb, ports, left) in [
        ("allow", "53/udp 8000-8100 5432/tcp", json!(["5432", "8000-8100", "53/udp"])),
        ("deny", "53 5432 8080", json!(["8000-8079", "8081-8100", "53/udp"])),
        ("allow", "8080 8001", json!(["8000-8100", "53/udp"])),
        ("deny", "1-65535 53/udp", Value::Null),
        ("allow", "80", json!(["80"])),
        ("deny", "", Value::Null),
        ("allow", "81", json!(["81"])),
    ] {
        let view = ask(verb, ports).json();
        assert_eq!((&view["allowed"], &view["allowed_ports"]["web"]), (&json!([]), &left), "{verb} {ports}");
    }
    let opens = |plan: &HostPlan| json!(plan.networks)[0]["allowed_ports"][0]["ports"][0]["first"] == 81;
    let plan = agent.wait_for_plan(opens).unwrap();
    assert!(plan.networks.len() == 2 && plan.networks[0].allowed.is_empty());
    assert_eq!(ask("allow", "0").status, 422);
    assert_eq!(node.delete(&format!("{networks}/web")).status, 200);
    assert!(node.get(&format!("{networks}/default")).json()["allowed_ports"].is_null());
    assert_eq!(node.post(networks, &json!({"name": "web"})).status, 201);
    assert_eq!(
        [ask("allow", "").status, ask("allow", "80").status, ask("deny", "80").status],
        [200, 409, 409]
    );
}

#[test]
fn a_fork_has_its_own_rules_from_its_first_plan_on() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mut parent = create(1, "web");
    parent["attachments"] = json!({"outbound": []});
    assert_eq!(node.post(VMS, &parent).status, 201);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000")).json()["phase"], "running");
    let fork = |body: Value| node.post(&format!("{VMS}/web:fork"), &body);

    let refused = fork(json!({"id": id(2), "outbound": {"rules": ["10.88.0.7"]}}));
    assert!(refused.status == 422 && refused.text().contains("outbound.rules"), "{}", refused.text());
    let apart = fork(json!({"id": id(2), "isolated": true, "waits_for_node": true})).json();
    assert_eq!(apart["spec"]["placement"]["on_node_loss"], "wait", "{apart}");
    assert_eq!(fork(json!({"id": id(3), "outbound": {"rules": ["a.test"]}})).status, 201);
    assert_eq!(fork(json!({"id": id(4), "outbound": {}})).status, 201);
    let plan = agent.wait_for_plan(|plan| plan.vms.len() == 4).unwrap();
    let found = Vec::from_iter(plan.vms.iter().map(|vm| (&vm.outbound, vm.isolated)));
    assert_eq!(json!(found), json!([[[], false], [[], true], [["a.test"], false], [null, false]]));
}
