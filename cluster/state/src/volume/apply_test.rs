//! Tests of named volumes: who may use them, where they are, and what deletes them.

use blixard_api::attachments::{Attachments, Mount};
use blixard_api::placement::OnNodeLoss;
use blixard_api::project::Quota;
use blixard_api::vm::Phase;
use blixard_api::volume::VOLUME_MIB;

use super::*;
use crate::plan::plan_for;
use crate::testing::{Cluster, create, id, tell, volume_id};
use crate::{
    Answer, Command, Departure, NewVolume, NodeChange, NodeId, Observed, Outcome, Refusal, VmChange,
    VmRecord, VmUpdate,
};

/// A VM on this node that mounts `volumes`, given as in `name:ro`.
fn vm_with(number: u128, name: &str, node: NodeId, volumes: &[&str]) -> Command {
    let Command::CreateVm { id, project, name, spec, waits, .. } = create(number, name) else { panic!() };
    let mount = |text: &&str| Mount {
        volume: text.trim_end_matches(":ro").to_owned(),
        path: format!("/{}", text.trim_end_matches(":ro")),
        read_only: text.ends_with(":ro"),
        size_mib: None,
        ..Mount::default()
    };
    let attachments =
        Box::new(Attachments { mounts: volumes.iter().map(mount).collect(), ..Attachments::default() });
    Command::CreateVm { id, project, name, spec, node, waits, attachments }
}

fn new(number: u128, name: &str) -> NewVolume {
    NewVolume {
        id: volume_id(number),
        project: "default".into(),
        name: name.into(),
        size_mib: None,
        node: None,
        labels: std::collections::BTreeMap::new(),
        copy_of: None,
        snapshot: false,
        import: false,
        kept: false,
        grows: false,
        replace: false,
        storage: None,
        standby_ms: None,
        shared: false,
    }
}

fn make(volume: NewVolume) -> Command {
    Command::Volume(VolumeCommand::Create(Box::new(volume)))
}

fn remove(number: u128, snapshots: bool) -> Command {
    Command::Volume(VolumeCommand::Delete { id: volume_id(number), snapshots, if_generation: None })
}

fn told(vm: &VmRecord, phase: Phase) -> Command {
    let observed = Observed { phase, guest_ready: phase == Phase::Running, ..Observed::nothing(vm.start) };
    Command::RecordReport { id: vm.id, node: vm.node, epoch: vm.epoch, observed: Box::new(observed) }
}

fn refusal(outcome: Outcome) -> VolumeRefusal {
    match outcome {
        Err(Refusal::Volume(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

fn exists(cluster: &mut Cluster, number: u128, node: NodeId) {
    let report = VolumeCommand::Report { id: volume_id(number), node, exists: true, problem: None };
    cluster.run(Command::Volume(report)).unwrap();
}

/// A cluster with nodes 1 to 3, all with room.
fn three_nodes() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 3);
    cluster.run(tell(NodeId(2))).unwrap();
    cluster.run(tell(NodeId(3))).unwrap();
    cluster
}

#[test]
fn a_volume_that_a_vm_names_is_created_with_it_and_outlives_it() {
    let mut cluster = Cluster::new(16);
    let vm = cluster.vm(vm_with(1, "pg", NodeId(1), &["data"]));
    let volume = Arc::clone(cluster.state.volume_named("default".into(), "data").unwrap());
    assert_eq!((volume.node, volume.size_mib), (Some(NodeId(1)), vm.spec.disk_mib));
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert_eq!(plan.volumes[0].id, volume.id);
    assert_eq!((plan.vms[0].mounts[0].volume, plan.vms[0].mounts[0].path.as_str()), (volume.id, "/data"));
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert_eq!((plan.volumes.len(), plan.removed.len()), (1, 0), "no VM takes its volumes with it");
}

#[test]
fn a_volume_belongs_to_the_application_whose_vm_or_job_needed_it_first() {
    for label in ["blixard.app", "blixard.job-app"] {
        let mut cluster = Cluster::new(16);
        let mut first = vm_with(1, "pg", NodeId(1), &["data"]);
        let Command::CreateVm { spec, .. } = &mut first else { panic!() };
        spec.labels = [(label.to_owned(), "shop".to_owned()), ("tier".to_owned(), "back".to_owned())].into();
        cluster.vm(first);
        let volume = cluster.state.volume_named("default".into(), "data").unwrap();
        assert_eq!(volume.labels, [("blixard.app".to_owned(), "shop".to_owned())].into());
    }
}

#[test]
fn a_volume_has_one_writer_or_several_readers_and_stopped_vms_do_not_count() {
    let mut cluster = Cluster::new(16);
    let first = cluster.vm(vm_with(1, "one", NodeId(1), &["data"]));
    let in_use = VolumeRefusal::InUse { volume: "data".into(), vm: "one".into() };
    assert_eq!(refusal(cluster.run(vm_with(2, "two", NodeId(1), &["data"]))), in_use);
    assert_eq!(refusal(cluster.run(vm_with(2, "two", NodeId(1), &["data:ro"]))), in_use);
    cluster.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }).unwrap();
    assert_eq!(
        refusal(cluster.run(vm_with(2, "two", NodeId(1), &["data"]))),
        in_use,
        "it has not stopped yet"
    );
    cluster.run(told(&first, Phase::Stopped)).unwrap();
    let second = cluster.vm(vm_with(2, "two", NodeId(1), &["data:ro"]));
    cluster.run(vm_with(3, "three", NodeId(1), &["data:ro"])).unwrap();
    let start = Command::StartVm { id: id(1), if_generation: None };
    assert!(matches!(refusal(cluster.run(start.clone())), VolumeRefusal::InUse { .. }), "two VMs read it");
    for (number, vm) in [(2, second.clone()), (3, VmRecord { id: id(3), ..second })] {
        cluster.run(Command::StopVm { id: id(number), grace_ms: 0, if_generation: None }).unwrap();
        cluster.run(told(&vm, Phase::Stopped)).unwrap();
    }
    cluster.run(start).unwrap();
}

#[test]
fn a_vm_is_placed_on_the_node_of_its_volumes_and_never_moves() {
    let mut cluster = three_nodes();
    cluster.run(make(NewVolume { node: Some(NodeId(2)), ..new(11, "a") })).unwrap();
    cluster.run(make(NewVolume { node: Some(NodeId(3)), ..new(12, "b") })).unwrap();
    cluster.run(make(new(13, "anywhere"))).unwrap();
    assert!(matches!(cluster.run(vm_with(1, "vm", NodeId(1), &["a"])), Err(Refusal::NoRoom { .. })));
    let apart = refusal(cluster.run(vm_with(1, "vm", NodeId(2), &["a", "b"])));
    assert_eq!(apart.to_string(), r#"the volume "a" is on node n2, and "b" on n3: no VM can use both"#);
    let vm = cluster.vm(vm_with(1, "vm", NodeId(2), &["a", "anywhere"]));
    assert_eq!(
        cluster.state.volume(volume_id(13)).unwrap().node,
        Some(NodeId(2)),
        "it is on the node of its first VM"
    );
    assert_eq!(vm.spec.placement.on_node_loss, OnNodeLoss::Wait);
    cluster.run(told(&vm, Phase::Running)).unwrap();
    let evict = VmChange::Evict { why: Departure::Drained, grace_ms: 0 };
    let vm = cluster.vm(Command::Vm { id: id(1), epoch: 1, change: evict });
    assert!(vm.upkeep.leaving.is_none());
    cluster.lose(NodeId(2)).unwrap();
    let place = VmChange::Place { node: NodeId(1) };
    assert!(cluster.run(Command::Vm { id: id(1), epoch: 1, change: place }).is_err());
}

#[test]
fn a_pending_vm_is_placed_only_on_the_node_of_its_volumes() {
    let mut cluster = three_nodes();
    let Command::CreateVm { id, project, name, spec, node, attachments, .. } =
        vm_with(1, "vm", NodeId(2), &["a"])
    else {
        panic!()
    };
    cluster.run(Command::CreateVm { id, project, name, spec, node, attachments, waits: true }).unwrap();
    let mut place = |node| cluster.run(Command::Vm { id, epoch: 1, change: VmChange::Place { node } });
    assert!(matches!(place(NodeId(1)), Err(Refusal::NoRoom { .. })));
    place(NodeId(2)).unwrap();
}

#[test]
fn only_a_request_deletes_a_volume_and_its_name_is_free_at_once() {
    let mut cluster = Cluster::new(16);
    cluster.run(make(NewVolume { node: Some(NodeId(1)), ..new(11, "data") })).unwrap();
    let vm = cluster.vm(vm_with(1, "pg", NodeId(1), &["data"]));
    cluster.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }).unwrap();
    cluster.run(told(&vm, Phase::Stopped)).unwrap();
    let mounted = VolumeRefusal::Mounted { volume: "data".into(), vm: "pg".into() };
    assert_eq!(refusal(cluster.run(remove(11, false))), mounted);
    cluster.run(Command::DeleteVm { id: id(1), force: false, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    cluster.run(remove(11, false)).unwrap();
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert_eq!(plan.removed_projects[&id(11)], "default");
    assert_eq!((plan.volumes.len(), plan.removed), (0, vec![id(11)]));
    assert_eq!(cluster.state.usage("default".into()).disk_mib, VOLUME_MIB, "until its node has deleted it");
    cluster.run(make(NewVolume { node: Some(NodeId(1)), ..new(12, "data") })).unwrap();
    cluster.run(Command::Volume(VolumeCommand::Forget { id: volume_id(11) })).unwrap();
    assert_eq!(plan_for(&cluster.state, NodeId(1)).unwrap().removed, []);
    cluster.run(Command::Volume(VolumeCommand::Forget { id: volume_id(12) })).unwrap();
    assert!(cluster.state.volume(volume_id(12)).is_some(), "no user has deleted this one");
}

#[test]
fn snapshots_stay_when_their_volume_is_deleted_unless_they_are_asked_for_too() {
    let mut cluster = Cluster::new(16);
    let snapshot =
        |number, name: &str| make(NewVolume { copy_of: Some(id(11)), snapshot: true, ..new(number, name) });
    cluster.run(make(NewVolume { node: Some(NodeId(1)), ..new(11, "data") })).unwrap();
    assert_eq!(refusal(cluster.run(snapshot(12, "data@a"))), VolumeRefusal::Empty("data".into()));
    exists(&mut cluster, 11, NodeId(1));
    let Answer::Volume(made) = cluster.run(snapshot(12, "data@a")).unwrap() else { panic!() };
    assert_eq!((made.node, made.size_mib), (Some(NodeId(1)), VOLUME_MIB));
    assert_eq!(plan_for(&cluster.state, NodeId(1)).unwrap().volumes[1].copy_of, Some(id(11)));
    assert!(matches!(refusal(cluster.run(remove(11, false))), VolumeRefusal::Copied { .. }));
    exists(&mut cluster, 12, NodeId(1));
    let planned = plan_for(&cluster.state, NodeId(1)).unwrap().volumes[1].clone();
    assert_eq!(
        (planned.copy_of, planned.exists),
        (None, true),
        "a lost snapshot is not made from newer data"
    );
    assert_eq!(
        refusal(cluster.run(vm_with(1, "vm", NodeId(1), &["data@a"]))),
        VolumeRefusal::IsSnapshot("data@a".into())
    );
    let mut both = cluster.state.clone();
    cluster.run(remove(11, false)).unwrap();
    assert_eq!(
        cluster.state.volumes_of("default".into(), None).map(|v| v.name.as_str()).collect::<Vec<_>>(),
        ["data@a"]
    );
    let proposal = crate::Proposal { now_ms: 1, key: None, by: None, command: remove(11, true) };
    both.apply(1000, &proposal).unwrap();
    assert_eq!(both.volumes_of("default".into(), None).count(), 0);
}

#[test]
fn the_disk_of_a_vm_can_be_copied_once_it_has_one() {
    let mut cluster = Cluster::new(16);
    let vm = cluster.vm(create(1, "web"));
    let copy = || make(NewVolume { copy_of: Some(id(1)), snapshot: true, ..new(11, "web@a") });
    assert_eq!(refusal(cluster.run(copy())), VolumeRefusal::Empty("web".into()));
    cluster.run(told(&vm, Phase::Running)).unwrap();
    cluster.run(copy()).unwrap();
    cluster.run(copy()).unwrap();
    let mut small = new(12, "small");
    (small.copy_of, small.size_mib) = (Some(id(1)), Some(16));
    assert!(matches!(refusal(cluster.run(make(small))), VolumeRefusal::Shrinks { .. }));
}

#[test]
fn volumes_count_for_the_quota_and_for_the_disk_of_their_node() {
    let mut cluster = Cluster::new(16);
    let quota = Quota { disk_mib: Some(3 * VOLUME_MIB), ..Quota::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    cluster.run(make(NewVolume { node: Some(NodeId(1)), ..new(11, "a") })).unwrap();
    assert_eq!(cluster.state.view().node(NodeId(1)).unwrap().used.disk_mib, VOLUME_MIB);
    let grow =
        |size_mib| Command::Volume(VolumeCommand::Grow { id: volume_id(11), size_mib, if_generation: None });
    assert!(matches!(cluster.run(grow(4 * VOLUME_MIB)), Err(Refusal::OverQuota { .. })));
    assert!(matches!(refusal(cluster.run(grow(1))), VolumeRefusal::Shrinks { .. }));
    cluster.run(grow(2 * VOLUME_MIB)).unwrap();
    assert!(matches!(cluster.run(vm_with(1, "vm", NodeId(1), &["new"])), Err(Refusal::OverQuota { .. })));
    cluster.run(vm_with(1, "vm", NodeId(1), &["a"])).unwrap();
    let quota = Quota::default();
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    let huge = NewVolume { node: Some(NodeId(1)), size_mib: Some(1 << 60), ..new(12, "b") };
    assert!(matches!(cluster.run(make(huge)), Err(Refusal::NoRoom { .. })));
}

#[test]
fn a_node_with_volumes_cannot_be_removed_and_a_vm_with_volumes_cannot_be_forked() {
    let mut cluster = three_nodes();
    cluster.run(make(NewVolume { node: Some(NodeId(2)), ..new(11, "data") })).unwrap();
    let away = || Command::Member(Box::new(crate::MemberCommand::Remove { node: NodeId(2) }));
    assert!(matches!(refusal(cluster.run(away())), VolumeRefusal::OnNode { .. }));
    cluster.run(remove(11, false)).unwrap();
    cluster.run(away()).unwrap();
    assert_eq!(cluster.state.volume(volume_id(11)), None);
    let vm = cluster.vm(vm_with(1, "vm", NodeId(1), &["x"]));
    cluster.run(told(&vm, Phase::Running)).unwrap();
    let fork = Command::ForkVm {
        id: id(2),
        project: "default".into(),
        name: "fork".into(),
        of: id(1),
        with: id(2),
        suspended: false,
        own: Box::default(),
    };
    assert_eq!(refusal(cluster.run(fork)), VolumeRefusal::Fork("vm".into()));
}

#[test]
fn a_lost_node_keeps_its_volumes_and_their_vms_wait() {
    let mut cluster = three_nodes();
    let vm = cluster.vm(vm_with(1, "pg", NodeId(2), &["data"]));
    cluster.run(told(&vm, Phase::Running)).unwrap();
    cluster.run(Command::Node { node: NodeId(2), change: NodeChange::Leased(true) }).unwrap();
    cluster.lose(NodeId(2)).unwrap();
    let vm = cluster.state.vm(id(1)).unwrap();
    assert!(!cluster.state.may_be_placed(vm));
    assert_eq!(cluster.state.volume_named("default".into(), "data").unwrap().node, Some(NodeId(2)));
}

/// The command that gives a VM the volume `new`, and a disk of this size.
fn give_volume(vm: &VmRecord, disk_mib: u64) -> Command {
    let Command::CreateVm { attachments, .. } = vm_with(1, "", NodeId(1), &["new"]) else { panic!() };
    let update = VmUpdate {
        name: vm.name.clone(),
        spec: blixard_api::vm::VmSpec { disk_mib, ..vm.spec.as_ref().clone() },
        attachments: *attachments,
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    Command::UpdateVm { id: vm.id, update: Box::new(update), if_generation: None }
}

#[test]
fn a_fork_that_has_run_can_get_volumes_and_is_then_planned_like_other_vms() {
    let mut cluster = Cluster::new(16);
    let parent = cluster.vm(create(1, "parent"));
    cluster.run(told(&parent, Phase::Running)).unwrap();
    let (project, name) = ("default".into(), "fork".into());
    let fork = Command::ForkVm {
        id: id(2),
        project,
        name,
        of: id(1),
        with: id(2),
        suspended: false,
        own: Box::default(),
    };
    let fork = cluster.vm(fork);
    cluster.run(told(&fork, Phase::Running)).unwrap();
    cluster.run(Command::StopVm { id: id(2), grace_ms: 0, if_generation: None }).unwrap();
    cluster.run(told(&fork, Phase::Stopped)).unwrap();
    cluster.run(give_volume(&fork, fork.spec.disk_mib)).unwrap();
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    let planned = plan.vms.iter().find(|vm| vm.vm == id(2)).unwrap();
    assert_eq!((planned.mounts.len(), planned.fork), (1, None), "agents refuse the whole plan otherwise");
}

#[test]
fn a_lost_node_can_be_removed_once_its_vms_and_volumes_are_deleted() {
    let mut cluster = three_nodes();
    let vm = cluster.vm(vm_with(1, "pg", NodeId(2), &["data"]));
    cluster.run(told(&vm, Phase::Running)).unwrap();
    cluster.lose(NodeId(2)).unwrap();
    let volume = cluster.state.volume_named("default".into(), "data").unwrap().id;
    let remove = VolumeCommand::Delete { id: volume, snapshots: false, if_generation: None };
    let remove = Command::Volume(remove);
    assert!(matches!(refusal(cluster.run(remove.clone())), VolumeRefusal::Mounted { .. }));
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    cluster.run(remove).unwrap();
    cluster.run(vm_with(2, "new", NodeId(1), &["data"])).unwrap();
    cluster.run(Command::Member(Box::new(crate::MemberCommand::Remove { node: NodeId(2) }))).unwrap();
}

#[test]
fn a_vm_is_not_deleted_while_its_disk_is_copied() {
    let mut cluster = Cluster::new(16);
    let vm = cluster.vm(create(1, "web"));
    cluster.run(told(&vm, Phase::Running)).unwrap();
    let copy = || make(NewVolume { copy_of: Some(id(1)), snapshot: true, ..new(11, "web@a") });
    cluster.run(copy()).unwrap();
    let delete = Command::DeleteVm { id: id(1), force: true, if_generation: None };
    assert!(matches!(refusal(cluster.run(delete.clone())), VolumeRefusal::Copied { .. }));
    let problem = VolumeCommand::Report {
        id: volume_id(11),
        node: NodeId(1),
        exists: false,
        problem: Some("full".into()),
    };
    let mut failed = cluster.state.clone();
    let run = |state: &mut State, revision, command| {
        state.apply(revision, &crate::Proposal { now_ms: 1, key: None, by: None, command })
    };
    run(&mut failed, 1000, Command::Volume(problem)).unwrap();
    run(&mut failed, 1001, delete.clone()).unwrap();
    exists(&mut cluster, 11, NodeId(1));
    cluster.run(delete).unwrap();
}

#[test]
fn a_larger_disk_and_a_new_volume_must_fit_together() {
    let mut cluster = Cluster::new(16);
    let vm = cluster.vm(create(1, "web"));
    let size = vm.spec.disk_mib;
    cluster.run(told(&vm, Phase::Running)).unwrap();
    cluster.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }).unwrap();
    cluster.run(told(&vm, Phase::Stopped)).unwrap();
    let quota = |sizes| Command::SetQuota {
        project: "default".into(),
        quota: Quota { disk_mib: Some(sizes * size), ..Quota::default() },
    };
    cluster.run(quota(3)).unwrap();
    // The volume is as large as the disk.
    assert!(matches!(cluster.run(give_volume(&vm, 2 * size)), Err(Refusal::OverQuota { .. })));
    cluster.run(quota(4)).unwrap();
    cluster.run(give_volume(&vm, 2 * size)).unwrap();
}

#[test]
fn a_vm_cannot_have_the_id_of_a_volume() {
    let mut cluster = Cluster::new(16);
    cluster.run(make(NewVolume { node: Some(NodeId(1)), ..new(11, "data") })).unwrap();
    assert_eq!(cluster.run(create(11, "web")), Err(Refusal::IdTaken(id(11))));
    cluster.run(remove(11, false)).unwrap();
    assert_eq!(cluster.run(create(11, "web")), Err(Refusal::IdTaken(id(11))), "its node still has it");
    let parent = cluster.vm(create(1, "parent"));
    cluster.run(told(&parent, Phase::Running)).unwrap();
    let (project, name) = ("default".into(), "fork".into());
    let fork = Command::ForkVm {
        id: id(11),
        project,
        name,
        of: id(1),
        with: id(11),
        suspended: false,
        own: Box::default(),
    };
    assert_eq!(cluster.run(fork), Err(Refusal::IdTaken(id(11))));
}

#[test]
fn a_kept_volume_that_becomes_a_named_one_already_exists_in_the_plan() {
    let mut cluster = Cluster::new(16);
    cluster.run(make(NewVolume { node: Some(NodeId(1)), kept: true, ..new(11, "data") })).unwrap();
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert_eq!((plan.volumes[0].id, plan.volumes[0].exists), (volume_id(11), true));
}

#[test]
fn a_restored_volume_keeps_its_name_and_snapshots_and_the_old_content_becomes_a_kept_volume() {
    let mut cluster = Cluster::new(16);
    cluster.run(make(NewVolume { node: Some(NodeId(1)), size_mib: Some(2048), ..new(11, "data") })).unwrap();
    exists(&mut cluster, 11, NodeId(1));
    cluster.run(make(NewVolume { copy_of: Some(id(11)), snapshot: true, ..new(12, "data@a") })).unwrap();
    let vm = cluster.vm(vm_with(1, "pg", NodeId(1), &["data"]));
    let back = || make(NewVolume { copy_of: Some(id(12)), replace: true, ..new(13, "data") });
    assert_eq!(refusal(cluster.run(back())), VolumeRefusal::InUse { volume: "data".into(), vm: "pg".into() });
    cluster.run(told(&vm, Phase::Running)).unwrap();
    cluster.run(Command::StopVm { id: id(1), grace_ms: 1, if_generation: None }).unwrap();
    cluster.run(told(&vm, Phase::Stopped)).unwrap();
    let copying = VolumeRefusal::Copied { volume: "data".into(), copy: "data@a".into() };
    assert_eq!(refusal(cluster.run(back())), copying);
    exists(&mut cluster, 12, NodeId(1));

    // The old volume continues to count, as a kept disk.
    let quota =
        Quota { disk_mib: Some(cluster.state.usage("default".into()).disk_mib + 2048), ..Quota::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    let before = plan_for(&cluster.state, NodeId(1)).unwrap().generation;
    cluster.run(back()).unwrap();
    cluster.run(back()).unwrap();
    let data = cluster.state.volume_named("default".into(), "data").unwrap();
    assert_eq!((data.id, data.size_mib, data.exists), (volume_id(13), 2048, false));
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert!(
        plan.generation > before && !plan.volumes.iter().any(|volume| volume.id == volume_id(11)),
        "{plan:?}"
    );
    assert!(!plan.removed.contains(&id(11)), "only a removed volume is deleted");
    exists(&mut cluster, 13, NodeId(1));
    cluster.run(Command::StartVm { id: id(1), if_generation: None }).unwrap();
    cluster.run(Command::SetQuota { project: "default".into(), quota: Quota::default() }).unwrap();
    cluster.run(make(NewVolume { copy_of: Some(id(13)), snapshot: true, ..new(14, "data@b") })).unwrap();
    let of = |name| cluster.state.volume_named("default".into(), name).unwrap().copy_of.as_ref().unwrap().id;
    assert_eq!((of("data@a"), of("data@b")), (id(13), id(13)));
}
