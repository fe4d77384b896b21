//! Gives tied volumes one target. They usually leave in one move. Only one VM of a move keeps running, so the
//! volumes of several running VMs leave in several moves, each of which follows the first.

use std::cmp::Reverse;
use std::sync::Arc;

use blixard_api::VolumeId;

use super::moving::{Part, Planned};
use super::room::Load;
use super::{Drain, Stay, Way};
use crate::state::moves::{MoveCause, MoveMethod, MoveRecord, MoveRefusal, Subject, Ties};
use crate::state::{NodeId, NodeStatus, upgrade};

impl Drain<'_> {
    /// Decides for the whole group of a VM or volume, and reserves its room on the target.
    pub(super) fn moves(&mut self, subject: Subject, node: NodeId) -> Result<Way, Stay> {
        if let Some(record) = self.state.moving(subject.id()).filter(|it| it.is_before_handover()) {
            return Ok(Way::Begun(Arc::clone(record)));
        }
        if let Some(decided) = self.decided.get(&subject.id()) {
            return decided.clone();
        }
        if self.state.node(node).is_some_and(|node| node.offer.status == NodeStatus::Down) {
            return Err(Stay::Down);
        }
        let ties = self.state.ties_of(subject);
        let parts = self.parts(subject, &ties.here)?;
        match self.place_parts(&parts, &ties, node) {
            Ok(all) => {
                for planned in all.into_iter().map(Arc::new) {
                    let way = || Ok(Way::Moves(Arc::clone(&planned)));
                    self.decided.extend(planned.group.ids().map(|id| (id, way())));
                }
            }
            Err(stay) => {
                let ids = parts.iter().flat_map(|part| part.group.ids());
                self.decided.extend(ids.map(|id| (id, Err(stay.clone()))));
            }
        }
        self.decided.get(&subject.id()).cloned().unwrap_or(Err(Stay::Refused(MoveRefusal::NoSubject)))
    }

    /// The moves that have yet to begin for a VM or volume and these tied volumes.
    fn parts(&self, subject: Subject, tied: &[VolumeId]) -> Result<Vec<Part>, Stay> {
        let tied: Vec<VolumeId> = tied.iter().copied().filter(|id| self.leaves_for(*id).is_none()).collect();
        let subjects = std::iter::once(subject).chain(tied.iter().map(|id| self.subject_with(*id)));
        let parts = subjects.map(|it| self.part(it, &[])).collect::<Result<Vec<_>, _>>()?;
        let running = parts.iter().filter(|part| part.group.method != MoveMethod::Idle).count();
        // The last release knows no move with tied volumes, and upgrades are a time for drains.
        if tied.is_empty() || running > 1 || !upgrade::is_finished(self.state) {
            return Ok(parts);
        }
        Ok(vec![self.part(subject, &tied)?])
    }

    /// The target of a move that is taking this volume from its node.
    fn leaves_for(&self, volume: VolumeId) -> Option<NodeId> {
        self.state.moving(volume.untyped()).filter(|it| it.is_before_handover()).map(|it| it.to)
    }

    /// What names the move of a volume: one of its VMs, if it has any.
    fn subject_with(&self, id: VolumeId) -> Subject {
        let state = self.state;
        let user = state.volume(id).and_then(|volume| {
            let here =
                state.users_of(&volume.project, &volume.name).filter(|vm| Some(vm.node) == volume.node);
            here.min_by_key(|vm| vm.has_ended())
        });
        user.map_or(Subject::Volume(id), |vm| self.subject_of(vm))
    }

    /// A tied volume that is leaving this node, or that a drain has taken from it, with its new node.
    fn forerunner(&self, ties: &Ties, from: NodeId) -> Option<(VolumeId, NodeId)> {
        let has_taken = |record: &MoveRecord, id: &VolumeId| {
            let is_drain = record.cause == MoveCause::Drain && record.failure.is_none();
            is_drain && record.from == from && record.group.has(id.untyped())
        };
        ties.here.iter().find_map(|id| Some((*id, self.leaves_for(*id)?))).or_else(|| {
            let id = ties.elsewhere.iter().find(|id| self.state.moves().any(|it| has_taken(it, id)))?;
            Some((*id, self.state.volume(*id)?.node?))
        })
    }

    /// Gives all parts the same target, or none.
    fn place_parts(&mut self, parts: &[Part], ties: &Ties, from: NodeId) -> Result<Vec<Planned>, Stay> {
        let state = self.state;
        if let Some((volume, to)) = self.forerunner(ties, from) {
            return self.place_on(parts, Some(to)).map_err(|stay| match (stay, state.volume(volume)) {
                (Stay::NoRoom(_), Some(volume)) => Stay::NoRoom(format!(
                    "it must follow the volume {:?} to node {}",
                    volume.name,
                    state.node_name(to)
                )),
                (stay, _) => stay,
            });
        }
        // Volumes that were apart before the drain are joined if that is possible.
        let joined = ties.elsewhere.iter().find_map(|id| state.volume(*id)?.node);
        if let Some(Ok(planned)) = joined.map(|to| self.place_on(parts, Some(to))) {
            return Ok(planned);
        }
        let [first, _, ..] = parts else { return self.place_on(parts, None) };
        let load = Load::of(state, first.group.clone());
        let mut nodes: Vec<NodeId> = state.nodes().map(|node| node.id).filter(|node| *node != from).collect();
        nodes.sort_by_cached_key(|node| Reverse(load.merit(&self.view, *node)));
        let mut result = Err(Stay::NoRoom("there is no other node".into()));
        for to in nodes {
            result = self.place_on(parts, Some(to));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn place_on(&mut self, parts: &[Part], only: Option<NodeId>) -> Result<Vec<Planned>, Stay> {
        let before = (parts.len() > 1).then(|| self.view.clone());
        let planned: Result<Vec<_>, _> = parts.iter().map(|part| self.decide(part, only)).collect();
        if let Some(before) = before.filter(|_| planned.is_err()) {
            self.view = before;
        }
        planned
    }
}

#[cfg(test)]
#[path = "parts_test.rs"]
mod tests;
