//! Long-lived streams: watches, exec, console, logs.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use crate::common::three::three;
use crate::common::{Node, VMS, create, read_chunk, read_head};
use blixard_agent_api::{Phase, Start};
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::output::{OutputStream, OutputWriter};
use serde_json::{Value, json};

/// Lines of a watch.
pub struct Watch(BufReader<UnixStream>, Vec<u8>);

impl Watch {
    pub fn after(node: &Node, revision: u64) -> Self {
        let mut reader = BufReader::new(node.open("GET", &format!("/v1/watch?after={revision}"), &[], 0));
        assert_eq!(read_head(&mut reader).0, 200);
        Self(reader, vec![])
    }

    pub fn next(&mut self) -> Value {
        loop {
            if let Some(end) = self.1.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.1.drain(..=end).collect();
                return serde_json::from_slice(&line).unwrap();
            }
            self.1.extend(read_chunk(&mut self.0).unwrap());
        }
    }
}

#[test]
fn a_watch_reports_every_change_once_even_after_an_interruption() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let begin = node.get(VMS).revision();
    let mut watch = Watch::after(&node, begin);
    node.create(1, "a");
    let first = watch.next();
    assert_eq!(first["change"]["vm"]["name"], "a");
    assert_eq!(first["change"]["vm"]["phase"], "pending");
    drop(watch);

    node.get(&format!("{VMS}/a?wait=ready"));
    node.delete(&format!("{VMS}/a?force=true"));
    assert_eq!(node.get(&format!("{VMS}/a?wait=gone")).status, 404);

    let mut watch = Watch::after(&node, first["revision"].as_u64().unwrap());
    let mut seen = vec![];
    let mut last = first["revision"].as_u64().unwrap();
    loop {
        let event = watch.next();
        let revision = event["revision"].as_u64().unwrap();
        assert!(revision > last, "in order, none twice");
        last = revision;
        if let Some(gone) = event["change"].get("vm_gone") {
            assert_eq!(gone["name"], "a");
            break;
        }
        let vm = &event["change"]["vm"];
        seen.push(format!("{} {}", vm["desired"].as_str().unwrap(), vm["phase"].as_str().unwrap()));
    }
    assert_eq!(seen, ["running running", "gone running"]);
}

#[test]
fn a_watch_from_a_revision_that_a_restarted_node_no_longer_has_must_start_again() {
    let (mut node, _agent) = Node::with_agent(Manner::Manual);
    // The log must be cut first: entries that it still has are applied again and remembered.
    for number in 1..=60 {
        node.create(number, &format!("vm{number}"));
    }
    let uncut = "blixard_raft{what=\"snapshot\"} 0\n";
    node.until("there is a snapshot", || !node.get("/metrics").text().contains(uncut));
    assert!(node.terminate());
    // As after a power failure, or an upgrade from a release without this file.
    std::fs::remove_file(node.folder.path().join("state/raft/changes.jsonl")).unwrap();
    node.start();
    let answer = node.get("/v1/watch?after=1");
    assert_eq!((answer.status, answer.json()["error"].as_str()), (410, Some("compacted")));
    assert!(answer.json()["suggestion"].as_str().unwrap().contains("list"));
}

fn upgraded(node: &Node, verb: &str) -> UnixStream {
    let headers = [("Connection", "upgrade"), ("Upgrade", "blixard-stream")];
    let mut stream = node.open("POST", &format!("{VMS}/a:{verb}"), &headers, 0);
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    assert!(head.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&head));
    stream
}

/// Checks that exec and console of the VM `a` at this node carry much data both ways, and output even after
/// the input has ended.
fn carries(node: &Node) {
    for verb in ["exec", "console"] {
        let mut stream = upgraded(node, verb);
        let sent: Vec<u8> = (0..1_000_000u32).flat_map(u32::to_le_bytes).collect();
        let mut writer = stream.try_clone().unwrap();
        let copy = sent.clone();
        let write = std::thread::spawn(move || {
            writer.write_all(&copy).unwrap();
            writer.shutdown(Shutdown::Write).unwrap();
        });
        let mut seen = Vec::new();
        stream.read_to_end(&mut seen).unwrap();
        write.join().unwrap();
        assert_eq!(seen.len(), sent.len() + 3);
        assert!(seen.starts_with(&sent) && seen.ends_with(b"end"), "{verb}");
    }
}

#[test]
fn a_stream_is_bidirectional_and_can_be_half_closed() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "a");
    node.get(&format!("{VMS}/a?wait=ready"));
    carries(&node);
}

#[test]
fn any_node_forwards_requests_to_the_node_of_a_vm_or_reports_why_it_cannot() {
    let mut nodes = three();
    let agent = SimAgent::start(&nodes[2].agent_socket(), Manner::Prompt).unwrap();
    let mut body = create(1, "a");
    body["spec"]["placement"] = json!({"constraints": [{"key": "node", "op": "equal", "value": "three"}]});
    // At once, on a node that may not know of the new agent yet.
    assert_eq!(nodes[1].post(VMS, &body).status, 201);
    nodes[0].until("it runs", || nodes[0].get(&format!("{VMS}/a")).json()["phase"] == "running");
    carries(&nodes[0]);
    carries(&nodes[2]);

    let path = nodes[2].folder.path().join("console.log");
    std::fs::write(&path, "one\ntwo\n").unwrap();
    agent.set_log(agent.plan().vms[0].vm, File::open(&path).unwrap());
    let logs = |node: &Node, query: &str| node.get(&format!("{VMS}/a:logs{query}"));
    assert_eq!(logs(&nodes[0], "").text(), "one\ntwo\n");
    assert_eq!(logs(&nodes[0], "?tail=1").text(), "two\n");
    let refused = logs(&nodes[0], "?tail=x");
    assert_eq!((refused.status, refused.json()["error"].as_str()), (422, Some("validation_error")));
    assert_eq!(refused.json()["request_id"].as_str(), refused.header("blixard-request-id").as_deref());
    let mut follow =
        BufReader::new(nodes[0].open("GET", &format!("{VMS}/a:logs?follow=true&tail=1"), &[], 0));
    assert_eq!(read_head(&mut follow).0, 200);
    assert_eq!(read_chunk(&mut follow).unwrap(), b"two\n");
    File::options().append(true).open(&path).unwrap().write_all(b"three\n").unwrap();
    assert_eq!(read_chunk(&mut follow).unwrap(), b"three\n");

    // A removed node is cut off from the streams that it passes on.
    let mut through_two = upgraded(&nodes[1], "console");
    assert_eq!(nodes[0].ask("DELETE", "/v1/nodes/two", &[], b"").status, 200);
    let mut rest = Vec::new();
    through_two.read_to_end(&mut rest).unwrap();
    assert_eq!(nodes[1].get("/v1/version").status, 200, "it has not ended itself");

    nodes[2].kill();
    let mut rest = Vec::new();
    follow.read_to_end(&mut rest).unwrap();
    assert_eq!(rest, b"", "cut off: a regular end would be a separate chunk");
    let refused = logs(&nodes[0], "");
    assert_eq!((refused.status, refused.json()["error"].as_str()), (503, Some("unavailable")));
    assert!(refused.text().contains("the VM is on node three, which"), "{}", refused.text());
}

#[test]
fn a_stream_to_a_guest_that_is_not_ready_is_refused() {
    let (node, agent) = Node::with_agent(Manner::Manual);
    node.create(1, "a");
    agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    let headers = [("Connection", "upgrade"), ("Upgrade", "blixard-stream")];
    let answer = node.ask("POST", &format!("{VMS}/a:exec"), &headers, b"");
    assert_eq!(answer.status, 409, "{}", answer.text());
    assert_eq!(node.ask("POST", &format!("{VMS}/nobody:exec"), &headers, b"").status, 404);
}

/// Creates a running VM with a log. Returns the open log, to append to it.
fn logged(node: &Node, agent: &SimAgent) -> File {
    node.create(1, "a");
    node.get(&format!("{VMS}/a?wait=ready"));
    let path = node.folder.path().join("console.log");
    std::fs::write(&path, "one\ntwo\nthree\n").unwrap();
    agent.set_log(agent.plan().vms[0].vm, File::open(&path).unwrap());
    File::options().append(true).open(&path).unwrap()
}

#[test]
fn a_log_is_returned_whole_or_from_its_last_lines() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    logged(&node, &agent);
    let text = |query: &str| node.get(&format!("{VMS}/a:logs{query}")).text();
    assert_eq!(text(""), "one\ntwo\nthree\n");
    assert_eq!(text("?tail=2"), "two\nthree\n");
    assert_eq!(text("?tail=0"), "");
}

#[test]
fn the_output_of_a_workload_is_separate_from_the_console() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mut body = create(1, "a");
    body["spec"]["cmdline"] = json!("blixard.streams=recorded");
    assert_eq!(node.post(VMS, &body).status, 201);
    node.get(&format!("{VMS}/a?wait=ready"));
    let vm = agent.plan().vms[0].vm;
    let mut console = tempfile::tempfile().unwrap();
    console.write_all(b"kernel\n").unwrap();
    agent.set_log(vm, console);
    let logs = |query: &str| node.get(&format!("{VMS}/a:logs{query}"));
    assert_eq!(logs("").text(), "kernel\n", "the VMM records no output");
    assert_eq!(logs("?stream=stdout").status, 409);

    let output = tempfile::tempfile().unwrap();
    agent.set_output(vm, output.try_clone().unwrap());
    assert_eq!(logs("").text(), "kernel\n", "the workload has not begun to write");
    let mut writer = OutputWriter::open(|into, at| output.read_at(into, at)).unwrap();
    let mut write = |stream, text: &[u8]| {
        writer.append(0, &[(stream, text)], &mut |from, at| output.write_all_at(from, at)).unwrap();
    };
    write(OutputStream::Stdout, b"one\ntwo\n");
    write(OutputStream::Stderr, b"wrong\n");
    assert_eq!(logs("").text(), "one\ntwo\nwrong\n");
    assert_eq!(logs("?tail=2").text(), "two\nwrong\n");
    assert_eq!(logs("?stream=stderr").text(), "wrong\n");
    assert_eq!(logs("?stream=console").text(), "kernel\n");
    assert_eq!(logs("?stream=all").text(), "kernel\none\ntwo\nwrong\n");
    assert_eq!(logs("?stream=none").status, 422);

    let mut follow = BufReader::new(node.open("GET", &format!("{VMS}/a:logs?follow=true&tail=1"), &[], 0));
    assert_eq!(read_head(&mut follow).0, 200);
    assert_eq!(read_chunk(&mut follow).unwrap(), b"wrong\n");
    write(OutputStream::Stdout, b"three\n");
    assert_eq!(read_chunk(&mut follow).unwrap(), b"three\n");
    agent.happen(vm, |vm| {
        vm.start = Start(1);
        vm.phase = Phase::Stopped;
        vm.exit = Some(ExitReason::GuestFault { detail: "it crashed".into() });
    });
    assert_eq!(read_chunk(&mut follow).unwrap(), b"kernel\n", "the reason may be there");
    assert_eq!(read_chunk(&mut follow), None);
}

#[test]
fn a_followed_log_continues_after_truncation_and_ends_with_the_vm() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mut log = logged(&node, &agent);
    let mut reader = BufReader::new(node.open("GET", &format!("{VMS}/a:logs?follow=true&tail=1"), &[], 0));
    assert_eq!(read_head(&mut reader).0, 200);
    assert_eq!(read_chunk(&mut reader).unwrap(), b"three\n");
    log.write_all(b"four\n").unwrap();
    assert_eq!(read_chunk(&mut reader).unwrap(), b"four\n");
    log.set_len(0).unwrap();
    log.write_all(b"again\n").unwrap();
    assert_eq!(read_chunk(&mut reader).unwrap(), b"again\n");
    log.write_all(b"last words\n").unwrap();
    agent.happen(agent.plan().vms[0].vm, |vm| {
        vm.start = Start(1);
        vm.phase = Phase::Stopped;
    });
    let mut rest = Vec::new();
    while let Some(chunk) = read_chunk(&mut reader) {
        rest.extend(chunk);
    }
    assert_eq!(rest, b"last words\n");
}

#[test]
fn metrics_cover_vms_raft_and_requests() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "a");
    node.get(&format!("{VMS}/a?wait=ready"));
    let text = node.get("/metrics").text();
    for line in [
        "blixard_vms{phase=\"running\"} 1",
        "blixard_agent_up 1",
        "blixard_raft{what=\"leads\"} 1",
        "blixard_commands_total{command=\"create_vm\",done=\"true\"} 1",
        "blixard_requests_total{method=\"POST\",route=\"/v1/projects/{project}/vms\",status=\"201\"} 1",
        "blixard_build_info{node=\"one\"",
        "blixard_blob_bytes",
        "blixard_request_seconds_bucket",
    ] {
        assert!(text.contains(line), "{line}\n{text}");
    }
    let findings = node.get("/v1/doctor").json();
    assert!(findings.as_array().unwrap().iter().any(|f| f["check"] == "simulation"));
}
