//! Nodes whose data is damaged, old or lost get it back, and a cluster continues from one survivor.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::{all_know, under_load};
use crate::common::three::{founder, join_token, joined, leader_of, three, three_vote};
use crate::common::{Node, VMS, create};

/// Damages everything after the first page.
fn spoil(path: PathBuf) {
    let mut content = std::fs::read(&path).unwrap();
    assert!(content.len() > 8192, "{} has pages", path.display());
    content[4096..].iter_mut().step_by(97).for_each(|byte| *byte ^= 0x55);
    std::fs::write(path, content).unwrap();
}

/// Damages the files in a folder.
type Damage = fn(&Path);

#[test]
fn a_node_with_damaged_files_reports_it_and_recovers_from_the_others() {
    let mut nodes = three();
    let damages: [(&str, Damage); 5] = [
        ("the state is damaged", |raft| spoil(raft.join("state.redb"))),
        ("the log is damaged", |raft| spoil(raft.join("log.redb"))),
        ("the journal is lost", |raft| std::fs::remove_file(raft.join("log.journal")).unwrap()),
        ("everything is lost", |raft| std::fs::remove_dir_all(raft).unwrap()),
        ("everything but its identity is lost", |raft| {
            std::fs::remove_dir_all(raft).unwrap();
            std::fs::remove_file(raft.with_file_name("members.json")).unwrap();
        }),
    ];
    for (n, (what, damage)) in damages.iter().enumerate() {
        let at = (leader_of(&nodes) + n) % 3;
        let state = nodes[at].folder.path().join("state");
        let numbers = under_load(&mut nodes, |nodes| {
            nodes[at].kill();
            damage(&state.join("raft"));
            nodes[at].start();
        });
        let said = nodes[at].logged("what this node has stored is damaged").len();
        assert!(said > 0, "{what}: {} says nothing", nodes[at].name());
        for node in &nodes {
            node.until("all three vote again", || three_vote(node));
        }
        all_know(&nodes, &numbers);
        assert!(state.join("raft.damaged").exists(), "{what}");
        std::fs::remove_dir_all(state.join("raft.damaged")).unwrap();
    }
}

#[test]
fn a_node_with_a_backup_from_when_it_was_alone_does_not_lead_but_gets_the_state_of_the_others() {
    let mut one = founder("one");
    one.add_content();
    let state = one.folder.path().join("state");
    one.kill();
    let copied = Command::new("cp").arg("-a").args([state.join("raft"), state.join("backup")]).status();
    assert!(copied.unwrap().success());
    one.start();
    let [two, three] = ["two", "three"].map(|name| joined(name, &join_token(&one)));
    let mut nodes = [one, two, three];
    for node in &nodes {
        node.until("all three vote", || three_vote(node));
        node.tell();
    }
    assert_eq!(nodes[1].post(VMS, &create(1, "a")).status, 201);
    nodes[0].kill();
    std::fs::remove_dir_all(state.join("raft")).unwrap();
    std::fs::rename(state.join("backup"), state.join("raft")).unwrap();
    nodes[0].start();
    assert_eq!(nodes[0].until_logged("may be from a backup").len(), 1);
    nodes[0].until("all three vote again", || three_vote(&nodes[0]));
    assert_eq!(nodes[0].post(VMS, &create(2, "b")).status, 201);
    all_know(&nodes, &[1, 2]);
}

/// The reply to a request at the socket of a node, or an empty text if the node is not up.
fn asked(socket: &Path, path: &str) -> String {
    let Ok(mut stream) = UnixStream::connect(socket) else { return String::new() };
    let mut answer = String::new();
    let head = format!("GET {path} HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).and_then(|()| stream.read_to_string(&mut answer)).ok();
    answer
}

#[test]
fn a_damaged_node_reports_the_damage_to_clients_until_a_majority_responds() {
    let mut nodes = three();
    assert_eq!(nodes[0].post(VMS, &create(1, "a")).status, 201);
    nodes.iter_mut().for_each(Node::kill);
    let (third, others) = nodes.split_last_mut().unwrap();
    std::fs::remove_file(third.folder.path().join("state/raft/log.journal")).unwrap();
    let socket = third.socket();
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| {
            third.start();
            third
        });
        others[0].until("it says so", || {
            let answer = asked(&socket, "/v1/cluster");
            answer.starts_with("HTTP/1.1 503") && answer.contains("is damaged")
        });
        others.iter_mut().for_each(Node::start);
        let third = starting.join().unwrap();
        third.until("all three vote again", || three_vote(third));
        all_know(std::slice::from_ref(third), &[1]);
    });
}

/// Makes a stopped node the only voter of its cluster, and starts it.
pub fn force_new_cluster(survivor: &mut Node) {
    let output = Command::new(env!("CARGO_BIN_EXE_blixard-node"))
        .arg("--state")
        .arg(survivor.folder.path().join("state"))
        .arg("--force-new-cluster")
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    survivor.start();
}

/// The body for a VM on this node. On another node it would prevent that node from being forgotten.
fn create_on(node: &str, number: u128, name: &str) -> Value {
    let mut body = create(number, name);
    body["spec"]["placement"] = json!({"constraints": [{"key": "node", "op": "equal", "value": node}]});
    body
}

#[test]
fn the_only_survivor_of_three_nodes_continues_after_an_explicit_command() {
    let mut nodes = three();
    let on_three = |number, name| create_on("three", number, name);
    assert_eq!(nodes[2].post(VMS, &on_three(1, "a")).status, 201);
    let mut survivor = nodes.pop().unwrap();
    for node in &mut nodes {
        node.kill();
    }
    let lost = survivor.post(VMS, &on_three(2, "b"));
    assert_eq!(lost.status, 503, "{}", lost.text());
    assert!(survivor.terminate());
    force_new_cluster(&mut survivor);
    assert_eq!(survivor.get(&format!("{VMS}/a")).status, 200);
    assert_eq!(survivor.post(VMS, &on_three(2, "b")).status, 201);
    survivor.until("the others are forgotten", || {
        survivor.get("/v1/nodes").json()["items"].as_array().unwrap().len() == 1
    });
}

/// Repeats the request, because on a busy machine a node may seem silent for a moment and then gets no VMs.
pub fn create_patiently(asked: &Node, host: &str, number: u128, name: &str) {
    asked.until("the VM exists", || asked.post(VMS, &create_on(host, number, name)).status < 300);
}

#[test]
fn after_a_recovery_a_node_with_newer_data_takes_over_the_state_of_the_survivor() {
    let mut nodes = three();
    let four = joined("four", &join_token(&nodes[0]));
    four.tell();
    create_patiently(&nodes[0], "four", 1, "both-know");
    let behind = (leader_of(&nodes) + 1) % 3;
    nodes[behind].until("it knows the VM", || nodes[behind].get(&format!("{VMS}/both-know")).status == 200);
    let mut survivor = nodes.remove(behind);
    assert!(survivor.terminate());
    create_patiently(&nodes[0], "four", 2, "only-four-knows");
    four.until("it knows more", || four.get(&format!("{VMS}/only-four-knows")).status == 200);
    nodes.iter_mut().for_each(Node::kill);
    force_new_cluster(&mut survivor);

    let name = survivor.name().to_owned();
    create_patiently(&survivor, &name, 3, "new");
    let names = |node: &Node| -> Vec<Value> {
        let answer = asked(&node.socket(), VMS);
        let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        let list: Value = serde_json::from_str(body).unwrap_or_default();
        let items = list["items"].as_array().into_iter().flatten();
        items.map(|vm| vm["name"].clone()).collect()
    };
    four.until("it knows what the survivor knows", || names(&four) == names(&survivor));
    assert_eq!(names(&four), ["both-know", "new"]);
    // It has got its state from the others.
    four.until_logged("what this node has stored is damaged");
    // Its log continues with unused indexes, so that no old reply is taken for a new one.
    assert_eq!(four.post(VMS, &create_on(&name, 4, "through-four")).status, 201);
    assert_eq!(survivor.get(&format!("{VMS}/through-four")).status, 200);
}

/// The files in which a node keeps content.
fn content(node: &Node) -> Vec<PathBuf> {
    let files = std::fs::read_dir(node.folder.path().join("state/blobs")).unwrap();
    files.map(|file| file.unwrap().path()).collect()
}

#[test]
fn acknowledged_images_survive_when_a_node_restarts_alone_with_an_older_state() {
    let mut nodes = three();
    let asked = (leader_of(&nodes) + 1) % 3;
    let state = nodes[asked].folder.path().join("state/raft/state.redb");
    nodes[asked].kill();
    let older = std::fs::read(&state).unwrap();
    nodes[asked].start();
    let upload =
        nodes[asked].ask("POST", "/v1/images?name=new", &[], &crate::common::tar(&[("bin/new", b"new")]));
    assert_eq!(upload.status, 201, "{}", upload.text());
    let digest = upload.json()["digest"].as_str().unwrap().replace("sha256:", "");
    let has_content = |node: &Node| content(node).iter().any(|file| file.ends_with(&digest));
    assert!(has_content(&nodes[asked]));
    nodes.iter_mut().for_each(Node::kill);
    // As after a loss of power: the state is written up to a second after the log.
    std::fs::write(state, older).unwrap();
    nodes[asked].start();
    assert_eq!(nodes[asked].get("/v1/images/new").status, 404, "it does not know that it was agreed on");
    assert!(has_content(&nodes[asked]));
}

#[test]
fn a_repeated_upload_restores_missing_content() {
    let node = Node::alone();
    let upload =
        || node.ask("POST", "/v1/images?name=img", &[("Idempotency-Key", "one")], &crate::common::image());
    let first = upload();
    assert_eq!(first.status, 201, "{}", first.text());
    let kept = content(&node);
    assert_eq!(kept.len(), 1);
    std::fs::remove_file(&kept[0]).unwrap();
    let again = upload();
    assert_eq!((again.status, again.json()), (201, first.json()));
    assert_eq!(content(&node), kept);
}
