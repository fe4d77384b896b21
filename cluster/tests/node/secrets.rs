//! Secrets: from the API to guests, and where they must not be.

use std::path::Path;

use blixard_api::VmId;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_tests::sim_guest;
use serde_json::{Value, json};

use crate::common::three::{founder_with_agent, join_token, joined, without_agents};
use crate::common::{Answer, Node, VMS, create, id};

pub const SECRETS: &str = "/v1/projects/default/secrets";
pub const VALUE: &str = "known-value-of-a-secret";

fn put(node: &Node, name: &str, headers: &[(&str, &str)], value: &str) -> Answer {
    node.ask("PUT", &format!("{SECRETS}/{name}"), headers, value.as_bytes())
}

/// Sets a secret and returns the name of its key.
pub fn set(node: &Node, name: &str, value: &str) -> String {
    let answer = put(node, name, &[("Idempotency-Key", &format!("{name}-{}", value.len()))], value);
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()["key"].as_str().unwrap().to_owned()
}

pub fn with_secrets(secrets: Value) -> Value {
    let mut request = create(1, "web");
    request["attachments"] = json!({ "secrets": secrets });
    request
}

fn create_web(node: &Node) {
    let created = node.post(VMS, &with_secrets(json!([{"name": "db", "signal": "HUP"}])));
    assert_eq!(created.status, 201, "{}", created.text());
}

/// The values that the guest of `web` has received, in order.
fn values(agent: &SimAgent) -> Vec<String> {
    let vm: VmId = id(1).parse().unwrap();
    let secrets = sim_guest::secrets(&agent.received(vm));
    secrets.into_iter().map(|secret| String::from_utf8(secret.value).unwrap()).collect()
}

pub fn files_with(folder: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files_with(&path, text));
        } else if path.is_file() && !path.ends_with("blixard.reserve") {
            let bytes = std::fs::read(&path).unwrap();
            if String::from_utf8_lossy(&bytes).contains(text) {
                found.push(path.file_name().unwrap().to_string_lossy().into_owned());
            }
        }
    }
    found
}

fn has_key(node: &Node, key: &str) -> bool {
    node.folder.path().join("state/secret-keys").join(key).exists()
}

#[test]
fn a_guest_gets_each_value_and_no_file_log_plan_or_response_has_it() {
    let (mut node, agent) = Node::with_agent(Manner::Prompt);
    let key = set(&node, "db", VALUE);
    create_web(&node);
    node.until("the guest has the value", || values(&agent) == [VALUE]);
    let secret = sim_guest::secrets(&agent.received(id(1).parse().unwrap())).remove(0);
    assert_eq!((secret.name.as_str(), secret.is_variable, secret.signal), ("db", false, Some(1)));
    assert!(agent.plan().vms[0].cmdline.contains("blixard.secrets=awaited"));

    let changed = format!("{VALUE}-2");
    set(&node, "db", &changed);
    node.until("the guest has confirmed the new value", || {
        let view = node.get(&format!("{SECRETS}/db")).json();
        view["current"] == 1 && view["running"] == 1
    });
    assert_eq!(values(&agent), [VALUE, &changed]);
    assert_eq!(node.post(&format!("{VMS}/web:restart"), &json!({})).status, 200);
    node.until("the next start has it", || values(&agent) == [VALUE, &changed, &changed]);

    let vm = node.get(&format!("{VMS}/web")).json();
    assert_eq!((&vm["secrets"][0]["name"], vm["attachments"].get("secrets")), (&json!("db"), None));
    let plan = serde_json::to_string(&agent.plan()).unwrap();
    for text in [vm.to_string(), plan, node.get(SECRETS).text(), node.get("/v1/events").text()] {
        assert!(text.len() > 100 && !text.contains(VALUE), "{text}");
    }
    // The log is written in order, so earlier lines arrive before this one. Successes may be sampled.
    let last = node.get("/v1/nothing").header("blixard-request-id").unwrap();
    node.until("the last request is logged", || !node.logged(&last).is_empty());
    assert!(node.terminate());
    let folder = node.folder.path();
    assert!(!files_with(folder, "\"signal\":\"HUP\"").is_empty(), "the search finds what is stored");
    assert_eq!((files_with(folder, VALUE), node.logged(VALUE)), (vec![], vec![]));
    let text = std::fs::read_to_string(folder.join("state/secret-keys").join(&key)).unwrap();
    assert_eq!(files_with(folder, text.trim()), [key]);
}

#[test]
fn a_vm_that_becomes_ready_while_its_node_is_away_gets_its_secrets_afterwards() {
    let (mut node, agent) = Node::with_agent(Manner::Manual);
    set(&node, "db", VALUE);
    create_web(&node);
    agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    node.kill();
    agent.set_manner(Manner::Prompt);
    node.start();
    node.until("the guest has the value", || values(&agent) == [VALUE]);
}

#[test]
fn a_secret_outlives_the_node_that_took_it_and_reaches_a_vm_of_another_node() {
    let mut nodes = without_agents();
    let key = set(&nodes[0], "db", VALUE);
    assert!(nodes.iter().filter(|node| has_key(node, &key)).count() >= 2, "a majority has the key");
    nodes[0].kill();
    let agent = SimAgent::start(&nodes[2].agent_socket(), Manner::Prompt).unwrap();
    let request = with_secrets(json!([{"name": "db", "env": "PASSWORD"}]));
    nodes[1].until("the VM is created", || nodes[1].post(VMS, &request).status < 300);
    nodes[1].until("another node knows that the guest has it", || {
        nodes[1].get(SECRETS).json()["items"][0]["current"] == 1
    });
    assert_eq!(values(&agent), [VALUE]);
}

#[test]
fn a_node_that_joins_gets_the_key_and_the_old_one_is_not_needed_after_a_rotation() {
    let (mut one, agent) = founder_with_agent();
    let old = set(&one, "db", VALUE);
    let mut two = joined("two", &join_token(&one));
    two.until("the new node has the key", || has_key(&two, &old));
    let rotated = two.post("/v1/cluster:rotate-secret-key", &json!({})).json();
    assert_eq!(rotated["secrets"], 1, "{rotated}");
    assert!(rotated["key"].as_str().unwrap() > old.as_str());
    two.kill();
    one.kill();
    std::fs::remove_file(one.folder.path().join("state/secret-keys").join(old)).unwrap();
    one.start();
    create_web(&one);
    one.until("the guest has the value", || values(&agent) == [VALUE]);
}

#[test]
fn without_its_key_a_vm_waits_with_the_reason_until_the_secret_is_set_again() {
    let (mut node, agent) = Node::with_agent(Manner::Prompt);
    let key = set(&node, "db", VALUE);
    node.kill();
    std::fs::remove_dir_all(node.folder.path().join("state/secret-keys")).unwrap();
    node.start();
    assert!(node.get(SECRETS).json()["items"][0]["problem"].as_str().unwrap().contains(&key));
    create_web(&node);
    node.until("the VM says why it waits", || {
        node.get(&format!("{VMS}/web")).text().contains("lacks the key")
    });
    assert!(values(&agent).is_empty());
    // A rotation names the secret that it cannot decrypt, and the others get the new key.
    let second = set(&node, "other", VALUE);
    let rotated = node.post("/v1/cluster:rotate-secret-key", &json!({}));
    assert!(rotated.status == 409 && rotated.text().contains("default/db"), "{}", rotated.text());
    assert!(node.get(&format!("{SECRETS}/other")).json()["key"].as_str().unwrap() > second.as_str());
    assert!(set(&node, "db", "again") > key);
    node.until("the guest has the value", || values(&agent) == ["again"]);
}

#[test]
fn a_vm_is_ready_on_all_nodes_only_when_its_guest_has_its_secrets() {
    let (mut one, agent) = founder_with_agent();
    let key = set(&one, "db", VALUE);
    one.kill();
    std::fs::remove_file(one.folder.path().join("state/secret-keys").join(key)).unwrap();
    one.start();
    let two = joined("two", &join_token(&one));
    create_web(&one);
    let wait = |node: &Node, query: &str| node.get(&format!("{VMS}/web?wait={query}"));
    for node in [&one, &two] {
        node.until("the VM runs", || wait(node, "running").status == 200);
        let early = wait(node, "ready,stopped&timeout_ms=100");
        assert!(early.status == 408 && early.text().contains("its secrets"), "{}", early.text());
    }
    set(&one, "db", "again");
    for node in [&two, &one] {
        assert_eq!(wait(node, "ready").status, 200);
        assert_eq!(values(&agent), ["again"]);
    }
    assert_eq!(one.post(&format!("{VMS}/web:restart"), &json!({})).status, 200);
    assert_eq!(wait(&one, "ready").status, 200);
    assert_eq!(values(&agent), ["again", "again"]);
}

#[test]
fn wrong_requests_about_secrets_are_refused_with_the_reason() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let refused = |answer: Answer, status: u16, part: &str| {
        assert!(answer.status == status && answer.text().contains(part), "{part}: {}", answer.text());
    };
    refused(put(&node, "db", &[], ""), 422, "0 bytes");
    refused(put(&node, "db", &[], &"x".repeat((64 << 10) + 1)), 422, "65536");
    refused(put(&node, ".db", &[], VALUE), 422, "begin with a letter");
    refused(node.delete(&format!("{SECRETS}/db")), 404, "no secret");
    refused(node.post("/v1/cluster:rotate-secret-key", &json!({})), 409, "no secrets");
    set(&node, "db", VALUE);
    set(&node, "db", VALUE);
    refused(put(&node, "db", &[("If-Match", "0")], VALUE), 412, "now 1");
    for (secrets, part) in [
        (json!([{"name": "other"}]), "blixard secret set other"),
        (json!([{"name": "db", "file": "../x"}]), "name of the file"),
        (json!([{"name": "db", "env": "A=B"}]), "without spaces"),
        (json!([{"name": "db", "signal": "LOUD"}]), "LOUD"),
        (json!([{"name": "db"}, {"name": "db"}]), "two secrets"),
    ] {
        refused(node.post(VMS, &with_secrets(secrets)), 422, part);
    }
    refused(node.post("/v1/projects/shop/vms", &with_secrets(json!([{"name": "db"}]))), 422, "no secret");

    create_web(&node);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    refused(node.post(&format!("{VMS}/web:fork"), &json!({"id": id(2)})), 409, "has secrets");
    refused(node.delete(&format!("{SECRETS}/db")), 409, "in use by web");
    assert_eq!(node.delete(&format!("{VMS}/web?force=true")).status, 202);
    let mut job = with_secrets(json!([{"name": "db"}]));
    job["settings"] = json!({"schedule": "0 3 29 2 *"});
    assert_eq!(node.post("/v1/projects/default/jobs", &job).json()["secrets"][0]["name"], "db");
    refused(node.delete(&format!("{SECRETS}/db")), 409, "the job web");
    assert_eq!(node.delete("/v1/projects/default/jobs/web").status, 200);
    assert_eq!(node.delete(&format!("{SECRETS}/db")).status, 200);
    assert_eq!(node.get(SECRETS).json()["items"], json!([]));
}
