//! The roles of a simulated agent in a move: it seals and resumes an outgoing VM, and adopts or drops what
//! has arrived. A disk is the number of writes that guests have flushed to it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::MutexGuard;
use std::time::Duration;

use blixard_agent_api::moves::MovePlan;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{Epoch, HostPlan, Phase, VmReport};
use blixard_node::state::NodeId;
use blixard_node::state::moves::MoveFailure;
use blixard_vmm_api::{ExitReason, MoveId, VmId};
use tokio::time::Instant;

use super::{Host, Table, Vm, Work};

/// A mistake that a host makes on purpose, to show that a check finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// The source resumes a sealed VM when it has heard nothing for a second.
    ResumesOnTimeout,
    /// The source does not copy what the guest has written since the first round.
    SkipsLastRound,
    /// The source neither hands over nor gives up.
    NeverEnds,
    /// The target keeps what it has received for a move that has failed.
    KeepsRemains,
    /// The target drops the memory that it has received.
    LosesMemory,
}

/// Why an agent does not carry out a request about a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// The request may succeed later.
    NotNow,
    /// The move must fail.
    ForGood(&'static str),
}

/// What a group has on its source at one moment.
#[derive(Debug, Clone)]
pub struct Cargo {
    from: NodeId,
    /// The report about each VM, and whether it has a disk.
    vms: BTreeMap<VmId, (VmReport, bool)>,
    written: BTreeMap<VmId, u64>,
}

/// What a target has of one move.
#[derive(Debug)]
struct Arrival {
    group: MovePlan,
    epochs: BTreeMap<VmId, Epoch>,
    /// Present once all of it is durable.
    cargo: Option<Cargo>,
    /// The VMM that receives the live VM exists.
    has_receiver: bool,
}

/// What a host knows about moves, besides its plan.
#[derive(Debug, Default)]
pub struct Moves {
    pub flaw: Option<Flaw>,
    /// Durable.
    arrivals: BTreeMap<MoveId, Arrival>,
    /// The outgoing moves for which a node has begun to copy.
    described: BTreeSet<MoveId>,
}

impl Moves {
    /// The moves of which something is marked as incoming.
    pub fn arriving(&self) -> Vec<MoveId> {
        self.arrivals.keys().copied().collect()
    }

    /// Ends all VMMs that receive.
    pub fn end_receivers(&mut self) {
        self.arrivals.values_mut().for_each(|arrival| arrival.has_receiver = false);
    }
}

/// The plan without the VMs and volumes that are incoming, or `None` if there are none.
pub fn without_incoming(plan: &HostPlan) -> Option<HostPlan> {
    plan.moves.incoming.first()?;
    let mut own = plan.clone();
    own.vms.retain(|vm| plan.moves.incoming_of(vm.vm).is_none());
    own.volumes.retain(|volume| plan.moves.incoming_of(volume.id.untyped()).is_none());
    Some(own)
}

fn find(moves: &[MovePlan], id: MoveId) -> Result<MovePlan, Refused> {
    moves.iter().find(|group| group.id == id).cloned().ok_or(Refused::NotNow)
}

impl Host {
    fn agent(&self) -> Result<MutexGuard<'_, Table>, Refused> {
        Some(self.table()).filter(|table| table.agent_runs).ok_or(Refused::NotNow)
    }

    /// Identifies the present run of the agent. `None`: it does not run.
    pub fn agent_run(&self) -> Option<u64> {
        self.agent().ok().map(|table| table.instance)
    }

    /// Lets the host make a mistake from now on.
    pub fn spoil(&self, flaw: Flaw) {
        self.table().moves.flaw = Some(flaw);
    }

    /// Whether the host makes this mistake.
    pub fn has_flaw(&self, flaw: Flaw) -> bool {
        self.table().moves.flaw == Some(flaw)
    }

    /// The moves of which this host has something that is marked as incoming.
    pub fn arriving(&self) -> Vec<MoveId> {
        self.table().moves.arriving()
    }

    /// A random time in this range of milliseconds.
    pub fn delay(&self, range: RangeInclusive<u64>) -> Duration {
        self.table().dice.millis(range)
    }

    /// What makes a move fail by chance, unless the host is calm.
    pub fn obstacle(&self) -> Option<MoveFailure> {
        let mut table = self.table();
        let kinds = [MoveFailure::Incompatible, MoveFailure::NoRoom, MoveFailure::NotConverging];
        (table.ends_by_itself > 0 && table.dice.chance(150)).then(|| table.dice.pick(&kinds))?
    }

    /// Lets each running guest flush a write to its disk and to its named volumes.
    pub(super) fn write(&self, table: &mut Table) {
        for (id, vm) in table.vms.iter().filter(|(_, vm)| vm.runs()) {
            let volumes =
                vm.mounts.iter().filter(|mount| !mount.read_only).map(|mount| mount.volume.untyped());
            for disk in volumes.chain([*id]) {
                self.census.writes(disk, table.written.entry(disk).or_default(), self.node);
            }
        }
    }

    /// Creates an empty disk.
    pub(super) fn blank(&self, id: VmId, written: &mut BTreeMap<VmId, u64>) {
        written.insert(id, 0);
        self.census.blank(id);
    }

    /// Kills the VMM of a VM, and all VMMs that receive.
    pub fn kill_vmm(&self, id: VmId) {
        let mut table = self.table();
        table.moves.end_receivers();
        let Some(vm) = table.vms.get_mut(&id).filter(|vm| vm.process) else { return };
        self.end(id, vm, None);
        (vm.report.phase, vm.report.exit) = (Phase::Failed, Some(ExitReason::Killed));
        table.revision += 1;
        drop(table);
        self.changed.send_modify(|revision| *revision += 1);
    }

    /// Source: begins a move, once all of the group but the live VM is at rest.
    ///
    /// # Errors
    /// It is too early, or an earlier run of the node has begun this move.
    pub fn describe(&self, id: MoveId) -> Result<(), Refused> {
        let mut table = self.agent()?;
        let group = find(&table.plan.moves.outgoing, id)?;
        let is_ready = |id: &VmId| {
            let vm = table.vms.get(id).filter(|vm| vm.work == Work::None && vm.sealed.is_none());
            vm.is_some_and(|vm| vm.process == (group.live == Some(*id)))
        };
        if table.moves.described.contains(&id) {
            return Err(Refused::ForGood("the node was restarted"));
        }
        if !group.vms.iter().all(is_ready) {
            return Err(Refused::NotNow);
        }
        table.moves.described.insert(id);
        Ok(())
    }

    /// Source: reads the disks of the group.
    ///
    /// # Errors
    /// The plan no longer has the move.
    pub fn read(&self, id: MoveId) -> Result<Cargo, Refused> {
        let table = self.agent()?;
        let group = find(&table.plan.moves.outgoing, id)?;
        let vms = group.vms.iter().filter_map(|id| Some((*id, table.vms.get(id)?)));
        Ok(Cargo {
            from: self.node,
            vms: vms.map(|(id, vm)| (id, (vm.report.clone(), vm.volume.is_some()))).collect(),
            written: group.ids().filter_map(|id| Some((id, *table.written.get(&id)?))).collect(),
        })
    }

    /// Source: pauses the live VM until a plan says that the move has failed.
    ///
    /// # Errors
    /// The plan no longer has the move, or the VM does not run.
    pub fn seal(&self, id: MoveId) -> Result<(), Refused> {
        let mut table = self.agent()?;
        let Some(live) = find(&table.plan.moves.outgoing, id)?.live else { return Ok(()) };
        let vm = table.vms.get_mut(&live).filter(|vm| vm.runs());
        vm.ok_or(Refused::ForGood("the VMM does not answer"))?.sealed = Some((id, Instant::now()));
        self.trace.note(format_args!("{} seals {live}", self.node));
        self.census.ended(live, self.node);
        Ok(())
    }

    /// Target: creates blank disks, and launches the receiver.
    ///
    /// # Errors
    /// The plan does not have the move yet, or something of an earlier one is still here.
    pub fn prepare(&self, id: MoveId) -> Result<(), Refused> {
        let mut table = self.agent()?;
        let group = find(&table.plan.moves.incoming, id)?;
        let mut earlier = table.moves.arrivals.values();
        if group.vms.iter().any(|vm| table.vms.contains_key(vm))
            || earlier.any(|other| other.group.ids().any(|id| group.has(id)))
        {
            return Err(Refused::NotNow);
        }
        let vms = table.plan.vms.iter().filter(|vm| group.has(vm.vm));
        let epochs = vms.map(|vm| (vm.vm, vm.epoch)).collect();
        let has_receiver = group.live.is_some();
        table.moves.arrivals.insert(id, Arrival { group, epochs, cargo: None, has_receiver });
        table.revision += 1;
        drop(table);
        self.changed.send_modify(|revision| *revision += 1);
        Ok(())
    }

    /// Target: makes what it has received durable.
    ///
    /// # Errors
    /// The move has ended here, or its receiver has.
    pub fn complete(&self, id: MoveId, cargo: Cargo) -> Result<(), Refused> {
        let mut table = self.agent()?;
        let arrival = table.moves.arrivals.get_mut(&id).ok_or(Refused::ForGood("the target has nothing"))?;
        if arrival.group.live.is_some() && !arrival.has_receiver {
            return Err(Refused::ForGood("the receiving VMM has ended"));
        }
        arrival.cargo = Some(cargo);
        Ok(())
    }

    /// Does what the plan says about moves. Returns whether the report has changed.
    pub(super) fn follow_moves(&self, table: &mut Table) -> bool {
        self.unseal(table);
        let Table { moves, plan, .. } = table;
        moves.described.retain(|id| find(&plan.moves.outgoing, *id).is_ok());
        let ended = moves.arrivals.extract_if(.., |id, _| find(&plan.moves.incoming, *id).is_err());
        let ended: Vec<_> = ended.collect();
        let mut is_news = false;
        for (id, arrival) in ended {
            if is_handed_over(&table.plan, &arrival) {
                self.adopt(table, arrival);
            } else if table.moves.flaw == Some(Flaw::KeepsRemains) {
                table.moves.arrivals.insert(id, arrival);
                continue;
            }
            is_news = true;
        }
        is_news
    }

    fn unseal(&self, table: &mut Table) {
        let Table { vms, plan, moves, .. } = table;
        for (id, vm) in vms {
            let Some((of, since)) = vm.sealed else { continue };
            let stays = plan.vms.iter().any(|it| it.vm == *id && it.epoch == vm.report.epoch);
            let has_failed = stays && find(&plan.moves.outgoing, of).is_err();
            let gives_up =
                moves.flaw == Some(Flaw::ResumesOnTimeout) && since.elapsed() > Duration::from_secs(1);
            if has_failed || gives_up {
                vm.sealed = None;
                if vm.runs() {
                    self.census.runs(*id, vm.report.epoch.0, self.node);
                }
            }
        }
    }

    fn adopt(&self, table: &mut Table, Arrival { group, epochs, cargo, has_receiver }: Arrival) {
        let Some(cargo) = cargo else {
            return self.trace.wrong(format_args!("{} gets {group:?}, and has only a part of it", self.node));
        };
        let has_receiver = has_receiver && table.moves.flaw != Some(Flaw::LosesMemory);
        self.trace.note(format_args!("{} adopts the move {}", self.node, group.id));
        for (id, (report, has_disk)) in cargo.vms {
            let Some(epoch) = epochs.get(&id).copied() else { continue };
            let plan = table.plan.vms.iter().find(|vm| vm.vm == id);
            let mut vm = Vm::new(VmReport { epoch, ..report });
            vm.freezes = plan.is_some_and(|plan| plan.on_lease_end == OnLeaseEnd::Freeze);
            vm.volume = has_disk.then_some(epoch);
            if group.live == Some(id) && has_receiver {
                // It continues when the host has a lease, like a frozen VM.
                (vm.process, vm.frozen) = (true, true);
                vm.mounts = plan.map(|plan| plan.mounts.clone()).unwrap_or_default();
                self.census.opens(id, &vm.mounts);
            } else if group.live == Some(id) {
                vm.interrupt();
            }
            table.kept.retain(|kept| *kept != id);
            table.vms.insert(id, vm);
        }
        for volume in table.plan.volumes.iter().filter(|volume| group.has(volume.id.untyped())) {
            table.volumes.receive(volume.id, volume.size_bytes);
        }
        table.written.extend(cargo.written);
        group.ids().for_each(|id| self.census.arrives(id, cargo.from, self.node));
    }
}

/// Whether a plan without the move has a part of its group, in the placement for which it was received.
fn is_handed_over(plan: &HostPlan, arrival: &Arrival) -> bool {
    let has_vm = plan.vms.iter().any(|vm| arrival.epochs.get(&vm.vm) == Some(&vm.epoch));
    let has_volume = plan.volumes.iter().any(|volume| arrival.group.volumes.contains(&volume.id));
    let is_removed = arrival.cargo.is_some() && arrival.group.ids().any(|id| plan.removed.contains(&id));
    (has_vm || has_volume || is_removed) && arrival.group.ids().all(|id| plan.moves.incoming_of(id).is_none())
}
