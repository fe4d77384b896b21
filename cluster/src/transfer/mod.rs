//! Copies images and kernels between members, over the connections of consensus.
//!
//! * `content`: sends them by their digest; `pieces`: from several members at once
//! * `messages`: what both ways share
//! * `senders`: chooses the members to ask

mod content;
mod messages;
mod pieces;
mod senders;

use std::sync::{Arc, Mutex};

pub use self::content::ContentServer;
use crate::raft::Consensus;
use crate::resilience::Breakers;
use crate::tuning::Live;

/// Asks other members for content. Clones share the pace at which this node receives.
#[derive(Clone)]
pub struct Transfers {
    consensus: Consensus,
    tuning: Live,
    breakers: Breakers,
    pace: Arc<Mutex<pieces::Pace>>,
}

impl Transfers {
    /// Asks the members of `consensus`, through these circuit breakers.
    pub fn new(consensus: Consensus, tuning: Live, breakers: Breakers) -> Self {
        Self { consensus, tuning, breakers, pace: Arc::default() }
    }
}
