//! What moves together, by which method, and where it can go.

use blixard_api::backup::TargetPlace;
use blixard_api::placement::{AntiAffinity, Scope};
use blixard_api::schedule::{Retention, ScheduleKind, ScheduleSpec};
use blixard_vmm_api::cpu::{CpuBaseline, CpuFeatures};

use super::*;
use crate::backup::{BackupCommand, NewBackup};
use crate::job::apply::tests as jobs;
use crate::schedule::{NewSchedule, ScheduleChange, ScheduleCommand};
use crate::testing::{Cluster, create, mobile};
use crate::{JobCommand, secret};

fn cpu(node: NodeId, vendor: &str, ecx: u32) -> Command {
    let features = vec![CpuFeatures { leaf: 1, subleaf: 0, bits: [0, 0, ecx, 0] }];
    let cpu = Some(CpuBaseline { vendor: vendor.into(), features, ..CpuBaseline::default() });
    Command::Node { node, change: NodeChange::Mobility { has_moves: true, cpu } }
}

#[test]
fn a_group_follows_local_volumes_and_only_the_holders_of_stored_ones() {
    let mut world = World::with([
        vm(1, NodeId(1), &["a:local", "x:ro"]),
        stop(1),
        vm(2, NodeId(1), &["a:local", "b:local"]),
        vm(3, NodeId(1), &["x:ro"]),
        vm(4, NodeId(1), &["x:ro"]),
    ]);
    world.settled([copy(10, "b@old", world.id_of("b")), copy(11, "clone", world.id_of("b"))]);
    let group = world.group(1).unwrap();
    assert_eq!((&group.vms, group.live), (&vec![id(1), id(2)], Some(id(2))));
    assert_eq!((group.volumes.len(), group.stored.len(), group.has(id(11))), (3, 0, false));
    let spec = &world.vm(2).spec;
    assert_eq!(group.size_bytes, (5 * spec.disk_mib + u64::from(spec.memory_mib)) << 20);
    assert_eq!(world.state().group_of(Subject::Volume(volume_id(10)), false), Ok(group));
    let readers = world.group(3).unwrap();
    assert_eq!((readers.vms, readers.method), (vec![id(3), id(4)], MoveMethod::Restart));
    world.settled([begin(1, NodeId(2)), stop(2), stop(3), stop(4), start(1)]);
    assert_eq!(world.place(1), (NodeId(2), 2, Phase::Running), "it fetches its stored volume with its start");
}

#[test]
fn what_cannot_move_is_refused_with_a_next_step() {
    let mut bound = create(2, "v2");
    let Command::CreateVm { attachments, .. } = &mut bound else { panic!() };
    attachments.ports = vec!["127.0.0.1:80:80".parse().unwrap()];
    let mut world = World::with([vm(1, NodeId(1), &[]), bound, vm(4, NodeId(3), &[])]);
    world.run(vm(3, NodeId(1), &[])).unwrap();
    world
        .run(Command::Node { node: NodeId(3), change: NodeChange::Mobility { has_moves: false, cpu: None } })
        .unwrap();
    for (command, text, passes) in [
        (begin(2, NodeId(2)), r#"the VM "v2" publishes a port on the address 127.0.0.1 of its host"#, false),
        (begin(3, NodeId(2)), r#"the VM "v3" is starting"#, true),
        (begin(4, NodeId(2)), "the agent of node n3 is too old to move, pause or suspend VMs", false),
        (begin(1, NodeId(3)), "node n3 cannot take it: its agent is too old to receive VMs", false),
    ] {
        let refusal = refusal(world.run(command));
        assert_eq!((refusal.to_string().as_str(), refusal.passes()), (text, passes));
        assert!(refusal.next_step().is_some());
    }
    let foreign = MoveCommand::Begin(NewMove { project: "shop".into(), ..new_move(MOVE, 1, NodeId(2)) });
    assert_eq!(refusal(world.run(foreign.into())), MoveRefusal::NoSubject);
    let late = MoveCommand::Begin(NewMove { cause: MoveCause::Drain, ..new_move(MOVE, 1, NodeId(2)) });
    assert_eq!(refusal(world.run(late.into())), MoveRefusal::NotDrained("one".into()));
    world.settled([begin_with_restart(3, NodeId(2))]);
    assert_eq!(world.place(3), (NodeId(2), 2, Phase::Running));
}

#[test]
fn a_refusal_names_the_linked_vm_whose_constraint_it_is() {
    let bound = vm_with(1, NodeId(1), &["a:local"], |spec| {
        spec.placement.constraints = vec!["node=one".parse().unwrap()];
    });
    let mut world = World::with([bound, stop(1), vm(2, NodeId(1), &["a:local"])]);
    let (group, why) = (world.group(2).unwrap(), r#"node=one (because of the VM "v1")"#);
    assert_eq!(world.state().why_no_target(&group), format!("n2, n3: {why}"));
    let stored = refusal(world.run(begin(2, NodeId(2))));
    assert_eq!(stored.to_string(), "node n2 cannot take it: node=one");
    let named = world.state().name_cause(stored.into(), &group, NodeId(2));
    assert_eq!(named.to_string(), format!("node n2 cannot take it: {why}"));
}

#[test]
fn a_node_records_that_its_agent_can_move_vms() {
    let report = blixard_agent_api::HostReport::default();
    assert_eq!(Cluster::new(16).state.mobility_news(NodeId(1), &report), Some(mobile(NodeId(1))));
}

#[test]
fn attempts_rescues_and_paused_vms_move_only_live() {
    let rescue = Command::RescueVm { id: id(1), if_generation: None };
    let job = JobCommand::Put(Box::new(jobs::job(|settings| settings.schedule = None)));
    let paused = set(2, Some(Inactive::Paused));
    let mut world = World::with([vm(1, NodeId(1), &[]), stop(1), rescue, vm(2, NodeId(1), &[]), paused]);
    world.settled([Command::Job(job), Command::Job(jobs::begin(1, 1))]);
    let attempt = world.state().vm_named("default".into(), "backup-1").unwrap().id;
    for (number, vm) in (MOVE..).zip([id(1), id(2), attempt]) {
        let (new, before) = (
            NewMove::new(move_id(number), "default".into(), Subject::Vm(vm), NodeId(2)),
            world.state().vm(vm).cloned(),
        );
        let restart = MoveCommand::Begin(NewMove { force_restart: true, ..new.clone() });
        assert!(matches!(refusal(world.run(restart.into())), MoveRefusal::OnlyLive { .. }));
        world.settled([MoveCommand::Begin(new).into()]);
        let (before, now) = (before.unwrap(), world.state().vm(vm).unwrap());
        assert_eq!(
            (now.node, &now.observed, now.is_rescue()),
            (NodeId(2), &before.observed, before.is_rescue())
        );
        assert!(!world.state().attempt_has_ended(now));
    }
    assert_eq!(world.place(2), (NodeId(2), 1, Phase::Paused));
}

#[test]
fn an_older_vmm_means_a_restart() {
    let mut world = World::with([vm(1, NodeId(1), &[])]);
    let observed = Observed { can_migrate: false, ..world.vm(1).observed.clone() }.into();
    world.run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }).unwrap();
    let Group { method, reason, live, .. } = world.group(1).unwrap();
    assert_eq!((method, live), (MoveMethod::Restart, None));
    assert_eq!(reason.unwrap(), "its VMM is of a version without live migration");
}

#[test]
fn a_reservation_takes_room_and_keeps_an_anti_affinity_from_others_but_not_from_itself() {
    let apart = |number, node, scope| {
        let group = AntiAffinity { group: format!("{scope:?}"), scope, soft: false };
        vm_with(number, node, &[], |spec| spec.placement.anti_affinity = vec![group])
    };
    let mut world = World::with([
        apart(1, NodeId(1), Scope::Node),
        apart(2, NodeId(1), Scope::Zone),
        room_for(NodeId(2), 1),
    ]);
    assert_eq!(world.state().targets(&world.group(2).unwrap()), [NodeId(2), NodeId(3)]);
    world.run(begin(1, NodeId(2))).unwrap();
    world.run(drain(NodeId(3))).unwrap();
    let text = world.state().why_no_target(&world.group(2).unwrap());
    assert_eq!(text, "n2: not enough memory; n3: the node is cordoned");
    world.run(room_for(NodeId(2), 2)).unwrap();
    assert!(matches!(world.run(apart(3, NodeId(2), Scope::Node)), Err(Refusal::NoRoom { .. })));
    world.run(cancel(move_id(MOVE))).unwrap();
    world.run(apart(3, NodeId(2), Scope::Node)).unwrap();
}

#[test]
fn the_room_that_a_move_frees_for_a_preemption_is_not_for_lower_priorities() {
    let mut world = World::with([vm(1, NodeId(1), &[])]);
    world
        .run(MoveCommand::Begin(NewMove { reserves: 60_000, ..new_move(MOVE, 1, NodeId(2)) }).into())
        .unwrap();
    assert!(
        matches!(world.run(vm(2, NodeId(1), &[])), Err(Refusal::NoRoom { why, .. }) if why.contains("reserved"))
    );
    world.run(vm_with(3, NodeId(1), &[], |spec| spec.placement.priority = 60_000)).unwrap();
    world.settle();
    world.run(vm(2, NodeId(1), &[])).unwrap();
}

#[test]
fn guests_get_the_features_that_all_processors_of_their_vendor_have() {
    let mut world = World::with([
        vm(1, NodeId(1), &[]),
        cpu(NodeId(1), "A", 0b110),
        cpu(NodeId(2), "A", 0b110),
        cpu(NodeId(3), "B", 0b001),
    ]);
    let bits =
        |world: &World| [1, 2, 3].map(|node| world.plan(NodeId(node)).cpu.map(|cpu| cpu.bits(1, 0)[2]));
    assert_eq!(bits(&world), [None; 3]);
    world.run(cpu(NodeId(2), "A", 0b011)).unwrap();
    assert_eq!(bits(&world), [Some(0b010), Some(0b010), None]);
    let targets = |world: &World| world.state().targets(&world.group(1).unwrap());
    assert_eq!(targets(&world), [NodeId(2)]);
    world.settled([suspend(1)]);
    assert_eq!(targets(&world), [NodeId(2)]);
    world.settled([stop(1)]);
    assert_eq!(targets(&world), [NodeId(2), NodeId(3)]);
    world.run(remove_node(NodeId(2))).unwrap();
    assert_eq!(world.plan(NodeId(1)).cpu, None);
}

#[test]
fn scheduled_snapshots_and_backups_wait_for_a_move_and_a_move_for_a_backup() {
    let (subject, cron) = ("vm:v1".parse().unwrap(), "@daily".to_owned());
    let (kind, keep) = (ScheduleKind::Snapshot, Retention::default());
    let spec = ScheduleSpec { kind, subject, target: None, cron, timezone: None, keep };
    let (project, name) = ("default".to_owned(), "daily".to_owned());
    let new = NewSchedule {
        project: project.clone().into(),
        name,
        spec,
        frequent: false,
        next_ms: 100,
        replace: false,
    };
    let place = TargetPlace { folder: Some("/nas".into()), bucket: None };
    let sealed = secret::Sealed { key: "k".into(), data: "d".into() };
    let target =
        BackupCommand::PutTarget { name: "nas".into(), place, sealed, default: true, read_only: false };
    let key = BackupCommand::NameKey { name: "k".into(), lost: None };
    let mut world = World::with([
        vm(1, NodeId(1), &[]),
        ScheduleCommand::Put(Box::new(new)).into(),
        key.into(),
        target.into(),
    ]);
    world.run(begin(1, NodeId(2))).unwrap();

    let schedule = Arc::clone(world.state().schedule("default".into(), "daily").unwrap());
    let due =
        ScheduleChange::Due { planned_ms: 100, next_ms: Some(200), times: schedule.times() }.of(&schedule);
    let (backup, subject) = (blixard_api::BackupId::from_u128(500), schedule.spec.subject.clone());
    let create = BackupCommand::Create(NewBackup {
        id: backup,
        project: project.into(),
        subject,
        target: None,
        schedule: None,
    });
    world.run(due.clone()).unwrap();
    world.run(create.into()).unwrap();
    let part = |world: &World| world.state().backup(backup).unwrap().parts[0].clone();
    assert!(world.state().waits_for_move(&schedule) && world.state().is_part_moving(&part(&world)));
    world.settle();
    assert_eq!((world.record().phase, part(&world).node), (MovePhase::Done, NodeId(2)));
    assert_eq!(world.group(1), Err(MoveRefusal::Busy { name: "v1".into(), work: "its backup".into() }));
    world.run(due).unwrap();
    assert_eq!(world.plan(NodeId(2)).volumes.len(), 1, "the run takes place afterwards");
}
