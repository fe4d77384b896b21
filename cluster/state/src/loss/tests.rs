//! Tests of what a lost host costs, and of its removal.

use blixard_api::loss::Fallback;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::Desired;

use super::*;
use crate::testing::{Cluster, create, create_with_volume, id, tell};
use crate::{NodeChange, Outcome, Refusal, VolumeCommand};

const LOST: NodeId = NodeId(1);

fn author() -> Author {
    Author { token: None, user: None, node: None, rights: None, address: None, request_id: String::new() }
}

/// Adds a removal that has ended.
pub(crate) fn fill(state: &mut State) {
    let record = serde_json::json!({
        "node": 2, "name": "n2", "revision": 1, "suspicion": 1, "author": author(), "restores": [],
        "give_up": [], "promoted": [], "began_at_ms": 1, "ended_at_ms": 2, "problems": [], "notes": [],
    });
    state.removals.put(serde_json::from_value(record).unwrap());
}

/// Node 1 has the VM `a` with the volume `data` and a backup, `bare`, and the stopped disposable `idle`.
fn cluster() -> (Cluster, VmId) {
    let mut cluster = Cluster::with_nodes(16, 3);
    let declared = |mut command: Command, on_node_loss| {
        let Command::CreateVm { spec, .. } = &mut command else { panic!() };
        spec.placement.on_node_loss = on_node_loss;
        command
    };
    let bare = declared(create(2, "bare"), OnNodeLoss::Wait);
    let idle = declared(create(3, "idle"), OnNodeLoss::Restart);
    let stop = Command::StopVm { id: id(3), grace_ms: 0, if_generation: None };
    for command in [tell(NodeId(2)), create_with_volume(1, "a"), bare, idle, stop] {
        cluster.run(command).unwrap();
    }
    let data = cluster.state.volume_named("default".into(), "data").unwrap().id;
    let report = Command::Volume(VolumeCommand::Report { id: data, node: LOST, exists: true, problem: None });
    for command in [vec![report], crate::backup::tests::filling()].concat() {
        cluster.run(command).unwrap();
    }
    (cluster, data.untyped())
}

fn begin(cluster: &mut Cluster, restore: &[VmId], give_up: &[VmId]) -> Outcome {
    let (restore, give_up) = (restore.iter().copied().collect(), give_up.iter().copied().collect());
    let new = NewRemoval { node: LOST, author: author(), restore, give_up, first_id: id(900), notes: vec![] };
    cluster.run(LossCommand::Begin(new).into())
}

fn record(cluster: &Cluster) -> RemovalRecord {
    RemovalRecord::clone(cluster.state.removal_named("one").unwrap())
}

/// Takes steps until one is no command. `None`: the removal has ended.
fn advance(cluster: &mut Cluster) -> Option<Step> {
    while record(cluster).ended_at_ms.is_none() {
        match cluster.state.removal_step(&record(cluster)) {
            Step::Propose(commands) => commands.into_iter().for_each(|it| drop(cluster.run(it).unwrap())),
            other => return Some(other),
        }
    }
    None
}

fn names(cluster: &Cluster) -> Vec<&str> {
    cluster.state.vms().map(|vm| vm.name.as_str()).collect()
}

#[test]
fn each_vm_and_volume_has_its_fallback() {
    let all = cluster().0.state.exposed_on(LOST);
    let found: Vec<_> = all.iter().map(|it| (it.subject.name.as_str(), it.fallback)).collect();
    let (backup, nothing, empty) = (Fallback::Backup, Fallback::Nothing, Fallback::Empty);
    assert_eq!(found, [("a", backup), ("bare", nothing), ("idle", empty), ("data", backup)]);
}

#[test]
fn a_removal_needs_a_silent_node_and_a_decision_about_each_loss() {
    let (mut cluster, data) = cluster();
    assert_eq!(begin(&mut cluster, &[id(1), data], &[id(2)]), Err(LossRefusal::Answers("one".into()).into()));
    cluster.lose(LOST).unwrap();
    let unagreed = Err(Refusal::from(LossRefusal::Unagreed("the VM default/bare".into())));
    assert_eq!(begin(&mut cluster, &[id(1), data], &[]), unagreed);
    assert_eq!(begin(&mut cluster, &[id(1), id(2), data], &[]), unagreed);
}

#[test]
fn only_what_was_given_up_is_removed_and_a_stopped_vm_stays_stopped() {
    let (mut cluster, data) = cluster();
    cluster.lose(LOST).unwrap();
    begin(&mut cluster, &[], &[id(1), id(2), id(3), data]).unwrap();
    cluster.run(record(&cluster).command(RemovalChange::Vouch)).unwrap();
    assert!(cluster.run(record(&cluster).command(RemovalChange::Forget(vec![id(3)]))).is_err());
    assert_eq!(advance(&mut cluster), None);
    assert!(cluster.state.node(LOST).is_none() && record(&cluster).problems.is_empty());
    assert_eq!(names(&cluster), ["idle"]);
    let idle = cluster.state.vm(id(3)).unwrap();
    assert!(idle.node != LOST && idle.desired == Desired::Stopped && idle.has_ended());
}

#[test]
fn a_failed_restore_keeps_its_vm_and_the_node() {
    let (mut cluster, data) = cluster();
    cluster.lose(LOST).unwrap();
    begin(&mut cluster, &[id(1), data], &[id(2)]).unwrap();
    let Some(Step::Restore(plan)) = advance(&mut cluster) else { panic!() };
    assert!(plan.starts && plan.only.len() == 2 && plan.backup == crate::backup::tests::FIRST);
    cluster.run(record(&cluster).command(RemovalChange::Restored(plan.id, Some("away".into())))).unwrap();
    assert_eq!(advance(&mut cluster), None);
    assert_eq!((names(&cluster), record(&cluster).problems.len()), (vec!["a", "idle"], 2));
    assert!(cluster.state.node(LOST).is_some());
}

#[test]
fn nothing_is_lost_before_the_end_of_the_lease_or_after_an_answer_of_the_node() {
    let (mut cluster, data) = cluster();
    let change = |change| Command::Node { node: LOST, change };
    cluster.run(change(NodeChange::Suspect)).unwrap();
    begin(&mut cluster, &[], &[id(1), id(2), data]).unwrap();
    assert_eq!(advance(&mut cluster), Some(Step::AwaitLease));
    let late =
        [RemovalChange::Forget(vec![id(2)]), RemovalChange::Vouch].map(|it| record(&cluster).command(it));
    assert!(cluster.run(late[0].clone()).is_err());
    cluster.run(change(NodeChange::Clear)).unwrap();
    cluster.run(change(NodeChange::Suspect)).unwrap();
    assert!(late.into_iter().all(|command| cluster.run(command).is_err()));
    assert_eq!(advance(&mut cluster), None);
    assert_eq!((names(&cluster).len(), record(&cluster).problems.len()), (3, 1));
}
