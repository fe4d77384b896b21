//! Tests of what the cluster tells people.

use blixard_api::anomaly::AnomalyKind;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::Phase;

use super::*;
use crate::testing::{Cluster, create, id, tell};
use crate::{AnomalyRecord, DiskRoom, NodeChange, NodeId, Observed, VmChange};

fn put(name: &str) -> Command {
    let (kind, server) = (NotifierKind::Json, "https://a.example".into());
    let sealed = Sealed { key: "k".into(), data: "d".into() };
    NotifyCommand::Put(Notifier { name: name.into(), kind, server, to: vec![] }, sealed).into()
}

fn problem(number: usize) -> Problem {
    let (subject, summary, detail) = (format!("job:{number}"), String::new(), String::new());
    Problem { kind: ProblemKind::JobFailed, project: None, subject, summary, detail }
}

/// Commands that create the notifier `ops` and an incident.
pub(crate) fn filling() -> Vec<Command> {
    vec![put("ops"), NotifyCommand::Note { begun: vec![problem(0)], ended: vec![] }.into()]
}

/// A cluster with the notifier `ops`, and its leader.
struct World {
    cluster: Cluster,
    watch: Watch,
}

impl World {
    fn new() -> Self {
        let mut cluster = Cluster::with_nodes(16, 3);
        cluster.run(put("ops")).unwrap();
        Self { cluster, watch: Watch::default() }
    }

    /// Lets the leader look each second. Returns the number of its entries.
    fn pass(&mut self, seconds: u64) -> usize {
        let look = |_: &u64| {
            self.cluster.now_ms += 1000;
            let command = self.watch.look(&self.cluster.state, self.cluster.now_ms, self.cluster.now_ms);
            command.map(|command| self.cluster.run(command).unwrap()).is_some()
        };
        (0..seconds).filter(look).count()
    }

    fn change(&mut self, node: u64, change: NodeChange) {
        self.cluster.run(Command::Node { node: NodeId(node), change }).unwrap();
    }

    /// Delivers the notices of a notifier. An end has `-` before its subject.
    fn tell(&mut self, name: &str) -> Vec<String> {
        let state = &self.cluster.state;
        let (notices, revision) = state.notices(state.notifier(name).unwrap());
        self.cluster.run(NotifyCommand::Told(name.into(), revision).into()).unwrap();
        let sign = |notice: &Notice| if notice.ended_at_ms.is_some() { "-" } else { "" };
        notices.iter().map(|it| format!("{}{:?} {}", sign(it), it.problem.kind, it.problem.subject)).collect()
    }
}

#[test]
fn a_problem_costs_one_entry_at_each_end_whoever_leads() {
    let mut world = World::new();
    assert_eq!(world.pass(100), 0);
    world.cluster.lose(NodeId(3)).unwrap();
    assert_eq!((world.pass(1), world.pass(100)), (1, 0));
    world.watch = Watch::default();
    assert_eq!(world.pass(100), 0);
    assert_eq!(world.tell("ops"), ["HostLost node:n3"]);
    world.change(3, NodeChange::Clear);
    assert_eq!(world.pass(100), 1);
    assert_eq!(world.tell("ops"), ["-HostLost node:n3"]);
    assert!(world.tell("ops").is_empty() && world.cluster.state.incidents.is_empty());
}

#[test]
fn a_short_silence_and_an_announced_reboot_are_no_news() {
    let mut world = World::new();
    for _ in 0..3 {
        world.change(2, NodeChange::Suspect);
        assert_eq!(world.pass(40), 0);
        world.change(2, NodeChange::Clear);
        assert_eq!(world.pass(1), 0);
    }
    world.change(2, NodeChange::Reboot { for_ms: 300_000 });
    world.change(2, NodeChange::Suspect);
    assert_eq!((world.pass(300), world.pass(100)), (0, 1));
}

#[test]
fn each_notifier_gets_what_it_has_missed_and_a_new_one_only_what_lasts() {
    let mut world = World::new();
    world.change(1, NodeChange::Disk(DiskRoom::Full));
    world.pass(5);
    world.change(1, NodeChange::Disk(DiskRoom::Free));
    let filling = |message: &str| {
        let kind = AnomalyKind::DiskFilling;
        NodeChange::Anomalies(vec![AnomalyRecord { kind, vm: None, since_ms: 1, message: message.into() }])
    };
    world.change(2, filling("in 3 h"));
    world.pass(5);
    world.change(2, filling("in 2 h"));
    assert_eq!(world.pass(5), 0);
    world.cluster.run(put("late")).unwrap();
    assert_eq!(world.tell("late"), ["DiskFilling node:n2"]);
    world.cluster.run(put("ops")).unwrap();
    assert_eq!(world.tell("ops"), ["DiskFull node:one", "DiskFilling node:n2", "-DiskFull node:one"]);

    for name in ["ops", "late"] {
        world.cluster.run(NotifyCommand::Delete(name.into()).into()).unwrap();
    }
    assert_eq!(world.pass(5), 0);
    assert!(world.cluster.state.incidents.is_empty() && world.cluster.state.secret_keys().is_empty());
}

#[test]
fn a_failover_is_told_although_no_leader_has_looked_and_ends_when_the_vm_runs() {
    let mut world = World::new();
    let mut command = create(1, "web");
    let Command::CreateVm { spec, .. } = &mut command else { panic!() };
    spec.placement.on_node_loss = OnNodeLoss::Restart;
    world.cluster.run(command).unwrap();
    world.cluster.run(tell(NodeId(2))).unwrap();
    world.change(1, NodeChange::ForceDown);
    let node = NodeId(2);
    let vm = world.cluster.vm(Command::Vm { id: id(1), epoch: 1, change: VmChange::Place { node } });
    assert_eq!(world.tell("ops"), ["Failover vm:web"]);
    world.pass(10);
    assert_eq!(world.tell("ops"), ["HostLost node:one"]);
    let observed = Box::new(Observed { phase: Phase::Running, ..Observed::nothing(vm.start) });
    world.cluster.run(Command::RecordReport { id: vm.id, node, epoch: vm.epoch, observed }).unwrap();
    world.pass(10);
    assert_eq!(world.tell("ops"), ["-Failover vm:web"]);
}

#[test]
fn a_notifier_that_never_answers_does_not_fill_the_state() {
    let mut world = World::new();
    world.cluster.lose(NodeId(3)).unwrap();
    world.pass(1);
    for _ in 0..5 {
        let begun = (0..OPEN_MAX * 2).map(problem).collect();
        world.cluster.run(NotifyCommand::Note { begun, ended: vec![] }.into()).unwrap();
        assert_eq!(world.cluster.state.open_incidents().count(), OPEN_MAX + 1);
        world.pass(20);
    }
    assert_eq!(world.cluster.state.incidents.len(), ENDED_MAX + 1);
    world.change(3, NodeChange::Clear);
    world.pass(5);
    let messages = std::iter::repeat_with(|| world.tell("ops")).take_while(|it| !it.is_empty());
    let messages: Vec<_> = messages.collect();
    assert_eq!(messages.concat().len(), ENDED_MAX * 2);
    assert!(messages.len() > 10 && messages.concat().last().unwrap() == "-HostLost node:n3");
}
