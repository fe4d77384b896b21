//! The checks behind the health probes for load balancers and service managers.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::server::{Checks, ConsensusCheck, PeersCheck, ProbeStatus, StorageCheck, UpOrDown};
use blixard_util::locks::ignore_poison;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Api;
use crate::state::NodeStatus;

/// File in the state folder that the check of the storage writes.
const FILE: &str = "health";
/// How long the result of a write is used. Anybody can send probes, and must not keep the disk busy.
const WRITE_PAUSE: Duration = Duration::from_secs(1);
/// The storage is down while a write takes longer than this.
const WRITE_MAX: Duration = Duration::from_secs(2);

/// What a probe asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Question {
    Live,
    Ready,
    Startup,
}

/// When a write began, and its result once it has ended.
type Write = (Instant, watch::Receiver<Option<StorageCheck>>);

/// What probes remember.
#[derive(Debug, Default)]
pub struct Probes {
    started: Arc<AtomicBool>,
    write: Mutex<Option<Write>>,
}

impl Probes {
    /// Returns a function to call when the node has started all its parts. `folder` is the state folder.
    pub fn starter(&self, folder: &Path) -> impl FnOnce() + use<> {
        // The first probe may come when the disk has no room for a new file.
        drop(begin_write(folder.join(FILE)));
        let started = Arc::clone(&self.started);
        move || started.store(true, Ordering::Relaxed)
    }

    /// At most one write is under way, so a disk that hangs blocks one thread.
    async fn storage(&self, folder: &Path) -> StorageCheck {
        let (began, mut result) = {
            let mut write = ignore_poison(self.write.lock());
            write.take_if(|(began, result)| result.borrow().is_some() && began.elapsed() >= WRITE_PAUSE);
            write.get_or_insert_with(|| begin_write(folder.join(FILE))).clone()
        };
        let ended = tokio::time::timeout_at(began + WRITE_MAX, result.wait_for(Option::is_some)).await;
        let ended = ended.ok().and_then(Result::ok).and_then(|check| *check);
        ended.unwrap_or_else(|| storage_check(false, began))
    }
}

fn begin_write(path: PathBuf) -> Write {
    let (began, (sender, result)) = (Instant::now(), watch::channel(None));
    tokio::task::spawn_blocking(move || {
        let written = write_through(&path).inspect_err(|error| {
            tracing::warn!("this node is not ready: cannot write {}: {error}", path.display());
        });
        sender.send_replace(Some(storage_check(written.is_ok(), began)));
    });
    (began, result)
}

/// Overwrites the same block, which needs no free space. A node with a full disk must stay ready, because
/// users remove VMs through it.
fn write_through(path: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(b"Health probes write this file.\n", 0)?;
    file.sync_data()
}

fn storage_check(is_up: bool, began: Instant) -> StorageCheck {
    let latency_ms = u64::try_from(began.elapsed().as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
    StorageCheck { status: is_up.into(), latency_ms }
}

impl Api {
    /// Whether a majority of the voters replies. A node that is cut off still remembers its leader, and that
    /// the others were up.
    pub(crate) fn reaches_majority(&self) -> bool {
        let consensus = &self.consensus;
        let is_alone = !consensus.replica().state().has_leases();
        is_alone || consensus.pulse().holder().is_connected(consensus.clock().boottime_ms())
    }

    pub(crate) async fn checks(&self) -> Checks {
        let storage = self.controls.probes.storage(&self.folder).await;
        let consensus = &self.consensus;
        let peers = {
            let state = consensus.replica().state();
            let others = state.nodes().filter(|node| node.id != consensus.node());
            others.filter(|node| node.offer.status == NodeStatus::Up).count()
        };
        let connected = self.reaches_majority();
        let has_leader = connected && consensus.leader_id().is_some();
        Checks {
            storage,
            p2p: PeersCheck { status: connected.into(), peers: if connected { peers } else { 0 } },
            consensus: ConsensusCheck { status: has_leader.into(), leader: has_leader && consensus.leads() },
        }
    }

    pub(crate) fn probe(&self, question: Question, checks: Option<&Checks>) -> ProbeStatus {
        let is_cordoned =
            || self.consensus.replica().state().node(self.consensus.node()).is_some_and(|node| node.cordoned);
        let are_up = checks.is_some_and(|checks| {
            [checks.storage.status, checks.p2p.status, checks.consensus.status] == [UpOrDown::Up; 3]
        });
        match question {
            Question::Live => ProbeStatus::Alive,
            _ if !self.controls.probes.started.load(Ordering::Relaxed) => ProbeStatus::Starting,
            Question::Startup => ProbeStatus::Started,
            Question::Ready if is_cordoned() => ProbeStatus::Maintenance,
            Question::Ready if are_up && !self.stop.is_cancelled() => ProbeStatus::Ready,
            Question::Ready => ProbeStatus::NotReady,
        }
    }
}
