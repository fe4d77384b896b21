//! Secrets that jobs and health checks print are masked before the cluster stores their output.

use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::health::{Health, HealthState};
use serde_json::json;

use crate::common::{Node, VMS, id};
use crate::jobs::{JOBS, finish};
use crate::secrets::{SECRETS, VALUE, files_with, set, with_secrets};

const LATER: &str = "another-password";

/// Sets the secret `db`, and waits until the one VM that uses it has got the value.
fn change(node: &Node, value: &str) {
    set(node, "db", value);
    wait_for_delivery(node);
}

fn wait_for_delivery(node: &Node) {
    node.until("the guest has the value", || node.get(&format!("{SECRETS}/db")).json()["current"] == 1);
}

/// A node on which the job `web` runs with [`VALUE`].
fn running_job() -> (Node, SimAgent) {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    set(&node, "db", &format!("{VALUE}\n"));
    let mut job = with_secrets(json!([{"name": "db", "env": "PASSWORD"}]));
    job["settings"] = json!({});
    let created = node.post(JOBS, &job);
    assert_eq!(created.status, 201, "{}", created.text());
    wait_for_delivery(&node);
    (node, agent)
}

/// Ends the job with this output. Returns what is kept of it.
fn kept(node: &Node, agent: &SimAgent, output: &str) -> String {
    finish(node, agent, "web-1", output, 0);
    let path = format!("{JOBS}/web:logs");
    node.until("the output is recorded", || node.get(&path).status == 200);
    node.get(&path).json()["text"].as_str().unwrap().to_owned()
}

/// Stops the node. Its files must contain `control` and no value.
fn assert_not_stored(node: &mut Node, control: &str) {
    let events = node.get("/v1/events").text();
    assert!(!events.contains(VALUE) && !events.contains(LATER), "{events}");
    assert!(node.terminate());
    let folder = node.folder.path();
    assert!(!files_with(folder, control).is_empty(), "the search finds what is stored");
    assert_eq!((files_with(folder, VALUE), files_with(folder, LATER)), (vec![], vec![]));
}

#[test]
fn the_output_of_a_job_has_neither_the_present_nor_an_earlier_value() {
    let (mut node, agent) = running_job();
    change(&node, LATER);
    let output = format!("+ connect db://app:{VALUE}@db\r\nrefused {LATER}\r\n");
    assert_eq!(kept(&node, &agent, &output), "+ connect db://app:***@db\r\nrefused ***\r\n");
    assert_not_stored(&mut node, "app:***@db");
}

#[test]
fn an_earlier_value_is_masked_after_its_key_was_rotated_and_deleted() {
    let (node, agent) = running_job();
    let old = node.get(&format!("{SECRETS}/db")).json()["key"].as_str().unwrap().to_owned();
    change(&node, LATER);
    let rotated = node.post("/v1/cluster:rotate-secret-key", &json!({}));
    assert_eq!(rotated.status, 200, "{}", rotated.text());
    std::fs::remove_file(node.folder.path().join("state/secret-keys").join(old)).unwrap();
    assert_eq!(kept(&node, &agent, &format!("got {VALUE} and {LATER}\n")), "got *** and ***\n");
}

#[test]
fn a_value_at_which_the_output_of_a_job_is_cut_is_masked() {
    let (node, agent) = running_job();
    let rest = ".".repeat((64 << 10) - 8);
    let text = kept(&node, &agent, &format!("{VALUE}{rest}"));
    assert_eq!(text.strip_suffix(&rest), Some("***"));
}

#[test]
fn a_node_that_restarts_during_a_run_masks_its_output() {
    let (mut node, agent) = running_job();
    node.kill();
    node.start();
    assert_eq!(kept(&node, &agent, &format!("got {VALUE}\n")), "got ***\n");
}

#[test]
fn a_node_that_has_lost_an_earlier_value_keeps_no_output_and_says_why() {
    let (mut node, agent) = running_job();
    change(&node, LATER);
    node.kill();
    node.start();
    let text = kept(&node, &agent, &format!("got {VALUE}\n"));
    assert!(text.contains("has lost an earlier value"), "{text}");
    assert_not_stored(&mut node, "the output is not kept");
}

#[test]
fn a_node_remembers_a_limited_size_of_values_and_then_keeps_no_output() {
    let (node, agent) = running_job();
    for number in 0..64 {
        change(&node, &"x".repeat((64 << 10) - number));
    }
    let text = kept(&node, &agent, &format!("got {VALUE}\n"));
    assert!(text.contains("has lost an earlier value"), "{text}");
}

#[test]
fn a_node_that_cannot_decrypt_keeps_no_output_and_says_why() {
    let (mut node, agent) = running_job();
    let key = node.get(&format!("{SECRETS}/db")).json()["key"].as_str().unwrap().to_owned();
    node.kill();
    std::fs::remove_file(node.folder.path().join("state/secret-keys").join(key)).unwrap();
    node.start();
    let text = kept(&node, &agent, &format!("got {VALUE}\n"));
    assert!(text.contains("lacks the key"), "{text}");
    assert_not_stored(&mut node, "the output is not kept");
}

#[test]
fn the_output_of_a_health_check_is_masked_even_if_init_does_not_mask_it() {
    let (mut node, agent) = Node::with_agent(Manner::Prompt);
    set(&node, "db", VALUE);
    let mut request = with_secrets(json!([{"name": "db"}]));
    request["spec"]["health"] = json!({"command": ["/bin/check"]});
    assert_eq!(node.post(VMS, &request).status, 201);
    wait_for_delivery(&node);
    change(&node, LATER);
    let health = Health { state: HealthState::Unhealthy, output: format!("tried {VALUE} and {LATER}") };
    assert!(agent.happen(id(1).parse().unwrap(), |vm| vm.health = Some(health)));
    let seen = node.get(&format!("{VMS}/web?wait=unhealthy&timeout_ms=20000")).json();
    assert_eq!(seen["health"]["output"], "tried *** and ***", "{seen}");
    assert_not_stored(&mut node, "tried *** and ***");
}
