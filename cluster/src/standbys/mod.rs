//! Keeps the standby copies of this host's disks, and those that it holds for others. `blixard-standby` has
//! the protocol; these files connect it with state, agent and network.
//!
//! * `source`: the task of a group on its source; `cutting`: its blocking work; `vmm`: the VMM's channel
//! * `target`: stores cuts, and recovers a copy for a promotion or a move
//! * `loan`: what a move gets from the source
//! * `link`, `disks`: connections and files
//!
//! All that blocks has a thread of its own, because the runtime's threads also renew the lease.

mod cutting;
mod disks;
mod link;
pub(crate) mod loan;
pub(crate) mod source;
pub(crate) mod target;
mod vmm;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_agent_api::standby::{Opened, StandbyRequest};
use blixard_api::{StandbyId, VmId};
use blixard_util::locks::ignore_poison;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::errors::chain;
use crate::host::Agent;
use crate::raft::Consensus;
use crate::state::standby::{StandbyChange, StandbyRecord};
use crate::state::{NodeId, Proposal};
use crate::watch;

/// Requests to the agent at a time.
const REQUESTS_AT_ONCE: usize = 4;
/// Comparisons of whole disks at a time.
const COMPARISONS_AT_ONCE: usize = 4;
/// Cuts for one other node at a time. Each needs up to about 10 MiB.
const CUTS_AT_ONCE: usize = 32;
/// First and longest pause after a failure.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));

/// What a node knows about the age of a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Age {
    /// Age of the oldest write that the copy lacks; 0 if it lacks none. Only the source can know it.
    pub age_ms: Option<u64>,
    /// The instant of the last cut, in milliseconds of Unix time.
    pub copy_at_ms: Option<u64>,
}

/// This node's part in a group.
#[derive(Default)]
struct Entry {
    /// Whether `oldest` is known.
    is_tracked: bool,
    oldest: Option<Instant>,
    copy_at_ms: Option<u64>,
    /// On the source: asks its task for a [`loan::Loan`].
    lender: Option<mpsc::Sender<loan::Wish>>,
    /// On the standby: ends the present connection.
    receiver: Option<CancellationToken>,
}

/// What the tasks for standbys share with each other and with the API.
pub struct Standbys {
    entries: Mutex<BTreeMap<StandbyId, Entry>>,
    /// The copies that are open for writing.
    open: watch::Sender<BTreeSet<VmId>>,
    requests: Semaphore,
    comparisons: Semaphore,
    /// By node, so that one that hangs delays no other.
    cuts: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl Default for Standbys {
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            open: watch::Sender::new(BTreeSet::new()),
            requests: Semaphore::new(REQUESTS_AT_ONCE),
            comparisons: Semaphore::new(COMPARISONS_AT_ONCE),
            cuts: Mutex::default(),
        }
    }
}

impl Standbys {
    /// The ages of all groups of which this node is the source or the standby.
    pub fn all(&self) -> Vec<(StandbyId, Age)> {
        self.entries().iter().map(|(id, entry)| (*id, entry.age())).collect()
    }

    /// The age of one of them.
    pub fn of(&self, id: StandbyId) -> Option<Age> {
        self.entries().get(&id).map(Entry::age)
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<StandbyId, Entry>> {
        ignore_poison(self.entries.lock())
    }

    fn note<T>(&self, id: StandbyId, change: impl FnOnce(&mut Entry) -> T) -> T {
        change(self.entries().entry(id).or_default())
    }

    /// Forgets the groups that have left this node.
    pub(crate) fn retain(&self, is_here: impl Fn(StandbyId) -> bool) {
        self.entries().retain(|id, _| is_here(*id));
    }

    fn cuts_for(&self, node: NodeId) -> Arc<Semaphore> {
        let mut cuts = ignore_poison(self.cuts.lock());
        Arc::clone(cuts.entry(node).or_insert_with(|| Arc::new(Semaphore::new(CUTS_AT_ONCE))))
    }
}

impl Entry {
    fn age(&self) -> Age {
        let age_ms = self.oldest.map_or(0, |at| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX));
        Age { age_ms: self.is_tracked.then_some(age_ms), copy_at_ms: self.copy_at_ms }
    }
}

/// The parts of the node that these tasks use.
#[derive(Clone)]
pub(crate) struct Context {
    pub consensus: Consensus,
    pub agent: Arc<dyn Agent>,
    pub standbys: Arc<Standbys>,
}

impl Context {
    async fn ask(&self, request: StandbyRequest) -> io::Result<Opened> {
        let _turn = self.standbys.requests.acquire().await;
        self.agent.standby(request).await.map_err(|error| io::Error::other(chain(&error)))
    }

    fn record(&self, id: StandbyId) -> Option<Arc<StandbyRecord>> {
        self.consensus.replica().state().standby(id).cloned()
    }

    /// Proposes a change under the record's claim. The caller learns the result from the state.
    async fn propose(&self, record: &StandbyRecord, change: StandbyChange) {
        let (now_ms, command) = (self.consensus.clock().now_ms(), record.change(change));
        let kind = command.kind();
        match Box::pin(self.consensus.propose(Proposal { now_ms, key: None, by: None, command })).await {
            Ok((_, Ok(_))) => {}
            Ok((_, Err(refusal))) => tracing::debug!(id = %record.id, "{kind}: {refusal}"),
            Err(error) => tracing::debug!(id = %record.id, "cannot propose {kind}: {error}"),
        }
    }
}

/// Runs `work` on a new thread. It continues if the future is dropped.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name("standby".into()).spawn(move || drop(done.send(work())))?;
    result.await.map_err(io::Error::other)?
}

fn confused() -> io::Error {
    io::Error::other("the agent's reply does not fit the request")
}
