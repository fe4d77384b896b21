//! Tests which VMs run again after a reboot of their guest or host, and which do not.

use std::sync::Arc;

use blixard_api::placement::{OnNodeLoss, Restart};

use super::*;
use crate::testing::{Cluster, create, create_with_volume, id};
use crate::{Capacity, Command, NodeChange, NodeId, Observed, Refusal, VmChange};

fn policy(when: RestartWhen) -> Restart {
    Restart { when, ..Restart::default() }
}

/// The policy in the form that nodes propose.
fn after_boot() -> Restart {
    Restart { limit: Some(0), ..policy(RestartWhen::OnFailure) }
}

fn run(cluster: &mut Cluster, number: u128, restart: Restart) {
    let Command::CreateVm { id, project, name, mut spec, node, waits, attachments } =
        create(number, &format!("v{number}"))
    else {
        panic!()
    };
    spec.restart = restart;
    cluster.run(Command::CreateVm { id, project, name, spec, node, waits, attachments }).unwrap();
    report(cluster, number, Observed { phase: Phase::Running, guest_ready: true, ..Observed::nothing(1) });
}

fn report(cluster: &mut Cluster, number: u128, observed: Observed) -> Arc<VmRecord> {
    let (node, epoch) = cluster.state.vm(id(number)).map(|vm| (vm.node, vm.epoch)).unwrap();
    let command = Command::RecordReport { id: id(number), node, epoch, observed: Box::new(observed) };
    cluster.run(command).unwrap();
    Arc::clone(cluster.state.vm(id(number)).unwrap())
}

fn rebooted(start: u64, ran_ms: u64) -> Observed {
    Observed {
        phase: Phase::Stopped,
        exit: Some(ExitReason::Reset),
        guest_ready: true,
        started_at_ms: Some(1_000),
        ended_at_ms: Some(1_000 + ran_ms),
        ..Observed::nothing(start)
    }
}

fn interrupted(start: u64) -> Observed {
    Observed { phase: Phase::Failed, guest_ready: true, interrupted: true, ..Observed::nothing(start) }
}

#[test]
fn a_reboot_in_the_guest_causes_one_new_start_under_any_policy() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, 1, policy(RestartWhen::Never));
    let vm = report(&mut cluster, 1, rebooted(1, 10));
    assert_eq!((vm.start, vm.observed.phase), (2, Phase::Pending));
    assert_eq!(report(&mut cluster, 1, rebooted(1, 10)).start, 2, "the same report again");
}

#[test]
fn a_guest_that_reboots_repeatedly_is_delayed_unless_it_ran_for_long() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, 1, policy(RestartWhen::Never));
    report(&mut cluster, 1, rebooted(1, 10));
    let vm = report(&mut cluster, 1, rebooted(2, 10));
    assert_eq!((vm.start, vm.observed.phase, vm.restarts_by_itself()), (2, Phase::Stopped, true));
    let again = VmChange::Restart { start: 2 };
    let vm = cluster.vm(Command::Vm { id: id(1), epoch: 1, change: again });
    assert_eq!((vm.start, vm.upkeep.restarts), (3, 2));
    let vm = report(&mut cluster, 1, rebooted(3, vm.spec.restart.backoff_max_ms));
    assert_eq!((vm.start, vm.upkeep.restarts), (4, 1));
    // A user may stop it in the pause.
    report(&mut cluster, 1, rebooted(4, 10));
    let vm = cluster.vm(Command::StopVm { id: id(1), grace_ms: 1, if_generation: None });
    assert!(!vm.restarts_by_itself());
}

#[test]
fn a_power_off_a_crash_or_a_failed_boot_does_not_cause_a_restart() {
    let ends = [
        Observed { exit: Some(ExitReason::PowerOff), ..rebooted(1, 10) },
        Observed { exit: Some(ExitReason::GuestFault { detail: "x".into() }), ..rebooted(1, 10) },
        Observed { guest_ready: false, ..rebooted(1, 10) },
    ];
    for end in ends {
        let mut cluster = Cluster::new(16);
        run(&mut cluster, 1, after_boot());
        let vm = report(&mut cluster, 1, end);
        assert_eq!((vm.start, vm.observed.phase, vm.restarts_by_itself()), (1, Phase::Stopped, false));
    }
}

#[test]
fn vms_that_a_host_reboot_interrupted_restart_unless_stopped_or_set_to_never() {
    let mut cluster = Cluster::new(16);
    let policies = [RestartWhen::OnFailure, RestartWhen::Always, RestartWhen::Never].map(policy);
    for (number, restart) in (1..).zip(policies.into_iter().chain([after_boot()])) {
        let next = if restart.when == RestartWhen::Never { 1 } else { 2 };
        run(&mut cluster, number, restart);
        let vm = report(&mut cluster, number, interrupted(1));
        assert_eq!(vm.start, next, "{:?}", vm.spec.restart);
        assert_eq!(vm.upkeep.restarts, 0, "it did not fail");
    }
    run(&mut cluster, 5, policy(RestartWhen::Always));
    cluster.run(Command::StopVm { id: id(5), grace_ms: 1, if_generation: None }).unwrap();
    let vm = report(&mut cluster, 5, interrupted(1));
    assert_eq!((vm.start, vm.observed.phase), (1, Phase::Failed));
}

#[test]
fn a_vm_that_cannot_start_after_a_host_boot_is_retried_but_not_one_that_crashes() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, 1, after_boot());
    report(&mut cluster, 1, interrupted(1));
    for start in 2..5 {
        let failed = Observed { phase: Phase::Failed, ..Observed::nothing(start) };
        let vm = report(&mut cluster, 1, failed);
        assert_eq!((vm.start, vm.restarts_by_itself()), (start, true), "the leader starts it after a pause");
        let again = VmChange::Restart { start };
        let vm = cluster.vm(Command::Vm { id: id(1), epoch: 1, change: again });
        assert_eq!((vm.start, u64::from(vm.upkeep.restarts)), (start + 1, start - 1), "pauses become longer");
    }
    let crashed = Observed { phase: Phase::Failed, guest_ready: true, ..Observed::nothing(5) };
    let vm = report(&mut cluster, 1, crashed);
    assert_eq!((vm.start, vm.restarts_by_itself()), (5, false));
}

#[test]
fn a_vm_that_fails_after_a_manual_start_is_not_retried() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, 1, after_boot());
    cluster.run(Command::StopVm { id: id(1), grace_ms: 1, if_generation: None }).unwrap();
    report(&mut cluster, 1, Observed { phase: Phase::Stopped, ..Observed::nothing(1) });
    cluster.run(Command::StartVm { id: id(1), if_generation: None }).unwrap();
    let vm = report(&mut cluster, 1, Observed { phase: Phase::Failed, ..Observed::nothing(2) });
    assert_eq!((vm.start, vm.restarts_by_itself()), (2, false));
}

#[test]
fn an_interrupted_vm_without_free_capacity_stays_ended_until_a_user_starts_it() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, 1, after_boot());
    report(&mut cluster, 1, Observed { interrupted: false, ..interrupted(1) });
    run(&mut cluster, 2, after_boot());
    let room = Capacity { cpus: 1, memory_mib: 256, disk_mib: 1 << 20, arch: Default::default() };
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Capacity(room) }).unwrap();
    let vm = report(&mut cluster, 1, interrupted(1));
    assert_eq!((vm.start, vm.restarts_by_itself()), (1, false));
    let again = || Command::StartVm { id: id(1), if_generation: None };
    assert!(matches!(cluster.run(again()), Err(Refusal::NoRoom { .. })));
    cluster.run(Command::StopVm { id: id(2), grace_ms: 1, if_generation: None }).unwrap();
    report(&mut cluster, 2, Observed { phase: Phase::Stopped, ..Observed::nothing(1) });
    assert_eq!(cluster.vm(again()).start, 2);
}

#[test]
fn an_interrupted_vm_whose_volume_is_in_use_stays_ended() {
    let mut cluster = Cluster::new(16);
    for number in [1, 2] {
        let mut command = create_with_volume(number, &format!("v{number}"));
        if let Command::CreateVm { spec, .. } = &mut command {
            spec.restart = after_boot();
        }
        cluster.run(command).unwrap();
        report(&mut cluster, 1, Observed { interrupted: false, ..interrupted(1) });
    }
    let vm = report(&mut cluster, 1, interrupted(1));
    assert_eq!((vm.start, vm.holds_volumes()), (1, false));
    assert_eq!(cluster.state.vm(id(2)).map(|vm| vm.holds_volumes()), Some(true));
}

#[test]
fn a_node_keeps_its_vms_during_an_announced_reboot_until_the_time_runs_out() {
    let mut cluster = Cluster::with_nodes(16, 3);
    let change = |change| Command::Node { node: NodeId(1), change };
    cluster.run(change(NodeChange::Leased(true))).unwrap();
    run(&mut cluster, 1, after_boot());
    assert_eq!(cluster.state.vm(id(1)).unwrap().spec.placement.on_node_loss, OnNodeLoss::Restart);
    cluster.run(change(NodeChange::Reboot { for_ms: 300_000 })).unwrap();
    cluster.now_ms += 299_999;
    assert_eq!(cluster.lose(NodeId(1)), Err(Refusal::Reboots(NodeId(1))));
    // It was silent for a moment before its host went down.
    cluster.run(change(NodeChange::Clear)).unwrap();
    assert_eq!(cluster.lose(NodeId(1)), Err(Refusal::Reboots(NodeId(1))));
    assert!(!cluster.state.may_be_placed(cluster.state.vm(id(1)).unwrap()));
    cluster.now_ms += 1;
    cluster.lose(NodeId(1)).unwrap();
    assert!(cluster.state.may_be_placed(cluster.state.vm(id(1)).unwrap()));
    // An operator can withdraw the announcement.
    cluster.run(change(NodeChange::Clear)).unwrap();
    cluster.run(change(NodeChange::Reboot { for_ms: 300_000 })).unwrap();
    cluster.run(change(NodeChange::Reboot { for_ms: 0 })).unwrap();
    cluster.settled = cluster.state.revision();
    cluster.lose(NodeId(1)).unwrap();
}
