//! VMs that were created without a start. They are stopped VMs with the start 0, which no agent runs.
//!
//! Such a VM stays on a node that is drained or down, because a user may have attached a kept disk to it.
//! Once it is started, it moves like any other VM.

use blixard_api::vm::Desired;

use crate::vm::disk::Cause;
use crate::{Departure, Leaving, NodeId, Outcome, State, VmRecord};

impl VmRecord {
    /// Whether it was created without a start, and has had none since.
    pub fn is_unstarted(&self) -> bool {
        self.start == 0 && self.fork.is_none()
    }
}

impl State {
    /// Whether a start needs another node, where the VM would lack no data: it is the first start, or all
    /// data is on storages. Stopped VMs reserve no memory, so a node can get more of them than it can run. On
    /// a drained node the workload would begin, and be stopped at once.
    pub(crate) fn starts_elsewhere(&self, vm: &VmRecord) -> bool {
        let is_drained = || self.node(vm.node).is_some_and(|node| node.offer.drain_grace_ms.is_some());
        let is_portable = self.rests_portably(vm) && vm.upkeep.leaving.is_none() && vm.unlisted_since == 0;
        let is_first =
            vm.is_unstarted() && vm.desired == Desired::Stopped && !self.is_tied(vm, Cause::Trouble);
        let is_hindered = || !vm.stored.is_empty() && self.is_hindered_here(vm);
        let fits =
            |node: &NodeId| self.has_room(vm, *node).is_ok() && self.check_volumes_on(vm, *node).is_ok();
        (is_first || is_portable)
            && (is_drained() || self.has_room_again(vm).is_err() || is_hindered())
            && self.nodes.keys().any(fits)
    }

    /// Takes the VM off its node. The leader places it again when that node has released it.
    pub(crate) fn start_elsewhere(&mut self, mut vm: VmRecord) -> Outcome {
        let released = self.needs_no_release(&vm);
        self.begin_by_user(&mut vm);
        vm.upkeep.leaving = Some(Leaving { why: Departure::Waiting, grace_ms: 0, released });
        vm.unlisted_since = self.touch_plan(vm.node);
        if released {
            self.give_away(vm.node, vm.unlisted_since);
        }
        self.changed_vm(vm)
    }
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::{Run, Start};
    use blixard_api::vm::Phase;

    use crate::plan::plan_for;
    use crate::testing::{Cluster, create, create_with_volume, id, stopped, tell};
    use crate::{Capacity, Command, NodeChange, NodeId, Refusal, VmChange};

    fn start(number: u128) -> Command {
        Command::StartVm { id: id(number), if_generation: None }
    }

    fn planned(cluster: &Cluster) -> (bool, Start) {
        let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
        (plan.vms[0].run == Run::Running, plan.vms[0].start)
    }

    #[test]
    fn it_counts_for_the_quota_and_runs_only_after_a_start() {
        let mut cluster = Cluster::new(16);
        let command = stopped(create(1, "a"));
        assert_eq!(cluster.vm(command.clone()).observed.phase, Phase::Stopped);
        assert_eq!((planned(&cluster), cluster.state.usage("default".into()).vms), ((false, Start(0)), 1));
        cluster.run(start(1)).unwrap();
        cluster.run(command).unwrap();
        assert_eq!(planned(&cluster), (true, Start(1)), "a repetition does not stop it");
    }

    #[test]
    fn two_can_have_the_same_volume_and_only_one_can_start() {
        let mut cluster = Cluster::new(16);
        cluster.run(stopped(create_with_volume(1, "a"))).unwrap();
        cluster.run(stopped(create_with_volume(2, "b"))).unwrap();
        cluster.run(start(2)).unwrap();
        assert!(matches!(cluster.run(start(1)), Err(Refusal::Volume(_))));
    }

    #[test]
    fn its_first_start_goes_to_another_node_if_its_own_is_full() {
        let mut cluster = Cluster::with_nodes(16, 2);
        cluster.run(stopped(create(1, "a"))).unwrap();
        let small = Capacity { cpus: 8, memory_mib: 64, disk_mib: 100_000, arch: Default::default() };
        cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Capacity(small) }).unwrap();
        assert!(matches!(cluster.run(start(1)), Err(Refusal::NoRoom { .. })));
        cluster.run(tell(NodeId(2))).unwrap();
        let rescue = Command::RescueVm { id: id(1), if_generation: None };
        assert!(matches!(cluster.run(rescue), Err(Refusal::NoRoom { .. })));
        cluster.run(start(1)).unwrap();
        for change in [VmChange::Released, VmChange::Place { node: NodeId(2) }] {
            cluster.run(Command::Vm { id: id(1), epoch: 1, change }).unwrap();
        }
        assert_eq!(plan_for(&cluster.state, NodeId(2)).unwrap().vms[0].run, Run::Running);
    }

    #[test]
    fn it_leaves_a_lost_node_only_when_it_is_started() {
        let mut cluster = Cluster::with_nodes(16, 3);
        let created = cluster.vm(stopped(create(1, "a")));
        cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Leased(true) }).unwrap();
        cluster.lose(NodeId(1)).unwrap();
        assert!(!cluster.state.may_be_placed(&created) && !created.can_be_moved());
        let started = cluster.vm(start(1));
        assert!(cluster.state.may_be_placed(&started) && started.can_be_moved());
    }

    #[test]
    fn a_rescue_that_its_node_refuses_does_not_start_the_workload_elsewhere() {
        let mut cluster = Cluster::with_nodes(16, 2);
        cluster.run(tell(NodeId(2))).unwrap();
        cluster.run(stopped(create(1, "a"))).unwrap();
        let rescued = cluster.vm(Command::RescueVm { id: id(1), if_generation: None });
        assert!(rescued.is_rescue() && !cluster.state.goes_elsewhere(&rescued, 1));
    }
}
