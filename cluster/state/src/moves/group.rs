//! What moves together, and by which method.
//!
//! A VM takes its local volumes along, and a local volume takes all VMs that mount it. Both take their
//! snapshots. A stored volume moves only if a VM of the group holds it, and then with all its holders.
//! The proposer adds the volumes that jobs and applications [tie](crate::volume::ties) to these.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_agent_api::Inactive;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{VmId, VolumeId};
use serde::{Deserialize, Serialize};

use super::{MoveMethod, MoveRefusal, Subject};
use crate::{NodeId, State, VmRecord, VolumeRecord};

/// What moves together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The node that has it.
    pub node: NodeId,
    /// Its VMs in order of id, including suspended forks.
    pub vms: Vec<VmId>,
    /// Its volumes and snapshots on the node's disk, in order of id.
    pub volumes: Vec<VolumeId>,
    /// Its volumes on storages, in order of id.
    pub stored: Vec<VolumeId>,
    /// The volumes that belong to it only because of ties. Each has brought its own VMs and snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tied: Vec<VolumeId>,
    /// The VM that keeps running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<VmId>,
    /// How it moves.
    pub method: MoveMethod,
    /// Why its running VMs are restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The size of its local disks and of the memory that moves. Holes are not copied.
    pub size_bytes: u64,
}

impl Group {
    /// All its VMs and volumes.
    pub fn ids(&self) -> impl Iterator<Item = VmId> + '_ {
        let volumes = self.volumes.iter().chain(&self.stored).map(|id| id.untyped());
        self.vms.iter().copied().chain(volumes)
    }

    /// Whether a VM or volume belongs to it.
    pub fn has(&self, id: VmId) -> bool {
        let volume = VolumeId::from_untyped(id);
        self.vms.binary_search(&id).is_ok()
            || self.volumes.binary_search(&volume).is_ok()
            || self.stored.binary_search(&volume).is_ok()
    }
}

/// The volumes that will be used with those of a VM or volume, although no VM has them together now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ties {
    /// Those on its node: one of each group that they would form alone.
    pub here: Vec<VolumeId>,
    /// Those on other nodes.
    pub elsewhere: Vec<VolumeId>,
}

/// How one VM gets to the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Passage {
    /// Its guest continues there.
    Live,
    /// It is stopped, and gets its next start there.
    Restart,
    /// Its memory moves as a file.
    Suspended,
    /// Only its disk moves.
    Ended,
}

impl VmRecord {
    /// How it would move if nothing else prevented a live move.
    pub(super) fn passage(&self) -> Result<Passage, MoveRefusal> {
        let unsettled = |why: &str| Err(MoveRefusal::Unsettled { vm: self.name.clone(), why: why.into() });
        let is_to_be_suspended = self.inactive == Some(Inactive::Suspended);
        match self.observed.phase {
            _ if self.desired == Desired::Gone => unsettled("is being removed"),
            _ if self.is_stopped_for_move() => Ok(Passage::Restart),
            _ if self.unlisted_since > 0 || self.upkeep.leaving.is_some() => {
                unsettled("waits for a node or for room")
            }
            _ if self.is_suspended_fork() => Ok(Passage::Suspended),
            _ if self.never_forked() && self.has_ended() => Err(MoveRefusal::Unforked(self.name.clone())),
            _ if self.never_forked() => unsettled("is being forked"),
            _ if self.restarts_by_itself() => Ok(Passage::Restart),
            _ if self.has_ended() => Ok(Passage::Ended),
            Phase::Stopping => unsettled("is stopping"),
            _ if self.desired != Desired::Running => unsettled("is stopping"),
            Phase::Suspended if is_to_be_suspended => Ok(Passage::Suspended),
            Phase::Suspended => unsettled("is being resumed"),
            _ if is_to_be_suspended => unsettled("is being suspended"),
            Phase::Running | Phase::Paused if self.observed.start == self.start => Ok(Passage::Live),
            _ => unsettled("is starting"),
        }
    }

    /// Like [`Self::passage`]. A restart need not wait for a guest that may never become ready.
    pub(super) fn passage_with(&self, force_restart: bool) -> Result<Passage, MoveRefusal> {
        let is_starting = self.desired == Desired::Running
            && self.upkeep.leaving.is_none()
            && self.inactive.is_none()
            && !self.never_forked()
            && matches!(self.observed.phase, Phase::Pending | Phase::Preparing | Phase::Starting);
        if force_restart && is_starting { Ok(Passage::Restart) } else { self.passage() }
    }
}

/// The records of a group, each list in order of id.
pub(super) struct Members<'a> {
    node: NodeId,
    vms: Vec<&'a Arc<VmRecord>>,
    volumes: Vec<&'a Arc<VolumeRecord>>,
}

impl Members<'_> {
    fn ids(&self) -> impl Iterator<Item = (VmId, &String)> {
        let volumes = self.volumes.iter().map(|volume| (volume.id.untyped(), &volume.name));
        self.vms.iter().map(|vm| (vm.id, &vm.name)).chain(volumes)
    }

    /// Whether they are still the members of this group.
    pub(super) fn are(&self, group: &Group) -> bool {
        self.node == group.node
            && self.ids().count() == group.ids().count()
            && self.ids().all(|(id, _)| group.has(id))
    }
}

impl State {
    /// What moves with a VM or volume, and by which method.
    ///
    /// # Errors
    /// Why it cannot move now.
    pub fn group_of(&self, subject: Subject, force_restart: bool) -> Result<Group, MoveRefusal> {
        self.group_with(subject, &self.ties_of(subject).here, force_restart)
    }

    /// What jobs and applications tie to a VM or volume, directly or through others.
    pub fn ties_of(&self, subject: Subject) -> Ties {
        let mut ties = Ties::default();
        let Ok(members) = self.members_with(subject, &[]) else { return ties };
        let mut found: BTreeSet<VmId> = members.ids().map(|(id, _)| id).collect();
        let Members { node, volumes: mut next, .. } = members;
        while let Some(first) = next.first().copied() {
            let local = std::mem::take(&mut next).into_iter().filter(|it| it.binds());
            let names: Vec<&str> = local.map(|it| it.name.as_str()).collect();
            for partner in self.partners(&first.project, &names).placed {
                let id = partner.volume.id;
                if !found.insert(id.untyped()) {
                    continue;
                }
                if partner.node != node {
                    ties.elsewhere.push(id);
                } else if let Ok(part) = self.members_with(Subject::Volume(id), &[]) {
                    ties.here.push(id);
                    found.extend(part.ids().map(|(id, _)| id));
                    next.extend(part.volumes);
                }
            }
        }
        ties
    }

    /// Like [`Self::group_of`], with exactly these of the tied volumes.
    ///
    /// # Errors
    /// Why it cannot move now.
    pub fn group_with(
        &self,
        subject: Subject,
        tied: &[VolumeId],
        force_restart: bool,
    ) -> Result<Group, MoveRefusal> {
        let members = self.members_with(subject, tied)?;
        self.check_source(members.node)?;
        for (id, name) in members.ids() {
            if let Some(record) = self.moving(id) {
                return Err(MoveRefusal::Moving { name: name.clone(), id: record.id });
            }
            if self.standby_of(id).is_some_and(|copy| copy.is_last_good()) {
                return Err(MoveRefusal::Damaged(name.clone()));
            }
        }
        let (mut running, mut size_mib) = (Vec::new(), 0_u64);
        for vm in &members.vms {
            self.check_unbound(vm)?;
            let passage = vm.passage_with(force_restart)?;
            if matches!(passage, Passage::Live | Passage::Restart) {
                running.push((vm.as_ref(), passage));
            } else if self.is_attempt(vm.id) {
                let why = "runs a job, and can only move while it runs".into();
                return Err(MoveRefusal::Unsettled { vm: vm.name.clone(), why });
            }
            size_mib = size_mib.saturating_add(self.data_mib(vm, passage == Passage::Suspended));
        }
        self.check_complete(&members)?;
        self.check_no_backup(&members)?;
        let reason = self.why_restart(&running, force_restart, !tied.is_empty());
        if let Some(reason) = &reason {
            running.iter().try_for_each(|(vm, _)| self.check_restartable(vm, reason))?;
            // Its host refuses the move if it has shared files open, but only after the others have stopped.
            let shares = |vm: &VmRecord| self.needs_virtiofsd(&vm.project, vm.config().attachments);
            if let Some(vm) = members.vms.iter().find(|vm| vm.is_suspended() && shares(vm)) {
                return Err(MoveRefusal::Inactive { vm: vm.name.clone(), is: "suspended".into() });
            }
        }
        let live = running.first().map(|(vm, _)| *vm).filter(|_| reason.is_none());
        let memory_mib = live.map_or(0, |vm| vm.config().spec.memory_mib.into());
        let volumes_mib = members.volumes.iter().map(|volume| volume.local_mib());
        let size_mib = volumes_mib.chain([memory_mib]).fold(size_mib, u64::saturating_add);
        let ids = |is_stored: bool| {
            members.volumes.iter().filter(|it| it.storage.is_some() == is_stored).map(|it| it.id).collect()
        };
        Ok(Group {
            node: members.node,
            vms: members.vms.iter().map(|vm| vm.id).collect(),
            volumes: ids(false),
            stored: ids(true),
            tied: tied.to_vec(),
            live: live.map(|vm| vm.id),
            method: match (live, &reason) {
                (Some(_), _) => MoveMethod::Live,
                (None, Some(_)) => MoveMethod::Restart,
                (None, None) => MoveMethod::Idle,
            },
            reason,
            size_bytes: size_mib.saturating_mul(1 << 20),
        })
    }

    pub(super) fn check_source(&self, node: NodeId) -> Result<(), MoveRefusal> {
        self.check_agent_moves(node)?;
        if self.awaits_operator() || self.is_unheard(node) {
            return Err(MoveRefusal::Restored);
        }
        let works = self.node(node).is_some_and(|node| node.works());
        if works { Ok(()) } else { Err(MoveRefusal::NodeAway(self.node_name(node))) }
    }

    /// Checks that the agent of a node can move, pause and suspend VMs.
    pub(crate) fn check_agent_moves(&self, node: NodeId) -> Result<(), MoveRefusal> {
        let has_moves = self.node(node).is_some_and(|node| node.offer.has_moves);
        if has_moves { Ok(()) } else { Err(MoveRefusal::NotReported(self.node_name(node))) }
    }

    pub(super) fn members_with(
        &self,
        subject: Subject,
        tied: &[VolumeId],
    ) -> Result<Members<'_>, MoveRefusal> {
        let (node, project) = match subject {
            Subject::Vm(id) => self.vm(id).map(|vm| (vm.node, &vm.project)).ok_or(MoveRefusal::NoSubject)?,
            Subject::Volume(id) => {
                let volume = self.volume(id).filter(|volume| volume.removed_since == 0 && !volume.is_move);
                let volume = volume.ok_or(MoveRefusal::NoSubject)?;
                if volume.storage.is_some() {
                    return Err(MoveRefusal::Stored(volume.name.clone()));
                }
                (volume.node.ok_or_else(|| MoveRefusal::Unplaced(volume.name.clone()))?, &volume.project)
            }
        };
        let (mut found, mut next) = (BTreeSet::new(), vec![subject.id()]);
        // A tied volume may have been removed or moved since the proposer looked.
        let tied = tied.iter().filter_map(|id| self.volume(*id)).filter(|it| it.is_listed() && it.binds());
        let here = tied.filter(|it| it.node == Some(node) && it.project == *project);
        next.extend(here.map(|it| it.id.untyped()));
        while let Some(id) = next.pop() {
            if found.insert(id) {
                self.add_companions(id, node, &mut next);
            }
        }
        Ok(Members {
            node,
            vms: found.iter().filter_map(|id| self.vm(*id)).collect(),
            volumes: found.iter().filter_map(|id| self.volume(VolumeId::from_untyped(*id))).collect(),
        })
    }

    /// Adds what must stay on one node with this VM or volume.
    fn add_companions(&self, id: VmId, node: NodeId, next: &mut Vec<VmId>) {
        let (vm, volume) = (self.vm(id), self.volume(VolumeId::from_untyped(id)));
        let Some(project) = vm.map(|vm| &vm.project).or(volume.map(|volume| &volume.project)) else { return };
        // Clients choose ids, so another project may have got the id of a removed original.
        let is_vm_here =
            |vm: &VmRecord| vm.node == node && vm.project == *project && vm.desired != Desired::Gone;
        let is_local_here = |it: &VolumeRecord| {
            it.node == Some(node) && it.project == *project && it.storage.is_none() && it.removed_since == 0
        };
        // A temporary snapshot belongs to the attempt that mounts it.
        let is_lasting = |it: &VolumeRecord| it.snapshot && self.owner_of_snapshot(it).is_none();
        let snapshots = self.snapshots_of(id).filter(|it| is_local_here(it) && is_lasting(it));
        next.extend(snapshots.map(|snapshot| snapshot.id.untyped()));
        if let Some(vm) = vm {
            let is_taken = |it: &&Arc<VolumeRecord>| {
                it.node == Some(node) && (it.storage.is_none() || vm.holds_volumes())
            };
            next.extend(self.mounted(vm).filter(is_taken).map(|volume| volume.id.untyped()));
            next.extend(
                self.forks_of(id).filter(|it| is_vm_here(it) && it.is_suspended_fork()).map(|it| it.id),
            );
            // Only its parent can use such a snapshot.
            let parent = vm.fork.filter(|_| self.check_saved_volumes(vm).is_err());
            next.extend(parent.and_then(|fork| self.vm(fork.of)).filter(|it| is_vm_here(it)).map(|it| it.id));
        }
        match volume {
            Some(volume) if volume.storage.is_some() => next.extend(self.holders(volume).map(|vm| vm.id)),
            Some(volume) => {
                next.extend(
                    self.users_of(project, &volume.name).filter(|vm| vm.node == node).map(|vm| vm.id),
                );
                let is_here = |of: &VmId| {
                    self.vm(*of).is_some_and(|it| is_vm_here(it) && it.unlisted_since == 0)
                        || self.volume(VolumeId::from_untyped(*of)).is_some_and(|it| is_local_here(it))
                };
                let original = volume.copy_of.as_ref().filter(|_| is_lasting(volume));
                next.extend(original.map(|of| of.id).filter(is_here));
            }
            None => {}
        }
    }

    /// Checks that a VM uses nothing that only its host has.
    fn check_unbound(&self, vm: &VmRecord) -> Result<(), MoveRefusal> {
        if !vm.attachments.shares.is_empty() || !vm.config().attachments.shares.is_empty() {
            return Err(MoveRefusal::Shares(vm.name.clone()));
        }
        let mut addresses = vm.attachments.ports.iter().filter_map(|port| port.address);
        match addresses.find(|address| !address.is_unspecified()) {
            Some(address) => Err(MoveRefusal::Port { vm: vm.name.clone(), address: address.to_string() }),
            None => Ok(()),
        }
    }

    /// Checks that the node has no work to finish on these disks.
    pub(super) fn check_complete(&self, members: &Members<'_>) -> Result<(), MoveRefusal> {
        let busy = |name: &str, work: String| Err(MoveRefusal::Busy { name: name.to_owned(), work });
        for vm in &members.vms {
            if vm.awaited_image().is_some() {
                return Err(MoveRefusal::Exchanging(vm.name.clone()));
            }
            if self.is_staged(&vm.project, vm.id) {
                return busy(&vm.name, "its restore".into());
            }
            if let Some(fork) = self.forks_of(vm.id).find(|it| it.never_forked() && !it.has_ended()) {
                return busy(&vm.name, format!("the fork {:?}", fork.name));
            }
            self.check_no_copy(vm.id, &vm.name)?;
            // A stored volume that is being moved to this node would stay behind.
            for volume in
                self.mounted(vm).filter(|volume| self.storage_move_of(volume.id.untyped()).is_some())
            {
                self.check_no_copy(volume.id.untyped(), &volume.name)?;
            }
        }
        for volume in &members.volumes {
            if self.is_staged(&volume.project, volume.id.untyped()) {
                return busy(&volume.name, "its restore".into());
            }
            match &volume.problem {
                _ if volume.exists => self.check_no_copy(volume.id.untyped(), &volume.name)?,
                Some(why) => {
                    return Err(MoveRefusal::FailedVolume { volume: volume.name.clone(), why: why.clone() });
                }
                None => return busy(&volume.name, "its creation".into()),
            }
        }
        Ok(())
    }

    fn check_no_copy(&self, id: VmId, name: &str) -> Result<(), MoveRefusal> {
        let Some(copy) = self.unfinished_copies(id).next() else { return Ok(()) };
        let name = name.to_owned();
        Err(match copy.problem {
            _ if copy.is_move => MoveRefusal::Busy { name, work: "its move to another storage".into() },
            Some(_) => MoveRefusal::FailedCopy { name, copy: copy.name.clone() },
            None => MoveRefusal::Busy { name, work: format!("its copy {:?}", copy.name) },
        })
    }

    /// A backup that begins during a move waits for it. One that has begun before may be reading the disks.
    fn check_no_backup(&self, members: &Members<'_>) -> Result<(), MoveRefusal> {
        let open = self.open_parts().filter(|(_, _, part)| part.node == members.node);
        let disks: BTreeSet<VmId> =
            open.flat_map(|(_, _, part)| part.disks.iter().map(|disk| disk.id).chain([part.id])).collect();
        match members.ids().find(|(id, _)| disks.contains(id)) {
            Some((_, name)) => Err(MoveRefusal::Busy { name: name.clone(), work: "its backup".into() }),
            None => Ok(()),
        }
    }

    /// What a VM has on its node beside its volumes, in MiB.
    fn data_mib(&self, vm: &VmRecord, is_suspended: bool) -> u64 {
        let disk_mib = if vm.has_volume && vm.root_volume().is_none() { vm.spec.disk_mib } else { 0 };
        let memory_mib = if is_suspended { vm.config().spec.memory_mib.into() } else { 0 };
        disk_mib.saturating_add(memory_mib).saturating_add(vm.saved_mib())
    }

    /// Why these running VMs cannot move live.
    fn why_restart(
        &self,
        running: &[(&VmRecord, Passage)],
        force_restart: bool,
        is_tied: bool,
    ) -> Option<String> {
        let ((vm, passage), others) = running.split_first()?;
        Some(match others.first() {
            _ if force_restart => "a restart was requested".into(),
            Some((other, _)) if is_tied => {
                format!("the volumes of the VMs {} and {} are used together", vm.name, other.name)
            }
            Some((other, _)) => format!("the VMs {} and {} use the same volumes", vm.name, other.name),
            None if *passage == Passage::Restart => "it is about to be started again".into(),
            None if [&vm.attachments, vm.config().attachments]
                .iter()
                .any(|it| self.needs_virtiofsd(&vm.project, it)) =>
            {
                "it has a shared volume".into()
            }
            None if vm.has_devices() => "it has devices of its host, whose state cannot be copied".into(),
            None if !vm.observed.can_migrate && !vm.observed.asleep => {
                "its VMM is of a version without live migration".into()
            }
            None => return None,
        })
    }

    fn check_restartable(&self, vm: &VmRecord, reason: &str) -> Result<(), MoveRefusal> {
        let why = if self.is_attempt(vm.id) {
            "runs a job"
        } else if vm.upkeep.adopted_start == Some(vm.start) {
            "was adopted after a restore and may run a job"
        } else if vm.is_rescue() {
            "is in rescue mode"
        } else if vm.inactive.is_some() {
            "is paused"
        } else if crate::secret::lost::check(&vm.spec).is_err() {
            "lacks values for its next start"
        } else {
            return Ok(());
        };
        Err(MoveRefusal::OnlyLive { vm: vm.name.clone(), why: why.into(), reason: reason.into() })
    }
}
