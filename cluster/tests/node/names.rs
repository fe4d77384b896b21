//! The name server for guests, with a real node.

use std::io::Write;
use std::net::IpAddr;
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

/// Whether the VM at `from` finds an IPv4 address under `name`, and this is `address`.
fn finds(known: &Known, from: &str, name: &str, address: [u8; 4]) -> bool {
    // The header asks one question, which ends with the type A and the class IN.
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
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
