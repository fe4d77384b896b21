//! Tests of standby copies. `rules` has examples, and `random` plays sequences from seeds.

mod damage;
mod random;
mod rules;

use blixard_agent_api::HostPlan;
use blixard_api::attachments::Mount;
use blixard_api::vm::{Phase, VmSpec};

use super::{StandbyChange, StandbyRecord, StandbyState};
use crate::plan::plan_for;
use crate::testing::{Cluster, create, id, mobile, tell};
use crate::{Command, NodeChange, NodeId, Observed, Outcome, VmRecord, VmUpdate, VolumeCommand};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn three_hosts() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 3);
    for node in [A, B, C] {
        for command in [tell(node), mobile(node), Command::Node { node, change: NodeChange::Leased(true) }] {
            cluster.run(command).unwrap();
        }
    }
    cluster
}

/// The command that creates the VM `vmN` on the first node.
fn new_vm(number: u128, standby_ms: Option<u64>, volumes: &[&str]) -> Command {
    let mut command = create(number, &format!("vm{number}"));
    let Command::CreateVm { spec, attachments, .. } = &mut command else { panic!() };
    spec.standby_ms = standby_ms;
    let mount = |name: &&str| Mount { volume: (*name).into(), path: format!("/{name}"), ..Mount::default() };
    attachments.mounts = volumes.iter().map(mount).collect();
    command
}

/// The VM 1 runs on the first node with the volume `data`, and has a current copy on the second.
fn protected() -> Cluster {
    let mut cluster = three_hosts();
    cluster.run(new_vm(1, Some(5000), &["data"])).unwrap();
    cluster.protect(1);
    cluster
}

impl Cluster {
    fn record(&self, number: u128) -> VmRecord {
        VmRecord::clone(self.state.vm(id(number)).unwrap())
    }

    fn copy(&self, number: u128) -> StandbyRecord {
        StandbyRecord::clone(self.state.standby_of(id(number)).unwrap())
    }

    fn plan(&self, node: NodeId) -> HostPlan {
        plan_for(&self.state, node).unwrap()
    }

    fn change(&mut self, number: u128, change: StandbyChange) -> Outcome {
        self.run(self.copy(number).change(change))
    }

    /// Its node reports the VM in this phase, and its volumes.
    fn report(&mut self, number: u128, phase: Phase) {
        let vm = self.record(number);
        let missing = self.state.volumes_on(vm.node).filter(|volume| !volume.exists);
        for id in missing.map(|volume| volume.id).collect::<Vec<_>>() {
            let report = VolumeCommand::Report { id, node: vm.node, exists: true, problem: None };
            self.run(Command::Volume(report)).unwrap();
        }
        let observed =
            Observed { phase, guest_ready: true, can_migrate: true, ..Observed::nothing(vm.start) };
        let observed = Box::new(observed);
        self.run(Command::RecordReport { id: vm.id, node: vm.node, epoch: vm.epoch, observed }).unwrap();
    }

    fn protect(&mut self, number: u128) {
        self.report(number, Phase::Running);
        if self.copy(number).node.is_none() {
            self.change(number, StandbyChange::Assign { node: B }).unwrap();
        }
        self.change(number, StandbyChange::Current { cut: 7 }).unwrap();
        assert_eq!(self.copy(number).state, StandbyState::Current);
    }

    fn stop(&mut self, number: u128) {
        self.run(Command::StopVm { id: id(number), grace_ms: 0, if_generation: None }).unwrap();
        self.report(number, Phase::Stopped);
    }

    fn update(&mut self, number: u128, edit: impl FnOnce(&mut VmSpec)) -> Outcome {
        let vm = self.record(number);
        let mut spec = VmSpec::clone(&vm.spec);
        edit(&mut spec);
        let wanted = serde_json::json!({ "name": vm.name, "spec": spec, "attachments": vm.attachments });
        let update: Box<VmUpdate> = serde_json::from_value(wanted).unwrap();
        self.run(Command::UpdateVm { id: vm.id, update, if_generation: None })
    }

    fn node(&mut self, node: NodeId, change: NodeChange) {
        self.run(Command::Node { node, change }).unwrap();
    }
}

/// Gives a state with the VM 1 on the first node a record of a copy.
pub(crate) fn fill(state: &mut crate::State) {
    let volume = state.volume_named("default".into(), "data").unwrap().id;
    let command =
        Command::Standby(super::StandbyCommand::SetBound { volume, bound_ms: 5000, if_generation: None });
    state.apply(101, &crate::Proposal { now_ms: 1, key: None, by: None, command }).unwrap();
}
