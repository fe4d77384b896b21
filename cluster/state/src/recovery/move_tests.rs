//! Restores a state that lacks the target of a move, or the attempt of a job.

use blixard_agent_api::Run;
use blixard_api::restore::FinishRestore;
use blixard_api::vm::Phase;

use super::tests::{finish, hear, run};
use super::{RecoveryRefusal, compare};
use crate::job::apply::tests::{begin, job, put};
use crate::moves::{MoveCommand, MoveMethod, MoveRefusal, NewMove, Subject};
use crate::plan::plan_for;
use crate::testing::{Cluster, create, create_with_volume, id, mobile, move_id, tell};
use crate::{Command, JoinTokenRecord, MemberCommand, NodeFacts, NodeId, Observed, State, VolumeCommand};

fn join(cluster: &mut Cluster, name: &str) -> NodeId {
    let token = JoinTokenRecord { sha256: name.into(), created_at_ms: 1, expires_at_ms: u64::MAX };
    let facts = NodeFacts {
        name: name.into(),
        address: Some("192.0.2.1:7440".parse().unwrap()),
        public_key: Some(name.into()),
        link_key: None,
        labels: Default::default(),
        version: "1".into(),
        feature_level: crate::feature_level(),
        trust_version: 1,
    };
    let join = MemberCommand::Join { token: name.into(), facts: Box::new(facts) };
    run(cluster, [MemberCommand::PutJoinToken(token), join].map(|it| Command::Member(Box::new(it))));
    cluster.state.node_named(name).unwrap().id
}

fn running() -> Observed {
    Observed { phase: Phase::Running, guest_ready: true, can_migrate: true, ..Observed::nothing(1) }
}

/// Moves a VM to the node `two`, which joins after the backup, and restores that. Also returns the lost
/// states before and after the handover.
fn moved_to_newer_host() -> (Cluster, [State; 2]) {
    let mut cluster = Cluster::new(16);
    let report = Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed: running().into() };
    run(&mut cluster, [mobile(NodeId(1)), create(1, "db"), report]);
    let backup = cluster.state.clone();
    let to = join(&mut cluster, "two");
    let new = NewMove::new(move_id(900), "default".into(), Subject::Vm(id(1)), to);
    run(&mut cluster, [tell(to), mobile(to), MoveCommand::Begin(new).into()]);
    let copying = cluster.state.clone();
    run(&mut cluster, [MoveCommand::HandOver { id: move_id(900) }.into()]);
    let handed_over = cluster.state.clone();
    cluster.recover(&backup);
    (cluster, [copying, handed_over])
}

#[test]
fn a_node_that_was_renamed_after_the_backup_is_not_awaited_as_a_newer_host() {
    let (mut cluster, [copying, _]) = moved_to_newer_host();
    hear(&mut cluster, NodeId(1), &copying);
    assert_eq!(cluster.state.unheard_hosts().len(), 1);
    let facts = Box::new(NodeFacts { name: "two".into(), ..cluster.state.node(NodeId(1)).unwrap().facts() });
    run(&mut cluster, [Command::Member(Box::new(MemberCommand::Announce { node: NodeId(1), facts }))]);
    assert!(cluster.state.unheard_hosts().is_empty());
}

#[test]
fn a_new_node_is_awaited_until_it_reports_whether_its_agent_supports_moves() {
    let mut cluster = Cluster::new(16);
    let node = join(&mut cluster, "two");
    assert!(cluster.state.node(node).unwrap().offer.awaits_mobility);
    let news = cluster.state.mobility_news(node, &Default::default());
    run(&mut cluster, news);
    assert!(!cluster.state.node(node).unwrap().offer.awaits_mobility);
}

#[test]
fn a_vm_that_has_moved_to_a_newer_host_continues_only_there() {
    for has_missed_handover in [true, false] {
        let (mut cluster, [copying, handed_over]) = moved_to_newer_host();
        // This node gets the number that the target had.
        let other = join(&mut cluster, "other");
        let commands = compare::commands(&cluster.state, other, &Default::default(), |_| None);
        run(&mut cluster, commands);
        if has_missed_handover {
            let source = hear(&mut cluster, NodeId(1), &copying);
            assert!(source.moves.outgoing_of(id(1)).is_some(), "the guest stays sealed");
        } else {
            assert!(hear(&mut cluster, NodeId(1), &handed_over).vms.is_empty());
            let refusal = RecoveryRefusal::MayRunElsewhere { vm: "db".into(), host: "two".into() };
            assert_eq!(cluster.run(Command::StartVm { id: id(1), if_generation: None }), Err(refusal.into()));
        }
        let awaited: Vec<_> = cluster.state.unheard_hosts().into_iter().map(|host| host.name).collect();
        assert_eq!(awaited, ["two"]);

        let (target, stored) = (join(&mut cluster, "two"), plan_for(&handed_over, NodeId(2)).unwrap());
        let commands = compare::commands(&cluster.state, target, &stored, |_| Some(running()));
        run(&mut cluster, commands);
        let (source, target) =
            (plan_for(&cluster.state, NodeId(1)).unwrap(), plan_for(&cluster.state, target).unwrap());
        assert_eq!((target.vms[0].run, target.vms[0].epoch.0, target.vms[0].start.0), (Run::Running, 2, 1));
        assert!(source.vms.is_empty() && source.moves.is_empty() && source.removed.is_empty());
        assert_eq!(cluster.state.unheard_hosts(), []);
    }
}

#[test]
fn a_source_continues_without_its_newer_target_only_if_the_operator_names_that() {
    let (mut cluster, [copying, _]) = moved_to_newer_host();
    hear(&mut cluster, NodeId(1), &copying);
    finish(&mut cluster, FinishRestore::default()).unwrap_err();
    finish(&mut cluster, FinishRestore { without: vec!["two".into()], ..FinishRestore::default() }).unwrap();
    let source = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert!(source.moves.is_empty() && source.vms[0].run == Run::Running);
}

#[test]
fn no_newer_vm_starts_on_a_volume_that_may_have_moved_to_a_newer_host() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, [mobile(NodeId(1)), create_with_volume(1, "gone")]);
    let data = cluster.state.volume_named("default".into(), "data").unwrap().id;
    let exists = VolumeCommand::Report { id: data, node: NodeId(1), exists: true, problem: None };
    let delete = Command::DeleteVm { id: id(1), force: true, if_generation: None };
    run(&mut cluster, [Command::Volume(exists), delete, Command::ForgetVm { id: id(1), epoch: 1 }]);
    let backup = cluster.state.clone();
    let to = join(&mut cluster, "two");
    let new = NewMove::new(move_id(900), "default".into(), Subject::Volume(data), to);
    run(&mut cluster, [tell(to), mobile(to), MoveCommand::Begin(new).into()]);
    let copying = cluster.state.clone();
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(1), &copying);

    let refusal = RecoveryRefusal::MayRunElsewhere { vm: "data".into(), host: "two".into() };
    assert_eq!(cluster.state.check_held_volumes(&create_with_volume(2, "db")), Err(refusal));
    assert_eq!(cluster.state.check_held_volumes(&create(2, "db")), Ok(()));
    // It may have been accepted before the source answered.
    run(&mut cluster, [create_with_volume(2, "db")]);
    assert!(plan_for(&cluster.state, NodeId(1)).unwrap().moves.outgoing_of(id(2)).is_some());
    finish(&mut cluster, FinishRestore { without: vec!["two".into()], ..FinishRestore::default() }).unwrap();
    assert!(plan_for(&cluster.state, NodeId(1)).unwrap().moves.is_empty());
    assert_eq!(cluster.state.check_held_volumes(&create_with_volume(3, "web")), Ok(()));
}

#[test]
fn no_move_restarts_an_adopted_attempt_of_a_job() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, [mobile(NodeId(1)), create(1, "web")]);
    let backup = cluster.state.clone();
    put(&mut cluster, job(|settings| settings.schedule = None));
    crate::job::apply::tests::run(&mut cluster, begin(1, 1));
    let lost = cluster.state.clone();
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(1), &lost);
    finish(&mut cluster, FinishRestore::default()).unwrap();
    let attempt = cluster.state.vm_named("default".into(), "backup-1").unwrap().id;
    let method = |cluster: &Cluster, vm, restarts| {
        cluster.state.group_of(Subject::Vm(vm), restarts).map(|group| group.method)
    };
    // Its VMM has not reported that it can move live.
    for restarts in [false, true] {
        assert!(matches!(method(&cluster, attempt, restarts), Err(MoveRefusal::OnlyLive { .. })));
        assert_eq!(method(&cluster, id(1), restarts), Ok(MoveMethod::Restart));
    }
    run(
        &mut cluster,
        [Command::RecordReport { id: attempt, node: NodeId(1), epoch: 1, observed: running().into() }],
    );
    assert_eq!(method(&cluster, attempt, false), Ok(MoveMethod::Live));
}
