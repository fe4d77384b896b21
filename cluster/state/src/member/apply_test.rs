//! Tests how nodes join, change and leave, and how the feature level rises.

use blixard_api::rights::{Rights, Role};

use super::*;
use crate::Command;
use crate::testing::{Cluster, create, id, tell};
use crate::upgrade::LEVEL;

/// A feature level that this version does not support.
const HIGHER: u32 = LEVEL + 1;

fn facts(name: &str, key: &str) -> NodeFacts {
    NodeFacts {
        name: name.into(),
        address: Some("192.0.2.1:7440".parse().unwrap()),
        public_key: Some(key.into()),
        link_key: None,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        version: "1".into(),
        feature_level: LEVEL,
        trust_version: 1,
    }
}

fn member(command: MemberCommand) -> Command {
    Command::Member(Box::new(command))
}

fn join(token: &str, name: &str, key: &str) -> Command {
    member(MemberCommand::Join { token: token.into(), facts: Box::new(facts(name, key)) })
}

fn token(sha256: &str, expires_at_ms: u64) -> Command {
    let sha256 = sha256.into();
    member(MemberCommand::PutJoinToken(JoinTokenRecord { sha256, created_at_ms: 1, expires_at_ms }))
}

fn node(outcome: Outcome) -> Arc<NodeRecord> {
    match outcome.unwrap() {
        Answer::Node(node) => node,
        other => panic!("{other:?}"),
    }
}

/// A cluster with a second node.
fn two() -> Cluster {
    let mut cluster = Cluster::new(16);
    cluster.run(token("t", u64::MAX)).unwrap();
    assert_eq!(node(cluster.run(join("t", "two", "k"))).id, NodeId(2));
    cluster
}

#[test]
fn a_join_token_adds_one_node_even_if_the_request_is_repeated() {
    let mut cluster = two();
    let again = node(cluster.run(join("t", "two", "k")));
    assert_eq!((again.id, again.labels["zone"].as_str()), (NodeId(2), "a"));
    assert_eq!(cluster.run(join("t", "three", "other")), Err(Refusal::NoToken), "a stolen token");
    assert_eq!(cluster.run(join("nope", "three", "k3")), Err(Refusal::NoToken));
    assert_eq!(cluster.state.nodes().count(), 2);
}

#[test]
fn an_expired_join_token_is_refused_and_removed_when_the_next_one_is_created() {
    let mut cluster = Cluster::new(16);
    let now = cluster.now_ms;
    cluster.run(token("t", now)).unwrap();
    assert_eq!(cluster.run(join("t", "two", "k")), Err(Refusal::TokenExpired));
    cluster.run(token("u", now + 1)).unwrap();
    assert_eq!(cluster.run(join("t", "two", "k")), Err(Refusal::NoToken));
    assert_eq!(node(cluster.run(join("u", "two", "k"))).id, NodeId(2));
}

#[test]
fn node_names_are_unique() {
    let mut cluster = two();
    cluster.run(token("u", u64::MAX)).unwrap();
    let taken = Err(Refusal::NodeNameTaken("two".into()));
    assert_eq!(cluster.run(join("u", "two", "k3")), taken);
    let rename = MemberCommand::Announce { node: NodeId(1), facts: Box::new(facts("two", "k1")) };
    assert_eq!(cluster.run(member(rename)), taken);
    assert_eq!(
        node(cluster.run(join("u", "three", "k3"))).id,
        NodeId(3),
        "the token was not used up by the refusal"
    );
}

#[test]
fn a_node_with_vms_cannot_be_removed_and_its_number_is_not_reused() {
    let mut cluster = two();
    let Command::CreateVm { id: vm, project, name, spec, .. } = create(1, "a") else { panic!() };
    let there = Command::CreateVm {
        id: vm,
        project,
        name,
        spec,
        node: NodeId(2),
        waits: false,
        attachments: Box::default(),
    };
    let untold = cluster.run(there.clone());
    assert!(
        matches!(&untold, Err(Refusal::NoRoom { why, .. }) if why.contains("not reported")),
        "{untold:?}"
    );
    cluster.run(tell(NodeId(2))).unwrap();
    cluster.run(there).unwrap();
    let remove = || member(MemberCommand::Remove { node: NodeId(2) });
    assert_eq!(
        cluster.run(remove()),
        Err(Refusal::InUse { vms: vec!["a".into()], more: 0, step: Some("blixard -p default rm a".into()) })
    );
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    node(cluster.run(remove()));
    assert_eq!(cluster.state.vm_count(), 0, "the removed node cannot confirm that the VM is gone");
    assert_eq!(cluster.run(remove()), Err(Refusal::NoNode(NodeId(2))));
    assert_eq!(cluster.run(member(MemberCommand::Remove { node: NodeId(1) })), Err(Refusal::LastNode));
    cluster.run(token("u", u64::MAX)).unwrap();
    assert_eq!(node(cluster.run(join("u", "two", "k"))).id, NodeId(3));
}

#[test]
fn a_host_that_joins_again_gets_newer_plans_even_if_the_clock_was_set_back() {
    let mut cluster = two();
    let before = cluster.state.node(NodeId(2)).unwrap().plan_generation;
    node(cluster.run(member(MemberCommand::Remove { node: NodeId(2) })));
    cluster.now_ms -= 3_600_000;
    cluster.run(token("u", u64::MAX)).unwrap();
    let again = node(cluster.run(join("u", "two", "k")));
    assert!(again.plan_generation > before, "{} is not newer than {before}", again.plan_generation);
}

#[test]
fn the_feature_level_rises_once_every_node_knows_it() {
    let mut cluster = two();
    let raise = |knows| member(MemberCommand::RaiseLevel { level: HIGHER, node: NodeId(1), knows });
    let behind = |name: &str, knows| Err(Refusal::NodeBehind { name: name.into(), knows, wanted: HIGHER });
    assert_eq!(cluster.run(raise(LEVEL)), behind("one", LEVEL));
    assert_eq!(cluster.run(raise(HIGHER)), behind("two", LEVEL));
    let newer = NodeFacts { feature_level: HIGHER, ..facts("two", "k") };
    cluster.run(member(MemberCommand::Announce { node: NodeId(2), facts: Box::new(newer) })).unwrap();
    cluster.run(raise(HIGHER)).unwrap();
    assert_eq!(cluster.state.cluster().unwrap().feature_level, HIGHER);
    cluster.run(token("u", u64::MAX)).unwrap();
    assert_eq!(cluster.run(join("u", "old", "k4")), Err(Refusal::Level { needs: HIGHER, has: LEVEL }));
}

#[test]
fn trust_settings_change_one_step_at_a_time_and_only_for_their_cluster() {
    let mut cluster = Cluster::new(16);
    let trust = crate::testing::trust();
    let set = |trust: &TrustRecord| member(MemberCommand::SetTrust(Box::new(trust.clone())));
    cluster.run(set(&trust)).unwrap();
    let changed = Err(Refusal::Changed("the set of trusted authorities".into()));
    assert_eq!(cluster.run(set(&trust)), changed, "the same version again");
    let other = TrustRecord { version: 2, cluster: "d".into(), ..trust.clone() };
    assert_eq!(cluster.run(set(&other)), changed);
    let unsigned = TrustRecord { version: 2, signer: 1, ..trust.clone() };
    assert_eq!(cluster.run(set(&unsigned)), changed);
    cluster.run(set(&TrustRecord { version: 2, ..trust })).unwrap();
}

#[test]
fn the_cluster_record_survives_storage() {
    let mut cluster = two();
    let trust = crate::testing::trust();
    cluster.run(member(MemberCommand::SetTrust(Box::new(trust)))).unwrap();
    cluster.run(token("u", u64::MAX)).unwrap();
    let rights = Rights { role: Role::User, projects: vec!["a".into()] };
    let api = ApiTokenRecord {
        last_used_ms: None,
        name: "ci".into(),
        sha256: "s".into(),
        created_at_ms: 1,
        expires_at_ms: None,
        rights,
    };
    cluster.run(member(MemberCommand::PutApiToken(api))).unwrap();
    cluster.run(member(MemberCommand::Cordon { node: NodeId(2), cordoned: true })).unwrap();
    let state = &cluster.state;
    let records: Vec<_> =
        state.keys().iter().map(|key| (key.to_string(), state.record(key).unwrap().unwrap())).collect();
    let back = State::from_records(state.revision(), records).unwrap();
    assert_eq!(&back, state);
    assert!(back.node(NodeId(2)).unwrap().cordoned);
}
