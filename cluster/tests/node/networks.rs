//! Networks of projects and published ports through the API, with a simulated agent.

use std::net::TcpListener;

use crate::common::port::{Port, token};
use crate::common::three::founder_with_agent;
use crate::common::{Node, VMS, create, id};
use blixard_netd_api::{PortSpec, Protocol};
use blixard_tests::sim_agent::Manner;
use serde_json::{Value, json};

/// The body of a create request with published ports.
fn with_ports(number: u128, ports: Value) -> Value {
    let mut body = create(number, &format!("v{number}"));
    body["attachments"] = json!({ "ports": ports });
    body
}

#[test]
fn a_network_keeps_its_labels_and_annotations() {
    let (node, path) = (Node::alone(), "/v1/projects/shop/networks");
    let mut wanted = json!({"name": "db", "labels": {"": "empty"}, "annotations": {"note": "text"}});
    assert_eq!(node.post(path, &wanted).details(), [("labels".into(), "bad_format".into())]);
    wanted["labels"] = json!({"tier": "data"});
    assert_eq!(node.post(path, &wanted).status, 201);
    let stored = node.get(&format!("{path}/db")).json();
    assert_eq!((&stored["labels"], &stored["annotations"]), (&wanted["labels"], &wanted["annotations"]));
}

#[test]
fn the_first_vm_of_a_project_creates_its_network_which_can_allow_others() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let networks =
        |project: &str| node.get(&format!("/v1/projects/{project}/networks")).json()["items"].clone();
    assert_eq!(networks("default")[0]["subnets"][0], "10.88.0.0/16");
    assert_eq!(networks("shop"), json!([]));

    let dry = node.post("/v1/projects/shop/vms?dry_run=true", &create(1, "web"));
    assert_eq!((dry.status, networks("shop")), (200, json!([])));
    let made = node.post("/v1/projects/shop/vms", &create(1, "web"));
    assert_eq!(made.status, 201, "{}", made.text());
    let own = networks("shop")[0].clone();
    assert_eq!((&own["name"], &own["vms"], &own["project"]), (&json!("default"), &json!(1), &json!("shop")));
    let address: std::net::IpAddr = made.json()["addresses"][0].as_str().unwrap().parse().unwrap();
    let plan = agent.wait_for_plan(|plan| !plan.vms.is_empty()).unwrap();
    // The default network is always there.
    let [_, network] = plan.networks.as_slice() else { panic!("{:?}", plan.networks) };
    assert!(network.name.starts_with("shop-") && network.subnets[0].contains(address), "{network:?}");
    let nic = plan.vms[0].nic.as_ref().unwrap();
    assert_eq!((&nic.spec.network, nic.addresses[0]), (&network.name, (address, 32)));

    let db = node.post("/v1/projects/default/networks", &json!({"name": "db", "subnet": "/24"}));
    assert_eq!(db.status, 201, "{}", db.text());
    let mut body = create(2, "pg");
    body["spec"]["network"] = json!("db");
    assert_eq!(node.post(VMS, &body).status, 201);
    let allowed = node.post("/v1/projects/default/networks/db:allow", &json!({"from": "shop/default"}));
    assert_eq!(allowed.json()["allowed"], json!(["shop/default"]), "{}", allowed.text());
    let opens = |plan: &blixard_agent_api::HostPlan| {
        plan.networks.iter().any(|n| n.allowed == [network.name.clone()])
    };
    assert!(agent.wait_for_plan(opens).is_some());
    let denied = node.post("/v1/projects/default/networks/db:deny", &json!({"from": "shop/default"}));
    assert_eq!(denied.json()["allowed"], json!([]));

    assert_eq!(node.delete("/v1/projects/default/networks/db").status, 409, "it has a VM");
    assert_eq!(node.delete("/v1/projects/default/networks/default").status, 409);
    assert_eq!(node.delete("/v1/projects/default/networks/nowhere").status, 404);
    assert_eq!(node.get("/v1/projects/shop/networks/db").status, 404);
    assert_eq!(node.delete(&format!("{VMS}/pg?force=true")).status, 202);
    assert_eq!(node.get(&format!("{VMS}/pg?wait=gone")).status, 404);
    assert_eq!(node.delete("/v1/projects/default/networks/db").status, 200);
    assert!(agent.wait_for_plan(|plan| plan.networks.len() == 2).is_some());
}

#[test]
fn wrong_networks_addresses_and_ports_are_refused_by_field() {
    let (node, _agent) = Node::with_agent(Manner::Manual);
    let networks = "/v1/projects/default/networks";
    for (body, field) in [
        (json!({"name": "A b"}), "name"),
        (json!({"name": "none"}), "name"),
        (json!({"name": "a", "subnet": "10.0.0.0"}), "subnet"),
        (json!({"name": "a", "subnet": "fd00::/64"}), "subnet"),
        (json!({"name": "a", "colour": "red"}), "colour"),
    ] {
        let refused = node.post(networks, &body);
        assert_eq!((refused.status, refused.details()[0].0.as_str()), (422, field), "{}", refused.text());
    }
    let taken = node.post(networks, &json!({"name": "a", "subnet": "10.88.7.0/24"}));
    assert_eq!(taken.status, 409, "{}", taken.text());
    assert!(taken.text().contains("of the network"), "{}", taken.text());
    for (attachments, field) in [
        (json!({"address": "10.99.0.1"}), "attachments.address"),
        (json!({"address": "fd00::1"}), "attachments.address"),
        (json!({"ports": [{"host": 80, "vm": 0}]}), "attachments.ports"),
        (json!({"ports": [{"host": 31997, "vm": 1}, {"host": 31997, "vm": 2}]}), "attachments.ports"),
    ] {
        let mut body = create(1, "web");
        body["attachments"] = attachments;
        let refused = node.post(VMS, &body);
        assert_eq!((refused.status, refused.details()[0].0.as_str()), (422, field), "{}", refused.text());
    }
    let mut body = create(1, "web");
    body["spec"]["network"] = json!("nowhere");
    assert_eq!(node.post(VMS, &body).details()[0].0, "spec.network");
}

#[test]
fn a_port_is_published_for_one_vm_and_refused_with_the_name_of_its_owner() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let wanted = with_ports(1, json!([{"host": 31999, "vm": 80}, {"vm": 53, "protocol": "udp"}]));
    let made = node.post(VMS, &wanted);
    assert_eq!(made.status, 201, "{}", made.text());
    let chosen = made.json()["attachments"]["ports"][1]["host"].as_u64().unwrap();
    assert!((30_000..=32_767).contains(&chosen));
    assert_eq!(node.post(VMS, &wanted).json()["attachments"], made.json()["attachments"], "asked again");
    let plan = agent.wait_for_plan(|plan| !plan.vms.is_empty()).unwrap();
    let web = PortSpec { protocol: Protocol::Tcp, address: None, host: 31999, nic: 80, count: 1 };
    assert_eq!(plan.vms[0].nic.as_ref().unwrap().spec.ports[0], web);

    let refused = node.post(VMS, &with_ports(2, json!([{"host": 31999, "vm": 80}])));
    assert_eq!(refused.status, 409);
    assert!(refused.text().contains("31999/tcp belongs to the VM"), "{}", refused.text());

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let refused = node.post(VMS, &with_ports(3, json!([{"host": port, "vm": 80}])));
    assert_eq!(refused.status, 409);
    let text = refused.text();
    assert!(text.contains(&format!("{port}/tcp belongs to a process of the host, of the user")), "{text}");
    assert_eq!(node.get(&format!("{VMS}/{}", id(3))).status, 404);
}

#[test]
fn tokens_of_a_project_manage_its_networks_but_cannot_see_others() {
    let (node, _agent) = founder_with_agent();
    let port = Port::of(&node);
    let user = token(&node, "user", &json!({"role": "user", "projects": ["a"]}));
    let ask = |method: &str, path: &str, body: &Value| port.ask(&user, method, path, &body.to_string());
    for (method, path, body, status) in [
        ("POST", "/v1/projects/a/networks", json!({"name": "db"}), 201),
        ("POST", "/v1/projects/a/networks", json!({"name": "small", "subnet": "/28"}), 201),
        ("POST", "/v1/projects/a/networks", json!({"name": "large", "subnet": "/16"}), 403),
        ("POST", "/v1/projects/a/networks", json!({"name": "mine", "subnet": "192.0.2.0/24"}), 403),
        ("POST", "/v1/projects/b/networks", json!({"name": "db"}), 403),
        ("POST", "/v1/projects/a/networks/db:allow", json!({"from": "small"}), 200),
        ("POST", "/v1/projects/a/networks/db:allow", json!({"from": "b/default"}), 403),
        ("DELETE", "/v1/projects/a/networks/db", Value::Null, 200),
    ] {
        let answer = ask(method, path, &body);
        assert_eq!(answer.status, status, "{method} {path} {body}: {}", answer.text());
    }
    let ports = json!([{"host": 31998, "vm": 80}]);
    assert_eq!(node.post("/v1/projects/b/vms", &with_ports(1, ports.clone())).status, 201);
    let refused = ask("POST", "/v1/projects/a/vms", &with_ports(2, ports)).text();
    assert!(
        refused.contains("belongs to a VM of another project") && !refused.contains("v1\\\""),
        "{refused}"
    );
    assert_eq!(ask("POST", "/v1/projects/a/vms", &create(2, "web")).status, 201);
    let patch = json!({"attachments": {"ports": [{"host": 31998, "vm": 80}]}});
    for path in ["/v1/projects/a/vms/web?dry_run=true", "/v1/projects/a/vms/web"] {
        let refused = ask("PATCH", path, &patch).text();
        assert!(refused.contains("belongs to a VM of another project"), "{path}: {refused}");
    }
}

#[test]
fn a_vm_cannot_publish_ports_that_are_needed_to_administer_hosts() {
    let (node, _agent) = founder_with_agent();
    let port = Port::of(&node);
    let own = port.address.port();
    let user = token(&node, "user", &json!({"role": "user", "projects": ["a"]}));
    let vms = "/v1/projects/a/vms";
    let ask = |method: &str, path: &str, body: &Value| port.ask(&user, method, path, &body.to_string());
    assert_eq!(ask("POST", vms, &with_ports(1, json!([{"host": 20, "vm": 20, "count": 5}]))).status, 403);
    let taken = node.post(vms, &with_ports(1, json!([{"host": own, "vm": 80}])));
    assert!(taken.status == 409 && taken.text().contains("belongs to the node one"), "{}", taken.text());
    assert_eq!(ask("POST", vms, &create(1, "web")).status, 201);
    let patch = json!({"attachments": {"ports": [{"host": 22, "vm": 22}]}});
    let web = format!("{vms}/web");
    assert_eq!(ask("PATCH", &web, &patch).status, 403);
    let udp = json!({"attachments": {"ports": [{"host": 22, "vm": 22, "protocol": "udp"}]}});
    assert_eq!(ask("PATCH", &web, &udp).status, 200);
}

#[test]
fn networks_of_other_projects_cannot_be_addressed_through_the_default_project() {
    let (node, _agent) = founder_with_agent();
    assert_eq!(node.post("/v1/projects/b/networks", &json!({"name": "db"})).status, 201);
    let port = Port::of(&node);
    let user = token(&node, "user", &json!({"role": "user", "projects": ["default"]}));
    let ask = |method: &str, path: &str, body: &Value| port.ask(&user, method, path, &body.to_string());
    let mut body = create(1, "web");
    body["spec"]["network"] = json!("b/db");
    assert_eq!(ask("POST", VMS, &body).details()[0].0, "spec.network");
    assert_eq!(ask("POST", VMS, &create(1, "web")).status, 201);
    let moved = ask("PATCH", &format!("{VMS}/web"), &json!({"spec": {"network": "b/db"}}));
    assert_eq!(moved.details()[0].0, "spec.network");
    let theirs = "/v1/projects/default/networks/b%2Fdb";
    assert_eq!(ask("GET", theirs, &Value::Null).status, 404);
    assert_eq!(ask("POST", &format!("{theirs}:allow"), &json!({"from": "default"})).status, 404);
    assert_eq!(ask("DELETE", theirs, &Value::Null).status, 404);
    assert_eq!(node.get("/v1/projects/b/networks/db").json()["allowed"], json!([]));
}
