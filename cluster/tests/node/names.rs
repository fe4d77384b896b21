//! The name server for guests, with a real node.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::Client;
use blixard_api::client::Host;
use blixard_names::answer::{Transport, Verdict, answer};
use blixard_names::known::Known;
use blixard_names::{follow, stored};
use blixard_tests::patience::Patience;
use blixard_tests::sim_agent::Manner;
use serde_json::json;

use crate::common::{Answer, Node, VMS, create};
use crate::release::restored;

const NETWORKS: &str = "/v1/projects/default/networks";

fn set_ipv6_names(node: &Node, network: &str, enabled: bool) -> Answer {
    let body = json!({ "ipv6_names": enabled }).to_string();
    node.ask("PATCH", &format!("{NETWORKS}/{network}"), &[], body.as_bytes())
}

/// Lets the first network of the project `default` reach another one.
fn allow(node: &Node, project: &str, network: &str) {
    let path = format!("/v1/projects/{project}/networks/{network}:allow");
    assert_eq!(node.post(&path, &json!({"from": "default/default"})).status, 200);
}

/// Whether the VM at `from` finds an address under `name`, and this is `address`.
fn finds<const N: usize>(known: &Known, from: &str, name: &str, address: [u8; N]) -> bool {
    // The header asks one question, which ends with the type A or AAAA and the class IN.
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, if N == 4 { 1 } else { 28 }, 0, 1]);
    let from: IpAddr = from.parse().unwrap();
    match answer(&known.table(), &query, from, Transport::Udp, 0) {
        Verdict::Respond(response) => response.ends_with(&address),
        _ => false,
    }
}

#[test]
fn names_of_ready_vms_resolve_even_while_the_node_is_down() {
    let (mut node, _agent) = Node::with_agent(Manner::Prompt);
    let folder = node.folder.path().join("names");
    let (known, file) = (Arc::new(Known::default()), node.folder.path().join("names.json"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = Client::new(Host::Unix(folder.join("node.sock")));
    runtime.spawn({
        let (known, file) = (Arc::clone(&known), file.clone());
        async move { tokio::join!(follow::vms(&client, &known), stored::keep(&file, &known)) }
    });

    let mut db = create(1, "db");
    db["attachments"] = json!({"aliases": ["sql"]});
    db["spec"]["env"] = json!({"PASSWORD": "hidden-text"});
    assert_eq!(node.post(VMS, &db).status, 201);
    node.create(2, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000")).json()["phase"], "running");
    let mut patience = Patience::new(Duration::from_millis(100));
    while !finds(&known, "10.88.0.3", "web", [10, 88, 0, 3]) {
        assert!(!patience.is_over(), "a ready VM has no name");
        std::thread::sleep(Duration::from_millis(1));
    }
    for name in ["db", "sql.internal", "db.default", "sql.default.internal"] {
        assert!(finds(&known, "10.88.0.3", name, [10, 88, 0, 2]), "{name}");
    }

    // The socket shows names and nothing else.
    let ask = |method: &str, path: &str| {
        let mut stream = UnixStream::connect(folder.join("node.sock")).unwrap();
        write!(stream, "{method} {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").unwrap();
        Answer::read(stream)
    };
    let list = ask("GET", VMS);
    assert!(list.text().contains("10.88.0.2") && !list.text().contains("hidden-text"), "{}", list.text());
    assert_eq!(ask("GET", "/v1/nodes").status, 403);
    assert_eq!(ask("GET", "/v1/watch?kinds=all").status, 422);
    assert_eq!(ask("GET", &format!("{VMS}/db:logs")).status, 403);
    assert_eq!(ask("DELETE", &format!("{VMS}/db")).status, 403);

    node.kill();
    assert!(finds(&known, "10.88.0.3", "db", [10, 88, 0, 2]));
    let stored = || stored::load(&file).is_ok_and(|known| finds(&known, "10.88.0.3", "db", [10, 88, 0, 2]));
    node.until("names are stored for a restart", stored);

    node.start();
    assert_eq!(node.delete(&format!("{VMS}/db?force=true")).status, 202);
    node.until("the removed VM has no name", || !finds(&known, "10.88.0.3", "db", [10, 88, 0, 2]));
}

#[test]
fn a_vm_of_another_project_has_a_name_only_while_its_network_allows_the_asker() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "visitor");
    let payroll = node.post("/v1/projects/bank/vms", &create(2, "payroll")).json();
    let address: Ipv4Addr = payroll["addresses"][0].as_str().unwrap().parse().unwrap();
    let (known, runtime) = (Arc::new(Known::default()), tokio::runtime::Runtime::new().unwrap());
    let client = Client::new(Host::Unix(node.folder.path().join("names/node.sock")));
    runtime.spawn({
        let known = Arc::clone(&known);
        async move { follow::vms(&client, &known).await }
    });
    node.until("the VMs are known", || known.table().vms().count() == 2);
    let resolves = || finds(&known, "10.88.0.2", "payroll.bank.internal", address.octets());
    assert!(!resolves());
    let access = json!({"from": "default/default", "ports": ["5432"]});
    for (verb, expected) in [("allow", true), ("deny", false)] {
        assert_eq!(node.post(&format!("/v1/projects/bank/networks/default:{verb}"), &access).status, 200);
        node.until("the name follows", || resolves() == expected);
    }
}

#[test]
fn wrong_names_are_all_refused_at_once() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let mut vm = create(1, "web");
    vm["attachments"] = json!({"hostname": "a b", "aliases": ["-"], "hosts": {"x y": "::1"}});
    let refused = node.post(VMS, &vm);
    assert_eq!(refused.status, 422);
    let fields: Vec<String> = refused.details().into_iter().map(|(field, _)| field).collect();
    assert_eq!(fields, ["attachments.aliases", "attachments.hostname", "attachments.hosts"]);
}

#[test]
fn a_vm_gets_its_own_name_servers_and_the_address_of_its_host() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mut vm = create(1, "web");
    vm["attachments"] = json!({"dns": ["192.0.2.53"], "hosts": {"host.docker.internal": "host-gateway"}});
    assert_eq!(node.post(VMS, &vm).status, 201);
    node.get(&format!("{VMS}/web?wait=ready&timeout_ms=20000"));
    let plan = agent.plan();
    assert_eq!(plan.vms[0].resolvers, ["192.0.2.53".parse::<IpAddr>().unwrap()]);
    assert_eq!(plan.vms[0].hosts["host.docker.internal"], "10.88.0.1".parse::<IpAddr>().unwrap());
}

#[test]
fn names_resolve_to_ipv6_only_in_networks_that_ask_for_it() {
    let (mut node, agent) = Node::with_agent(Manner::Prompt);
    let known = Arc::new(Known::default());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = Client::new(Host::Unix(node.folder.path().join("names/node.sock")));
    runtime.spawn({
        let known = Arc::clone(&known);
        async move { follow::vms(&client, &known).await }
    });
    assert_eq!(node.post(NETWORKS, &json!({"name": "four"})).json()["ipv6_names"], false);
    assert_eq!(node.post(NETWORKS, &json!({"name": "six", "ipv6_names": true})).json()["ipv6_names"], true);
    let places =
        [(1, "default", "default"), (2, "default", "default"), (3, "default", "six"), (4, "shop", "default")];
    let vms = places.map(|(number, project, network)| {
        let mut vm = create(number, &format!("v{number}"));
        vm["spec"]["network"] = json!(network);
        let path = format!("/v1/projects/{project}/vms");
        assert_eq!(node.post(&path, &vm).status, 201);
        let view = node.get(&format!("{path}/v{number}?wait=ready&timeout_ms=20000")).json();
        let (four, six): (Ipv4Addr, Ipv6Addr) = serde_json::from_value(view["addresses"].clone()).unwrap();
        (format!("v{number}.{project}.internal"), four, six)
    });
    allow(&node, "default", "six");
    allow(&node, "shop", "default");
    let expect = |node: &Node, expected: [bool; 4]| {
        node.until("the name server follows the setting", || {
            vms.iter().zip(expected).all(|((name, four, six), has_six)| {
                finds(&known, "10.88.0.2", name, four.octets())
                    && finds(&known, "10.88.0.2", name, six.octets()) == has_six
            })
        });
        node.until("the plan follows", || agent.plan().vms.iter().map(|vm| !vm.ipv4_names_only).eq(expected));
    };
    expect(&node, [false, false, true, false]);
    for _ in 0..2 {
        assert_eq!(set_ipv6_names(&node, "default", true).json()["ipv6_names"], true);
    }
    expect(&node, [true, true, true, false]);
    node.kill();
    node.start();
    assert_eq!(set_ipv6_names(&node, "six", false).status, 200);
    expect(&node, [true, true, false, false]);
    assert_eq!(set_ipv6_names(&node, "nowhere", true).status, 404);
}

#[test]
fn networks_of_the_first_release_keep_their_ipv6_names() {
    let node = restored();
    let has_six = |name: &str| node.get(&format!("{NETWORKS}/{name}")).json()["ipv6_names"].clone();
    assert_eq!(node.post(NETWORKS, &json!({"name": "new"})).status, 201);
    assert_eq!(["default", "new"].map(has_six), [true, false]);
    assert_eq!(set_ipv6_names(&node, "default", false).json()["ipv6_names"], false);
}

#[test]
fn names_lead_to_the_address_in_a_common_network() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let known = Arc::new(Known::default());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = Client::new(Host::Unix(node.folder.path().join("names/node.sock")));
    runtime.spawn({
        let known = Arc::clone(&known);
        async move { follow::vms(&client, &known).await }
    });
    let back = json!({"name": "Shop_Back", "subnet": "10.71.0.0/24", "internal": true});
    assert_eq!(node.post(NETWORKS, &back).status, 201);
    let more = json!([{"network": "bridge", "address": "10.88.0.9", "aliases": ["api"]}]);
    for (number, name, network, attachments) in [
        (1, "my-app-1", "Shop_Back", json!({"hostname": "main", "more_nics": more})),
        (2, "db", "Shop_Back", json!({"aliases": ["api"], "links": {"site": "my-app-1"}})),
        (3, "proxy", "default", json!({"dns": ["169.254.88.53", "192.0.2.53"]})),
    ] {
        let mut vm = create(number, name);
        vm["spec"]["network"] = json!(network);
        vm["attachments"] = attachments;
        let created = node.post(VMS, &vm);
        assert_eq!(created.status, 201, "{}", created.text());
    }
    let (app, db, proxy) = ("10.88.0.9", "10.71.0.3", "10.88.0.2");
    node.until("all have names", || finds(&known, app, "proxy", [10, 88, 0, 2]));
    for name in ["my-app-1", "my_app-1", "main", "site.internal"] {
        assert!(finds(&known, db, name, [10, 71, 0, 2]), "{name}");
    }
    assert!(finds(&known, app, "db", [10, 71, 0, 3]) && finds(&known, db, "api", [10, 71, 0, 3]));
    let of_proxy = ["my-app-1", "api", "main", "site"].map(|name| finds(&known, proxy, name, [10, 88, 0, 9]));
    assert_eq!(of_proxy, [true, true, false, false]);

    let query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x07example\x03org\0\0\x01\0\x01";
    let code = |from: &str| match answer(&known.table(), query, from.parse().unwrap(), Transport::Udp, 0) {
        Verdict::Respond(response) => Some(response[3] & 15),
        _ => None,
    };
    assert_eq!([app, db, proxy].map(code), [None, Some(3), Some(2)], "forwarded, NXDOMAIN, SERVFAIL");

    node.until("all are planned", || agent.plan().vms.len() == 3);
    let gateways: Vec<usize> = agent.plan().vms[0].nics().map(|nic| nic.gateways.len()).collect();
    assert_eq!(gateways, [0, 2], "the default route avoids the internal network");
}

#[test]
fn a_service_hides_the_alias_of_a_vm_until_it_is_removed() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let mut db = create(1, "db");
    db["attachments"] = json!({"aliases": ["sql"]});
    assert_eq!(node.post(VMS, &db).status, 201);
    let add = |project: &str| {
        let body = json!({"name": "lb", "spec": {"selector": {"a": "b"}, "aliases": ["sql"]}});
        let made = node.post(&format!("/v1/projects/{project}/services"), &body).json();
        made["addresses"][0].as_str().unwrap().parse::<Ipv4Addr>().unwrap().octets()
    };
    // This project has no VMs.
    let listed = add("shop");
    allow(&node, "shop", "default");
    let (known, runtime) = (Arc::new(Known::default()), tokio::runtime::Runtime::new().unwrap());
    let client = Client::new(Host::Unix(node.folder.path().join("names/node.sock")));
    runtime.spawn({
        let known = Arc::clone(&known);
        async move { follow::vms(&client, &known).await }
    });
    let resolves =
        |name: &str, address: [u8; 4]| node.until(name, || finds(&known, "10.88.0.2", name, address));
    resolves("lb.shop.internal", listed);
    resolves("sql", add("default"));
    assert_eq!(node.delete("/v1/projects/default/services/lb").status, 200);
    resolves("sql", [10, 88, 0, 2]);
}
