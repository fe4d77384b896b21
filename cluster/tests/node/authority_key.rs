//! The private key of the cluster's authority is in no file, and the loss of its sealing key can be repaired.

use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blixard_api::token::JoinToken;
use blixard_node::auth::hex;
use blixard_tests::search;
use serde_json::json;

use crate::access::trust_of;
use crate::cluster::recovery::force_new_cluster;
use crate::common::Node;
use crate::common::port::Port;
use crate::common::three::{founder, free_address, join_token, joined, three_vote, without_agents};
use crate::release::unpacked;

/// The forms in which a file could contain the authority's key. Restarts the node, which is the only voter.
fn forms_of_key(node: &mut Node) -> Vec<Vec<u8>> {
    node.kill();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let trust = runtime.block_on(trust_of(node));
    drop(runtime);
    node.start();
    node.until("it leads", || node.get("/v1/cluster?linearizable=true").status == 200);
    let pem = trust.signer().unwrap().key_pem.reveal();
    let der = rcgen::KeyPair::from_pem(pem).unwrap().serialize_der();
    // In PKCS#8 the 32 private bytes of an Ed25519 key follow a header of 16 bytes (RFC 8410, section 7).
    assert_eq!(der[12..16], [0x04, 0x22, 0x04, 0x20]);
    let (raw, line) = (&der[16..48], pem.lines().nth(1).unwrap());
    let array = |bytes: &[u8]| json!(bytes).to_string().replace(['[', ']'], "");
    let texts = [
        line.to_owned(),
        BASE64.encode(raw),
        BASE64.encode(pem),
        hex(raw),
        hex(raw).to_uppercase(),
        hex(line.as_bytes()),
        array(raw),
        array(line.as_bytes()),
    ];
    texts.into_iter().map(String::into_bytes).chain([raw.to_vec(), der.clone()]).collect()
}

/// The files of a node that contain one of these.
fn files_with(node: &Node, forms: &[Vec<u8>]) -> Vec<PathBuf> {
    let mut files = search::changed_files(node.folder.path(), SystemTime::UNIX_EPOCH);
    files.retain(|file| forms.iter().any(|form| search::contains(file, form)));
    files
}

fn authorities(node: &Node) -> String {
    std::fs::read_to_string(node.folder.path().join("state/identity/authorities.crt")).unwrap()
}

/// Replaces the authority, and waits until these nodes trust only the new one.
fn rotate(nodes: &[&Node]) {
    let before = authorities(nodes[0]);
    nodes[0].until("the change begins", || {
        nodes[0].post("/v1/cluster:rotate-authority", &json!({})).status == 200
    });
    for node in nodes {
        node.until("it trusts only the new authority", || {
            let now = authorities(node);
            now.matches("BEGIN").count() == 1 && !before.contains(&now)
        });
    }
}

/// A join token that leads to this node only.
fn token_of(node: &Node) -> String {
    let mut token: JoinToken = join_token(node).parse().unwrap();
    token.addresses = vec![Port::of(node).address];
    token.to_string()
}

fn lose(node: &Node, folder: &str) {
    std::fs::remove_dir_all(node.folder.path().join("state").join(folder)).unwrap();
}

fn has_sealing_key(node: &Node) -> bool {
    let files = std::fs::read_dir(node.folder.path().join("state/secret-keys"));
    files.into_iter().flatten().any(|file| file.unwrap().path().extension().is_none())
}

#[test]
fn the_key_of_the_authority_is_in_no_file_and_a_second_node_admits_a_third() {
    let mut one = founder("one");
    let mut forms = forms_of_key(&mut one);
    let two = joined("two", &join_token(&one));
    two.until("it has joined", || two.get("/v1/nodes/two").status == 200);
    rotate(&[&two, &one]);
    forms.extend(forms_of_key(&mut one));
    // After this many entries the third node gets a snapshot.
    for number in 0..60 {
        assert_eq!(
            one.post("/v1/tokens", &json!({"name": format!("token-{number}"), "allow_unlimited": true}))
                .status,
            201
        );
    }
    two.until("it has a leader", || two.get("/v1/cluster?linearizable=true").status == 200);
    let three = joined("three", &token_of(&two));
    three.until("all three vote", || three_vote(&three));
    two.until("the second node has admitted it", || !two.logged("a node joins").is_empty());
    let public = authorities(&one).lines().nth(2).unwrap().as_bytes().to_vec();
    for mut node in [one, two, three] {
        node.kill();
        let stored = files_with(&node, std::slice::from_ref(&public));
        let raft = node.folder.path().join("state/raft");
        assert!(stored.iter().any(|file| file.starts_with(&raft)), "the search reads the state: {stored:?}");
        assert_eq!(files_with(&node, &forms), Vec::<PathBuf>::new());
    }
}

#[test]
fn a_cluster_of_the_first_release_gets_an_encrypted_key_by_a_rotation() {
    let mut node = unpacked("release-cluster.tar.gz");
    let address = free_address().to_string();
    node.configure(&["--address", &address]);
    node.start();
    node.until("its address is known", || node.get("/v1/nodes/one").json()["address"] == *address);
    let old = forms_of_key(&mut node);
    assert!(!files_with(&node, &old).is_empty(), "that release has stored the key unencrypted");
    rotate(&[&node]);
    let new = forms_of_key(&mut node);
    assert_eq!(files_with(&node, &new), Vec::<PathBuf>::new());
}

#[test]
fn after_all_nodes_have_lost_the_sealing_key_a_join_names_the_rotation_that_repairs_it() {
    let mut nodes = without_agents();
    for node in &nodes {
        node.until("it has fetched the sealing key", || has_sealing_key(node));
    }
    nodes.iter_mut().for_each(Node::kill);
    nodes.iter().for_each(|node| lose(node, "secret-keys"));
    std::thread::scope(|scope| {
        for node in &mut nodes {
            scope.spawn(move || node.start());
        }
    });
    let one = &nodes[0];
    one.until("there is a leader", || one.get("/v1/cluster?linearizable=true").status == 200);
    let four = Node::named("four", &[], &[]);
    let join = || four.post("/v1/node:join", &json!({"token": join_token(one), "address": free_address()}));
    for said in [join().text(), one.get("/v1/doctor").text()] {
        assert!(said.contains("secret-keys/") && said.contains("blixard cluster rotate-authority"), "{said}");
    }
    assert_eq!(one.get("/v1/nodes?linearizable=true").json()["items"].as_array().unwrap().len(), 3);
    rotate(&[one, &nodes[1], &nodes[2]]);
    let admitted = join();
    assert_eq!(admitted.status, 200, "{}", admitted.text());
    assert!(!one.get("/v1/doctor").text().contains("rotate-authority"));
}

#[test]
fn a_rotation_whose_sealing_key_is_lost_can_begin_again() {
    let one = founder("one");
    let mut two = joined("two", &join_token(&one));
    two.until("it has fetched the sealing key", || has_sealing_key(&two));
    // The rotation waits for this node.
    two.kill();
    let begin = || one.post("/v1/cluster:rotate-authority", &json!({})).status;
    assert_eq!((begin(), begin()), (200, 409));
    lose(&one, "secret-keys");
    lose(&two, "secret-keys");
    assert_eq!(begin(), 200);
    two.start();
    one.until("the rotation ends", || one.get("/v1/cluster").json()["rotating"] == false);
    let three = joined("three", &join_token(&one));
    three.until("it has joined", || three.get("/v1/nodes/one").status == 200);
}

#[test]
fn a_node_that_has_only_its_state_left_creates_a_new_authority() {
    let mut one = founder("one");
    let before = authorities(&one);
    one.kill();
    lose(&one, "secret-keys");
    lose(&one, "identity");
    one.start();
    assert_eq!(one.until_logged("creates a new authority").len(), 1);
    assert_ne!(authorities(&one), before);
    let two = joined("two", &join_token(&one));
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);
}

/// Restores only `raft` from before a rotation, does what the doctor says, and admits a second node.
/// Returns true if the node has the authority of the backup again.
fn repair_after_old_backup(keeps_sealing_keys: bool) -> bool {
    let mut one = founder("one");
    let before = authorities(&one);
    let (raft, backup) = (one.folder.path().join("state/raft"), one.folder.path().join("backup"));
    assert!(one.terminate());
    assert!(Command::new("cp").arg("-a").arg(&raft).arg(&backup).status().unwrap().success());
    one.start();
    rotate(&[&one]);
    assert!(one.terminate());
    lose(&one, "raft");
    std::fs::rename(backup, raft).unwrap();
    if !keeps_sealing_keys {
        lose(&one, "secret-keys");
    }
    force_new_cluster(&mut one);

    let finding = || {
        let findings = one.get("/v1/doctor").json();
        findings.as_array().unwrap().iter().find(|finding| finding["check"] == "authority").cloned()
    };
    let found = finding().unwrap();
    let fix = found["fix"].as_str().unwrap();
    assert!(fix.starts_with("on this node run: sudo blixard cluster init "), "{found}");
    let value = |option: &str| fix.split(' ').skip_while(|word| *word != option).nth(1).unwrap();
    let advised = json!({"address": value("--address"), "bind": value("--bind")});
    let elsewhere = one.post("/v1/cluster:init", &json!({"address": free_address()}));
    assert_eq!(elsewhere.status, 409, "{}", elsewhere.text());
    let starts = || one.logged("other nodes and users are served").len();
    let started = starts();
    let repaired = one.post("/v1/cluster:init", &advised);
    assert_eq!(repaired.status, 200, "{}", repaired.text());
    one.until("it has started again", || starts() > started);
    assert_eq!(finding(), None);
    assert_eq!(one.post("/v1/cluster:init", &advised).status, 409, "a sound identity stays");

    let has_returned = authorities(&one) == before;
    let two = joined("two", &join_token(&one));
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);
    rotate(&[&one, &two]);
    has_returned
}

#[test]
fn after_a_backup_from_before_a_rotation_the_advice_of_the_doctor_returns_to_its_authority() {
    assert!(repair_after_old_backup(true));
}

#[test]
fn after_such_a_backup_without_its_sealing_key_the_advice_of_the_doctor_creates_an_authority() {
    assert!(!repair_after_old_backup(false));
}
