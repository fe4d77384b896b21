//! VMs that are created without a start.

use blixard_agent_api::{Run, Start};
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::json;

use crate::auto_remove::{assert_goes, end, run, temporary};
use crate::common::three::{leader_of, without_agents};
use crate::common::{Node, VMS, create};

const STOPPED: &str = "/v1/projects/default/vms?stopped=true";

#[test]
fn a_created_vm_can_be_read_changed_and_removed_and_runs_only_after_a_start() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let web = format!("{VMS}/web");
    assert_eq!([(); 2].map(|()| node.post(STOPPED, &temporary(1, "web", 1000)).status), [201, 200]);
    assert_eq!(node.post(STOPPED, &create(2, "unused")).status, 201);
    assert_eq!(node.delete(&format!("{VMS}/unused")).status, 202);
    assert_goes(&node, "unused");
    // By the removal of this VM, the delay of the first one would be over too.
    run(&node, 3, "later", 1000);
    end(&agent, 3);
    assert_goes(&node, "later");

    let planned = agent.plan().vms.remove(0);
    assert!(planned.run != Run::Running && planned.start == Start(0), "{planned:?}");
    assert_eq!(node.get(&format!("{web}?wait=stopped")).json()["start"], 0);
    let log = node.get(&format!("{web}:logs?follow=true"));
    assert_eq!((log.status, log.text()), (200, String::new()));
    assert_eq!(node.ask("PATCH", &web, &[], br#"{"spec":{"vcpus":2,"network":"none"}}"#).status, 200);
    assert_eq!(node.post(&format!("{web}:start"), &json!({})).status, 200);
    assert_eq!(node.get(&format!("{web}?wait=ready")).json()["start"], 1);
    assert_eq!(agent.plan().vms[0].vcpus, 2);
    end(&agent, 1);
    assert_goes(&node, "web");
}

#[test]
fn after_a_drain_and_a_change_of_leader_it_is_still_stopped_and_starts_on_another_node() {
    let mut nodes = without_agents();
    let mut leader = nodes.remove(leader_of(&nodes));
    let agent_of = |node: &Node| {
        let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
        let own = format!("/v1/nodes/{}", node.name());
        node.until("its room is known", || node.get(&own).json()["room"].is_object());
        agent
    };
    let (first, second, web) = (&nodes[0], &nodes[1], format!("{VMS}/web"));
    let _first_agent = agent_of(first);
    assert_eq!(first.post(STOPPED, &create(1, "web")).json()["node"], first.name());
    let _second_agent = agent_of(second);
    assert_eq!(first.post(&format!("/v1/nodes/{}:drain", first.name()), &json!({})).status, 200);
    leader.kill();
    first.until("a new leader has the VM", || {
        first.get(&format!("{web}?linearizable=true")).json()["start"] == 0
    });
    assert_eq!(first.post(&format!("{web}:start"), &json!({})).status, 200);
    first.until("it runs on the other node", || {
        let vm = first.get(&web).json();
        vm["phase"] == "running" && vm["node"] == second.name()
    });
    let starts = || first.get("/v1/events").text().matches(r#""action":"started""#).count();
    first.until("its start is an event", || starts() > 0);
    assert_eq!(starts(), 1);
}
