//! What each command means for a copy.

use blixard_agent_api::Run;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_api::placement::OnNodeLoss;
use blixard_api::project::Quota;
use blixard_api::vm::Phase;
use serde_json::json;

use super::{A, B, C, new_vm, protected, three_hosts};
use crate::moves::{MoveCommand, NewMove, Subject};
use crate::standby::StandbyChange::{Assign, Behind, Current, Promote, Recovered};
use crate::standby::{ABSENCE_MS, StandbyCommand, StandbyRefusal, StandbyState};
use crate::testing::{Cluster, id, move_id, stopped, volume_id};
use crate::upgrade::{SHARED_LEVEL, Unfinished, check};
use crate::{
    Capacity, Command, MemberCommand, NodeChange, Refusal, State, VmChange, VolumeCommand, VolumeRecord,
};

const RECOVERED: crate::standby::StandbyChange = Recovered { cut: 7, at_ms: 99 };

fn data(cluster: &Cluster) -> VolumeRecord {
    VolumeRecord::clone(cluster.state.volume_named("default".into(), "data").unwrap())
}

fn behind() -> crate::standby::StandbyChange {
    Behind { reason: "slow".into() }
}

fn new_volume(fields: serde_json::Value) -> Command {
    let mut new = json!({ "id": id(50), "project": "default", "name": "data" });
    blixard_api::update::merge(&mut new, fields);
    Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap()))
}

fn remove(cluster: &mut Cluster, number: u128) {
    cluster.run(Command::DeleteVm { id: id(number), force: true, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: id(number), epoch: cluster.record(number).epoch }).unwrap();
}

#[test]
fn a_current_copy_takes_over_with_name_and_addresses_and_the_lost_host_keeps_its_disks() {
    let mut cluster = protected();
    let (before, volume, copy) = (cluster.record(1), data(&cluster), cluster.copy(1));
    assert_eq!(cluster.plan(A).vms[0].on_lease_end, OnLeaseEnd::Freeze);
    assert_eq!(cluster.plan(B).standby.groups[&copy.id.untyped()].copies.len(), 2);
    cluster.node(A, NodeChange::Suspect);
    assert_eq!(cluster.copy(1).state, StandbyState::Current, "its lease may last");
    cluster.lose(A).unwrap();
    assert!(cluster.plan(B).vms.is_empty(), "the journal is not applied yet");
    cluster.change(1, RECOVERED).unwrap();

    let (vm, new, there, left) = (cluster.record(1), data(&cluster), cluster.plan(B), cluster.plan(A));
    assert_eq!((vm.node, &vm.nic, vm.start, vm.has_volume), (B, &before.nic, before.start + 1, true));
    assert_eq!((there.vms[0].run, there.vms[0].mounts[0].volume), (Run::Running, new.id));
    let copy_of = |disk| copy.disks.iter().find(|it| it.disk == disk).unwrap().copy;
    assert_eq!(there.standby.promoted, [(vm.id, copy_of(vm.id))].into());
    assert_eq!(new.id.untyped(), copy_of(volume.id.untyped()));
    assert_eq!(new.former_ids, [volume.id.untyped()], "its backups stay its own");
    assert!(left.vms.is_empty() && left.volumes.is_empty() && left.removed.is_empty());
    assert_eq!(left.standby.diverged, [vm.id, volume.id.untyped()].into());
    assert_eq!(
        cluster.state.node(A).unwrap().lease_generation,
        left.generation.0,
        "no lease for the old plan"
    );
    assert_eq!(cluster.state.node_for_standby(&cluster.copy(1)), Ok(C));
}

#[test]
fn a_copy_that_is_behind_needs_a_word_and_a_lost_host() {
    let mut cluster = protected();
    let late = cluster.copy(1).change(Current { cut: 8 });
    cluster.change(1, behind()).unwrap();
    assert_eq!(cluster.run(late), Err(StandbyRefusal::Changed.into()));
    assert!(matches!(cluster.change(1, Promote), Err(Refusal::Standby(StandbyRefusal::SourceNotLost(_)))));
    cluster.lose(A).unwrap();
    assert_eq!(cluster.change(1, RECOVERED), Err(StandbyRefusal::Changed.into()));
    assert!(!cluster.state.may_be_placed(&cluster.record(1)), "it never starts empty");
    assert!(cluster.change(1, Assign { node: C }).is_err(), "this is the last copy");
    let removal = cluster.run(Command::Member(Box::new(MemberCommand::Remove { node: B })));
    assert!(matches!(removal, Err(Refusal::Standby(StandbyRefusal::LastCopy { .. }))), "{removal:?}");
    cluster.change(1, Promote).unwrap();
    cluster.change(1, Recovered { cut: 3, at_ms: 1 }).unwrap();
    assert_eq!(cluster.record(1).node, B);
}

#[test]
fn a_promotion_ends_if_the_copy_has_lost_cuts_or_the_host_returns() {
    for has_returned in [false, true] {
        let mut cluster = protected();
        cluster.lose(A).unwrap();
        let recovered = cluster.copy(1).change(Recovered { cut: if has_returned { 7 } else { 6 }, at_ms: 1 });
        if has_returned {
            cluster.node(A, NodeChange::Clear);
        }
        assert_eq!(cluster.run(recovered).is_err(), has_returned);
        assert_eq!((cluster.record(1).node, cluster.copy(1).state), (A, StandbyState::Behind));
    }
}

#[test]
fn a_copy_that_was_never_current_is_never_used() {
    let mut cluster = three_hosts();
    cluster.run(new_vm(1, None, &[])).unwrap();
    cluster.report(1, Phase::Running);
    cluster.update(1, |spec| spec.placement.on_node_loss = OnNodeLoss::Wait).unwrap();
    assert_eq!(cluster.plan(A).vms[0].on_lease_end, OnLeaseEnd::RunOn);
    cluster.update(1, |spec| spec.standby_ms = Some(3000)).unwrap();
    assert!(!cluster.record(1).needs_start());
    cluster.change(1, Assign { node: B }).unwrap();
    // Its host may have missed the plan by which it freezes.
    cluster.lose(A).unwrap();
    assert_eq!(cluster.change(1, Promote), Err(StandbyRefusal::Incomplete.into()));
}

#[test]
fn whatever_changes_disks_without_the_armed_vmm_makes_the_copy_behind() {
    let replace = || new_volume(json!({ "replace": true, "node": 1 }));
    let commands = [
        Command::StartVm { id: id(1), if_generation: None },
        Command::Vm { id: id(1), epoch: 1, change: VmChange::GivenDisk },
        replace(),
        Command::Node { node: B, change: NodeChange::ForceDown },
    ];
    for command in commands {
        let mut cluster = protected();
        cluster.stop(1);
        let before = cluster.copy(1);
        assert_eq!(before.state, StandbyState::Current, "a stop changes nothing");
        cluster.run(command.clone()).unwrap();
        let after = cluster.copy(1);
        assert!(after.state == StandbyState::Behind && after.claim > before.claim, "{command:?}");
        assert_eq!(cluster.plan(A).vms[0].standby.map(|it| it.claim), Some(after.claim));
    }
}

#[test]
fn a_restored_cluster_has_no_current_copy_and_needs_an_operator_to_use_one() {
    let mut cluster = protected();
    let backup = cluster.state.clone();
    cluster.recover(&backup);
    assert_eq!(cluster.copy(1).state, StandbyState::Behind);
    assert!(cluster.change(1, Current { cut: 8 }).is_err() && cluster.change(1, Promote).is_err());
    cluster.node(A, NodeChange::ForceDown);
    cluster.change(1, Promote).unwrap();
}

#[test]
fn growth_and_snapshots_leave_a_copy_current_and_forks_and_clones_have_none() {
    let mut cluster = protected();
    let (before, volume) = (cluster.copy(1), data(&cluster));
    cluster
        .run(Command::Volume(VolumeCommand::Grow { id: volume.id, size_mib: 2048, if_generation: None }))
        .unwrap();
    cluster.run(new_volume(json!({ "name": "clone", "copy_of": volume.id }))).unwrap();
    let after = cluster.copy(1);
    assert_eq!((after.claim, after.state, after.size_mib()), (before.claim, before.state, 3072));
    assert!(cluster.state.standby_of(id(50)).is_none());

    cluster.run(new_vm(2, Some(5000), &[])).unwrap();
    cluster.protect(2);
    let (project, name, own) = ("default".into(), "fork".into(), Box::default());
    cluster
        .run(Command::ForkVm { id: id(3), project, name, of: id(2), with: id(3), suspended: false, own })
        .unwrap();
    assert!(cluster.state.standby_of(id(3)).is_none());
}

#[test]
fn volumes_keep_copy_and_bound_from_one_vm_to_the_next() {
    let mut cluster = three_hosts();
    cluster.run(new_vm(1, Some(5000), &["data", "log"])).unwrap();
    cluster.protect(1);
    let copies = |cluster: &Cluster| {
        let record = cluster.state.standby_of(data(cluster).id.untyped()).unwrap();
        let of_volumes = record.disks.iter().filter(|disk| cluster.state.vm(disk.disk).is_none());
        (record.id, record.bound_ms, of_volumes.map(|disk| disk.copy).collect::<Vec<_>>())
    };
    let before = copies(&cluster);
    remove(&mut cluster, 1);
    assert_eq!(copies(&cluster), before);
    cluster.run(new_vm(2, None, &["data", "log"])).unwrap();
    assert_eq!((copies(&cluster), cluster.copy(2).disks.len()), (before, 3));
    assert_eq!(cluster.plan(A).vms[0].on_lease_end, OnLeaseEnd::Freeze);
    cluster.update(2, |spec| spec.standby_ms = Some(0)).unwrap();
    assert_eq!(cluster.state.standbys().count(), 0);
    assert!(cluster.plan(B).standby.is_empty());
}

#[test]
fn stopped_vms_follow_their_volume_and_stay_stopped() {
    let mut cluster = protected();
    cluster.stop(1);
    cluster.run(stopped(new_vm(2, None, &["data"]))).unwrap();
    cluster.run(new_vm(3, None, &["data"])).unwrap();
    cluster.protect(3);
    cluster.lose(A).unwrap();
    cluster.change(3, RECOVERED).unwrap();
    let runs: Vec<bool> = cluster.plan(B).vms.iter().map(|vm| vm.run == Run::Running).collect();
    assert_eq!(runs, [false, false, true]);
    assert_eq!([1, 2, 3].map(|number| cluster.record(number).has_volume), [true, false, true]);
}

#[test]
fn a_copy_that_may_be_the_last_keeps_all_disks_when_its_group_parts_or_would_unite() {
    let mut cluster = three_hosts();
    cluster.run(stopped(new_vm(2, None, &["data"]))).unwrap();
    cluster.run(new_vm(1, Some(5000), &["data", "log"])).unwrap();
    cluster.run(new_vm(3, Some(5000), &["other"])).unwrap();
    cluster.protect(1);
    cluster.protect(3);
    cluster.stop(1);
    cluster.stop(3);
    cluster.change(1, behind()).unwrap();
    cluster.change(3, behind()).unwrap();
    cluster.lose(A).unwrap();
    let united = cluster.run(stopped(new_vm(4, None, &["log", "other"])));
    assert!(united.is_err(), "{united:?}");
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    assert!(cluster.copy(2).is_usable() && cluster.copy(2).disks.len() == 2);
    cluster.node(A, NodeChange::Clear);
    assert_eq!((cluster.copy(2).disks.len(), cluster.state.standbys().count()), (1, 3));
}

#[test]
fn the_disk_of_a_new_vm_does_not_spoil_the_copy_of_its_volume() {
    let mut cluster = protected();
    remove(&mut cluster, 1);
    cluster.run(new_vm(2, None, &["data"])).unwrap();
    cluster.report(2, Phase::Running);
    cluster.lose(A).unwrap();
    assert_eq!(cluster.copy(2).state, StandbyState::Behind);
    cluster.change(2, Promote).unwrap();
    cluster.change(2, RECOVERED).unwrap();
    assert_eq!(
        (cluster.record(2).node, cluster.record(2).has_volume, data(&cluster).node),
        (B, false, Some(B))
    );
    assert!(cluster.plan(B).standby.promoted.is_empty() && cluster.plan(A).standby.diverged.contains(&id(2)));
}

#[test]
fn an_unfinished_exchange_and_a_lost_volume_keep_the_copy_as_it_is() {
    let mut cluster = protected();
    cluster.stop(1);
    let image = Some(Box::new(crate::testing::blob(9).into()));
    cluster.run(Command::Vm { id: id(1), epoch: 1, change: VmChange::Exchange(image) }).unwrap();
    assert_eq!(cluster.copy(1).state, StandbyState::Behind);
    assert!(cluster.change(1, Current { cut: 8 }).is_err());

    let lost =
        VolumeCommand::Report { id: data(&cluster).id, node: A, exists: false, problem: Some("lost".into()) };
    cluster.run(Command::Volume(lost)).unwrap();
    cluster.node(B, NodeChange::Drain { grace_ms: 0 });
    assert!(!cluster.state.needs_standby_node(&cluster.copy(1), 0));
    assert!(cluster.change(1, Assign { node: C }).is_err());
}

#[test]
fn what_shares_no_instant_with_the_copy_is_refused() {
    let mut cluster = three_hosts();
    crate::testing::storage(&mut cluster, "ceph", &[A, B, C]);
    let is_impossible = |outcome| matches!(outcome, Err(Refusal::Standby(StandbyRefusal::Impossible(_))));
    assert!(is_impossible(cluster.run(new_volume(json!({ "storage": "ceph", "standby_ms": 5000 })))));
    cluster.run(new_volume(json!({ "storage": "ceph" }))).unwrap();
    let bound = StandbyCommand::SetBound { volume: volume_id(50), bound_ms: 5000, if_generation: None };
    assert!(is_impossible(cluster.run(Command::Standby(bound))));
    assert!(is_impossible(cluster.run(new_vm(1, Some(5000), &["data"]))));

    let reader = |number, standby_ms| {
        let mut command = new_vm(number, standby_ms, &["books"]);
        let Command::CreateVm { attachments, .. } = &mut command else { panic!() };
        attachments.mounts[0].read_only = true;
        command
    };
    cluster.run(reader(2, None)).unwrap();
    assert!(is_impossible(cluster.run(reader(3, Some(5000)))), "two VMMs make no cut together");
}

#[test]
fn a_copy_counts_for_the_quota_and_takes_disk_and_the_memory_for_one_lost_host() {
    let mut cluster = protected();
    let used = |cluster: &Cluster| {
        let used = cluster.state.view().node(B).unwrap().used;
        (used.memory_mib, used.disk_mib)
    };
    assert_eq!(used(&cluster), (256, 2048));
    let mut other = new_vm(2, Some(5000), &[]);
    let Command::CreateVm { node, .. } = &mut other else { panic!() };
    *node = C;
    cluster.run(other).unwrap();
    cluster.protect(2);
    assert_eq!(used(&cluster), (256, 3072), "both hosts are not lost at once");
    let records = cluster.state.keys().into_iter().map(|key| (key.to_string(), cluster.state.record(&key)));
    let loaded =
        State::from_records(cluster.state.revision(), records.map(|(key, it)| (key, it.unwrap().unwrap())));
    assert_eq!(crate::invariants::broken(&loaded.unwrap()), [""; 0]);

    let quota = Quota { disk_mib: Some(6144 + 1024), ..Quota::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    assert!(matches!(cluster.run(new_vm(3, Some(5000), &[])), Err(Refusal::OverQuota { .. })));
    let grow = VolumeCommand::Grow { id: data(&cluster).id, size_mib: 2048, if_generation: None };
    assert!(cluster.run(Command::Volume(grow)).is_err());
    cluster.run(new_vm(3, None, &[])).unwrap();
}

#[test]
fn the_node_of_a_copy_meets_the_constraints_and_is_replaced_when_it_leaves() {
    let needs = |cluster: &Cluster, later_ms| {
        cluster.state.needs_standby_node(&cluster.copy(1), cluster.now_ms + later_ms)
    };
    let mut cluster = protected();
    assert!(!needs(&cluster, ABSENCE_MS));
    cluster.lose(B).unwrap();
    assert_eq!((needs(&cluster, ABSENCE_MS - 1), needs(&cluster, ABSENCE_MS)), (false, true));

    let mut cluster = protected();
    cluster.node(B, NodeChange::Drain { grace_ms: 0 });
    assert!(needs(&cluster, 0));
    cluster.run(Command::Member(Box::new(MemberCommand::Remove { node: B }))).unwrap();
    assert_eq!((cluster.copy(1).node, cluster.copy(1).state), (None, StandbyState::Behind));

    let mut cluster = protected();
    cluster.update(1, |spec| spec.placement.constraints = vec!["node!=n2".parse().unwrap()]).unwrap();
    assert!(needs(&cluster, 0));
    let old = cluster.copy(1);
    cluster.change(1, Assign { node: C }).unwrap();
    assert!(!cluster.copy(1).is_usable() && cluster.copy(1).claim > old.claim);
    assert!(cluster.state.node_for_standby(&cluster.copy(1)).unwrap_err().contains("n2"));
}

#[test]
fn a_planned_move_prefers_the_copy_takes_its_room_and_swaps_the_roles() {
    let mut cluster = protected();
    let tight = Capacity { cpus: 4, memory_mib: 256, disk_mib: 2048, arch: Default::default() };
    cluster.node(B, NodeChange::Capacity(tight));
    let group = cluster.state.group_with(Subject::Vm(id(1)), &[], false).unwrap();
    assert_eq!(cluster.state.targets(&group), [B, C]);
    let new = NewMove::new(move_id(9), "default".into(), Subject::Vm(id(1)), B);
    cluster.run(Command::Move(MoveCommand::Begin(new))).unwrap();
    cluster.run(Command::Move(MoveCommand::HandOver { id: move_id(9) })).unwrap();
    let copy = cluster.copy(1);
    assert_eq!((copy.source, copy.node, copy.state), (B, Some(A), StandbyState::Behind));
    assert!(cluster.plan(A).standby.groups[&copy.id.untyped()].copies.iter().all(|it| it.reuses_disk));
}

#[test]
fn nothing_about_standbys_enters_the_log_before_the_upgrade_is_finished() {
    let state = Cluster::at_level(16, SHARED_LEVEL).state;
    let sizes = serde_json::from_value(json!({ "standby_ms": 5000 })).unwrap();
    let commands = [
        new_vm(1, Some(5000), &[]),
        new_volume(json!({ "standby_ms": 5000 })),
        Command::SetDefaults { project: None, sizes },
        Command::Standby(StandbyCommand::SetBound { volume: volume_id(1), bound_ms: 1, if_generation: None }),
    ];
    for command in commands {
        assert_eq!(check(&state, &command), Err(Unfinished), "{command:?}");
    }
    assert_eq!(check(&state, &new_volume(json!({}))), Ok(()));
}
