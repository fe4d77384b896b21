//! Access rights at a node's port, and clients that try to keep others out.

use std::fs::{File, Permissions};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::port::{Port, connect_from, token};
use crate::common::telemetry::{Configured, configured};
use crate::common::three::{founder, founder_with_agent, free_address, join_token, joined};
use crate::common::{Answer, Node, create, read_chunk};
use blixard_node::auth::authority::{NODE_VALID, certify_vouched};
use blixard_node::auth::identity::{Identity, Keys, new_key};
use blixard_node::auth::sealing;
use blixard_node::auth::tls::Tls;
use blixard_node::clock::{self, Clock};
use blixard_node::raft::storage::Folder;
use blixard_node::raft::{Consensus, Opening};
use blixard_node::state::{NodeId, TrustRecord};
use blixard_tests::patience::Patience;
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

/// Limit for operations that take milliseconds, or a quarter of a second, on an idle machine.
const PROMPT: Duration = Duration::from_secs(2);

/// A node with a port, an agent, and a ready VM `web` in each of the projects `a` and `b`.
fn with_two_projects() -> (Node, SimAgent, Port) {
    let (node, agent) = founder_with_agent();
    for (number, project) in [(1, "a"), (2, "b")] {
        let path = format!("/v1/projects/{project}/vms");
        assert_eq!(node.post(&path, &create(number, "web")).status, 201);
        assert_eq!(node.get(&format!("{path}/web?wait=ready")).status, 200);
    }
    let port = Port::of(&node);
    (node, agent, port)
}

#[test]
fn a_token_is_limited_to_its_projects_and_role() {
    let (node, _agent, port) = with_two_projects();
    let all = token(&node, "all", &json!({}));
    let user = token(&node, "user", &json!({"role": "user", "projects": ["a"]}));
    let viewer = token(&node, "viewer", &json!({"role": "viewer"}));
    let status = |token: &str, method: &str, path: &str| port.ask(token, method, path, "").status;
    for (token, method, path, expected) in [
        (&user, "GET", "/v1/projects/a/vms/web", 200),
        (&user, "GET", "/v1/images", 200),
        (&user, "GET", "/v1/projects/b/vms", 403),
        (&user, "GET", "/v1/projects/%62/vms/web", 403),
        (&user, "POST", "/v1/projects/b/vms/web:exec", 403),
        (&user, "POST", "/v1/tokens", 403),
        (&user, "POST", "/v1/join-tokens", 403),
        (&user, "PUT", "/v1/projects/a/quota", 403),
        (&user, "POST", "/v1/images?name=img", 403),
        (&user, "GET", "/v1/nodes", 403),
        (&viewer, "GET", "/v1/projects/b/vms/web", 200),
        (&viewer, "GET", "/v1/nodes", 200),
        (&viewer, "POST", "/v1/projects/b/vms/web:stop", 403),
        (&viewer, "DELETE", "/v1/projects/a/vms/web?force=true", 403),
        (&all, "GET", "/v1/tokens", 200),
        (&all, "POST", "/v1/projects/b/vms/web:start", 200),
        (&user, "POST", "/v1/projects/a/vms/web:start", 200),
    ] {
        assert_eq!(status(token, method, path), expected, "{method} {path}");
    }
    let quotas = port.ask(&user, "GET", "/v1/quotas", "").json();
    let projects: Vec<&Value> = quotas["items"].as_array().unwrap().iter().map(|q| &q["project"]).collect();
    assert_eq!(projects, ["a"]);

    // The first change that the watch reports is that of `a`, though `b` changed before.
    let after = node.get("/v1/version").revision();
    let (watched, mut watch) = port.stream(&user, "GET", &format!("/v1/watch?after={after}"));
    assert_eq!(watched, 200);
    for project in ["b", "a"] {
        assert_eq!(node.delete(&format!("/v1/projects/{project}/vms/web?force=true")).status, 202);
    }
    let event: Value = serde_json::from_slice(&read_chunk(&mut watch).unwrap()).unwrap();
    assert_eq!(event["change"]["vm"]["project"], "a", "{event}");
}

#[test]
fn local_only_requests_are_refused_over_tcp_even_if_escaped() {
    let node = founder("one");
    let (port, all) = (Port::of(&node), token(&node, "all", &json!({})));
    for path in ["/v1/node:join", "/v1/node:%6aoin", "/v1/cluster:init", "/v1/cluster:%69nit"] {
        let refused = port.ask(&all, "POST", path, "{}");
        assert_eq!(refused.status, 403, "{path}: {}", refused.text());
        assert!(refused.text().contains("on the node's own socket only"), "{path}: {}", refused.text());
    }
    for method in ["GET", "PUT", "MADE-UP"] {
        let refused = port.ask("", method, "/v1/cluster:join", "");
        assert_eq!((refused.status, refused.text().contains("a token is needed")), (401, true), "{method}");
    }
}

/// What a removed member still has: the cluster's authority with its key.
pub async fn trust_of(node: &Node) -> TrustRecord {
    let storage = Folder::of_node(&node.folder.path().join("state/raft")).unwrap();
    let consensus = Consensus::open(Opening {
        storage: &storage,
        node: NodeId(1),
        founder: false,
        others: Some([].into()),
        snapshot_after: 1000,
        election_timeout_ms: 250,
        connector: None,
        clock: Clock::default(),
    });
    let consensus = consensus.await.unwrap();
    consensus.replayed().await.unwrap();
    let trust = consensus.replica().state().trust().unwrap().as_ref().clone();
    consensus.shutdown().await;
    sealing::opened(&trust, &node.folder.path().join("state"))
}

#[test]
fn a_certificate_is_accepted_only_for_a_current_member_and_its_announced_key() {
    let mut one = founder("one");
    let two = joined("two", &join_token(&one));
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);
    assert_eq!(one.delete("/v1/nodes/two").status, 200);
    drop(two);
    let two = joined("another", &join_token(&one));
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);
    drop(two);
    one.kill();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let trust = runtime.block_on(trust_of(&one));
    one.start();
    one.until("it leads", || one.get("/v1/cluster?linearizable=true").status == 200);
    let address = Port::of(&one).address;
    for (number, reason) in
        [(2, "node 2 was removed"), (3, "node 3 has not announced the key"), (999_999, "node 999999")]
    {
        let (key_pem, public) = new_key().unwrap();
        let certificate_pem =
            certify_vouched(&trust, NodeId(number), &public, clock::now_ms(), NODE_VALID, &[]).unwrap();
        let identity = Identity {
            cluster: trust.cluster.clone(),
            node: NodeId(number),
            address,
            bind: address,
            trust_version: 1,
            others: None,
            contacts: Default::default(),
        };
        let authorities_pem = trust.authorities_pem();
        let tls = Tls::new(Keys { identity, key_pem, certificate_pem, authorities_pem }).unwrap();
        runtime.block_on(async {
            let mut stream = tls.connect(NodeId(1), address).await.unwrap();
            // If the node accepted the certificate, this read would time out.
            let mut byte = [0];
            let read = tokio::time::timeout(Duration::from_secs(5), stream.read(&mut byte));
            assert!(matches!(read.await, Ok(Ok(0) | Err(_))), "{number} is let in");
        });
        one.until("the reason is logged", || !one.logged(reason).is_empty());
    }
}

#[test]
fn requests_with_wrong_join_secrets_write_nothing_to_the_log() {
    let node = founder("one");
    let port = Port::of(&node);
    let last = || node.get("/v1/cluster").json()["last_log"].clone();
    let applicant = json!({"name": "thief", "address": "192.0.2.1:7440", "public_key": "00".repeat(32),
        "version": "0", "feature_level": 1_000_000})
    .to_string();
    node.until("it writes nothing about itself any more", || {
        let before = last();
        std::thread::sleep(Duration::from_millis(500));
        before == last()
    });
    let before = last();
    std::thread::scope(|scope| {
        for part in 0..4 {
            let (port, applicant) = (&port, &applicant);
            scope.spawn(move || {
                for number in 0..25 {
                    let secret = format!("{:064x}", part * 100 + number);
                    let refused = port.ask(&secret, "POST", "/v1/cluster:join", applicant);
                    assert_eq!(refused.status, 403, "{}", refused.text());
                }
            });
        }
    });
    assert_eq!(last(), before);
}

#[test]
fn silent_connections_from_one_address_do_not_block_other_clients() {
    let node = founder("one");
    let (port, all) = (Port::of(&node), token(&node, "all", &json!({})));
    let address = |last: u8| IpAddr::from([127, 0, 0, last]);
    let silent: Vec<TcpStream> = (0..300).map(|_| connect_from(address(2), port.address)).collect();
    let said = format!("Bearer {all}");
    // The member's own address, and an unknown one.
    for from in [address(1), address(3)] {
        let mut patience = Patience::new(PROMPT);
        let stream = connect_from(from, port.address);
        let headers = [("Connection", "close"), ("Authorization", said.as_str())];
        let answer = Answer::read(port.open_over(stream, "GET", "/v1/version", &headers, ""));
        assert_eq!(answer.status, 200);
        assert!(!patience.is_over(), "{from}: {patience:?}");
    }
    drop(silent);
}

/// A node with places for eight connections, which may stay silent.
fn with_eight_places() -> Configured {
    let settings = "limits.connections = 8\ntimeouts.read-head-ms = 3600000\n";
    let address = free_address().to_string();
    let one = configured("one", settings, &["--address", &address]);
    let node = &one.node;
    node.until("its address is known", || node.get("/v1/nodes/one").json()["address"] == *address);
    one
}

#[test]
fn connections_without_a_token_do_not_cut_off_a_node_that_is_joining() {
    let one = with_eight_places();
    let (port, token) = (Port::of(&one.node), join_token(&one.node));
    let secret = token.split('.').nth(3).unwrap();
    let mut joining = port.secure(TcpStream::connect(port.address).unwrap());
    let headers = format!("Authorization: Bearer {secret}\r\nExpect: 100-continue\r\nContent-Length: 2");
    let head = format!("POST /v1/cluster:join HTTP/1.1\r\nHost: node\r\n{headers}\r\n\r\n");
    joining.write_all(head.as_bytes()).unwrap();
    assert_eq!(Answer::read(&mut joining).status, 100, "the node has checked the secret");
    let open = |last: u8| {
        let stream = connect_from(IpAddr::from([127, 0, 0, last]), port.address);
        let mut stream = port.open_over(stream, "GET", "/v1/version", &[], "");
        assert_eq!(Answer::read(&mut stream).status, 401);
        stream
    };
    let _others = [2, 2, 2, 3, 3, 3].map(open);
    joining.write_all(b"{}").unwrap();
    assert_eq!(Answer::read(joining).status, 422, "the node has read the body, which lacks all fields");
}

#[test]
fn connections_without_a_token_share_half_of_the_places_and_displace_no_user() {
    let one = with_eight_places();
    let node = &one.node;
    let (port, said) = (Port::of(node), format!("Bearer {}", token(node, "all", &json!({}))));
    // The connection stays open after the answer.
    let open = |last: u8, headers: &[(&str, &str)], expected: u16| {
        let stream = connect_from(IpAddr::from([127, 0, 0, last]), port.address);
        let mut stream = port.open_over(stream, "GET", "/v1/version", headers, "");
        assert_eq!(Answer::read(&mut stream).status, expected);
        stream
    };
    let mut user = open(1, &[("Authorization", said.as_str())], 200);
    let mut older: Vec<_> = (0..4).map(|_| open(2, &[], 401)).collect();
    let _newer: Vec<_> = (0..4).map(|_| open(3, &[], 401)).collect();
    for stream in &mut older {
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        assert!(
            matches!(read, Ok(0) | Err(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset)),
            "{read:?}"
        );
    }
    let again = format!("GET /v1/version HTTP/1.1\r\nHost: node\r\nAuthorization: {said}\r\n\r\n");
    user.write_all(again.as_bytes()).unwrap();
    assert_eq!(Answer::read(user).status, 200, "the oldest connection stays, because it has shown a token");
}

#[test]
fn a_read_that_waits_is_refused_when_its_token_is_revoked() {
    let (node, _agent, port) = with_two_projects();
    let viewer = token(&node, "viewer", &json!({"role": "viewer"}));
    let seen = port.ask(&viewer, "GET", "/v1/volumes", "");
    let disks = format!("/v1/volumes?after={}", seen.header("etag").unwrap().trim_matches('"'));
    let bearer = format!("Bearer {viewer}");
    let headers = [("Connection", "close"), ("Authorization", bearer.as_str())];
    let waiting = [disks.as_str(), "/v1/projects/a/vms/web?wait=gone"]
        .map(|path| port.open_over(TcpStream::connect(port.address).unwrap(), "GET", path, &headers, ""));
    // The node admits the first requests while this one waits.
    assert_eq!(port.ask(&viewer, "GET", &format!("{disks}&timeout_ms=2000"), "").status, 200);
    assert_eq!(node.delete("/v1/tokens/viewer").status, 200);
    for ended in waiting.map(Answer::read) {
        assert!(ended.status == 403 && ended.text().contains("no longer permitted"), "{}", ended.text());
    }
}

#[test]
fn streams_are_closed_when_their_token_is_revoked_also_those_through_another_node() {
    let (node, agent, port) = with_two_projects();
    let path = node.folder.path().join("console.log");
    std::fs::write(&path, "one\n").unwrap();
    agent.plan().vms.iter().for_each(|vm| agent.set_log(vm.vm, File::open(&path).unwrap()));
    // This node passes requests about the VM on.
    let two = joined("two", &join_token(&node));
    two.until("it has joined", || two.get("/v1/projects/a/vms/web").status == 200);
    let ports = [port, Port::of(&two)];
    let (kept, gone) = (token(&node, "kept", &json!({})), token(&node, "gone", &json!({})));
    let known = || Port::of(&two).ask(&gone, "GET", "/v1/version", "").status == 200;
    two.until("it knows the tokens", known);
    let open = |port: &Port, token: &str| {
        let (status, console) = port.stream(token, "POST", "/v1/projects/a/vms/web:console");
        assert_eq!(status, 101);
        let (status, mut logs) = port.stream(token, "GET", "/v1/projects/a/vms/web:logs?follow=true");
        assert_eq!((status, read_chunk(&mut logs).unwrap()), (200, b"one\n".to_vec()));
        let (status, watch) = port.stream(token, "GET", "/v1/watch");
        assert_eq!(status, 200);
        [console, logs, watch]
    };
    let mut go_on = ports.each_ref().map(|port| open(port, &kept));
    let ends = ports.each_ref().map(|port| open(port, &gone));
    assert_eq!(node.delete("/v1/tokens/gone").status, 200);
    let mut patience = Patience::new(PROMPT);
    for mut stream in ends.into_iter().flatten() {
        // The stream is cut off, with or without an error.
        stream.read_to_end(&mut Vec::new()).ok();
    }
    assert!(!patience.is_over(), "{patience:?}");
    File::options().append(true).open(&path).unwrap().write_all(b"two\n").unwrap();
    for [_, logs, _] in &mut go_on {
        assert_eq!(read_chunk(logs).unwrap(), b"two\n");
    }
}

/// A request to a node's own socket by a process of this user that is in these groups.
fn ask_as(node: &Node, [user, groups]: [&str; 2], method: &str, path: &str) -> Command {
    let mut command = Command::new("setpriv");
    let groups = if groups.is_empty() { "65534".to_owned() } else { format!("65534,{groups}") };
    command.args(["--reuid", user, "--regid", "65534", "--groups", &groups]);
    command.args(["curl", "-sSN", "-w", "\n%{http_code}", "-X", method, "--unix-socket"]).arg(node.socket());
    command.arg(format!("http://node{path}"));
    command
}

#[test]
fn users_of_the_host_are_limited_to_the_rights_in_the_settings() {
    if !blixard_needs::root() || !blixard_needs::program("curl") {
        return;
    }
    let (mut node, _agent) = Node::with_agent(Manner::Prompt);
    for (number, project) in [(1, "a"), (2, "b")] {
        let path = format!("/v1/projects/{project}/vms");
        assert_eq!(node.post(&path, &create(number, "web")).status, 201);
    }
    std::fs::set_permissions(node.folder.path(), Permissions::from_mode(0o755)).unwrap();
    let settings = node.folder.path().join("node.toml");
    let arguments = ["--socket-mode", "0666", "--config", settings.to_str().unwrap()];
    let (root, daemon) = (["root", ""], ["daemon", ""]);
    // As after `userdel`.
    std::fs::write(&settings, "[[socket-access]]\nuser = \"deleted\"\nrole = \"viewer\"\n").unwrap();
    node.kill();
    node.configure(&arguments);
    node.start();
    assert_eq!(node.until_logged("names the user \"deleted\"").len(), 1);
    for (who, expected) in [(root, "200"), (daemon, "the user \\\"deleted")] {
        let output = ask_as(&node, who, "GET", "/v1/version").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains(expected), "{who:?}: {text} {output:?}");
    }
    node.kill();
    let entries = "[[socket-access]]\nuser = \"daemon\"\nrole = \"viewer\"\nprojects = [\"a\"]\n\
                   [[socket-access]]\ngroup = \"mail\"\nrole = \"user\"\nprojects = [\"b\"]\n";
    std::fs::write(&settings, entries).unwrap();
    node.start();
    node.until("it leads", || node.get("/v1/cluster?linearizable=true").status == 200);

    const NAMELESS: &str = "4100000001";
    let (viewer, both, member, other) = (["daemon", ""], ["daemon", "mail"], ["bin", "mail"], ["bin", ""]);
    for (who, method, path, expected) in [
        (viewer, "GET", "/v1/projects/a/vms/web", "200"),
        (viewer, "POST", "/v1/projects/a/vms/web:stop", "you have those of viewer in a"),
        (viewer, "POST", "/v1/projects/a/vms/web:exec", "403"),
        (viewer, "GET", "/v1/projects/b/vms/web", "name a project that you may use: -p a"),
        (viewer, "GET", "/v1/nodes", "403"),
        (viewer, "POST", "/v1/tokens", "403"),
        (viewer, "POST", "/v1/node:join", "403"),
        (both, "GET", "/v1/projects/a/vms/web", "200"),
        (both, "POST", "/v1/projects/a/vms/web:start", "403"),
        (both, "POST", "/v1/projects/b/vms/web:start", "200"),
        (member, "GET", "/v1/projects/a/vms/web", "403"),
        (member, "POST", "/v1/projects/b/vms/web:start", "200"),
        (other, "POST", "/v1/projects/a/vms/web:start", "200"),
        (other, "GET", "/v1/tokens", "200"),
        ([NAMELESS, ""], "GET", "/v1/version", "has no name on this host"),
        (["root", "mail"], "GET", "/v1/tokens", "200"),
    ] {
        let output = ask_as(&node, who, method, path).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let is_status = expected.len() == 3;
        let good = if is_status { text.ends_with(expected) } else { text.contains(expected) };
        assert!(good, "{who:?} {method} {path}: {text} {output:?}");
    }

    // The first change that the watch reports is that of `a`, though `b` changed before.
    let after = node.get("/v1/version").revision();
    let mut watch = ask_as(&node, viewer, "GET", &format!("/v1/watch?after={after}"));
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    for project in ["b", "a"] {
        assert_eq!(node.delete(&format!("/v1/projects/{project}/vms/web?force=true")).status, 202);
    }
    let mut line = String::new();
    BufReader::new(watch.stdout.take().unwrap()).read_line(&mut line).unwrap();
    watch.kill().unwrap();
    watch.wait().unwrap();
    let event: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(event["change"]["vm"]["project"], "a", "{event}");
}
