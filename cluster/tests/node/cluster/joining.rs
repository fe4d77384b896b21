//! Who may join and use a cluster: tokens, certificates, and nodes that change to another cluster.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use blixard_api::endpoint;
use blixard_tests::sim_agent::Manner;
use serde_json::json;

use crate::common::three::{founder, free_address, join_token, joined, three};
use crate::common::{Answer, Node, VMS, create};

#[test]
fn a_join_token_is_valid_for_one_node_and_one_hour() {
    let one = founder("one");
    let token = join_token(&one);
    let two = joined("two", &token);
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);
    let refused = |token: &str, reason: &str| {
        let folder = tempfile::tempdir().unwrap();
        let address = free_address().to_string();
        let output = Command::new(env!("CARGO_BIN_EXE_blixard-node"))
            .arg("--state")
            .arg(folder.path())
            .arg("--socket")
            .arg(folder.path().join("s"))
            .args(["--name", "thief", "--address", &address, "--join", token])
            .output()
            .unwrap();
        assert!(!output.status.success());
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(text.contains(reason), "{reason}: {text}");
    };
    refused(&token, "there is no such token");
    one.until("the refusal is logged", || !one.logged("a node may not join").is_empty());
    let mut parts: Vec<String> = join_token(&one).split('.').map(str::to_owned).collect();
    parts[2] = "00".repeat(32);
    refused(&parts.join("."), "invalid peer certificate");
    let short = one.post("/v1/join-tokens", &json!({"ttl_ms": 1000})).json();
    let ends = short["expires_at_ms"].as_u64().unwrap();
    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis();
    one.until("the token is over", || now() > u128::from(ends));
    refused(short["token"].as_str().unwrap(), "expired");
}

#[test]
fn a_single_node_can_be_configured_to_join_a_cluster_unless_it_has_vms() {
    let one = founder("one");
    let settings = || [free_address().to_string(), join_token(&one)];
    let mut two = Node::named("two", &[], &[]);
    assert!(two.terminate());
    let [address, token] = settings();
    two.configure(&["--address", &address, "--join", &token]);
    two.start();
    two.until("it is a member", || two.get("/v1/nodes/one").status == 200);

    let (mut busy, _agent) = Node::with_agent(Manner::Prompt);
    busy.create(1, "a");
    assert!(busy.terminate());
    let [address, token] = settings();
    busy.configure(&["--address", &address, "--join", &token]);
    assert!(!busy.try_start());
    assert!(!busy.logged("this node has VMs").is_empty(), "{:#?}", busy.logged(""));
}

#[test]
fn invalid_connections_are_refused_and_logged() {
    let one = founder("one");
    let address: SocketAddr = one.get("/v1/nodes/one").json()["address"].as_str().unwrap().parse().unwrap();
    let mut garbage = TcpStream::connect(address).unwrap();
    garbage.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    // The node closes the connection, with or without a reply.
    let mut rest = Vec::new();
    garbage.read_to_end(&mut rest).ok();
    one.until("garbage is logged", || !one.logged("a connection is refused").is_empty());

    let openssl = |arguments: &[&str]| {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-connect", &address.to_string()]).args(arguments);
        command.stdin(std::process::Stdio::null()).output().ok()
    };
    let Some(output) = openssl(&["-alpn", "blixard-peer/2"]) else {
        blixard_needs::missing("the program openssl");
        return;
    };
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("alert") || !output.status.success(), "{text}");
    one.until("a newer peer is logged", || one.logged("a connection is refused").len() >= 2);
    openssl(&["-alpn", "blixard-peer/1"]);
    one.until("a peer without a certificate is logged", || !one.logged("shows no certificate").is_empty());
}

#[test]
fn users_need_a_token_and_verify_the_cluster_with_it() {
    let nodes = three();
    let address = nodes[1].get("/v1/nodes/two").json()["address"].as_str().unwrap().to_owned();
    let made = nodes[0].post("/v1/tokens", &json!({"name": "ci", "allow_unlimited": true}));
    assert_eq!(made.status, 201, "{}", made.text());
    let revision = made.revision();
    assert_eq!(nodes[1].get(&format!("/v1/nodes?min_revision={revision}")).status, 200);
    let token: blixard_api::token::ApiToken = made.json()["token"].as_str().unwrap().parse().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let host: blixard_api::client::Host = format!("https://{address}").parse().unwrap();
    let ask = |access: blixard_api::token::Access| {
        runtime.block_on(
            blixard_api::Client::new(host.clone().with_access(access)).call(endpoint::ListNodes.at([])),
        )
    };
    assert_eq!(ask(token.0.clone()).unwrap().items.len(), 3);
    let stranger = blixard_api::token::Access { secret: "00".repeat(32), ..token.0.clone() };
    assert_eq!(ask(stranger).unwrap_err().status(), Some(401));
    let impostor = blixard_api::token::Access { authority_sha256: "00".repeat(32), ..token.0.clone() };
    assert!(matches!(ask(impostor), Err(blixard_api::ClientError::Connect { .. })));
    assert_eq!(nodes[2].delete("/v1/tokens/ci").status, 200);
    assert_eq!(nodes[1].get("/v1/nodes?linearizable=true").status, 200);
    assert_eq!(ask(token.0).unwrap_err().status(), Some(401));
}

#[test]
fn the_authority_can_be_replaced_at_run_time_and_old_certificates_become_invalid() {
    let nodes = three();
    let read = |node: &Node, file: &str| {
        std::fs::read_to_string(node.folder.path().join("state/identity").join(file))
    };
    let before: Vec<String> = nodes.iter().map(|node| read(node, "authorities.crt").unwrap()).collect();
    let begun = nodes[1].ask("POST", "/v1/cluster:rotate-authority", &[], b"");
    assert_eq!(begun.status, 200, "{}", begun.text());
    let again = nodes[1].ask("POST", "/v1/cluster:rotate-authority", &[], b"");
    assert_eq!(again.status, 409, "{}", again.text());
    nodes[0].until("all follow", || {
        nodes[0].get("/v1/cluster").json()["rotating"] == false
            && nodes.iter().zip(&before).all(|(node, before)| {
                let now = read(node, "authorities.crt").unwrap();
                now != *before && now.matches("BEGIN").count() == 1
            })
    });
    // New connections use the new certificates: a node that starts again can connect.
    let mut nodes = nodes;
    nodes[2].kill();
    nodes[2].start();
    assert_eq!(nodes[2].post(VMS, &create(1, "a")).status, 201);
    assert_eq!(nodes[2].get("/v1/cluster?linearizable=true").status, 200);
}

/// Waits until a node has restarted its parts and serves others.
fn served(node: &Node) {
    node.until("it serves others", || !node.logged("other nodes and users are served").is_empty());
}

#[test]
fn an_empty_node_leaves_its_own_cluster_for_another_one_at_run_time() {
    let one = Node::named("one", &[], &[]);
    let address = free_address().to_string();
    let begun = one.post("/v1/cluster:init", &json!({"address": address}));
    assert_eq!(begun.status, 200, "{}", begun.text());
    served(&one);
    one.until("its address is known", || one.get("/v1/nodes/one").json()["address"] == *address);
    one.add_content();
    one.tell();
    assert_eq!(one.post(VMS, &create(1, "a")).status, 201);
    let two = Node::named("two", &[], &[]);
    let address = free_address().to_string();
    let wanted = json!({"token": join_token(&one), "address": address});
    let answer: Answer = two.post("/v1/node:join", &wanted);
    assert_eq!(answer.status, 200, "{}", answer.text());
    served(&two);
    two.until("it knows the other cluster", || two.get(&format!("{VMS}/a")).status == 200);
    let busy = one.post("/v1/node:join", &json!({"token": join_token(&one), "address": "127.0.0.1:1"}));
    assert_eq!(busy.status, 409, "{}", busy.text());
}

#[test]
fn a_node_with_the_setting_address_refuses_to_join_and_joins_as_its_hint_says() {
    let one = founder("one");
    let (token, address) = (join_token(&one), free_address().to_string());
    let two = Node::named("two", &[], &["--address", &address]);
    let refused = two.post("/v1/node:join", &json!({"token": token, "address": address}));
    assert_eq!(refused.status, 409, "{}", refused.text());
    for advice in ["an empty state folder", "BLIXARD_NODE_JOIN=TOKEN"] {
        assert!(refused.json()["suggestion"].as_str().unwrap().contains(advice), "{}", refused.text());
    }
    drop(two);
    let two = Node::named("two", &["env", &format!("BLIXARD_NODE_JOIN={token}")], &["--address", &address]);
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);
}
