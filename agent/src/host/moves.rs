//! What this host knows about its moves. `moves/` serves their requests, and removes their marks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::moves::{Manifest, PartName};
use blixard_agent_api::{HostPlan, MovePlan, Problem, ProblemKind, ProjectName};
use blixard_vmm_api::{MoveId, VmId};
use serde::{Deserialize, Serialize};

use super::Core;
use crate::error::refused;
use crate::record::projects_differ;
use crate::share::archive::Helper;
use crate::volume_steps::Role;

/// How long the addresses of a live VM stay known after its move has left the plan. The nodes copy its
/// connections once more after the handover.
const ADDRESSES_TIME: Duration = Duration::from_secs(60);

/// The moves of this host.
#[derive(Debug, Default)]
pub struct Moves {
    /// The roles of VMs and volumes according to the plan.
    roles: BTreeMap<VmId, Role>,
    /// What incoming moves have created, by move.
    pub marks: BTreeMap<MoveId, Marked>,
    /// The manifests of planned moves that this run of the agent has described or prepared.
    pub manifests: BTreeMap<MoveId, Result<Arc<Manifest>, Problem>>,
    /// The newest helper of each move with shared volumes.
    pub helpers: BTreeMap<MoveId, Helper>,
    /// Moves whose parts or marks a thread is changing.
    pub busy: BTreeSet<MoveId>,
    /// The live VM of each move.
    guests: BTreeMap<MoveId, Guest>,
    /// When the newest plan was received, and when it took effect. The log of an arrival shows these times.
    pub plan_times: Option<(Instant, Instant)>,
}

/// The named volumes and snapshots that were created for an incoming move. The ledger marks VMs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Project of the group.
    pub project: ProjectName,
    /// Its VMs.
    pub vms: BTreeSet<VmId>,
    /// Its named volumes on this host.
    pub volumes: BTreeSet<VmId>,
    /// Those of its snapshots that this host did not have.
    pub snapshots: BTreeSet<VmId>,
    /// The parts of these volumes and snapshots, with their sizes in bytes.
    pub sizes: Vec<(PartName, u64)>,
}

/// A mark, and how far its move has got.
#[derive(Debug)]
pub struct Marked {
    /// What is stored.
    pub mark: Arc<Mark>,
    /// All parts are flushed.
    pub complete: bool,
    /// How the move has ended. The first plan without the move decides that.
    pub fate: Option<Fate>,
    /// When to try again to remove the mark, after a failure.
    pub retry_at: Option<Instant>,
}

/// How an incoming move has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It was handed over, so its parts stay.
    Arrived,
    /// It has failed, so its parts are deleted.
    Dropped,
}

#[derive(Debug)]
struct Guest {
    vm: VmId,
    addresses: Vec<IpAddr>,
    /// When the move left the plan.
    left_at: Option<Instant>,
}

impl Marked {
    /// A mark whose move has not ended.
    pub fn new(mark: Arc<Mark>, complete: bool) -> Self {
        Self { mark, complete, fate: None, retry_at: None }
    }
}

impl Moves {
    /// Takes over a new plan.
    pub fn set_plan(&mut self, plan: &HostPlan) {
        let of_vms = plan.vms.iter().map(|vm| vm.vm);
        let all = || of_vms.chain(plan.volumes.iter().map(|volume| volume.id.untyped())).collect();
        let planned: BTreeSet<VmId> = if plan.moves.departed.is_empty() { BTreeSet::new() } else { all() };
        let with = |moves: &[MovePlan], role| -> Vec<(VmId, Role)> {
            moves.iter().flat_map(MovePlan::ids).map(|id| (id, role)).collect()
        };
        // What the plan lists again has not departed any more.
        let departed = with(&plan.moves.departed, Role::Departed);
        self.roles = departed.into_iter().filter(|(id, _)| !planned.contains(id)).collect();
        self.roles.extend(with(&plan.moves.outgoing, Role::Outgoing));
        self.roles.extend(with(&plan.moves.incoming, Role::Incoming));
        let copying = || plan.moves.outgoing.iter().chain(&plan.moves.incoming);
        self.manifests.retain(|id, _| copying().any(|moved| moved.id == *id));
        self.helpers.retain(|id, _| self.manifests.contains_key(id));
        self.decide_fates(plan);

        let now = Instant::now();
        for (id, guest) in &mut self.guests {
            let is_listed = copying().chain(&plan.moves.departed).any(|moved| moved.id == *id);
            guest.left_at = guest.left_at.or((!is_listed).then_some(now));
        }
        self.guests.retain(|_, guest| guest.left_at.is_none_or(|at| now < at + ADDRESSES_TIME));
        for moved in copying() {
            let Some(live) = plan.vms.iter().find(|vm| Some(vm.vm) == moved.live) else { continue };
            let addresses = live.nics().flat_map(|nic| &nic.addresses).map(|(address, _)| *address).collect();
            self.guests.insert(moved.id, Guest { vm: live.vm, addresses, left_at: None });
        }
    }

    /// Notes how the marked moves have ended that this plan no longer lists. The plan of a failure may never
    /// arrive, so a later one may have the same ids for another reason.
    pub fn decide_fates(&mut self, plan: &HostPlan) {
        for (id, marked) in self.marks.iter_mut().filter(|(_, marked)| marked.fate.is_none()) {
            let Mark { project, vms, volumes, .. } = marked.mark.as_ref();
            // With other members it is another move. The node could otherwise open a later disk with the id
            // of one that has left.
            let is_listed = |it: &MovePlan| {
                it.id == *id
                    && it.vms.iter().copied().collect::<BTreeSet<_>>() == *vms
                    && it.volumes.iter().map(|id| id.untyped()).collect::<BTreeSet<_>>() == *volumes
            };
            if plan.moves.incoming.iter().any(is_listed) {
                continue;
            }
            let of_vms = plan.vms.iter().map(|vm| (vm.vm, &vm.project));
            let mut planned =
                of_vms.chain(plan.volumes.iter().map(|volume| (volume.id.untyped(), &volume.project)));
            let is_wanted = planned.any(|(member, its_project)| {
                (vms.contains(&member) || volumes.contains(&member))
                    && !projects_differ(project, its_project)
                    && self.roles.get(&member) != Some(&Role::Incoming)
            });
            marked.fate = Some(if marked.complete && is_wanted { Fate::Arrived } else { Fate::Dropped });
        }
    }

    /// The role of a VM or named volume. Only volumes are [`Role::Marked`].
    pub fn role(&self, id: VmId) -> Role {
        if self.marks.values().any(|marked| marked.mark.volumes.contains(&id)) {
            return Role::Marked;
        }
        self.roles.get(&id).copied().unwrap_or_default()
    }

    /// Whether a volume has the data of a move that has failed, which is about to be deleted.
    pub fn is_dropped(&self, id: VmId) -> bool {
        self.marks.values().any(|it| it.fate == Some(Fate::Dropped) && it.mark.volumes.contains(&id))
    }

    /// Whether the disk of a VM or a named volume may lack data, because no move has handed it over.
    pub fn is_incomplete(&self, id: VmId) -> bool {
        self.roles.get(&id) == Some(&Role::Incoming) || self.is_dropped(id)
    }

    /// The moves that have a mark.
    pub fn arriving(&self) -> impl Iterator<Item = MoveId> + '_ {
        self.marks.keys().copied()
    }

    /// The live VM of a move, and its addresses.
    pub fn guest(&self, id: MoveId) -> Option<(VmId, Vec<IpAddr>)> {
        self.guests.get(&id).map(|guest| (guest.vm, guest.addresses.clone()))
    }

    /// When a mark must be tried again. See [`Named::deadline`](super::named::Named::deadline).
    pub fn deadline(&self, dispatch: Instant) -> Option<Instant> {
        self.marks.values().filter_map(|marked| marked.retry_at).filter(|at| *at > dispatch).min()
    }
}

impl Core {
    /// Refuses a request for the disk of a VM or a named volume that is moving.
    ///
    /// # Errors
    /// [`ProblemKind::Busy`].
    pub fn check_not_moving(&self, id: VmId) -> Result<(), Problem> {
        if !self.moves.roles.contains_key(&id) && !self.moves.is_dropped(id) {
            return Ok(());
        }
        let name =
            self.name_of(id).filter(|name| !name.is_empty()).map_or_else(|| id.to_string(), Into::into);
        Err(refused(
            ProblemKind::Busy,
            format!("{name} is moving between hosts; try again when the move has ended"),
        ))
    }
}
