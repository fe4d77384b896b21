//! Which parts of a report are replicated.

use std::time::Duration;

use blixard_agent_api::{Epoch, Generation, Start};
use blixard_api::health::HealthState;
use blixard_state::selection::Selection;
use tokio::time::Instant;

use super::*;
use crate::host::arrivals::Arrivals;
use crate::host::preparations::Preparations;
use crate::state::testing::{Cluster, create, id, mobile};

fn news(state: &State, node: NodeId, report: &HostReport) -> Vec<Command> {
    let ending = Selection::new(node, is_ending).update(state, None);
    super::news(state, node, report, report.vms.iter().collect(), &ending)
}

/// A cluster whose agent has reported before.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new(16);
    cluster.run(mobile(NodeId(1))).unwrap();
    cluster
}

fn told(number: u128, start: u64, phase: AgentPhase) -> VmReport {
    VmReport {
        start: Start(start),
        phase,
        guest_ready: phase == AgentPhase::Running,
        memory_bytes: Some(1),
        ..VmReport::pending(id(number), Epoch(1))
    }
}

fn report(generation: u64, vms: Vec<VmReport>) -> HostReport {
    HostReport { generation: Generation(generation), vms, ..HostReport::default() }
}

#[test]
fn a_change_of_phase_is_replicated_once_and_usage_is_not() {
    let mut cluster = cluster();
    cluster.run(create(1, "a")).unwrap();
    let first = report(1, vec![told(1, 1, AgentPhase::Starting)]);
    let commands = news(&cluster.state, NodeId(1), &first);
    assert_eq!(commands.len(), 1);
    cluster.run(commands[0].clone()).unwrap();
    let mut vm = told(1, 1, AgentPhase::Starting);
    vm.memory_bytes = Some(2);
    vm.reason = Some("still at it".into());
    assert_eq!(news(&cluster.state, NodeId(1), &report(1, vec![vm])), []);
    assert_eq!(
        news(&cluster.state, NodeId(2), &report(1, vec![told(1, 1, AgentPhase::Running)])),
        [],
        "not its node"
    );
}

#[test]
fn a_preparation_is_replicated_only_if_it_lasts_or_has_a_reason() {
    let mut cluster = cluster();
    cluster.run(create(1, "a")).unwrap();
    cluster.run(create(2, "b")).unwrap();
    let (mut preparations, begin) = (Preparations::default(), Instant::now());
    let mut entries = |ms, vms| {
        let mut commands = news(&cluster.state, NodeId(1), &report(1, vms));
        preparations.hold_back(&mut commands, &cluster.state, begin + Duration::from_millis(ms));
        commands.len()
    };
    let preparing = |number| told(number, 1, AgentPhase::Preparing);
    assert_eq!(entries(0, vec![preparing(1)]), 0);
    assert_eq!(entries(10, vec![told(1, 1, AgentPhase::Starting)]), 1);
    assert_eq!(entries(20, vec![VmReport { reason: Some("queued".into()), ..preparing(1) }]), 1);
    assert_eq!(entries(1000, vec![preparing(1)]), 0);
    assert_eq!(entries(1400, vec![preparing(1), preparing(2)]), 0);
    assert_eq!(entries(1500, vec![preparing(1), preparing(2)]), 2, "a later VM does not move the deadline");
}

#[test]
fn the_reason_of_a_failure_is_replicated() {
    let mut cluster = cluster();
    cluster.run(create(1, "a")).unwrap();
    let mut vm = told(1, 1, AgentPhase::Failed);
    vm.reason = Some("x".repeat(10_000));
    let commands = news(&cluster.state, NodeId(1), &report(1, vec![vm]));
    let Command::RecordReport { observed, .. } = &commands[0] else { panic!() };
    assert_eq!(observed.reason.as_ref().unwrap().len(), REASON_MAX);
}

#[test]
fn a_deleted_vm_is_forgotten_when_a_report_about_a_newer_plan_does_not_contain_it() {
    let mut cluster = cluster();
    cluster.run(create(1, "a")).unwrap();
    let gone = cluster.vm(Command::DeleteVm { id: id(1), force: true, if_generation: None });
    let forget = [Command::ForgetVm { id: id(1), epoch: 1 }];
    assert_eq!(
        news(&cluster.state, NodeId(1), &report(gone.unlisted_since - 1, vec![])),
        [],
        "an older plan"
    );
    let there = report(gone.unlisted_since, vec![told(1, 1, AgentPhase::Stopping)]);
    assert!(!news(&cluster.state, NodeId(1), &there).contains(&forget[0]), "still there");
    assert_eq!(news(&cluster.state, NodeId(1), &report(gone.unlisted_since, vec![])), forget);
}

#[test]
fn missing_images_are_replicated_once_and_other_missing_content_is_not() {
    use crate::state::testing::blob;
    let mut cluster = cluster();
    let lacking = HostReport { missing: vec![blob(2), blob(1)], ..report(1, vec![]) };
    let tells = |images| [Command::Node { node: NodeId(1), change: NodeChange::Lacks(images) }];
    assert_eq!(
        news(&cluster.state, NodeId(1), &lacking),
        tells(vec![blob(1).digest]),
        "number 2 is a kernel"
    );
    cluster.run(tells(vec![blob(1).digest])[0].clone()).unwrap();
    assert_eq!(news(&cluster.state, NodeId(1), &lacking), []);
    assert_eq!(news(&cluster.state, NodeId(1), &report(1, vec![])), tells(vec![]));
}

#[test]
fn a_failure_is_replicated_once_although_the_stored_output_of_its_check_is_masked() {
    let failed = |output: &str| {
        let health = Some(Health { state: HealthState::Unhealthy, output: output.into() });
        report(1, vec![VmReport { health, ..told(1, 1, AgentPhase::Failed) }])
    };
    let mut cluster = cluster();
    cluster.run(create(1, "a")).unwrap();
    cluster.run(news(&cluster.state, NodeId(1), &failed("***")).remove(0)).unwrap();
    assert_eq!(news(&cluster.state, NodeId(1), &failed("hunter2")), []);
}

#[test]
fn changes_of_health_are_replicated_with_the_output_of_the_check() {
    let ill = |state, output: &str| {
        let health = Some(Health { state, output: output.into() });
        report(1, vec![VmReport { health, ..told(1, 1, AgentPhase::Running) }])
    };
    let mut cluster = cluster();
    cluster.run(create(1, "a")).unwrap();
    let healthy = ill(HealthState::Healthy, "fine");
    let commands = news(&cluster.state, NodeId(1), &healthy);
    cluster.run(commands[0].clone()).unwrap();
    assert_eq!(news(&cluster.state, NodeId(1), &healthy), []);
    assert_eq!(news(&cluster.state, NodeId(1), &ill(HealthState::Healthy, "still fine")), []);
    let commands = news(&cluster.state, NodeId(1), &ill(HealthState::Unhealthy, &"x".repeat(10_000)));
    let Command::RecordReport { observed, .. } = &commands[0] else { panic!() };
    let health = observed.health.as_ref().unwrap();
    assert_eq!((health.state, health.output.len()), (HealthState::Unhealthy, REASON_MAX));
}

#[test]
fn a_report_without_it_confirms_the_deletion_of_a_stored_volume() {
    let mut cluster = cluster();
    crate::state::testing::storage(&mut cluster, "ceph", &[NodeId(1)]);
    let mut command = create(1, "a");
    let Command::CreateVm { spec, .. } = &mut command else { panic!() };
    spec.storage = Some("ceph".into());
    cluster.run(command).unwrap();
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    let generation = cluster.state.node(NodeId(1)).unwrap().plan_generation;
    let kinds: Vec<_> =
        news(&cluster.state, NodeId(1), &report(generation, vec![])).iter().map(Command::kind).collect();
    assert_eq!(kinds, ["forget_volume", "forget_vm"]);
}

#[test]
fn reports_about_the_pause_the_receiver_and_the_departed_vmm_are_not_replicated() {
    let (mut cluster, moved) = crate::moves::testing::copying();
    let phases = |state: &State, node, generation, vm| {
        let report = HostReport { arriving: vec![moved], ..report(generation, vec![vm]) };
        let all = news(state, node, &report);
        all.iter().filter(|command| matches!(command, Command::RecordReport { .. })).count()
    };
    let ended = VmReport { epoch: Epoch(2), ..told(1, 1, AgentPhase::Failed) };
    let before = cluster.state.move_record(moved).unwrap().to_generation;
    assert_eq!(phases(&cluster.state, NodeId(1), 1, told(1, 1, AgentPhase::Paused)), 0);
    assert_eq!(phases(&cluster.state, NodeId(2), before, ended.clone()), 0);
    cluster.run(crate::state::moves::MoveCommand::HandOver { id: moved }.into()).unwrap();
    let after = cluster.state.move_record(moved).unwrap().to_generation;
    assert_eq!(phases(&cluster.state, NodeId(1), u64::MAX, told(1, 1, AgentPhase::Stopped)), 0);
    assert_eq!(phases(&cluster.state, NodeId(2), before, ended.clone()), 0);
    assert_eq!(phases(&cluster.state, NodeId(2), after, ended), 1);
}

#[test]
fn the_progress_of_a_long_copy_is_recorded_for_the_vms_that_wait_for_it() {
    let mut cluster = cluster();
    cluster.run(create(1, "a")).unwrap();
    cluster.run(create(2, "b")).unwrap();
    let reason = Some("it waits for its image or kernel".to_owned());
    let cause = Some(blixard_agent_api::report::ReasonKind::AwaitsContent);
    let waiting = VmReport { reason, cause, ..told(1, 1, AgentPhase::Preparing) };
    let missing = vec![cluster.state.vm(id(1)).unwrap().pins.image];
    let report = HostReport { missing, ..report(1, vec![waiting, told(2, 1, AgentPhase::Preparing)]) };
    for command in news(&cluster.state, NodeId(1), &report) {
        cluster.run(command).unwrap();
    }
    let (mut arrivals, begin) = (Arrivals::default(), Instant::now());
    let entries = [(0, 1), (5, 2), (30, 3), (35, 4), (60, 5), (90, 5)].map(|(seconds, mib)| {
        let (received_bytes, total_bytes) = (mib << 20, 9 << 20);
        let copies = [blixard_api::image::PullProgress { received_bytes, total_bytes, importing: false }];
        let commands =
            arrivals.news(&cluster.state, NodeId(1), &report, &copies, begin + Duration::from_secs(seconds));
        commands.into_iter().map(|command| cluster.run(command).unwrap()).count()
    });
    assert_eq!(entries, [0, 0, 1, 0, 1, 0]);
    let reason = cluster.state.vm(id(1)).unwrap().observed.reason.as_deref();
    assert_eq!(reason, Some("it waits for its image or kernel; its host has fetched 5 of 9 MiB"));
    assert_eq!(news(&cluster.state, NodeId(1), &report), [], "the next report does not undo it");
}
