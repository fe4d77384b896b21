//! Plans the moves of a drain: the method and the target of each group.

use blixard_api::VolumeId;

use super::attempts::{Attempts, FAILURES_MAX, Retry};
use super::room::Load;
use super::{Drain, Stay};
use crate::state::moves::{Group, MoveFailure, MoveMethod, MoveRefusal, Subject};
use crate::state::vm::disk::Tie;
use crate::state::{NodeId, NodeStatus, VmRecord};

/// Most generations of suspended forks that follow one VM.
const FORK_DEPTH_MAX: usize = 64;

/// A move that a drain will begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Planned {
    /// The VM or volume to name in it.
    pub subject: Subject,
    /// What moves, and how.
    pub group: Group,
    /// The target.
    pub to: NodeId,
    /// The state would not restart its VMs by itself.
    pub force_restart: bool,
    /// Set if an earlier move has failed.
    pub retry: Option<Retry>,
}

/// A move without its target.
#[derive(Debug, Clone)]
pub(super) struct Part {
    subject: Subject,
    pub(super) group: Group,
    force_restart: bool,
}

impl<'a> Drain<'a> {
    /// A snapshot with memory follows its VM, which could not be restored to it from another node.
    pub(super) fn subject_of(&self, vm: &'a VmRecord) -> Subject {
        let parent = |it: &&'a VmRecord| {
            let parent = self.state.vm(it.fork.filter(|_| it.is_suspended_fork())?.of)?;
            let is_here =
                parent.node == it.node && parent.unlisted_since == 0 && parent.project == it.project;
            is_here.then_some(parent.as_ref())
        };
        Subject::Vm(std::iter::successors(Some(vm), parent).take(FORK_DEPTH_MAX).last().unwrap_or(vm).id)
    }

    /// The move of a VM or volume with these tied volumes.
    pub(super) fn part(&self, subject: Subject, tied: &[VolumeId]) -> Result<Part, Stay> {
        match self.state.group_with(subject, tied, false) {
            Ok(group) => Ok(Part { subject, group, force_restart: false }),
            Err(MoveRefusal::Unsettled { .. }) if self.overdue.contains(&subject.id()) => {
                let group = self.restarted(subject, tied, "its guest does not become ready")?;
                Ok(Part { subject, group, force_restart: true })
            }
            Err(MoveRefusal::OnlyLive { .. }) if self.state.is_attempt(subject.id()) => Err(Tie::Job.into()),
            Err(refusal) => Err(refusal.into()),
        }
    }

    fn restarted(&self, subject: Subject, tied: &[VolumeId], why: &str) -> Result<Group, Stay> {
        match self.state.group_with(subject, tied, true) {
            Ok(group) => Ok(Group { reason: group.reason.as_ref().map(|_| why.into()), ..group }),
            Err(MoveRefusal::OnlyLive { .. }) if self.state.is_attempt(subject.id()) => Err(Tie::Job.into()),
            Err(MoveRefusal::OnlyLive { vm, why: only, .. }) => {
                Err(MoveRefusal::OnlyLive { vm, why: only, reason: why.into() }.into())
            }
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Chooses the target, which may have to be `only` one node, and reserves the room there.
    pub(super) fn decide(&mut self, part: &Part, only: Option<NodeId>) -> Result<Planned, Stay> {
        let Part { subject, group, force_restart } = part.clone();
        if group.vms.iter().any(|vm| self.linked.contains(vm)) {
            return Err(Stay::Linked);
        }
        let attempts = self.failures.of_group(&group);
        let retry = attempts.retry();
        if let Some(last) = retry.as_ref().filter(|_| attempts.count() >= FAILURES_MAX) {
            return Err(Stay::GivenUp(last.reason.clone()));
        }
        let (load, from) = (Load::of(self.state, group.clone()), group.node);
        load.take(&mut self.view, from);
        let chosen = self.choose(subject, &load, &attempts, only);
        load.put(&mut self.view, chosen.as_ref().map_or(from, |(to, _)| *to));
        let (to, restarted) = chosen?;
        let force_restart = force_restart || restarted.is_some();
        Ok(Planned { subject, group: restarted.unwrap_or(group), to, force_restart, retry })
    }

    /// The target, and another group if its guest has to be restarted after all.
    fn choose(
        &self,
        subject: Subject,
        load: &Load<'a>,
        attempts: &Attempts<'_>,
        only: Option<NodeId>,
    ) -> Result<(NodeId, Option<Group>), Stay> {
        let is_live = load.group.method == MoveMethod::Live;
        let converges = attempts.targets(&[MoveFailure::NotConverging]).is_empty();
        if (converges || !is_live)
            && let Some(to) = self.target_of(load, attempts, only)
        {
            return Ok((to, None));
        }
        // Such a node may take it in a moment, which would spare the guest a restart.
        let silent = self.state.nodes().find(|it| it.offer.status == NodeStatus::Suspected && !it.cordoned);
        if let Some(silent) = silent.filter(|_| converges) {
            return Err(Stay::Silent(silent.name.clone()));
        }
        if is_live {
            let why =
                if converges { "no node can take it live" } else { "it writes faster than the nodes copy" };
            let restarted = self.restarted(subject, &load.group.tied, why);
            let cold = Group { live: None, method: MoveMethod::Restart, ..load.group.clone() };
            if let Some(to) = self.target_of(&Load::of(self.state, cold), attempts, only) {
                return Ok((to, Some(restarted?)));
            }
        }
        if only.is_some() {
            return Err(Stay::NoRoom("none can take it with the volumes that are used with its own".into()));
        }
        let refusal = attempts.retry().map(|last| format!("the last attempt has failed: {}", last.reason));
        Err(Stay::NoRoom(refusal.unwrap_or_else(|| self.why_no_target(&load.group))))
    }

    /// A node that has failed for an unknown reason is chosen only if no other is possible.
    fn target_of(&self, load: &Load<'_>, attempts: &Attempts<'_>, only: Option<NodeId>) -> Option<NodeId> {
        let mut excluded = attempts.targets(&[MoveFailure::NoRoom]);
        match load.group.live {
            Some(_) => excluded.extend(attempts.targets(&[MoveFailure::Incompatible])),
            None => excluded.extend(attempts.incompatible_at_rest()),
        }
        if only.is_some() {
            return only.filter(|node| !excluded.contains(node) && load.fits(&self.view, *node));
        }
        let doubtful = attempts.targets(&[MoveFailure::Other]);
        let preferred =
            (!doubtful.is_empty()).then(|| load.best(&self.view, &[excluded.clone(), doubtful].concat()));
        preferred.flatten().or_else(|| load.best(&self.view, &excluded))
    }

    fn why_no_target(&self, group: &Group) -> String {
        if !self.explains {
            String::new()
        } else if self.state.targets(group).is_empty() {
            self.state.why_no_target(group)
        } else {
            "all suitable nodes are being drained, or their room is reserved for other VMs".into()
        }
    }
}
