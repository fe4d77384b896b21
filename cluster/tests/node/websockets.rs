//! Exec, console and logs over WebSocket.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_api::websocket::DATA_BYTES_MAX;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_tests::sim_guest;
use blixard_vmm_api::guest::frame::Frame;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio_tungstenite::tungstenite::{
    ClientRequestBuilder, Error, HandshakeError, Message, WebSocket, client,
};

use crate::common::port::{Port, Secure, token};
use crate::common::three::{free_address, join_token, joined};
use crate::common::{Node, VMS, create, id};

const CAT: &str = "exec?command=cat&stdin=true";

/// A node with a TLS port, these settings, and the ready VM `web`, whose log is the returned file.
fn with_vm(settings: &str) -> (Node, SimAgent, File) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, settings).unwrap();
    let address = free_address().to_string();
    let node = Node::with_arguments(&["--config", file.path().to_str().unwrap(), "--address", &address]);
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.add_content();
    node.until("its room and its address are known", || {
        let view = node.get("/v1/nodes/one").json();
        view["room"].is_object() && view["address"].is_string()
    });
    assert_eq!(node.post(VMS, &create(1, "web")).status, 201);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    let path = node.folder.path().join("console.log");
    std::fs::write(&path, "one\n").unwrap();
    agent.set_log(id(1).parse().unwrap(), File::open(&path).unwrap());
    let log = File::options().append(true).open(&path).unwrap();
    (node, agent, log)
}

/// Opens `web:REST`. The error is the status of a refusal, or 0 if the node has closed the connection.
fn connect<S: Read + Write>(stream: S, rest: &str, headers: &[(&str, &str)]) -> Result<WebSocket<S>, u16> {
    let mut request = ClientRequestBuilder::new(format!("ws://localhost{VMS}/web:{rest}").parse().unwrap());
    for (name, value) in headers {
        request = request.with_header(*name, *value);
    }
    match client(request, stream) {
        Ok((socket, _)) => Ok(socket),
        Err(HandshakeError::Failure(Error::Http(refusal))) => Err(refusal.status().as_u16()),
        Err(_) => Err(0),
    }
}

fn unix(node: &Node) -> UnixStream {
    let stream = UnixStream::connect(node.socket()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream
}

fn local(node: &Node, rest: &str) -> WebSocket<UnixStream> {
    connect(unix(node), rest, &[]).unwrap()
}

fn tls(node: &Node) -> Secure {
    let port = Port::of(node);
    port.secure(TcpStream::connect(port.address).unwrap())
}

fn with_token(node: &Node, token: &str, rest: &str) -> Result<WebSocket<Secure>, u16> {
    let said = format!("Bearer {token}");
    connect(tls(node), rest, &[("Authorization", said.as_str())])
}

fn send<S: Read + Write>(socket: &mut WebSocket<S>, message: &[u8]) {
    socket.send(Message::binary(message.to_vec())).unwrap();
}

fn next<S: Read + Write>(socket: &mut WebSocket<S>) -> Vec<u8> {
    match socket.read().unwrap() {
        Message::Binary(bytes) => bytes.to_vec(),
        other => panic!("{other:?}"),
    }
}

fn status<S: Read + Write>(socket: &mut WebSocket<S>) -> Value {
    let message = next(socket);
    assert_eq!(message[0], 3);
    serde_json::from_slice(&message[1..]).unwrap()
}

/// The code of the close frame that comes next.
fn end<S: Read + Write>(socket: &mut WebSocket<S>) -> u16 {
    match socket.read().unwrap() {
        Message::Close(Some(frame)) => frame.code.into(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn exec_console_and_logs_work_at_the_node_of_a_vm_and_through_another_one() {
    let (one, agent, mut log) = with_vm("");
    let two = joined("two", &join_token(&one));
    two.until("it knows the VM", || two.get(&format!("{VMS}/web")).status == 200);
    for node in [&one, &two] {
        let query = "command=sh&command=-c&command=a+b%26&env=A=b=c&workdir=/srv&user=app&tty=true&rows=50";
        let mut exec = local(node, &format!("exec?{query}"));
        // A message without data does not end the input.
        send(&mut exec, b"\0");
        send(&mut exec, b"\0in\xff");
        assert_eq!(next(&mut exec), b"\x01in\xff");
        exec.send(Message::text("\x04{\"columns\": 132, \"rows\": 43}")).unwrap();
        assert_eq!(next(&mut exec), b"\x02132x43");
        exec.send(Message::Ping("hello".into())).unwrap();
        assert_eq!(exec.read().unwrap(), Message::Pong("hello".into()));
        send(&mut exec, &[255, 0]);
        assert_eq!((status(&mut exec), end(&mut exec)), (json!({"exit_code": 3}), 1000));

        let mut exec = local(node, CAT);
        send(&mut exec, &[5, 15]);
        assert_eq!(status(&mut exec), json!({"exit_code": 143, "signal": 15}));

        let mut console = local(node, "console");
        send(&mut console, b"\0ls\n");
        assert_eq!(next(&mut console), b"\x01ls\n");
        console.close(None).unwrap();
        assert_eq!(console.read().unwrap(), Message::Close(None));

        let mut whole = local(node, "logs?tail=1");
        assert_eq!((next(&mut whole), end(&mut whole)), (b"\x01one\n".to_vec(), 1000));
        let mut followed = local(node, "logs?follow=true&tail=0");
        log.write_all(b"one\n").unwrap();
        assert_eq!(next(&mut followed), b"\x01one\n");

        for (rest, status) in [("exec", 422), ("exec?command=a&env=b", 422), ("logs?tail=x", 422)] {
            assert_eq!(connect(unix(node), rest, &[]).err(), Some(status), "{rest}");
        }
        assert_eq!(node.get(&format!("{VMS}/web:{CAT}")).status, 400, "there is no handshake");
    }
    let Frame::Start(request) = sim_guest::frames(&agent.received(id(1).parse().unwrap())).remove(0) else {
        panic!("the first frame is not the command");
    };
    let command = json!({"args": ["sh", "-c", "a b&"], "env": {"A": "b=c"}, "cwd": "/srv", "user": "app"});
    assert_eq!(json!(request), json!({"command": command, "terminal": [80, 50], "stdin": true}));

    assert_eq!(one.post(&format!("{VMS}/web:stop"), &json!({})).status, 200);
    assert_eq!(one.get(&format!("{VMS}/web?wait=stopped")).status, 200);
    for node in [&one, &two] {
        assert_eq!(connect(unix(node), CAT, &[]).err(), Some(409));
    }
}

#[test]
fn a_client_with_another_version_of_websocket_is_told_which_one_the_node_speaks() {
    let node = Node::alone();
    let headers = [
        ("Connection", "Upgrade, close"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Key", "AAAAAAAAAAAAAAAAAAAAAA=="),
        ("Sec-WebSocket-Version", "8"),
    ];
    let refusal = node.ask("GET", &format!("{VMS}/web:console"), &headers, b"");
    assert_eq!((refusal.status, refusal.header("sec-websocket-version").as_deref()), (400, Some("13")));
}

#[test]
fn a_websocket_needs_the_rights_of_its_stream_is_audited_and_ends_with_its_token() {
    let (node, _agent, _log) = with_vm("");
    let viewer = token(&node, "viewer", &json!({"role": "viewer"}));
    let ci = token(&node, "ci", &json!({"role": "user"}));
    for rest in [CAT, "console"] {
        assert_eq!(with_token(&node, &viewer, rest).err(), Some(403), "{rest}");
    }
    assert_eq!(with_token(&node, "unknown", "logs").err(), Some(401));
    assert_eq!(next(&mut with_token(&node, &viewer, "logs").unwrap()), b"\x01one\n");

    let streams = ["exec?command=hush-1&env=A=hush-2&stdin=true", "console", "logs?follow=true&tail=0"];
    let mut open = streams.map(|rest| with_token(&node, &ci, rest).unwrap());
    assert_eq!(node.delete("/v1/tokens/ci").status, 200);
    for socket in &mut open {
        assert_eq!(end(socket), 1008);
    }
    for query in ["by=ci&outcome=allowed", "by=viewer&outcome=denied"] {
        let lines = || node.get(&format!("/v1/audit?{query}")).text();
        node.until("the audit log has the lines", || {
            ["vm:exec", "vm:console"].iter().all(|action| lines().contains(*action))
        });
    }
    assert!(!node.get("/v1/audit").text().contains("hush"));
    node.until("the requests are logged", || node.logged("status=101").len() >= 4);
    assert_eq!(node.logged("hush"), [""; 0]);
}

#[test]
fn a_web_page_can_open_a_websocket_only_with_a_token_of_its_own() {
    let plain = free_address();
    let (node, agent, _log) = with_vm(&format!("listen = '{plain}'"));
    let ci = token(&node, "ci", &json!({}));
    let (page, own) = (("Origin", "https://example.org"), ("Origin", "https://localhost"));
    let (said, offered) = (format!("Bearer {ci}"), format!("blixard.v1, bearer.{ci}"));
    let (header, protocol) = (("Authorization", said.as_str()), ("Sec-WebSocket-Protocol", offered.as_str()));
    let tcp = || TcpStream::connect(plain).unwrap();
    for origin in [page, own] {
        assert_eq!(connect(tcp(), CAT, &[origin]).err(), Some(403));
        assert_eq!(connect(unix(&node), CAT, &[origin]).err(), Some(403));
        assert_eq!(connect(tls(&node), CAT, &[origin]).err(), Some(401));
    }
    assert_eq!(connect(tls(&node), CAT, &[page, header]).err(), Some(403), "a proxy may have added it");
    assert!(agent.received(id(1).parse().unwrap()).is_empty());

    assert_eq!(connect(tcp(), CAT, &[]).err(), None);
    assert_eq!(connect(tls(&node), CAT, &[own, header]).err(), None);
    let mut exec = connect(tls(&node), "exec?command=true", &[page, protocol]).unwrap();
    assert_eq!(status(&mut exec), json!({"exit_code": 0}));
}

#[test]
fn wrong_messages_close_a_websocket_and_a_client_that_does_not_read_is_slowed_down() {
    let (mut node, _agent, _log) = with_vm("");
    let longest = vec![0; 1 + DATA_BYTES_MAX];
    for (rest, message, code) in [
        (CAT, [longest.as_slice(), b"x".as_slice()].concat(), 1009),
        (CAT, vec![], 1003),
        (CAT, vec![1, 0], 1003),
        (CAT, b"\x04wide".to_vec(), 1003),
        ("logs?follow=true&tail=0", vec![0, 0], 1003),
    ] {
        let mut socket = local(&node, rest);
        send(&mut socket, &message);
        assert_eq!(end(&mut socket), code, "{rest}: {} bytes", message.len());
    }

    let mut exec = local(&node, CAT);
    exec.get_ref().set_write_timeout(Some(Duration::from_secs(1))).unwrap();
    let taken = (0..128).take_while(|_| exec.send(Message::binary(longest.clone())).is_ok()).count();
    assert!((1..64).contains(&taken), "{taken} messages of 256 KiB were taken");
    assert_eq!(next(&mut exec).len(), longest.len());

    let mut console = local(&node, "console");
    assert!(node.terminate());
    assert_eq!(end(&mut console), 1001);
}

#[test]
fn websockets_count_for_the_limits_of_connections_and_requests() {
    let (node, _agent, _log) = with_vm("limits.connections = 4");
    let ci = token(&node, "ci", &json!({}));
    let follow = || with_token(&node, &ci, "logs?follow=true");
    let held = [follow().unwrap(), follow().unwrap()];
    assert_eq!(follow().err(), Some(0), "an address may have half of the connections");
    drop(held);
    node.until("there is room again", || follow().is_ok());

    let (node, _agent, _log) = with_vm("rate-limits.per-token = 1\nrate-limits.burst-seconds = 1");
    let ci = token(&node, "ci", &json!({}));
    node.until("the rate is limited", || with_token(&node, &ci, "console").err() == Some(429));
}
