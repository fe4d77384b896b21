//! Content and the agent. The agent needs a copy that the node cannot change, so once it has one, the node
//! removes its own and reads the agent's. `background/keep.rs` does that for what both had before.

use std::fs::File;
use std::io;
use std::sync::Arc;

use blixard_agent_api::{AgentError, BlobRef, Digest, ProblemKind};

use super::Agent;
use super::local::Local;
use super::sync::HostSync;
use crate::errors::chain;
use crate::images::blobs::OtherStore;

/// The agent's store, as its newest report describes it.
pub struct AgentStore {
    /// The agent.
    pub agent: Arc<dyn Agent>,
    /// The newest report.
    pub local: Arc<Local>,
}

impl OtherStore for AgentStore {
    fn list(&self) -> Vec<BlobRef> {
        self.local.host().seen.map(|seen| seen.report.blobs.clone()).unwrap_or_default()
    }

    fn open(&self, digest: Digest) -> io::Result<File> {
        self.agent.open_blob(digest).map(File::from).map_err(|error| {
            let kind = match &error {
                AgentError::Refused(problem) if problem.kind == ProblemKind::NotFound => {
                    io::ErrorKind::NotFound
                }
                _ => io::ErrorKind::Other,
            };
            io::Error::new(kind, error)
        })
    }
}

impl HostSync {
    /// Sends content that the agent has asked for. Returns whether the agent has it now.
    pub(super) async fn send(self, blob: BlobRef) -> (BlobRef, bool) {
        let (agent, blobs) = (Arc::clone(&self.agent), self.blobs.clone());
        let digest = blob.digest;
        let is_fetched = !blobs.has_own(digest);
        if is_fetched && let Err(error) = self.transfers.fetch_content(blob, &blobs).await {
            tracing::warn!(%digest, "cannot find content here or on another node: {error}");
            return (blob, false);
        }
        // A record names this content, so it must be kept.
        blobs.note_named([digest]);
        let own = blobs.clone();
        let sent = tokio::task::spawn_blocking(move || {
            let file = own.open_own(digest).map_err(|e| (chain(&e), false))?;
            agent.put_blob(blob, &file).map_err(|error| (chain(&error), is_damaged(&error)))
        });
        let (reason, damaged) = match sent.await.unwrap_or_else(|error| Err((error.to_string(), false))) {
            Ok(()) => {
                tracing::info!(%digest, bytes = blob.size_bytes, "content sent to the agent");
                self.release(digest, is_fetched).await;
                return (blob, true);
            }
            Err(failed) => failed,
        };
        tracing::warn!(%digest, "cannot send content to the agent: {reason}");
        if damaged && let Err(error) = self.transfers.fetch_content(blob, &blobs).await {
            tracing::warn!(%digest, "this node's copy is damaged, and no other node could send it: {error}");
        }
        (blob, false)
    }

    /// Removes this node's own copy of content that the agent has just verified, if the agent's plan names
    /// it. Content that only other nodes keep stays until they have it (`Importer::sweep`), unless it comes
    /// from one of them.
    async fn release(&self, digest: Digest, is_fetched: bool) {
        // Otherwise this node would miss the content until the next report.
        let Ok(report) = self.agent.observe(0, 0, 0).await else { return };
        let gives_back = report.blobs.iter().any(|blob| blob.digest == digest);
        self.local.see(report);
        let is_spare = {
            let state = self.consensus.replica().state();
            let is_planned =
                || state.planned_on(self.consensus.node()).iter().any(|blob| blob.digest == digest);
            gives_back && (is_fetched || is_planned())
        };
        if !is_spare {
            return;
        }
        let blobs = self.blobs.clone();
        let removed = tokio::task::spawn_blocking(move || blobs.remove_own(digest));
        if let Ok(Err(error)) = removed.await {
            tracing::warn!("cannot remove content that the agent has: {}", chain(&error));
        }
    }
}

/// Whether the agent refused content because it is not what its digest says.
fn is_damaged(error: &AgentError) -> bool {
    matches!(error, AgentError::Refused(problem) if problem.kind == ProblemKind::Invalid)
}
