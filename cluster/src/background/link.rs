//! Gives this host's `blixard-link` its plan while the cluster has nodes behind NAT, and keeps its report.
//!
//! The log reaches a node behind NAT only through its link, so its own state cannot be the source of that
//! link's plan. It asks the other members in turn.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError};
use blixard_link_api::{Directory, Plan, Report, Request, Seed};
use tokio_util::sync::CancellationToken;

use super::wake;
use crate::auth::identity::Identity;
use crate::errors::chain;
use crate::host::local::Local;
use crate::link::directory;
use crate::raft::Consensus;
use crate::state::{NodeId, NodeStatus};

/// Time between two rounds while the link is needed.
const LOOK: Duration = Duration::from_secs(1);
/// How long changes are collected otherwise.
const GATHER: Duration = Duration::from_millis(200);
/// Longest wait for the link, which systemd may have to start first.
const CALL_MAX: Duration = Duration::from_secs(20);
/// This file in the state folder says that the link may run. Asking the link would start it.
const MARKER: &str = "link.used";

/// The task.
pub struct Planner {
    pub consensus: Consensus,
    pub local: Arc<Local>,
    pub identity: Identity,
    pub seed: Seed,
    /// The state folder.
    pub folder: PathBuf,
    /// The socket of the link.
    pub socket: PathBuf,
}

/// The newest directory that a member has sent.
#[derive(Default)]
struct Asked {
    revision: u64,
    directory: Option<Directory>,
    member: NodeId,
}

/// A connection to the link, and the plan that was sent on it.
type Session = Option<(Connection, Option<Plan>)>;

impl Planner {
    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut revisions = self.consensus.replica().revisions();
        let (marker, mut asked, mut session) = (self.folder.join(MARKER), Asked::default(), None);
        let mut is_used = marker.exists();
        let rounds = async {
            loop {
                revisions.mark_unchanged();
                if self.identity.is_behind_nat() || self.consensus.replica().state().has_nodes_behind_nat() {
                    is_used = is_used || std::fs::write(&marker, "").is_ok();
                    let report = self.follow(&mut asked, &mut session).await;
                    self.note(Some(report));
                    tokio::time::sleep(LOOK).await;
                    continue;
                }
                if std::mem::take(&mut is_used) {
                    // The link ends without a reply.
                    self.call(&mut None, Request::End).await.ok();
                    std::fs::remove_file(&marker).ok();
                    self.note(None);
                }
                if !wake(&mut revisions, std::future::pending(), &stop).await {
                    return;
                }
                tokio::time::sleep(GATHER).await;
            }
        };
        stop.run_until_cancelled(rounds).await;
    }

    fn note(&self, report: Option<Report>) {
        let known = self.local.note_link(report.clone()).unwrap_or_default().problems;
        for problem in report.unwrap_or_default().problems.iter().filter(|it| !known.contains(it)) {
            tracing::warn!("hosts behind NAT: {problem}");
        }
    }

    async fn follow(&self, asked: &mut Asked, session: &mut Session) -> Report {
        let failed = |problem| Report { problems: vec![problem], ..Report::default() };
        let directory = if self.identity.is_behind_nat() {
            self.ask(asked).await;
            asked.directory.clone()
        } else {
            Some(directory::of(&self.consensus.replica().state()))
        };
        let Some(directory) = directory else { return failed("no member has named the relays yet".into()) };
        let (node, listener) = (self.identity.node, self.identity.bind);
        let plan = Plan { node, seed: self.seed.clone(), listener, directory };
        let is_known = session.as_ref().is_some_and(|(_, sent)| sent.as_ref() == Some(&plan));
        let request = if is_known { Request::Report } else { Request::Follow(Box::new(plan)) };
        let report = self.call(session, request).await;
        report.unwrap_or_else(|error| failed(format!("blixard-link does not answer: {}", chain(&error))))
    }

    /// Asks the member after the one that was asked last.
    async fn ask(&self, asked: &mut Asked) {
        let members = self.contacts(asked.directory.as_ref());
        let next = members.range(asked.member.saturating_add(1)..).next().or(members.first_key_value());
        let Some((&member, &address)) = next else { return };
        asked.member = member;
        match self.consensus.ask_for_links(member, address).await {
            Ok((revision, directory)) if revision >= asked.revision => {
                (asked.revision, asked.directory) = (revision, Some(directory));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(member, "cannot ask for the relays: {error}"),
        }
    }

    /// The relays of the newest directory. Those may all have been replaced, so the members in this node's
    /// state count too, unless they are down. Before it has a state, it knows those of its admission.
    fn contacts(&self, directory: Option<&Directory>) -> BTreeMap<NodeId, SocketAddr> {
        let state = self.consensus.replica().state();
        let mut members = BTreeMap::new();
        if state.node(self.identity.node).is_none() {
            members.clone_from(&self.identity.contacts);
        } else {
            let up = state.nodes().filter(|node| node.offer.status != NodeStatus::Down);
            members.extend(up.filter_map(|node| Some((node.id, node.address?))));
        }
        let relays = directory.iter().flat_map(|it| &it.members).filter(|(_, member)| member.relays);
        members.extend(relays.filter_map(|(node, member)| Some((*node, member.address?))));
        members
    }

    /// After a failure there is no session, so the next round sends the plan again.
    async fn call(&self, session: &mut Session, request: Request) -> Result<Report, IpcError> {
        let (old, socket) = (session.take(), self.socket.clone());
        let exchange = tokio::task::spawn_blocking(move || {
            let (connection, sent) = match old {
                Some(old) => old,
                None => (Connection::connect(&socket)?, None),
            };
            let (report, _) = connection.call(&request, &[], Instant::now() + CALL_MAX)?;
            let sent = if let Request::Follow(plan) = request { Some(*plan) } else { sent };
            Ok((report, (connection, sent)))
        });
        let (report, new) = exchange.await.unwrap_or(Err(IpcError::Closed))?;
        *session = Some(new);
        Ok(report)
    }
}
