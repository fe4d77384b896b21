//! Which nodes are alive, and how long each may run VMs that can be started elsewhere. Pure: callers pass the
//! time as milliseconds of the process's own clock that never stands still (CLOCK_BOOTTIME), and messages are
//! return values. The node's `background::heartbeats` sends them.
//!
//! Three roles, each a small state machine:
//!
//! * [`holder`]: every node. It sends heartbeats to all voters. When a majority has answered one, the node
//!   has a lease until [`Settings::lease_ms`] after that heartbeat was *sent*.
//! * [`voter`]: every voter. It answers heartbeats of nodes that are up in its applied state, and remembers
//!   when it last did. So the voters already have what a future leader needs.
//! * [`detector`]: the leader. A node that is silent, and that others cannot reach either, becomes suspected
//!   by a log entry. From then on no voter that has applied this entry answers that node. When a voter has
//!   applied and stored it, the voter reports how long ago its last answer was. Once a majority of voters
//!   has reported a time longer than a lease can last, the lease has certainly ended, and the node is
//!   declared down. A voter that reported before storing the entry could restart with an older state and
//!   answer the node again.
//!
//! The log itself is the fence: any majority that could renew the lease overlaps with the majority that has
//! reported that it will not. A new leader continues where the old one was and does not have to lead for some
//! time first. Nothing depends on the number of nodes either. `lease_model_test.rs` explores every order of
//! events of a small cluster.
//!
//! The set of voters may change. A reply counts only if the voter has the same [`Electorate`] as the node
//! that counts it. A voter that learns of another one starts again, as if it had answered every node at that
//! moment. Majorities of one electorate and the next always overlap (otherwise the change goes through
//! both), so no lease of the old one is overlooked.
//!
//! A node counts as alive when it reports that a majority of voters replies to it. A node that reaches only
//! the leader, or only other nodes, has no lease to run anything with, and is treated like a silent one. So
//! is a node that reported that its agent has not worked for a minute, if its VMs can be started elsewhere
//! ([`State::given_up`]): the same suspicion ends its lease, and the same wait makes sure of it.
//!
//! Leases do not come from the leader alone, because a new leader does not know which ones the old leader
//! gave. It would have to wait for a whole lease after each election.

pub mod detector;
pub mod downs;
pub mod holder;
pub mod outage;
pub mod voter;

#[cfg(test)]
mod lease_model_test;

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use tokio::sync::Notify;

pub use detector::{Action, Detector};
pub use downs::Downs;
pub use holder::{Holder, Outreach, Renewal, Reply};
pub use voter::Voter;

use crate::state::{LEASE_MS, NodeId, NodeStatus, State};

/// Times of failure handling, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Settings {
    /// Time between two heartbeats of a node.
    pub heartbeat_ms: u64,
    /// A node that has been silent for this long is probed.
    pub suspect_after_ms: u64,
    /// How long other nodes may take to reach it.
    pub probe_ms: u64,
    /// How many other nodes try.
    pub probes: usize,
    /// How long a lease lasts.
    pub lease_ms: u64,
    /// How much slower one clock may be than another, in thousandths.
    pub drift_per_mille: u64,
    /// How long an agent may take to freeze its VMs.
    pub freeze_ms: u64,
}

impl Default for Settings {
    /// A dead node is suspected after 2.5 s, and its VMs are placed elsewhere after 5.4 s. The rest of ten
    /// seconds is for starting them.
    fn default() -> Self {
        Self {
            heartbeat_ms: 500,
            suspect_after_ms: 2_000,
            probe_ms: 500,
            probes: 3,
            lease_ms: LEASE_MS,
            drift_per_mille: 20,
            freeze_ms: 250,
        }
    }
}

impl Settings {
    /// The settings of this cluster.
    pub fn of(state: &State) -> Self {
        let lease_ms = state.cluster().map_or(LEASE_MS, |cluster| cluster.lease_ms);
        Self { lease_ms, ..Self::default() }
    }

    /// After this time on any clock a lease has ended on every clock, and the VMs that ran under
    /// it are frozen.
    pub fn lease_over_ms(&self) -> u64 {
        let drift = self.lease_ms.saturating_mul(self.drift_per_mille).div_ceil(1000);
        self.lease_ms.saturating_add(drift).saturating_add(self.freeze_ms)
    }
}

/// Term and index of a log entry.
pub type EntryId = (u64, u64);

/// Who votes, as far as one member knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Electorate {
    /// The membership entry of the log that defines this.
    pub since: EntryId,
    /// One set, or two while the voters change: then a majority of each is needed.
    pub sets: Vec<BTreeSet<NodeId>>,
}

impl Electorate {
    /// Whether the voters for which `some` is true are a majority.
    pub fn is_majority(&self, some: impl Fn(NodeId) -> bool) -> bool {
        let majority = |set: &BTreeSet<NodeId>| {
            let count = set.iter().filter(|node| some(**node)).count();
            count > set.len() / 2
        };
        !self.sets.is_empty() && self.sets.iter().all(majority)
    }

    /// All voters.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.sets.iter().flatten().copied().collect()
    }
}

/// A node's status in the applied state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Standing {
    /// Whether the node is up, suspected or down.
    pub status: NodeStatus,
    /// Revision of the present suspicion; 0 when it is up.
    pub suspicion: u64,
}

/// This node's state as a holder and as a voter, shared by the loops and the server for other members.
#[derive(Debug)]
pub struct Pulse {
    voter: Mutex<Voter>,
    holder: Mutex<Holder>,
    renewed: Notify,
}

impl Pulse {
    /// The state of a process that starts now.
    pub fn new(now_ms: u64) -> Self {
        let settings = Settings::default();
        let (voter, holder) = (Voter::new(now_ms), Holder::new(settings));
        Self { voter: Mutex::new(voter), holder: Mutex::new(holder), renewed: Notify::new() }
    }

    /// Handles a voter's reply to heartbeat `number`. If that gives another lease, it wakes the task in
    /// [`Self::renewed`].
    pub fn reply(&self, number: u64, reply: Reply, voters: &Electorate) {
        let mut holder = self.holder();
        let before = holder.lease(u64::MAX);
        holder.reply(number, reply, voters);
        if holder.lease(u64::MAX) != before {
            self.renewed.notify_one();
        }
    }

    /// Waits until the lease has changed since the last call. Only one task may wait.
    pub async fn renewed(&self) {
        self.renewed.notified().await;
    }

    /// The state as a voter. Keep it locked while you read the replicated state for it: see
    /// [`heartbeat_of`](crate::Consensus::heartbeat_of).
    pub fn voter(&self) -> MutexGuard<'_, Voter> {
        ignore_poison(self.voter.lock())
    }

    /// The state as a holder.
    pub fn holder(&self) -> MutexGuard<'_, Holder> {
        ignore_poison(self.holder.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::Settings;
    use crate::state::Command;
    use crate::state::testing::{Cluster, init};

    #[test]
    fn leases_have_the_length_with_which_the_cluster_was_created() {
        let (mut cluster, mut command) = (Cluster::default(), init(16));
        if let Command::InitCluster { lease_ms, .. } = &mut command {
            *lease_ms = 20_000;
        }
        cluster.run(command).unwrap();
        assert_eq!(Settings::of(&cluster.state).lease_ms, 20_000);
    }
}
