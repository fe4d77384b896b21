//! Tests restarts and moves of VMs that do not become healthy.

use std::sync::Arc;

use blixard_api::health::Health;
use blixard_api::placement::Restart;

use super::*;
use crate::testing::{Cluster, create, id};
use crate::{Command, Observed, VmChange};

fn with_check(when: RestartWhen, edit: impl FnOnce(&mut VmRecord)) -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 2);
    let Command::CreateVm { id, project, name, mut spec, node, waits, attachments } = create(1, "a") else {
        panic!()
    };
    spec.restart = Restart { when, ..Restart::default() };
    spec.health = Some(serde_json::from_str(r#"{"command":["ok"]}"#).unwrap());
    let mut probe = cluster.vm(Command::CreateVm { id, project, name, spec, node, waits, attachments });
    assert_eq!(probe.health.as_ref().map(|check| check.retries), Some(3));
    edit(&mut probe);
    cluster.state.replace_vm(probe);
    cluster.state.loaded();
    cluster
}

fn told(cluster: &Cluster, state: HealthState) -> Command {
    let vm = cluster.state.vm(id(1)).unwrap();
    let health = Some(Health { state, output: "out".into() });
    let observed = Observed { phase: Phase::Running, health, ..Observed::nothing(vm.start) };
    Command::RecordReport { id: vm.id, node: vm.node, epoch: vm.epoch, observed: Box::new(observed) }
}

fn tell(cluster: &mut Cluster, state: HealthState) {
    let command = told(cluster, state);
    cluster.run(command).unwrap();
}

fn change(cluster: &Cluster, change: VmChange) -> Command {
    let vm = cluster.state.vm(id(1)).unwrap();
    Command::Vm { id: vm.id, epoch: vm.epoch, change }
}

/// Asks for a restart, and returns whether a new start has begun.
fn restart(cluster: &mut Cluster) -> bool {
    let start = cluster.state.vm(id(1)).unwrap().start;
    let command = change(cluster, VmChange::Unhealthy { start });
    cluster.vm(command).start > start
}

#[test]
fn an_unhealthy_vm_restarts_once_for_each_start_and_only_if_its_policy_says_so() {
    let mut never = with_check(RestartWhen::Never, |_| ());
    tell(&mut never, HealthState::Unhealthy);
    assert!(!restart(&mut never), "as with Docker, it is reported and keeps running");

    let mut cluster = with_check(RestartWhen::OnFailure, |_| ());
    for state in [HealthState::Starting, HealthState::Healthy] {
        tell(&mut cluster, state);
        assert!(!restart(&mut cluster), "{state}");
    }
    tell(&mut cluster, HealthState::Unhealthy);
    let late = change(&cluster, VmChange::Unhealthy { start: 1 });
    assert!(restart(&mut cluster));
    assert_eq!(cluster.vm(late).start, 2, "a second proposal about the same start changes nothing");
    assert!(!restart(&mut cluster), "nothing is known about the new start");
}

#[test]
fn the_limit_of_restarts_applies_to_unhealthy_vms() {
    let limit = |vm: &mut VmRecord| Arc::make_mut(&mut vm.spec).restart.limit = Some(2);
    let mut cluster = with_check(RestartWhen::Always, limit);
    for expected in [true, true, false] {
        tell(&mut cluster, HealthState::Unhealthy);
        assert_eq!(restart(&mut cluster), expected);
    }
}

#[test]
fn the_restart_pause_is_reset_after_a_long_run() {
    let mut cluster = with_check(RestartWhen::Always, |vm| vm.upkeep.restarts = 7);
    let now_ms = cluster.now_ms;
    let vm = cluster.state.vm(id(1)).unwrap().clone();
    let Command::RecordReport { id, node, epoch, mut observed } = told(&cluster, HealthState::Unhealthy)
    else {
        panic!()
    };
    observed.started_at_ms = Some(now_ms - vm.spec.restart.backoff_max_ms);
    cluster.run(Command::RecordReport { id, node, epoch, observed }).unwrap();
    assert!(restart(&mut cluster));
    assert_eq!(cluster.state.vm(id).unwrap().upkeep.restarts, 1);
}

#[test]
fn bad_health_costs_no_disk() {
    let mut cluster = with_check(RestartWhen::OnFailure, |_| ());
    for _ in 0..5 {
        tell(&mut cluster, HealthState::Unhealthy);
        let evict = change(&cluster, VmChange::Evict { why: crate::Departure::Unhealthy, grace_ms: 1 });
        assert_eq!(cluster.vm(evict).upkeep.leaving, None);
        assert!(restart(&mut cluster));
    }
}
