//! Tests forks: what they share with their parent, when they are refused, and how they begin.

use blixard_agent_api::{ForkPlan, Start};
use blixard_api::limits::Limits;
use blixard_api::placement::RestartWhen;

use super::*;
use crate::scheduling::placed_whole;
use crate::testing::{Cluster, blob, create, id, image};
use crate::{Answer, Capacity, Command, Departure, NodeChange, NodeId, Observed, VmChange, VmUpdate};

fn fork(number: u128, name: &str, of: u128) -> Command {
    Command::ForkVm {
        id: id(number),
        project: "default".into(),
        name: name.into(),
        of: id(of),
        with: id(number),
        suspended: false,
        own: Box::default(),
    }
}

fn report(number: u128, phase: Phase) -> Command {
    let observed = Observed { phase, guest_ready: phase == Phase::Running, ..Observed::nothing(1) };
    Command::RecordReport { id: id(number), node: NodeId(1), epoch: 1, observed: Box::new(observed) }
}

fn start(number: u128) -> Command {
    Command::StartVm { id: id(number), if_generation: None }
}

fn stop(number: u128) -> Command {
    Command::StopVm { id: id(number), grace_ms: 1, if_generation: None }
}

/// The fork in the agent's plan.
fn planned(cluster: &Cluster, number: u128) -> Option<ForkPlan> {
    let plan = crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
    plan.vms.iter().find(|vm| vm.vm == id(number)).unwrap().fork
}

/// Two nodes with room for four VMs each, and VM 1, which runs on node 1 and is always restarted.
fn running() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 2);
    let capacity = Capacity { cpus: 8, memory_mib: 1024, disk_mib: 100_000, arch: Default::default() };
    for node in (1..=2).map(NodeId) {
        cluster.run(Command::Node { node, change: NodeChange::Capacity(capacity) }).unwrap();
        cluster.run(Command::Node { node, change: NodeChange::Leased(true) }).unwrap();
    }
    let Command::CreateVm { id, project, name, mut spec, node, waits, attachments } = create(1, "a") else {
        panic!()
    };
    spec.restart.when = RestartWhen::Always;
    cluster.run(Command::CreateVm { id, project, name, spec, node, waits, attachments }).unwrap();
    cluster.run(report(1, Phase::Running)).unwrap();
    cluster
}

#[test]
fn a_fork_has_the_limits_with_which_its_parent_runs() {
    let mut cluster = running();
    let limits = Limits { disk_bps: Some(5_000_000), ..Limits::default() };
    let Command::CreateVm { id, project, name, spec, node, waits, mut attachments } = create(2, "b") else {
        panic!()
    };
    attachments.limits = limits;
    let command = Command::CreateVm { id, project, name, spec, node, waits, attachments };
    cluster.run(command).unwrap();
    cluster.run(report(2, Phase::Running)).unwrap();
    assert_eq!(*cluster.vm(fork(3, "c", 2)).attachments, Attachments { limits, ..Attachments::default() });
    assert!(cluster.vm(fork(4, "d", 1)).attachments.is_empty());
}

#[test]
fn a_fork_has_its_own_name_and_addresses_but_the_image_and_kernel_of_its_parent() {
    let mut cluster = running();
    let mut other = image("img");
    other.blob = blob(9);
    other.config.command = vec!["/other".into()];
    cluster.run(Command::PutImage(Box::new(other))).unwrap();
    let forked = cluster.vm(fork(2, "b", 1));
    let of = cluster.state.vm(id(1)).unwrap();
    assert_eq!((forked.name.as_str(), forked.node, forked.start, forked.epoch), ("b", NodeId(1), 1, 1));
    assert_eq!((&forked.pins, &forked.spec, &forked.workload), (&of.pins, &of.spec, &of.workload));
    let (one, two) = (of.nic.as_ref().unwrap(), forked.nic.as_ref().unwrap());
    assert!(one.v4 != two.v4 && one.v6 != two.v6 && one.mac() != two.mac());
}

#[test]
fn a_fork_does_not_belong_to_the_application_or_job_of_its_parent() {
    let mut cluster = running();
    let labels =
        [("blixard.app", "shop"), ("blixard.service", "web"), ("blixard.job", "backup"), ("tier", "front")];
    let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let spec = VmSpec { labels, ..cluster.state.vm(id(1)).unwrap().spec.as_ref().clone() };
    let update = VmUpdate {
        name: "a".into(),
        spec,
        attachments: Default::default(),
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    cluster.run(Command::UpdateVm { id: id(1), update: Box::new(update), if_generation: None }).unwrap();
    let forked = cluster.vm(fork(2, "b", 1));
    assert_eq!(forked.spec.labels, [("tier".to_owned(), "front".to_owned())].into());
}

#[test]
fn a_repeated_fork_request_returns_the_existing_fork_even_without_its_parent() {
    let mut cluster = running();
    let first = cluster.vm(fork(2, "b", 1));
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    let Answer::Vm { vm, created: false } = cluster.run(fork(2, "b", 1)).unwrap() else { panic!() };
    assert_eq!(*vm, first);
    assert_eq!(cluster.run(fork(2, "c", 1)), Err(Refusal::IdTaken(id(2))));
    assert_eq!(cluster.run(create(2, "b")), Err(Refusal::IdTaken(id(2))), "a VM that boots is another one");
    assert!(fork(2, "b", 1).may_be_repeated());
}

#[test]
fn only_running_vms_of_the_same_project_can_be_forked() {
    let mut cluster = running();
    assert_eq!(cluster.run(fork(2, "a", 1)), Err(Refusal::NameTaken { name: "a".into(), id: id(1) }));
    assert_eq!(cluster.run(fork(2, "b", 7)), Err(Refusal::NoVm));
    let Command::ForkVm { id: new, name, of, with, suspended, .. } = fork(2, "b", 1) else { panic!() };
    let elsewhere =
        Command::ForkVm { id: new, project: "other".into(), name, of, with, suspended, own: Box::default() };
    assert_eq!(cluster.run(elsewhere), Err(Refusal::NoVm));
    cluster.run(create(3, "c")).unwrap();
    assert_eq!(cluster.run(fork(2, "b", 3)), Err(Refusal::NotRunning("c".into())), "it does not run yet");
    cluster.run(report(3, Phase::Running)).unwrap();
    let change = VmChange::Evict { why: Departure::Drained, grace_ms: 1 };
    cluster.run(Command::Vm { id: id(3), epoch: 1, change }).unwrap();
    assert_eq!(cluster.run(fork(2, "b", 3)), Err(Refusal::NotRunning("c".into())), "it is leaving its node");
    cluster.run(stop(1)).unwrap();
    assert_eq!(cluster.run(fork(2, "b", 1)), Err(Refusal::NotRunning("a".into())), "it is to stop");
}

#[test]
fn a_fork_needs_room_on_the_node_of_its_vm_and_in_the_quota() {
    let mut cluster = running();
    for number in 2..=4 {
        cluster.run(fork(number, &format!("f{number}"), 1)).unwrap();
    }
    let refused = cluster.run(fork(5, "f5", 1));
    assert!(matches!(refused, Err(Refusal::NoRoom { .. })), "only node 2 has room: {refused:?}");
    let quota = blixard_api::project::Quota { vms: Some(4), ..Default::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    assert!(matches!(cluster.run(fork(5, "f5", 1)), Err(Refusal::OverQuota { .. })));
}

#[test]
fn only_the_first_start_of_a_fork_continues_from_the_snapshot_and_later_ones_boot() {
    let mut cluster = running();
    cluster.run(fork(2, "b", 1)).unwrap();
    let snapshot = cluster.state.vm(id(2)).unwrap().fork.unwrap().snapshot;
    assert_eq!(planned(&cluster, 2), Some(ForkPlan { of: id(1), start: Start(1), snapshot }));
    assert_eq!(planned(&cluster, 1), None);
    cluster.run(report(2, Phase::Running)).unwrap();
    assert!(planned(&cluster, 2).is_some(), "the plan of a start does not change");
    cluster.run(stop(2)).unwrap();
    // After a power failure, the host does not know any more whether the guest was ready.
    cluster.run(report(2, Phase::Failed)).unwrap();
    assert_eq!(cluster.vm(start(2)).start, 2);
    assert_eq!(planned(&cluster, 2), None);
    assert_eq!(cluster.state.vm(id(2)).unwrap().fork.unwrap().of, id(1), "the parent is always shown");
}

#[test]
fn a_fork_whose_host_went_down_before_it_was_seen_running_keeps_its_disk_and_can_be_started() {
    let mut cluster = running();
    let mut parent = create(2, "b");
    let Command::CreateVm { spec, .. } = &mut parent else { panic!() };
    // The policy `after-boot`, which the fork inherits.
    (spec.restart.when, spec.restart.limit) = (RestartWhen::OnFailure, Some(0));
    cluster.run(parent).unwrap();
    cluster.run(report(2, Phase::Running)).unwrap();
    cluster.run(fork(3, "c", 2)).unwrap();
    cluster.run(report(3, Phase::Starting)).unwrap();
    let reason = Some("the host rebooted while it ran".to_owned());
    let down = Observed { phase: Phase::Failed, reason, interrupted: true, ..Observed::nothing(1) };
    let tell = |number, observed: &Observed| Command::RecordReport {
        id: id(number),
        node: NodeId(1),
        epoch: 1,
        observed: Box::new(observed.clone()),
    };
    cluster.run(tell(2, &down)).unwrap();
    cluster.run(tell(3, &down)).unwrap();
    assert_eq!(cluster.state.vm(id(2)).unwrap().start, 2, "its parent starts again by itself");
    let failed = cluster.state.vm(id(3)).unwrap();
    assert_eq!((failed.start, &failed.observed), (1, &down));
    assert!(!failed.restarts_by_itself() && !cluster.state.may_be_placed(failed));

    // With the same placement the agent keeps the disk, and boots from it if a VMM has used it.
    let in_plan = |cluster: &Cluster| {
        let plan = crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
        assert!(plan.removed.is_empty());
        let vm = plan.vms.iter().find(|vm| vm.vm == id(3)).unwrap();
        (vm.epoch.0, vm.start.0)
    };
    assert_eq!(in_plan(&cluster), (1, 1));
    assert_eq!(cluster.vm(start(3)).observed.phase, Phase::Pending);
    assert_eq!(in_plan(&cluster), (1, 2));
    let runs = Observed { phase: Phase::Running, guest_ready: true, ..Observed::nothing(2) };
    cluster.run(tell(3, &runs)).unwrap();
    cluster.run(tell(3, &Observed { start: 2, ..down })).unwrap();
    assert_eq!(in_plan(&cluster), (1, 3), "from now on it starts again after a boot");
}

#[test]
fn a_suspended_fork_waits_on_disk_and_is_forked_and_started_once() {
    let mut cluster = running();
    let suspended = |number, name, of| {
        let Command::ForkVm { id, project, name, of, with, .. } = fork(number, name, of) else { panic!() };
        Command::ForkVm { id, project, name, of, with, suspended: true, own: Box::default() }
    };
    let waiting = cluster.vm(suspended(2, "b", 1));
    assert_eq!((waiting.start, waiting.desired), (0, Desired::Stopped));
    assert_eq!(cluster.vm(stop(2)).generation, waiting.generation, "there is nothing to stop");
    let snapshot = cluster.state.vm(id(2)).unwrap().fork.unwrap().snapshot;
    assert_eq!(planned(&cluster, 2), Some(ForkPlan { of: id(1), start: Start(1), snapshot }));
    assert_eq!(
        cluster.run(fork(3, "c", 2)),
        Err(Refusal::NotRunning("b".into())),
        "its snapshot is not on disk yet"
    );
    let observed = Observed { phase: Phase::Suspended, ..Observed::nothing(0) };
    let told = Command::RecordReport { id: id(2), node: NodeId(1), epoch: 1, observed: Box::new(observed) };
    cluster.run(told).unwrap();
    assert_eq!(placed_whole(cluster.state.vm(id(2)).unwrap()).size.memory_mib, 256);
    let taken = crate::scheduling::placed(cluster.state.vm(id(2)).unwrap()).unwrap().size;
    assert_eq!((taken.cpu_milli, taken.memory_mib), (0, 0), "disk only");

    // Others continue from the same snapshot, even after the first VM is gone.
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    let forked = cluster.vm(fork(3, "c", 2)).fork.unwrap();
    assert_eq!((forked.of, forked.snapshot), (id(2), snapshot));
    assert!(matches!(cluster.run(suspended(4, "d", 2)), Ok(Answer::Vm { created: true, .. })));

    let begun = cluster.vm(start(2));
    assert_eq!((begun.start, begun.desired), (1, Desired::Running));
    assert!(planned(&cluster, 2).is_some(), "it continues from the snapshot");
    let failed = Observed { phase: Phase::Failed, ..Observed::nothing(0) };
    cluster
        .run(Command::RecordReport { id: id(2), node: NodeId(1), epoch: 1, observed: Box::new(failed) })
        .unwrap();
    assert!(!cluster.state.vm(id(2)).unwrap().has_ended(), "that report is about suspending it");
    cluster.run(report(2, Phase::Failed)).unwrap();
    assert_eq!(cluster.vm(start(2)).start, 2);
    assert!(planned(&cluster, 2).is_some(), "it still does after a failed start");
    cluster.run(Command::DeleteVm { id: id(4), force: false, if_generation: None }).unwrap_err();
}

#[test]
fn a_stopped_vm_can_be_restored_repeatedly_from_a_suspended_fork() {
    let mut cluster = running();
    let Command::ForkVm { id: new, project, name, of, with, .. } = fork(2, "b", 1) else { panic!() };
    cluster
        .run(Command::ForkVm { id: new, project, name, of, with, suspended: true, own: Box::default() })
        .unwrap();
    let restore = |snapshot| Command::RestoreVm { id: id(1), snapshot: id(snapshot), if_generation: None };
    let tell = |cluster: &mut Cluster, phase, vm: &VmRecord| {
        let observed =
            Observed { phase, guest_ready: phase == Phase::Running, ..Observed::nothing(vm.start) };
        let (id, epoch) = (vm.id, vm.epoch);
        cluster
            .run(Command::RecordReport { id, node: NodeId(1), epoch, observed: Box::new(observed) })
            .unwrap();
    };
    let snapshot = cluster.state.vm(id(2)).unwrap().as_ref().clone();
    let none = Err(UpdateRefusal::NoSnapshot { name: "a".into(), snapshot: "b".into() }.into());
    assert_eq!(cluster.run(restore(2)), none, "it is not on disk yet");
    tell(&mut cluster, Phase::Suspended, &snapshot);
    assert_eq!(cluster.run(restore(2)), Err(Refusal::Runs("a".into())));
    let stopped = cluster.vm(stop(1));
    tell(&mut cluster, Phase::Stopped, &stopped);
    assert!(matches!(cluster.run(restore(1)), Err(Refusal::Update(UpdateRefusal::NoSnapshot { .. }))));

    // What was changed since is wanted for the start after that, except for the image.
    let mut update = crate::VmUpdate {
        name: "a".into(),
        spec: stopped.spec.as_ref().clone(),
        attachments: Default::default(),
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    (update.spec.memory_mib, update.spec.image) = (512, "newer".into());
    let mut newer = crate::ImageRecord { blob: crate::testing::blob(7), ..crate::testing::image("newer") };
    newer.config.entrypoint = vec!["/newer".into()];
    cluster.run(Command::PutImage(Box::new(newer))).unwrap();
    cluster.run(Command::UpdateVm { id: id(1), update: Box::new(update), if_generation: None }).unwrap();
    let memory =
        |cluster: &Cluster| crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap().vms[0].memory_mib;
    for epoch in 2..4 {
        let back = cluster.vm(restore(2));
        assert_eq!((back.epoch, back.desired, back.has_volume), (epoch, Desired::Running, false));
        assert_eq!((planned(&cluster, 1), memory(&cluster)), (planned(&cluster, 2), 256));
        assert!(planned(&cluster, 1).is_some());
        tell(&mut cluster, Phase::Running, &back);
        cluster.run(stop(1)).unwrap();
        tell(&mut cluster, Phase::Stopped, &back);
        let booted = cluster.vm(start(1));
        assert_eq!((planned(&cluster, 1), memory(&cluster)), (None, 512), "it boots from its own disk");
        assert_eq!((&booted.pins, &booted.workload), (&stopped.pins, &stopped.workload));
        cluster.run(stop(1)).unwrap();
        tell(&mut cluster, Phase::Stopped, &booted);
    }
    assert_eq!(cluster.state.vm(id(2)).unwrap().as_ref().start, 0, "the snapshot stays");
}

#[test]
fn forks_share_a_snapshot_only_if_they_come_from_the_same_start_of_the_same_vm() {
    let mut cluster = running();
    let with = |number, name, first, of| {
        let Command::ForkVm { id: new, project, name, of, suspended, .. } = fork(number, name, of) else {
            panic!()
        };
        Command::ForkVm { id: new, project, name, of, with: id(first), suspended, own: Box::default() }
    };
    let snapshot = |vm: &VmRecord| vm.fork.unwrap().snapshot;
    let first = cluster.vm(fork(2, "b", 1));
    assert_eq!(snapshot(&cluster.vm(with(3, "c", 2, 1))), snapshot(&first));
    assert_ne!(
        snapshot(&cluster.vm(fork(4, "d", 1))),
        snapshot(&first),
        "a later request takes a new snapshot"
    );
    cluster.run(Command::DeleteVm { id: id(4), force: true, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: id(4), epoch: 1 }).unwrap();
    // A fork cannot get the memory of a VM other than its parent.
    cluster.run(report(2, Phase::Running)).unwrap();
    for first in [1, 2, 3, 7] {
        assert!(matches!(cluster.run(with(5, "e", first, 2)), Err(Refusal::Changed(_))), "{first}");
    }
}

#[test]
fn a_fork_that_has_started_can_be_moved_like_any_vm() {
    let mut cluster = running();
    cluster.run(fork(2, "b", 1)).unwrap();
    cluster.run(report(2, Phase::Running)).unwrap();
    cluster.lose(NodeId(1)).unwrap();
    let moved = cluster.vm(Command::Vm { id: id(2), epoch: 1, change: VmChange::Place { node: NodeId(2) } });
    assert_eq!((moved.node, moved.epoch, moved.start), (NodeId(2), 2, 2));
    let plan = crate::plan::plan_for(&cluster.state, NodeId(2)).unwrap();
    assert_eq!(plan.vms[0].fork, None);
}

#[test]
fn a_fork_that_has_not_started_is_never_moved() {
    let leave = |change| Command::Vm { id: id(2), epoch: 1, change };
    let drained = || leave(VmChange::Evict { why: Departure::Drained, grace_ms: 1 });
    let mut cluster = running();
    let waiting = cluster.vm(fork(2, "b", 1));
    assert!(placed_whole(&waiting).stays, "it cannot be preempted");
    assert_eq!(cluster.vm(drained()).upkeep.leaving, None);
    assert_eq!(cluster.vm(start(2)).start, 1, "it is about to start");

    let mut lost = running();
    lost.run(fork(2, "b", 1)).unwrap();
    lost.lose(NodeId(1)).unwrap();
    assert_eq!(lost.run(leave(VmChange::Place { node: NodeId(2) })), Err(Refusal::NotReleased("b".into())));

    let mut stopped = running();
    stopped.run(fork(2, "b", 1)).unwrap();
    stopped.run(stop(2)).unwrap();
    assert_eq!(stopped.vm(start(2)).start, 2);
    assert!(planned(&stopped, 2).is_some());

    cluster.run(report(2, Phase::Failed)).unwrap();
    let failed = cluster.state.vm(id(2)).unwrap().as_ref().clone();
    assert_eq!(cluster.vm(leave(VmChange::Refused { start: 1 })), failed);
    assert_eq!(cluster.vm(leave(VmChange::Restart { start: 1 })).start, 2, "its policy restarts it");
    assert!(planned(&cluster, 2).is_some());
    let observed = Observed { phase: Phase::Failed, ..Observed::nothing(2) };
    let told = Command::RecordReport { id: id(2), node: NodeId(1), epoch: 1, observed: Box::new(observed) };
    cluster.run(told).unwrap();
    cluster.run(Command::DeleteVm { id: id(2), force: false, if_generation: None }).unwrap();
}

#[test]
fn a_fork_is_no_larger_in_the_plan_than_estimated() {
    let mut cluster = running();
    let forked = cluster.vm(fork(2, &"b".repeat(63), 1));
    let servers = vec!["fd00:1111:2222:3333:4444:5555:6666:7777".parse().unwrap(); 3];
    let mut plan = crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
    // The node adds the name servers of its host.
    plan.vms.iter_mut().for_each(|vm| vm.resolvers.clone_from(&servers));
    let plan = plan.vms.iter().find(|vm| vm.vm == id(2)).unwrap();
    let bytes = u64::try_from(serde_json::to_vec(plan).unwrap().len()).unwrap();
    assert!(bytes <= crate::vm::plan_size::vm_plan_bytes(&forked), "{bytes}");
}

#[test]
fn a_report_about_an_unknown_later_start_does_not_change_the_plan_of_a_fork() {
    let mut cluster = running();
    cluster.run(fork(2, "b", 1)).unwrap();
    let before = planned(&cluster, 2);
    let generation = cluster.state.node(NodeId(1)).unwrap().plan_generation;
    let observed = Observed { phase: Phase::Running, guest_ready: true, ..Observed::nothing(2) };
    cluster
        .run(Command::RecordReport { id: id(2), node: NodeId(1), epoch: 1, observed: Box::new(observed) })
        .unwrap();
    assert_eq!(cluster.state.node(NodeId(1)).unwrap().plan_generation, generation);
    assert_eq!(planned(&cluster, 2), before, "equal generations mean equal plans");
}
