//! Scenario: one fault strikes at one step of a move. The census checks all the time that the VM runs once
//! and loses no flushed write. This file checks that the move ends, and what is left afterwards.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::moves::{MoveMethod, MovePhase};
use blixard_api::vm::VmSpec;
use blixard_api::{MoveId, VmId};
use blixard_node::state::moves::{MoveCommand, MoveFailure, MoveRecord, NewMove, Subject};
use blixard_node::state::{Command, NodeChange, NodeId, State};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::checks::{Checks, missing};
use crate::host::Host;
pub use crate::host::moves::Flaw;
use crate::mover::Step;
use crate::run::scene;
use crate::world::{IMAGE, World};

/// Longest time for each wait.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// Time between two looks for the step. No step is shorter.
const LOOK: Duration = Duration::from_millis(1);
const VM: VmId = VmId::from_u128(1 << 100);
const MOVE: MoveId = MoveId::from_u128(2 << 100);

/// When the fault strikes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "these are the phases of a move and the steps of its source")]
pub enum Moment {
    Begun,
    Described,
    Prepared,
    Copied,
    Sealed,
    Complete,
    HandedOver,
    Cleaning,
}

impl Moment {
    /// All moments, in order.
    pub const ALL: [Self; 8] = [
        Self::Begun,
        Self::Described,
        Self::Prepared,
        Self::Copied,
        Self::Sealed,
        Self::Complete,
        Self::HandedOver,
        Self::Cleaning,
    ];

    fn has_come(self, world: &World, record: &MoveRecord) -> bool {
        let step = match self {
            Self::Begun => return true,
            Self::Described => Step::Described,
            Self::Prepared => Step::Prepared,
            Self::Copied => Step::Copied,
            Self::Sealed => Step::Sealed,
            Self::Complete => Step::Complete,
            Self::HandedOver => return !record.is_before_handover(),
            Self::Cleaning => return record.phase == MovePhase::Cleaning || record.phase.has_ended(),
        };
        world.fleet.step(record.id) >= Some(step)
    }
}

/// One of the three hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It has the VM at first.
    Source,
    /// The VM moves there.
    Target,
    /// It takes no part in the move.
    Third,
}

/// What goes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Nothing.
    None,
    /// A user cancels the move.
    Cancel,
    /// The node is killed.
    Node(Role),
    /// The agent is killed.
    Agent(Role),
    /// The VMM is killed.
    Vmm(Role),
    /// The host loses its power.
    Power(Role),
    /// The host reaches no other one.
    Isolation(Role),
    /// The path from one host to another is cut.
    Cut(Role, Role),
}

impl Fault {
    /// All faults.
    pub fn all() -> Vec<Self> {
        let roles = [Role::Source, Role::Target, Role::Third];
        let mut all = vec![Self::Cancel, Self::Node(Role::Third), Self::Isolation(Role::Third)];
        for role in [Role::Source, Role::Target] {
            all.extend([Self::Node, Self::Agent, Self::Vmm, Self::Power, Self::Isolation].map(|of| of(role)));
        }
        for from in roles {
            all.extend(roles.into_iter().filter(|to| *to != from).map(|to| Self::Cut(from, to)));
        }
        all
    }

    /// Whether the guest itself can be lost.
    fn kills_guest(self) -> bool {
        matches!(self, Self::Vmm(_) | Self::Power(_))
    }
}

/// One run of the scenario.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    /// The seed of all delays. It also decides which of the three hosts leads.
    pub seed: u64,
    /// How the VM moves.
    pub method: MoveMethod,
    /// A drain begins the move, and repeats it if it fails.
    pub drains: bool,
    /// The VM has a volume, and waits for its node. Otherwise it is started elsewhere if its node is lost.
    pub has_volume: bool,
    /// When the fault strikes.
    pub moment: Moment,
    /// The fault.
    pub fault: Fault,
    /// How long it lasts.
    pub outage: Duration,
    /// A mistake that all hosts make.
    pub flaw: Option<Flaw>,
}

/// Runs the scenario. Returns whether the first move was complete, rather than failed.
///
/// # Errors
/// What went wrong.
pub fn run(case: Case) -> Result<bool, String> {
    scene(case.seed, 3, async |world| {
        let leader = world.some().and_then(|it| it.consensus.leader_id()).ok_or("there is no leader")?;
        let nodes = [0, 1, 2].map(|offset| NodeId((leader.0 + case.seed + offset) % 3 + 1));
        world.places.values().for_each(|place| place.machine.host.calm());
        Scene { world, case, nodes, checks: Checks::default() }.play().await
    })
}

struct Scene<'a> {
    world: &'a mut World,
    case: Case,
    nodes: [NodeId; 3],
    checks: Checks,
}

impl Scene<'_> {
    fn node(&self, role: Role) -> NodeId {
        let [source, target, third] = self.nodes;
        match role {
            Role::Source => source,
            Role::Target => target,
            Role::Third => third,
        }
    }

    fn host(&self, role: Role) -> Result<Arc<Host>, String> {
        Ok(Arc::clone(&self.world.places.get(&self.node(role)).ok_or("there is no such host")?.machine.host))
    }

    /// Reads the newest state of any node.
    fn read<T>(&self, read: impl FnOnce(&State) -> Option<T>) -> Option<T> {
        let members = self.world.running.all();
        let newest = members.iter().max_by_key(|it| it.consensus.replica().state().revision())?;
        read(&newest.consensus.replica().state())
    }

    fn first_move(&self) -> Option<Arc<MoveRecord>> {
        self.read(|state| state.moves().min_by_key(|it| it.revision).cloned())
    }

    async fn play(mut self) -> Result<bool, String> {
        self.create().await?;
        for host in self.world.places.values().map(|place| &place.machine.host) {
            self.case.flaw.into_iter().for_each(|flaw| host.spoil(flaw));
        }
        self.world.propose(self.begin()).await?;
        let until = Instant::now() + WAIT_MAX;
        let record = loop {
            match self.first_move() {
                Some(record) if self.case.moment.has_come(self.world, &record) => break record,
                other if Instant::now() > until => {
                    return Err(format!("the moment does not come: {other:?}"));
                }
                _ => sleep(LOOK).await,
            }
        };
        self.strike(&record).await?;
        self.settle().await?;
        self.judge()
    }

    async fn create(&mut self) -> Result<(), String> {
        let on_node_loss = if self.case.has_volume { "wait" } else { "restart" };
        let spec = json!({ "image": IMAGE, "placement": { "on_node_loss": on_node_loss }, "restart": { "when": "always" } });
        let spec: VmSpec = serde_json::from_value(spec).map_err(|error| error.to_string())?;
        let mounts = self.case.has_volume.then(|| json!({ "volume": "data", "path": "/data" }));
        let attachments = serde_json::from_value(json!({ "mounts": Vec::from_iter(mounts) }));
        let create = Command::CreateVm {
            id: VM,
            project: "default".into(),
            name: "db".into(),
            spec: Box::new(spec),
            node: self.node(Role::Source),
            waits: false,
            attachments: attachments.map_err(|error| error.to_string())?,
        };
        self.world.propose(create).await?;
        self.settle().await?;
        if self.case.method == MoveMethod::Idle {
            self.world.propose(Command::StopVm { id: VM, grace_ms: 0, if_generation: None }).await?;
            self.settle().await?;
        }
        if self.case.drains {
            // The third node gets no VMs, so that the drain chooses the target.
            let cordon =
                blixard_node::state::MemberCommand::Cordon { node: self.node(Role::Third), cordoned: true };
            self.world.propose(Command::Member(Box::new(cordon))).await?;
        }
        Ok(())
    }

    fn begin(&self) -> Command {
        if self.case.drains {
            return Command::Node {
                node: self.node(Role::Source),
                change: NodeChange::Drain { grace_ms: 300 },
            };
        }
        let new = NewMove::new(MOVE, "default".into(), Subject::Vm(VM), self.node(Role::Target));
        MoveCommand::Begin(NewMove { force_restart: self.case.method == MoveMethod::Restart, ..new }).into()
    }

    async fn strike(&mut self, record: &MoveRecord) -> Result<(), String> {
        let Case { fault, outage, .. } = self.case;
        self.world.trace.note(format_args!("fault: {fault:?}"));
        let mut cuts = Vec::new();
        match fault {
            Fault::None => return Ok(()),
            Fault::Cancel => {
                let cancel = MoveCommand::Fail {
                    id: record.id,
                    reason: "cancelled".into(),
                    kind: MoveFailure::Cancelled,
                };
                // It is refused after the handover.
                self.world.propose(cancel.into()).await.ok();
            }
            Fault::Node(role) => self.world.kill(self.node(role), false, outage),
            Fault::Power(role) => self.world.kill(self.node(role), true, outage),
            Fault::Agent(role) => self.host(role)?.end_agent(),
            Fault::Vmm(role) => self.host(role)?.kill_vmm(VM),
            Fault::Isolation(role) => {
                let node = self.node(role);
                cuts.extend(
                    self.nodes.into_iter().filter(|it| *it != node).flat_map(|it| [(node, it), (it, node)]),
                );
            }
            Fault::Cut(from, to) => cuts.push((self.node(from), self.node(to))),
        }
        cuts.iter().for_each(|(from, to)| self.world.network.cut(*from, *to, true));
        sleep(outage).await;
        cuts.iter().for_each(|(from, to)| self.world.network.cut(*from, *to, false));
        self.world.places.values().for_each(|place| place.machine.host.restart_agent());
        Ok(())
    }

    /// Waits until the cluster has its desired state, in which no move is unfinished.
    async fn settle(&mut self) -> Result<(), String> {
        let until = Instant::now() + WAIT_MAX;
        loop {
            sleep(Duration::from_millis(100)).await;
            self.world.supervise().await;
            self.checks.look(self.world);
            let is_drained =
                |state: &State| Some(state.node(state.vm(VM)?.node)?.offer.drain_grace_ms.is_some());
            let stays = self.case.fault != Fault::Cancel && self.read(is_drained) == Some(true);
            let missing = missing(self.world).or(stays.then(|| "the VM is on the drained node".into()));
            match (self.world.trace.found(), missing) {
                (Some(wrong), _) => return Err(wrong),
                (None, None) => return Ok(()),
                (None, Some(missing)) if Instant::now() > until => return Err(missing),
                (None, Some(_)) => {}
            }
        }
    }

    fn judge(&self) -> Result<bool, String> {
        let Case { method, fault, has_volume, outage, .. } = self.case;
        let (record, vm) =
            self.first_move().zip(self.read(|it| it.vm(VM).cloned())).ok_or("the VM is gone")?;
        let (boots, disks) = (self.world.census.boots(VM), self.world.census.blank_disks(VM));
        let is_complete = record.phase == MovePhase::Done;
        // Such a VM is started elsewhere with an empty disk once its node counts as down.
        let may_fail_over = !has_volume && outage > Duration::from_secs(1) && fault != Fault::Cancel;
        if fault == Fault::None && (!is_complete || record.group.method != method) {
            return Err(format!("the move has met no fault, and has ended as {record:?}"));
        }
        if method != MoveMethod::Restart && boots > 1 && !fault.kills_guest() && !may_fail_over {
            return Err(format!("the guest has booted {boots} times"));
        }
        if disks > 1 && !may_fail_over {
            return Err("the VM has got an empty disk".into());
        }
        let holders =
            self.world.places.iter().filter(|(_, place)| place.machine.host.volumes().contains(&VM));
        let holders: Vec<NodeId> = holders.map(|(node, _)| *node).collect();
        if disks == 1 && holders != [vm.node] {
            return Err(format!("the VM is on {}, and {holders:?} have its disk", vm.node));
        }
        Ok(is_complete)
    }
}
