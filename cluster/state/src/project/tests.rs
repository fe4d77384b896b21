//! Tests quotas, kept answers, and the limit for nodes that are declared down.

use std::collections::BTreeMap;

use blixard_agent_api::Digest;
use blixard_api::ProjectStr;
use blixard_api::vm::Desired;
use proptest::prelude::*;

use super::*;
use crate::testing::{Cluster, create, id, network};
use crate::{Command, DownLimit, Key, MemberCommand, NodeId, RecordKey, invariants};

fn set(project: &str, quota: Quota) -> Command {
    Command::SetQuota { project: project.into(), quota }
}

fn vms(vms: u64) -> Quota {
    Quota { vms: Some(vms), ..Quota::default() }
}

#[test]
fn a_quota_limits_its_own_project_only() {
    let mut cluster = Cluster::new(16);
    cluster.run(set("default", vms(2))).unwrap();
    cluster.run(create(1, "a")).unwrap();
    cluster.run(create(2, "b")).unwrap();
    cluster.run(create(2, "b")).unwrap();
    let refusal = cluster.run(create(3, "c")).unwrap_err();
    assert_eq!(refusal.to_string(), "project \"default\" may have 2 VMs, with this one there would be 3");
    let Command::CreateVm { spec, node, .. } = create(3, "c") else { panic!() };
    let (id, project, name) = (id(3), "other".to_owned(), "c".to_owned());
    cluster.run(network("other")).unwrap();
    cluster
        .run(Command::CreateVm {
            id,
            project: project.into(),
            name,
            spec,
            node,
            waits: false,
            attachments: Box::default(),
        })
        .unwrap();
    assert_eq!(cluster.state.projects(), ["default", "other"]);
}

#[test]
fn a_deleted_vm_counts_towards_the_quota_until_it_is_removed_from_its_host() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    let one = cluster.state.usage("default".into());
    let exact = Quota {
        vms: Some(1),
        vcpus: Some(one.vcpus),
        memory_mib: Some(one.memory_mib),
        disk_mib: Some(one.disk_mib),
    };
    cluster.run(set("default", exact)).unwrap();
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    assert!(matches!(cluster.run(create(2, "b")), Err(Refusal::OverQuota { .. })));
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    cluster.run(create(2, "b")).unwrap();
}

#[test]
fn a_quota_below_the_current_usage_is_refused_and_an_empty_one_is_removed() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(create(2, "b")).unwrap();
    let refusal = cluster.run(set("default", vms(1))).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "project \"default\" already has 2 VMs, more than the requested limit of 1"
    );
    cluster.run(set("default", vms(2))).unwrap();
    cluster.state.take_changed();
    cluster.run(set("default", Quota::default())).unwrap();
    let key = RecordKey::Project("default".into());
    assert!(cluster.state.take_changed().contains(&key));
    assert_eq!(cluster.state.record(&key).unwrap(), None);
    cluster.run(create(3, "c")).unwrap();
}

#[test]
fn idempotent_responses_are_kept_even_if_the_clock_of_a_node_is_wrong() {
    let key = |text: &str| Some(Key { text: text.into(), fingerprint: Digest::from_bytes([1; 32]) });
    let day_ms = 24 * 60 * 60 * 1000;
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    let stop = |grace_ms| Command::StopVm { id: id(1), grace_ms, if_generation: None };
    cluster.propose(stop(1), key("k")).unwrap();
    cluster.now_ms += 2 * day_ms;
    cluster.propose(Command::RenameNode { node: NodeId(1), name: "x".into() }, key("other")).unwrap();
    cluster.now_ms -= 2 * day_ms;
    cluster.run(Command::StartVm { id: id(1), if_generation: None }).unwrap();
    cluster.propose(stop(1), key("k")).unwrap();
    let desired = cluster.state.vm(id(1)).unwrap().desired;
    assert_eq!(desired, Desired::Running, "the repeated request gets the kept answer and changes nothing");
}

#[test]
fn an_operator_can_limit_how_many_nodes_are_declared_down_automatically() {
    let limit = |percent| {
        let limit = DownLimit { percent, within_ms: 1000 };
        Command::Member(Box::new(MemberCommand::LimitDown(limit)))
    };
    for (percent, possible) in [(0, 0), (1, 1), (50, 3), (100, 6)] {
        let mut cluster = Cluster::with_nodes(16, 6);
        cluster.run(limit(percent)).unwrap();
        let lost = (1..=6).take_while(|node| cluster.lose(NodeId(*node)).is_ok()).count();
        assert_eq!(lost, possible, "{percent} %");
        assert_eq!(cluster.state.down_window_ms(), 1000);
        cluster.settled = cluster.state.revision();
        assert_eq!(cluster.lose(NodeId(6)).is_ok(), possible > 0, "later");
    }
}

#[derive(Debug, Clone)]
enum Step {
    Create(u128, u8),
    Delete(u128),
    Forget(u128),
    Quota(u8, Quota),
}

fn steps() -> impl Strategy<Value = Step> {
    let limit = || prop::option::of(0..5_u64);
    prop_oneof![
        4 => (0..8_u128, 0..2_u8).prop_map(|(vm, project)| Step::Create(vm, project)),
        1 => (0..8_u128).prop_map(Step::Delete),
        2 => (0..8_u128).prop_map(Step::Forget),
        2 => (0..2_u8, limit(), limit()).prop_map(|(project, vms, vcpus)| {
            Step::Quota(project, Quota { vms, vcpus, ..Quota::default() })
        }),
    ]
}

proptest! {
    #[test]
    fn quotas_always_hold_and_usage_matches_the_vms(steps in prop::collection::vec(steps(), 1..60)) {
        let mut cluster = Cluster::new(16);
        cluster.run(network("p0")).unwrap();
        cluster.run(network("p1")).unwrap();
        let mut expected: BTreeMap<u128, u8> = BTreeMap::new();
        for step in steps {
            match step {
                Step::Create(number, project) => {
                    let Command::CreateVm { spec, node, .. } = create(number, "") else { panic!() };
                    let (id, name) = (id(number), format!("v{number}"));
                    let project_name = format!("p{project}");
                    let command =
                        Command::CreateVm { id, project: project_name.into(), name, spec, node, waits: false, attachments: Box::default() };
                    if cluster.run(command).is_ok() {
                        expected.insert(number, project);
                    }
                }
                Step::Delete(number) => {
                    let delete = Command::DeleteVm { id: id(number), force: true, if_generation: None };
                    let _ = cluster.run(delete);
                }
                Step::Forget(number) => {
                    cluster.run(Command::ForgetVm { id: id(number), epoch: 1 }).unwrap();
                    if cluster.state.vm(id(number)).is_none() {
                        expected.remove(&number);
                    }
                }
                Step::Quota(project, quota) => {
                    let _ = cluster.run(set(&format!("p{project}"), quota));
                }
            }
            prop_assert_eq!(invariants::broken(&cluster.state), Vec::<&str>::new());
            for project in 0..2 {
                let count = expected.values().filter(|of| **of == project).count() as u64;
                let used = cluster.state.usage(ProjectStr::new(&format!("p{project}")));
                prop_assert_eq!((used.vms, used.vcpus), (count, count));
            }
        }
        let records: Vec<_> = cluster.state.keys().into_iter()
            .map(|key| (key.to_string(), cluster.state.record(&key).unwrap().unwrap()))
            .collect();
        let read = State::from_records(cluster.state.revision(), records).unwrap();
        prop_assert!(read == cluster.state, "the stored records restore the state");
    }
}
