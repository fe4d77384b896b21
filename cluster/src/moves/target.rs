//! The target's end of the connections of a move. It keeps nothing between them, and never ends a move: it
//! only tells the source what has failed.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::moves::MoveRequest;
use blixard_api::moves::MovePhase;

use super::link::{Link, Opening, Purpose, receive, relay, send};
use super::outcome::Reception;
use super::{Failure, LOG_BYTES_MAX, MoveAgent, archive, as_long_as, nbd, record_of};
use crate::disk::{Disk, digest, joined};
use crate::errors::chain;
use crate::host::Agent;
use crate::host::local::Local;
use crate::raft::Consensus;
use crate::raft::peer::server::MoveConnection;
use crate::state::NodeId;
use crate::state::moves::MoveRecord;

/// Longest wait until this node has the source's revision.
const KNOW_MAX: Duration = Duration::from_secs(10);
/// How long connections stay open after the handover, for the last requests and the outcome.
pub(super) const AFTER_HANDOVER_MAX: Duration = Duration::from_secs(30);

/// Serves the sources of moves.
#[derive(Clone)]
pub struct Receiver {
    pub consensus: Consensus,
    pub agent: Arc<dyn Agent>,
    pub local: Arc<Local>,
    pub standbys: crate::standbys::Context,
}

impl Receiver {
    /// Serves one connection, for as long as its move needs it.
    pub async fn serve(self, MoveConnection { node, opening, stream: mut link }: MoveConnection) {
        let Opening { id, purpose, .. } = match self.admit(node, &opening).await {
            Ok(opening) => opening,
            Err(failure) => {
                tracing::info!(node = node.0, "a connection for a move is refused: {}", failure.reason);
                send(&mut link, &Err::<(), _>(failure)).await.ok();
                return;
            }
        };
        let node = self.consensus.name_of(self.consensus.node());
        let agent = MoveAgent { agent: Arc::clone(&self.agent), id, node };
        let ended = async {
            as_long_as(&self.consensus, id, |record| record.phase == MovePhase::Copying).await;
            let has_moved = record_of(&self.consensus, id).is_some_and(|it| it.phase != MovePhase::Failed);
            if has_moved && matches!(purpose, Purpose::Requests | Purpose::Outcome) {
                tokio::time::sleep(AFTER_HANDOVER_MAX).await;
            }
        };
        tokio::select! {
            biased;
            () = ended => {}
            served = self.carry(&agent, purpose, link) => if let Err(error) = served {
                tracing::debug!(%id, ?purpose, "a connection for a move has ended: {error}");
            },
        }
    }

    async fn admit(&self, from: NodeId, opening: &[u8]) -> Result<Opening, Failure> {
        let (here, mut revisions) = (self.consensus.node(), self.consensus.replica().revisions());
        let refusal = |text: &str| Failure::other(format!("node {} {text}", self.consensus.name_of(here)));
        let opening: Opening = serde_json::from_slice(opening)
            .map_err(|_| refusal("does not understand the source; upgrade it"))?;
        let known =
            tokio::time::timeout(KNOW_MAX, revisions.wait_for(|known| *known >= opening.revision)).await;
        known
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| refusal("does not get the cluster's newest changes"))?;
        let record = record_of(&self.consensus, opening.id);
        let expects = record.is_some_and(|it| is_expected(&it, from, here, opening.purpose));
        if expects { Ok(opening) } else { Err(refusal("does not expect this move")) }
    }

    async fn carry(&self, agent: &MoveAgent, purpose: Purpose, mut link: Link) -> io::Result<()> {
        match purpose {
            Purpose::Requests => {
                confirm(&mut link, Ok(())).await?;
                loop {
                    let request = receive(&mut link).await?;
                    let done = pass_on(agent, request).await;
                    send(&mut link, &done).await?;
                }
            }
            Purpose::Outcome => {
                let report = self.agent.observe(0, 0, 0).await;
                let report = report.map_err(|error| agent.cannot("receive", chain(&error)));
                let report = confirm(&mut link, report).await?;
                let instance = report.agent_instance;
                self.local.see(report);
                let outcome = self.outcome(agent, instance).await;
                send(&mut link, &outcome).await
            }
            Purpose::Copies { standby, token, cut } => {
                confirm(&mut link, Ok(())).await?;
                let from = record_of(&self.consensus, agent.id).ok_or(io::ErrorKind::NotFound)?.from;
                let Some(_reserved) = self.standbys.reserve(standby, from, (token, cut)).await else {
                    return send(&mut link, &Ok::<_, Failure>(false)).await;
                };
                let give = async || {
                    let given = self.standbys.give(standby, agent.id).await;
                    given.map_err(|error| agent.cannot("use its standby copy", error))
                };
                send(&mut link, &give().await.map(|_| true)).await?;
                receive::<()>(&mut link).await?;
                send(&mut link, &give().await).await
            }
            Purpose::Memory => {
                let socket = agent.socket("start a VMM for the VM", MoveRequest::Receive).await;
                let (mut answers, mut to_vmm) = confirm(&mut link, socket).await?.into_split();
                let (mut memory, mut to_source) = tokio::io::split(link);
                let forth = async {
                    relay(&mut memory, &mut to_vmm, drop).await.ok();
                    drop(to_vmm);
                    // A VMM that refuses stops reading. A reset of the connection would discard its reason.
                    tokio::io::copy(&mut memory, &mut tokio::io::sink()).await
                };
                let back = async {
                    relay(&mut answers, &mut to_source, drop).await.ok();
                    tokio::io::AsyncWriteExt::shutdown(&mut to_source).await
                };
                tokio::join!(forth, back).1
            }
            Purpose::Part { part, is_log } => {
                let disk = open(agent, part, is_log).await;
                let disk = confirm(&mut link, disk).await?;
                nbd::serve(link, disk, is_log.then_some(LOG_BYTES_MAX)).await
            }
            Purpose::Archive { part } => {
                let socket = agent.socket(archive::STORE, MoveRequest::Write { part }).await;
                let socket = confirm(&mut link, socket).await?;
                archive::receive(agent, part, link, socket).await
            }
            Purpose::Digest { part, size } => {
                let disk = open(agent, part, false).await;
                let disk = Arc::new(confirm(&mut link, disk).await?);
                let digest = digest(&disk, size).await.map_err(|error| agent.cannot("read its copy", error));
                drop(disk);
                send(&mut link, &digest).await
            }
        }
    }

    /// Waits until this host has taken the group over, or has lost the data that it received.
    async fn outcome(&self, agent: &MoveAgent, instance: u64) -> Result<(), Failure> {
        let (mut hosts, mut revisions) = (self.local.changes(), self.consensus.replica().revisions());
        let mut reception = Reception::new(instance);
        loop {
            revisions.mark_unchanged();
            let host = hosts.borrow_and_update().clone();
            let record = record_of(&self.consensus, agent.id);
            if let Some(outcome) = record.and_then(|record| reception.outcome(&record, &host)) {
                return outcome.map_err(|cause| agent.cannot("take over", cause));
            }
            let changed = tokio::select! {
                changed = hosts.changed() => changed,
                changed = revisions.changed() => changed,
            };
            changed.map_err(|_| agent.cannot("take over", "the node is shutting down"))?;
        }
    }
}

fn is_expected(record: &MoveRecord, from: NodeId, here: NodeId, purpose: Purpose) -> bool {
    let is_in_time = match record.phase {
        MovePhase::Copying => true,
        // The source may have to repeat the copy of the connections.
        MovePhase::HandedOver | MovePhase::Cleaning => matches!(purpose, Purpose::Requests),
        _ => false,
    };
    is_in_time && (record.from, record.to) == (from, here)
}

/// Tells the source whether its connection can be served.
async fn confirm<T>(link: &mut Link, ready: Result<T, Failure>) -> io::Result<T> {
    send(link, &ready.as_ref().map(drop).map_err(Failure::clone)).await?;
    ready.map_err(|failure| io::Error::other(failure.reason))
}

async fn pass_on(agent: &MoveAgent, request: MoveRequest) -> Result<(), Failure> {
    match request {
        MoveRequest::Prepare(_) => agent.wait("prepare the move", request).await.map(drop),
        MoveRequest::Adopt(_) => agent.ask("take over the VM's connections", request).await.map(drop),
        MoveRequest::Complete => agent.wait("complete its copy", request).await.map(drop),
        _ => Err(agent.cannot("serve the source", "this request is not allowed")),
    }
}

async fn open(agent: &MoveAgent, part: u32, is_log: bool) -> Result<Disk, Failure> {
    let what = "open its copy";
    let file = File::from(agent.open(what, MoveRequest::Write { part }).await?);
    let reader = if is_log { None } else { Some(agent.open(what, MoveRequest::Write { part }).await?) };
    let disk = tokio::task::spawn_blocking(move || match reader {
        Some(reader) => Disk::with_direct_reads(file, reader.into()),
        None => Disk::new(file),
    });
    joined(disk).await.map_err(|error| agent.cannot(what, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::testing::copying;
    use crate::state::moves::MoveCommand;

    #[test]
    fn only_the_source_may_connect_and_after_the_handover_only_for_requests() {
        let (mut cluster, id) = copying();
        let record = Arc::clone(cluster.state.move_record(id).unwrap());
        let pairs = [(1, 2), (3, 2), (1, 3), (2, 1)];
        let expected = |record, purpose| {
            pairs.map(|(from, here)| is_expected(record, NodeId(from), NodeId(here), purpose))
        };
        assert_eq!(expected(&record, Purpose::Memory), [true, false, false, false]);
        cluster.run(MoveCommand::HandOver { id }.into()).unwrap();
        let record = cluster.state.move_record(id).unwrap();
        assert_eq!(expected(record, Purpose::Requests), [true, false, false, false]);
        assert_eq!(expected(record, Purpose::Part { part: 0, is_log: false }), [false; 4]);
    }
}
