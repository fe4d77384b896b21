//! A VM that moves back and forth between two hosts, whose agents die and get their plans late or never.

use blixard_agent::steps::{Desired, Role};
use blixard_agent_api::{Epoch, Inactive, Start};
use blixard_vmm_api::MoveId;
use proptest::prelude::*;

use super::host::{Agent, Host, vm};
use super::resting::RUNNING;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Planned,
    Prepared,
    Sending,
    Sealed,
    Copied,
    HandedOver,
}

#[derive(Debug, Clone, Copy)]
struct Move {
    id: MoveId,
    epoch: Epoch,
    stage: Stage,
}

#[derive(Debug, Default)]
struct Side {
    host: Host,
    agent: Agent,
    /// The newest plan that has reached it.
    plan: Option<Desired>,
}

#[derive(Debug)]
struct Cluster {
    sides: [Side; 2],
    /// The side on which the VM is placed.
    owner: usize,
    desired: Desired,
    current: Option<Move>,
    /// The newest epoch. A move uses one up, also if it fails.
    spent: u64,
    /// The moment of the last write of any guest.
    moment: u32,
    /// The sides that have handed the VM over at some time.
    left: [bool; 2],
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// Both sides get their plans and finish their work, and the move advances.
    Smooth,
    /// The move advances if it can.
    Drive,
    Fail,
    Plan(usize),
    Work(usize),
    Crash(usize, u32),
    VmmEnds(usize),
    PowerLoss(usize),
}

impl Cluster {
    fn new(inactive: Option<Inactive>) -> Self {
        let (sides, desired) = (Default::default(), Desired { inactive, ..RUNNING });
        let mut cluster =
            Self { sides, owner: 0, desired, current: None, spent: 1, moment: 0, left: [false; 2] };
        cluster.settle();
        cluster
    }

    fn is_live(&self) -> bool {
        self.desired.inactive != Some(Inactive::Suspended)
    }

    fn send_plan(&mut self, index: usize) {
        let (live, desired) = (self.is_live(), self.desired);
        let copying = self.current.filter(|it| it.stage != Stage::HandedOver);
        let side = &mut self.sides[index];
        side.plan = match (copying, index == self.owner) {
            (None, is_owner) => is_owner.then_some(desired),
            (Some(Move { id, .. }), true) => Some(Desired { role: Role::Outgoing { id, live }, ..desired }),
            (Some(Move { id, epoch, .. }), false) => {
                Some(Desired { role: Role::Incoming { id, live }, epoch, ..desired })
            }
        };
        side.host.placements.extend(side.plan.map(|plan| plan.epoch).filter(|epoch| epoch.0 > 1));
        side.host.departed = side.plan.is_none() && self.current.is_some();
        let is_removed = side.plan.is_none() && self.current.is_none() && self.left[index];
        side.host.plan.removed = is_removed.then(vm).into_iter().collect();
    }

    fn settle(&mut self) {
        for index in [0, 1] {
            self.send_plan(index);
            let Side { host, agent, plan } = &mut self.sides[index];
            host.finish(agent, *plan, true);
            self.write();
        }
    }

    fn write(&mut self) {
        assert!(!self.sides.iter().all(|side| side.host.runs()), "it runs twice");
        for side in self.sides.iter_mut().filter(|side| side.host.runs()) {
            assert!(side.host.moment >= self.moment, "it runs with an outdated disk");
            side.host.write();
            self.moment = side.host.moment;
        }
    }

    /// Does what the nodes do, as far as the agents would let them.
    fn drive(&mut self) {
        let Some(Move { id, epoch, stage }) = self.current else {
            self.spent += 1;
            let (id, epoch) = (MoveId::from_u128(self.spent.into()), Epoch(self.spent));
            self.current = Some(Move { id, epoch, stage: Stage::Planned });
            return;
        };
        let live = self.is_live();
        let [own, other] = self.sides.get_disjoint_mut([self.owner, 1 - self.owner]).unwrap();
        if stage == Stage::HandedOver {
            let has_plan = own.plan.is_some_and(|plan| plan.role == Role::Resident && plan.epoch == epoch);
            if has_plan && own.host.recorded().is_some_and(|it| it.arrival.is_none()) {
                self.current = None;
            }
            return;
        }
        let (source, target) = (own, other);
        let is_listed = source.plan.is_some_and(|plan| plan.role == Role::Outgoing { id, live })
            && target.plan.is_some_and(|plan| plan.role == Role::Incoming { id, live });
        let is_admitted = target.host.recorded().and_then(|it| it.arrival).is_some_and(|it| it.id == id);
        let is_ready =
            source.host.next(&source.agent, source.plan, true).is_empty() && (source.host.vmms == 1) == live;
        if stage != Stage::Copied && !(is_listed && is_admitted && target.host.files && is_ready) {
            return;
        }
        let (source, target) = (&mut source.host, &mut target.host);
        let stage = match stage {
            Stage::Planned => {
                target.prepare(&source.recorded().unwrap());
                if live { Stage::Prepared } else { Stage::Sealed }
            }
            Stage::Prepared => {
                source.guest.sends = Some(id);
                Stage::Sending
            }
            Stage::Sending => {
                (source.guest.paused, source.guest.sealed) = (true, true);
                Stage::Sealed
            }
            Stage::Sealed if live && target.vmms == 0 => return,
            Stage::Sealed => {
                (target.moment, target.guest.moment) = (source.moment, source.guest.moment);
                target.memory = source.memory;
                Stage::Copied
            }
            Stage::Copied | Stage::HandedOver => {
                target.volume.as_mut().unwrap().written = Some(epoch);
                self.left[self.owner] = true;
                (self.owner, self.desired.epoch) = (1 - self.owner, epoch);
                Stage::HandedOver
            }
        };
        self.current = Some(Move { id, epoch, stage });
    }

    fn fail(&mut self) {
        self.current.take_if(|it| it.stage != Stage::HandedOver);
    }

    fn play(&mut self, event: Event) {
        match event {
            Event::Smooth => {
                self.settle();
                self.drive();
            }
            Event::Drive => self.drive(),
            Event::Fail => self.fail(),
            Event::Plan(index) => self.send_plan(index),
            Event::Work(index) | Event::Crash(index, _) | Event::VmmEnds(index) | Event::PowerLoss(index) => {
                let Side { host, agent, plan } = &mut self.sides[index];
                match event {
                    Event::Crash(_, part) => *agent = host.crash(agent.clone(), *plan, part),
                    Event::VmmEnds(_) => host.end_vmm(agent),
                    Event::PowerLoss(_) => *agent = host.lose_power(),
                    _ => host.work(agent, *plan),
                }
            }
        }
        self.write();
    }

    /// Ends the move in either way, and checks that the VM is on one host with all its data.
    fn conclude(&mut self) {
        self.fail();
        self.settle();
        if self.current.is_some() {
            self.drive();
            self.settle();
        }
        assert!(self.current.is_none(), "it does not arrive");
        let (own, other) = (&self.sides[self.owner].host, &self.sides[1 - self.owner].host);
        assert!(own.volume.is_some() && own.moment >= self.moment, "its disk is lost");
        assert!(other.recorded().is_none() && other.vmms == 0 && other.volume.is_none() && !other.files);
        let boots = [&own.launched[..], &other.launched].concat();
        assert_eq!(boots, [(Epoch(1), Start(1))], "its start has booted again");
    }
}

fn harmless() -> impl Strategy<Value = Event> {
    prop_oneof![
        10 => Just(Event::Smooth),
        5 => Just(Event::Drive),
        1 => Just(Event::Fail),
        4 => (0..2usize).prop_map(Event::Plan),
        4 => (0..2usize).prop_map(Event::Work),
        5 => (0..2usize, 0..4u32).prop_map(|(side, part)| Event::Crash(side, part)),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        25 => harmless(),
        1 => (0..2usize).prop_map(Event::VmmEnds),
        1 => (0..2usize).prop_map(Event::PowerLoss),
    ]
}

fn inactive() -> impl Strategy<Value = Option<Inactive>> {
    prop_oneof![3 => Just(None), 1 => Just(Some(Inactive::Paused)), 1 => Just(Some(Inactive::Suspended))]
}

#[test]
fn a_moving_vm_goes_there_and_back_in_the_model() {
    let mut cluster = Cluster::new(None);
    (0..14).for_each(|_| cluster.play(Event::Smooth));
    cluster.conclude();
    assert_eq!((cluster.owner, cluster.desired.epoch), (0, Epoch(3)));
}

#[test]
fn a_moving_vm_gets_no_second_receiver_after_its_target_has_lost_power() {
    let mut cluster = Cluster::new(None);
    (0..5).for_each(|_| cluster.play(Event::Smooth));
    cluster.play(Event::PowerLoss(1));
    cluster.play(Event::Smooth);
    cluster.conclude();
    let target = &cluster.sides[1].host;
    assert!(cluster.owner == 1 && target.vmms == 0 && target.recorded().unwrap().end.is_some());
}

#[test]
fn a_moving_vm_whose_received_disk_is_missing_stays_marked() {
    let mut cluster = Cluster::new(Some(Inactive::Suspended));
    while cluster.owner == 0 {
        cluster.play(Event::Smooth);
    }
    let disk = cluster.sides[1].host.volume.take();
    cluster.settle();
    assert!(cluster.sides[1].host.recorded().unwrap().arrival.is_some());
    cluster.sides[1].host.volume = disk;
    cluster.conclude();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_moving_vm_keeps_its_memory_when_agents_die_and_moves_fail(
        inactive in inactive(), events in proptest::collection::vec(harmless(), 0..50),
    ) {
        let mut cluster = Cluster::new(inactive);
        events.into_iter().for_each(|event| cluster.play(event));
        cluster.conclude();
        prop_assert_eq!(cluster.sides[cluster.owner].host.runs(), inactive.is_none());
        cluster.desired.inactive = None;
        cluster.conclude();
        prop_assert!(cluster.sides[cluster.owner].host.runs());
    }

    #[test]
    fn a_moving_vm_never_runs_twice_and_never_loses_its_disk(
        inactive in inactive(), events in proptest::collection::vec(any_event(), 0..50),
    ) {
        let mut cluster = Cluster::new(inactive);
        events.into_iter().for_each(|event| cluster.play(event));
        cluster.conclude();
        cluster.desired = Desired { start: Start(2), inactive: None, ..cluster.desired };
        cluster.settle();
        prop_assert!(cluster.sides[cluster.owner].host.runs());
    }
}
