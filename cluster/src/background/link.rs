//! Gives this host's `blixard-link` its plan while the cluster has nodes behind NAT, and keeps its report.
//!
//! The log reaches a node behind NAT only through its link, so its own state may be too old for that
//! link's plan. It also asks the other members, in turn.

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
use crate::raft::peer::links;

/// Time between two rounds while the link is needed.
const LOOK: Duration = Duration::from_secs(1);
/// How long changes are collected otherwise.
const GATHER: Duration = Duration::from_millis(200);
/// Time between two questions to members, while this node's state is as new as their last answer.
const ASK_PAUSE: Duration = Duration::from_secs(5);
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
    /// The addresses of the join token in the settings.
    pub addresses: Vec<SocketAddr>,
    /// The state folder.
    pub folder: PathBuf,
    /// The socket of the link.
    pub socket: PathBuf,
}

/// What a node behind NAT has heard from the members.
#[derive(Default)]
struct Asked {
    /// The last answer: a revision and its directory.
    answer: Option<(u64, Directory)>,
    at: Option<Instant>,
    turn: usize,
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
                    self.call(&mut session, Request::End).await.ok();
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
        let directory = self.newest_directory(asked).await;
        let Some(directory) = directory else { return failed("no member has named the relays yet".into()) };
        let (node, listener) = (self.identity.node.0, self.identity.bind);
        let plan = Plan { node, seed: self.seed.clone(), listener, directory };
        let is_known = session.as_ref().is_some_and(|(_, sent)| sent.as_ref() == Some(&plan));
        let request = if is_known { Request::Report } else { Request::Follow(Box::new(plan)) };
        let report = self.call(session, request).await;
        report.unwrap_or_else(|error| failed(format!("blixard-link does not answer: {}", chain(&error))))
    }

    /// The directory of this node's state, or that of a member whose state is newer.
    async fn newest_directory(&self, asked: &mut Asked) -> Option<Directory> {
        let replica = self.consensus.replica();
        let is_behind = |answer: &Option<(u64, Directory)>| {
            answer.as_ref().is_none_or(|(revision, _)| replica.state().revision() < *revision)
        };
        let is_due = is_behind(&asked.answer) || asked.at.is_none_or(|at| at.elapsed() >= ASK_PAUSE);
        if self.identity.is_behind_nat() && is_due {
            let contacts =
                directory::to_ask(&replica.state(), &self.identity, &self.addresses, asked.answer.as_ref());
            asked.turn = asked.turn.wrapping_add(1);
            if let Some((member, address)) = contacts.get(asked.turn % contacts.len().max(1)).copied() {
                match self.consensus.ask_for_links(member, address).await {
                    Ok(answer) => (asked.answer, asked.at) = (Some(answer), Some(Instant::now())),
                    Err(error) => {
                        tracing::debug!(member = member.0, %address, "cannot ask for the relays: {error}")
                    }
                }
            }
        }
        let state = replica.state();
        let newer = asked.answer.as_ref().filter(|(revision, _)| state.revision() < *revision);
        let own = || state.node(self.identity.node).map(|_| links::directory(&state));
        newer.map(|(_, directory)| directory.clone()).or_else(own)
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
