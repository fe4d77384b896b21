//! Whether the reports of a host still arrive. Nothing here changes the state.

use crate::{NodeRecord, NodeStatus, VmRecord};

/// Why no reports of a host arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Silence {
    /// Its node does not answer.
    Suspected,
    /// Its node was declared down.
    Down,
    /// Its node answers, and its agent does not.
    Agent,
}

impl NodeRecord {
    /// Why no reports of its host arrive. An agent that refuses a plan still reports.
    pub fn silence(&self) -> Option<Silence> {
        match self.offer.status {
            NodeStatus::Suspected => Some(Silence::Suspected),
            NodeStatus::Down => Some(Silence::Down),
            NodeStatus::Up => {
                let trouble = self.offer.agent.as_ref()?;
                trouble.is_silent().then_some(Silence::Agent)
            }
        }
    }
}

impl VmRecord {
    /// Whether its phase can change on its host, so that only a report tells what it is.
    pub fn depends_on_reports(&self) -> bool {
        !(self.has_ended() || self.stays_suspended() || self.is_parked() || self.is_released())
    }
}
