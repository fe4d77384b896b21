//! Address pools and further subnets through the API, with simulated agents.

use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

use crate::changes::full;
use crate::common::port::{Port, token};
use crate::common::three::{founder_with_agent, join_token, joined};
use crate::common::{Answer, Node, VMS, create, read_chunk};

const ADDRESSES: &str = "/v1/projects/default/addresses";

fn put_pool(node: &Node, name: &str, spec: &Value) -> Answer {
    node.ask("PUT", &format!("/v1/address-pools/{name}"), &[], spec.to_string().as_bytes())
}

fn until_active_on(node: &Node, holder: &str) {
    node.until("the address works", || {
        let address = node.get(ADDRESSES).json()["items"][0].take();
        address["state"] == "active" && address["node"] == holder
    });
}

#[test]
fn a_vm_keeps_its_address_under_a_new_name_and_wrong_requests_name_the_next_step() {
    let (node, _agent) = founder_with_agent();
    node.create(1, "a");
    node.create(2, "b");
    assert_eq!(
        put_pool(&node, "lan", &json!({"ranges": ["x", "::1"], "projects": ["A"]})).details().len(),
        3
    );
    assert_eq!(put_pool(&node, "lan", &json!({"ranges": ["10.88.0.9"]})).status, 409);
    put_pool(
        &node,
        "lan",
        &json!({"ranges": ["203.0.113.9", "2001:db8::9"], "projects": ["default", "shop"]}),
    );
    put_pool(&node, "own", &json!({"ranges": ["203.0.113.10"], "projects": ["shop"]}));
    for (body, status, text) in [
        (json!({"vm": "a"}), 200, "203.0.113.9"),
        (json!({"vm": "b", "ipv6": true}), 200, "2001:db8::9"),
        (json!({"vm": "b"}), 507, "address-pool update"),
        (json!({"vm": "b", "address": "203.0.113.9"}), 409, "address move"),
        (json!({"vm": "b", "address": "203.0.113.10"}), 422, "address-pool ls"),
        (json!({"service": "none"}), 404, "service ls"),
        (json!({}), 422, "either"),
    ] {
        let answer = node.post(ADDRESSES, &body);
        assert!(answer.status == status && answer.text().contains(text), "{body}: {}", answer.text());
    }
    until_active_on(&node, "one");
    assert_eq!(node.ask("PATCH", &full("P/vms/a"), &[], br#"{"name": "c"}"#).status, 200);
    assert_eq!(node.get(ADDRESSES).json()["items"][0]["vm"], "c");
    assert_eq!(node.delete(&full("P/addresses/2001:db8::9")).status, 200);

    let viewer = token(&node, "viewer", &json!({"role": "viewer", "projects": ["default"]}));
    let seen = Port::of(&node).ask(&viewer, "GET", "/v1/address-pools", "");
    assert!(seen.json()["items"][0]["free"] == 1 && !seen.text().contains("shop"), "{}", seen.text());
    assert_eq!(Port::of(&node).ask(&viewer, "GET", "/v1/address-pools/own", "").status, 404);
}

#[test]
fn the_address_of_a_service_leaves_a_drained_node_and_returns_when_the_other_dies() {
    let (one, _agent) = founder_with_agent();
    put_pool(&one, "lan", &json!({"ranges": ["203.0.113.9"]}));
    one.post(&full("P/services"), &json!({"name": "web", "spec": {"selector": {"app": "web"}}}));
    assert_eq!(one.post(ADDRESSES, &json!({"service": "web"})).status, 200);
    until_active_on(&one, "one");
    let mut two = joined("two", &join_token(&one));
    let _second = SimAgent::start(&two.agent_socket(), Manner::Prompt).unwrap();
    assert_eq!(one.post("/v1/nodes/one:drain", &json!({})).status, 200);
    until_active_on(&one, "two");
    two.kill();
    until_active_on(&one, "one");
}

#[test]
fn a_full_network_takes_a_further_subnet_unless_the_user_chose_its_addresses() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let run = |number, network: &str| {
        let mut body = create(number, &format!("v{number}"));
        body["spec"]["network"] = json!(network);
        node.post(VMS, &body)
    };
    for (name, subnet) in [("free", "/30"), ("fixed", "203.0.113.0/30")] {
        assert_eq!(node.post(&full("P/networks"), &json!({"name": name, "subnet": subnet})).status, 201);
    }
    assert_eq!(
        [run(1, "free"), run(2, "free"), run(3, "free"), run(4, "fixed")].map(|it| it.status),
        [201; 4]
    );
    agent.wait_for_plan(|plan| plan.networks.iter().any(|network| network.subnets.len() == 4)).unwrap();
    let refused = run(5, "fixed");
    assert!(refused.status == 507 && refused.text().contains("add-subnet fixed"), "{}", refused.text());
    let add = |subnet: &str| node.post(&full("P/networks/fixed:add-subnet"), &json!({"subnet": subnet}));
    assert_eq!([add("10.88.1.0/24").status, add("fd00::/64").status], [409, 422]);
    let subnets = add("203.0.113.8/29").json()["subnets"].take();
    assert_eq!([&subnets[0], &subnets[2]], ["203.0.113.0/30", "203.0.113.8/29"]);
    assert_eq!(run(5, "fixed").json()["addresses"][0], "203.0.113.10");
}

/// An operator that may not take an action on VMs with the label `app=db`.
fn operator_without(node: &Node, action: &str) -> (Port, String) {
    let is_db = r#"resource.hasTag("app") && resource.getTag("app") == "db""#;
    let text = format!("forbid (principal, action == Action::{action:?}, resource) when {{ {is_db} }};");
    let policy = json!({ "text": text }).to_string();
    assert_eq!(node.ask("PUT", &full("P/policies/p"), &[], policy.as_bytes()).status, 200);
    (Port::of(node), token(node, "ci", &json!({"role": "operator", "projects": ["default"]})))
}

#[test]
fn a_service_is_published_only_if_the_caller_may_change_each_vm_that_it_could_select() {
    let (node, _agent) = founder_with_agent();
    put_pool(&node, "lan", &json!({"ranges": ["203.0.113.9"]}));
    let (port, secret) = operator_without(&node, "vm:update");
    let (open, ports) = (json!({"tier": "back"}), json!([{"host": 18080, "vm": 80}]));
    for (method, path, body, status) in [
        (
            "POST",
            "P/services",
            json!({"name": "s", "spec": {"selector": {"app": "db"}, "ports": ports}}),
            403,
        ),
        ("POST", "P/services", json!({"name": "s", "spec": {"selector": open, "ports": ports}}), 403),
        ("POST", "P/services", json!({"name": "s", "spec": {"selector": open}}), 201),
        ("POST", "P/addresses", json!({"service": "s"}), 403),
        ("PATCH", "P/services/s", json!({ "ports": ports }), 403),
        ("PATCH", "P/services/s", json!({"selector": {"tier": "back", "app": "web"}, "ports": ports}), 200),
        ("PATCH", "P/services/s", json!({ "selector": open }), 403),
    ] {
        let answer = port.ask(&secret, method, &full(path), &body.to_string());
        assert_eq!(answer.status, status, "{method} {path} {body}: {}", answer.text());
    }
    let mut db = create(1, "db");
    db["spec"]["labels"] = json!({"app": "db"});
    assert_eq!(node.post(VMS, &db).status, 201);
    let handover = json!({"ports": [], "vm_ports": {"db": ports}}).to_string();
    assert_eq!(port.ask(&secret, "PATCH", &full("P/services/s"), &handover).status, 403);
}

#[test]
fn services_and_addresses_show_only_the_vms_that_the_caller_may_read() {
    let (node, _agent) = founder_with_agent();
    put_pool(&node, "lan", &json!({"ranges": ["203.0.113.8/31"]}));
    for (number, name, app) in [(1, "hidden", "db"), (2, "visible", "web")] {
        let mut vm = create(number, name);
        vm["spec"]["labels"] = json!({"app": app, "tier": "back"});
        assert_eq!(
            (node.post(VMS, &vm).status, node.post(ADDRESSES, &json!({"vm": name})).status),
            (201, 200)
        );
    }
    let (port, secret) = operator_without(&node, "vm:read");
    let (_, mut watch) = port.stream(&secret, "GET", "/v1/watch?kinds=service");
    for (method, path, body) in [
        ("POST", "P/services", r#"{"name": "s", "spec": {"selector": {"tier": "back"}}}"#),
        ("GET", "P/services", ""),
        ("GET", "P/services/s", ""),
        ("PATCH", "P/services/s", r#"{"drain_ms": 1}"#),
        ("GET", "P/addresses", ""),
    ] {
        let text = port.ask(&secret, method, &full(path), body).text();
        assert!(text.contains("visible") && !text.contains("hidden"), "{method} {path}: {text}");
    }
    let change = String::from_utf8(read_chunk(&mut watch).unwrap()).unwrap();
    assert!(change.contains("visible") && !change.contains("hidden"), "{change}");
    assert!(node.get(&full("P/services/s")).text().contains("hidden"));
    let released = port.ask(&secret, "DELETE", &full("P/addresses/203.0.113.8"), "").json();
    assert!(
        released["pool"] == "lan" && released["vm"].is_null() && released["node"].is_null(),
        "{released}"
    );
}

#[test]
fn an_address_exposes_no_vm_that_the_caller_cannot_change() {
    let (node, _agent) = founder_with_agent();
    let mut db = create(1, "db");
    db["spec"]["labels"] = json!({"app": "db"});
    assert_eq!(node.post(VMS, &db).status, 201);
    put_pool(&node, "lan", &json!({"ranges": ["203.0.113.9"]}));
    let (port, secret) = operator_without(&node, "vm:update");
    let service = r#"{"name": "s", "spec": {"selector": {"app": "db"}}}"#;
    for (method, path, body, status) in [
        ("POST", "P/addresses", r#"{"vm": "db"}"#, 403),
        ("POST", "P/services", service, 201),
        ("POST", "P/addresses", r#"{"service": "s"}"#, 403),
        ("PATCH", "P/services/s", r#"{"selector": {"app": "none"}}"#, 200),
        ("POST", "P/addresses", r#"{"service": "s"}"#, 200),
        ("PATCH", "P/services/s", r#"{"selector": {"app": "db"}}"#, 403),
        ("DELETE", "P/services/s", "", 200),
        ("POST", "P/services", service, 403),
    ] {
        let answer = port.ask(&secret, method, &full(path), body);
        assert_eq!(answer.status, status, "{method} {path} {body}: {}", answer.text());
    }
}
