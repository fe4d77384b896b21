//! Applies the commands about standby copies.

use blixard_api::project::Usage;
use blixard_api::{StandbyId, VolumeId};

use super::{Bound, StandbyChange, StandbyCommand, StandbyRecord, StandbyRefusal, StandbyState};
use crate::{Answer, NodeId, NodeStatus, Outcome, Refusal, State};

/// Longest reason that is recorded, in characters.
const REASON_MAX: usize = 512;

impl State {
    pub(crate) fn run_standby(&mut self, command: &StandbyCommand) -> Outcome {
        match command {
            StandbyCommand::SetBound { volume, bound_ms, if_generation } => {
                self.set_bound(*volume, *bound_ms, *if_generation)
            }
            StandbyCommand::Change { id, claim, change } => self.change_standby(*id, *claim, change),
        }
    }

    fn set_bound(&mut self, id: VolumeId, bound_ms: u64, if_generation: Option<u64>) -> Outcome {
        let mut volume = self.changeable_volume(id, if_generation)?;
        self.check_not_staged(&volume.project, id.untyped(), &volume.name)?;
        self.check_not_owned(&volume, None)?;
        let bound = Bound::chosen(bound_ms);
        if bound.is_some() {
            if let Some(why) = volume.why_no_standby() {
                return Err(StandbyRefusal::Impossible(why).into());
            }
            self.check_group(&self.group_of_volume(&volume), Usage::default(), &[])?;
        }
        if bound != volume.standby {
            (volume.standby, volume.generation) = (bound, volume.generation.saturating_add(1));
        }
        Ok(Answer::Volume(self.put_volume(volume)))
    }

    fn change_standby(&mut self, id: StandbyId, claim: u64, change: &StandbyChange) -> Outcome {
        let known = self.standby(id).filter(|record| record.claim == claim).ok_or(StandbyRefusal::Changed)?;
        let mut record = StandbyRecord::clone(known);
        let short = |reason: &String| reason.chars().take(REASON_MAX).collect();
        match (change, record.state == StandbyState::Promoting) {
            (StandbyChange::Assign { node }, false) => {
                self.check_standby_node(&record, *node)?;
                self.remove_standby(id);
                record = self.begin_copy(record, Some(*node));
            }
            (StandbyChange::Behind { reason }, false) | (StandbyChange::Unusable { reason }, true) => {
                self.fall_behind(&mut record, short(reason));
            }
            (StandbyChange::Emptied { reason }, _) => {
                record.disks.iter_mut().for_each(|disk| disk.was_current = false);
                self.fall_behind(&mut record, short(reason));
            }
            (StandbyChange::Damaged, false) => {
                record.disks.iter_mut().for_each(|disk| disk.is_damaged = true);
                self.fall_behind(&mut record, "a disk has lost writes; restart its VM".to_owned());
            }
            (StandbyChange::Current { .. }, _) if record.is_last_good() => {
                return Err(StandbyRefusal::Changed.into());
            }
            (StandbyChange::Current { cut }, false) if record.node.is_some() && record.obstacle.is_none() => {
                if record.state != StandbyState::Current {
                    (record.state, record.since_ms, record.reason) =
                        (StandbyState::Current, self.now_ms, None);
                }
                record.cut = record.cut.max(*cut);
                for disk in &mut record.disks {
                    (disk.was_current, disk.is_damaged, disk.is_new) = (true, false, false);
                }
            }
            (StandbyChange::Promote, true) => {}
            (StandbyChange::Promote, false) => {
                self.check_promotion(&record)?;
                self.enter_state(&mut record, StandbyState::Promoting);
                record.cut = 0;
            }
            (StandbyChange::Recovered { cut, at_ms }, true) => match self.why_not_promoted(&record, *cut) {
                Some(reason) => self.fall_behind(&mut record, reason),
                None => {
                    self.promote(&record, *at_ms);
                    return Ok(Answer::Done);
                }
            },
            _ => return Err(StandbyRefusal::Changed.into()),
        }
        self.note_standby(&record);
        self.put_standby(record);
        Ok(Answer::Done)
    }

    /// Whether a node is down, and nothing that needs a lease runs there. In a restored state only an
    /// operator can know that.
    pub fn is_node_lost(&self, node: NodeId) -> bool {
        self.node(node).map(|node| &node.offer).is_some_and(|offer| {
            offer.status == NodeStatus::Down && (offer.vouched || (offer.leased && !self.is_unheard(node)))
        })
    }

    /// Checks whether a person may have a copy take the place of its disks.
    ///
    /// # Errors
    /// What [`StandbyChange::Promote`] would be refused with.
    pub fn check_promotion(&self, record: &StandbyRecord) -> Result<(), StandbyRefusal> {
        if !self.is_node_lost(record.source) {
            return Err(StandbyRefusal::SourceNotLost(self.node_name(record.source)));
        }
        if record.is_usable() { Ok(()) } else { Err(StandbyRefusal::Incomplete) }
    }

    /// Checks that a node which is to be removed has no copy that may be the last.
    pub(crate) fn check_standbys_left(&self, node: NodeId) -> Result<(), Refusal> {
        let is_last = |it: &StandbyRecord| {
            it.node == Some(node) && it.is_usable() && !self.node(it.source).is_some_and(|it| it.works())
        };
        // Two lost nodes must not keep each other in the cluster.
        match self.standbys_on(node).find(|record| is_last(record)).filter(|_| !self.is_node_lost(node)) {
            Some(record) => {
                let (subject, source_node) = (self.name_of_standby(record), self.node_name(record.source));
                Err(StandbyRefusal::LastCopy { subject, source_node }.into())
            }
            None => Ok(()),
        }
    }
}
