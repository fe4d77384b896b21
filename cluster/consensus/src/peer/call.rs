//! Questions to another member. Each has a number, many are in flight on one connection, and answers
//! come in any order.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::frame::{self, Kind};
use super::{Dialer, Stream};
use crate::auth::access::Basis;
use crate::auth::tls::CONNECT_MAX;
use crate::liveness::EntryId;
use crate::state::{NodeId, Outcome, Proposal};
use crate::telemetry::meters::{PEER_CALL_TIME, PEER_FAILURES};
use crate::types::Types;

/// Most questions in flight to one member.
pub const CALLS_MAX: usize = 1024;

/// A question of one member to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    /// Requests a vote.
    Vote(openraft::raft::VoteRequest<Types>),
    /// Asks whether the member would give its vote.
    PreVote(openraft::raft::VoteRequest<Types>),
    /// Asks the member to stand for election at once.
    TransferLeader(openraft::raft::TransferLeaderRequest<Types>),
    /// Asks the leader to propose a command.
    Propose(Box<Proposal>),
    /// The same for a caller with limited rights, if the leader's state agrees with the basis.
    ProposeOn(Box<Proposal>, Basis),
    /// Asks the leader how far the log must be applied for a linearizable read.
    ReadIndex,
    /// Asks the leader to let this voter lead. The answer is `None` once another member leads, which may be a
    /// third one, or the reason why that failed.
    GiveUp(NodeId),
    /// A heartbeat of the asking node to a voter, which answers with [`Beaten`].
    Beat {
        /// Whether a majority of the voters replies to the asking node.
        connected: bool,
    },
    /// Asks whether a majority of the voters replies to the asked node.
    Connected,
    /// Asks whether the asked node can reach the given one, and the given one reports that a majority of the
    /// voters replies to it.
    Reach(NodeId),
    /// Asks a voter for how long it has not answered the heartbeats of a node. It answers with
    /// [`Unanswered`].
    Unanswered {
        /// Which node.
        node: NodeId,
        /// Revision of the suspicion that the voter must have applied.
        suspicion: u64,
    },
    /// Asks for what `blixard-link` must know, with the revision that it is from.
    Links,
    /// Asks which format the member's program and state have.
    Format,
    /// Another question, which belongs to a trace.
    Traced {
        /// The context of the trace.
        traceparent: String,
        /// The question.
        question: Box<Self>,
    },
}

impl Question {
    /// Its name in metrics and traces.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Vote(_) => "vote",
            Self::PreVote(_) => "pre_vote",
            Self::TransferLeader(_) => "transfer_leader",
            Self::Propose(_) | Self::ProposeOn(..) => "propose",
            Self::ReadIndex => "read_index",
            Self::GiveUp(_) => "give_up",
            Self::Beat { .. } => "beat",
            Self::Connected => "connected",
            Self::Reach(_) => "reach",
            Self::Unanswered { .. } => "unanswered",
            Self::Links => "links",
            Self::Format => "format",
            Self::Traced { question, .. } => question.name(),
        }
    }
}

/// The answer to [`Question::Beat`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Beaten {
    /// Whether the voter answers the heartbeat, because the node is up in its applied state.
    pub answered: bool,
    /// How far the voter had applied the log.
    pub revision: u64,
    /// The newest membership entry that the voter had: it defines who votes.
    pub electorate: EntryId,
}

/// The answer to [`Question::Unanswered`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Unanswered {
    /// For how long, in milliseconds. Absent when the voter has not applied this suspicion, or no
    /// longer has it.
    pub for_ms: Option<u64>,
    /// The newest membership entry that the voter had: it defines who votes.
    pub electorate: EntryId,
}

/// The answer to [`Question::Propose`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proposed {
    /// The command was applied, as the entry with this index.
    Applied {
        /// Index of the entry.
        revision: u64,
        /// The result of the command.
        outcome: Outcome,
    },
    /// The member does not lead. Nothing was done.
    NotLeader {
        /// The leader, as far as the member knows.
        leader: Option<NodeId>,
    },
    /// The cluster does not support the command yet. Nothing was done.
    Level {
        /// The feature level that it needs.
        needs: u32,
        /// The feature level of the cluster.
        has: u32,
    },
    /// Another leader was elected before the command was agreed on. It may have been applied, or
    /// may still be.
    Discarded,
    /// The caller's token is revoked or has expired. Nothing was done.
    Revoked,
    /// The member has newer policies than those of the basis. Nothing was done.
    Outdated {
        /// The revision that the member has applied.
        revision: u64,
    },
    /// The member does not know whether the command was applied.
    Stopped(String),
}

/// The answer to [`Question::ReadIndex`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadIndex {
    /// Index that must be applied before the read.
    Applied(u64),
    /// The member does not lead, or no longer does.
    NotLeader {
        /// The leader, as far as the member knows.
        leader: Option<NodeId>,
    },
    /// The member cannot determine the index.
    Stopped(String),
}

/// A question that stays unanswered for this long ends its connection if nothing else arrives on it
/// either. After a network outage the system sends again only after pauses that grew during the outage, so
/// a new connection works sooner. Questions with a shorter timeout do not end the connection: the other
/// end may be busy.
const SILENCE_MAX: Duration = Duration::from_secs(1);

type Answers = Arc<Mutex<BTreeMap<u64, oneshot::Sender<Vec<u8>>>>>;

/// A connection for questions. It lives as long as the task that reads from it.
#[derive(Clone)]
struct Line {
    frames: mpsc::Sender<Vec<u8>>,
    answers: Answers,
    /// When something last arrived.
    heard: Arc<Mutex<Instant>>,
}

/// A connection that is being made, exists, or could not be made. The attempt continues when no question
/// waits for it any more, because a question may time out before a handshake is complete.
type Dial = Shared<BoxFuture<'static, Result<Line, Arc<io::Error>>>>;

/// Sends questions to one member. Connects when there is something to ask.
pub struct Caller {
    dialer: Dialer,
    node: NodeId,
    known: Mutex<Option<String>>,
    dial: Mutex<Option<Dial>>,
    next: AtomicU64,
    /// Whether the log says that the member cannot be asked for its vote.
    is_missed: AtomicBool,
}

impl Caller {
    pub(super) fn new(dialer: Dialer, node: NodeId) -> Self {
        let (known, dial, is_missed) = Default::default();
        Self { dialer, node, known, dial, next: AtomicU64::new(1), is_missed }
    }

    /// Notes the member's address in the Raft membership for the next connection. A removed voter has no
    /// other address, and its vote is still needed.
    pub(super) fn note_address(&self, address: &str) {
        let mut known = ignore_poison(self.known.lock());
        if known.as_deref() != Some(address) {
            *known = Some(address.to_owned());
        }
    }

    /// Sends a question and waits at most this long for the answer.
    ///
    /// # Errors
    /// The member cannot be reached (`NotConnected`: nothing was sent), does not answer in time, or sends an
    /// answer of another form.
    pub async fn ask<T: DeserializeOwned>(&self, question: &Question, time: Duration) -> io::Result<T> {
        let content = serde_json::to_vec(question)?;
        let mut asked = None;
        let ask = async {
            let line = self.line().await?;
            asked = Some((line.clone(), Instant::now()));
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let (answer, answered) = oneshot::channel();
            {
                let mut answers = ignore_poison(line.answers.lock());
                if answers.len() >= CALLS_MAX {
                    answers.retain(|_, waiting| !waiting.is_closed());
                }
                if answers.len() >= CALLS_MAX {
                    return Err(io::Error::new(io::ErrorKind::WouldBlock, "too many questions in flight"));
                }
                answers.insert(number, answer);
            }
            let mut bytes = Vec::with_capacity(content.len().saturating_add(16));
            frame::put(&mut bytes, Kind::Call, number, |out| {
                out.extend_from_slice(&content);
                Ok(())
            })?;
            line.frames.send(bytes).await.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
            answered.await.map_err(|_| io::Error::from(io::ErrorKind::ConnectionReset))
        };
        let answer = tokio::time::timeout(time, ask).await;
        match (&answer, &asked) {
            (Ok(Ok(_)), Some((_, since))) => PEER_CALL_TIME.took(&[question.name()], since.elapsed()),
            _ => PEER_FAILURES.add(&[question.name()], 1),
        }
        if let (Err(_), Some((line, since))) = (&answer, asked) {
            self.leave_if_silent(&line, since);
        }
        let answer = answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        self.log_change(question, answer.as_ref().err());
        Ok(serde_json::from_slice(&answer?)?)
    }

    /// A member without a leader asks for votes several times a second, so only changes are logged.
    fn log_change(&self, question: &Question, error: Option<&io::Error>) {
        let (node, is_vote) = (self.node.0, matches!(question, Question::Vote(_) | Question::PreVote(_)));
        match error {
            Some(error) if is_vote && !self.is_missed.swap(true, Ordering::Relaxed) => {
                tracing::warn!(node, "no leader is heard, and a voter cannot be asked for its vote: {error}");
            }
            None if self.is_missed.swap(false, Ordering::Relaxed) => {
                tracing::info!(node, "a voter that could not be asked for its vote answers again");
            }
            _ => {}
        }
    }

    /// Drops a connection on which a question from `since` was not answered, if nothing else arrived.
    fn leave_if_silent(&self, line: &Line, since: Instant) {
        let heard = *ignore_poison(line.heard.lock());
        if since.elapsed() < SILENCE_MAX || heard > since {
            return;
        }
        let mut dial = ignore_poison(self.dial.lock());
        // Another question may have dropped it already, and there may be a new one.
        let same =
            |dial: &Dial| matches!(dial.peek(), Some(Ok(now)) if Arc::ptr_eq(&now.answers, &line.answers));
        if dial.as_ref().is_some_and(same) {
            tracing::debug!(node = self.node.0, "another node is silent: dropping the connection to it");
            *dial = None;
        }
    }

    async fn line(&self) -> io::Result<Line> {
        let dial = {
            let mut dial = ignore_poison(self.dial.lock());
            let usable = |dial: &&Dial| match dial.peek() {
                None => true,
                Some(Ok(line)) => !line.frames.is_closed(),
                Some(Err(_)) => false,
            };
            match dial.as_ref().filter(usable) {
                Some(dial) => dial.clone(),
                None => dial.insert(self.dial()).clone(),
            }
        };
        dial.await.map_err(|error| io::Error::new(io::ErrorKind::NotConnected, error))
    }

    fn dial(&self) -> Dial {
        let (dialer, node, known) =
            (self.dialer.clone(), self.node, ignore_poison(self.known.lock()).clone());
        let dial = async move {
            let stream =
                tokio::time::timeout(CONNECT_MAX, dialer.connect_with_priority(node, known.as_deref())).await;
            stream
                .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
                .map(|stream| Line::new(stream, node))
        };
        let dialled = tokio::spawn(dial).map(|ended| match ended {
            Ok(line) => line.map_err(Arc::new),
            // The task was cancelled, because the node is stopping.
            Err(error) => Err(Arc::new(io::Error::other(error))),
        });
        dialled.boxed().shared()
    }
}

impl Line {
    fn new(stream: Box<dyn Stream>, node: NodeId) -> Self {
        let (mut reader, writer) = tokio::io::split(stream);
        let (frames, queue) = mpsc::channel::<Vec<u8>>(CALLS_MAX);
        let answers = Answers::default();
        let heard = Arc::new(Mutex::new(Instant::now()));
        let (waiting, hears) = (Arc::clone(&answers), Arc::clone(&heard));
        let write = frame::write_queued(queue, writer);
        let read = async move {
            while let Some(frame) = frame::read(&mut reader).await? {
                *ignore_poison(hears.lock()) = Instant::now();
                let mut answers = ignore_poison(waiting.lock());
                if let Some(answer) = answers.remove(&frame.number) {
                    // The question may have timed out.
                    answer.send(frame.content).ok();
                }
            }
            Ok::<(), io::Error>(())
        };
        let ended = Arc::clone(&answers);
        tokio::spawn(async move {
            let result = tokio::select! { biased; result = write => result, result = read => result };
            if let Err(error) = result {
                tracing::debug!(node = node.0, "the connection to another node ended: {error}");
            }
            // This drops the senders, which ends all waiting questions with an error.
            ignore_poison(ended.lock()).clear();
        });
        Self { frames, answers, heard }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::clock::Clock;
    use crate::peer::{Connect, Connected};
    use crate::replica::Replica;
    use crate::state::State;

    /// Connects after a slow handshake to a member that answers this many questions per
    /// connection with `null`.
    struct Slow {
        handshake: Duration,
        answers: usize,
        /// Whether the member then closes the connection. Otherwise it stays silent.
        closes: bool,
        dialled: AtomicUsize,
    }

    impl Connect for Slow {
        fn connect(&self, _: NodeId, _: SocketAddr) -> BoxFuture<'_, io::Result<Connected>> {
            self.dialled.fetch_add(1, Ordering::Relaxed);
            async {
                tokio::time::sleep(self.handshake).await;
                let (ours, mut theirs) = tokio::io::duplex(1 << 10);
                let (answers, closes) = (self.answers, self.closes);
                tokio::spawn(async move {
                    for _ in 0..answers {
                        let Ok(Some(question)) = frame::read(&mut theirs).await else { return };
                        frame::write(&mut theirs, Kind::Call, question.number, b"null").await.unwrap();
                    }
                    if !closes {
                        std::future::pending::<()>().await;
                    }
                });
                Ok(Connected { stream: Box::new(ours), greeted: false, certificate: None })
            }
            .boxed()
        }
    }

    fn caller(handshake_ms: u64, answers: usize, closes: bool) -> (Caller, Arc<Slow>) {
        let handshake = Duration::from_millis(handshake_ms);
        let connector = Arc::new(Slow { handshake, answers, closes, dialled: AtomicUsize::new(0) });
        let replica = Arc::new(Replica::new(State::default(), Clock::default()));
        let dialer = Dialer { replica, connector: Some(Arc::clone(&connector) as Arc<dyn Connect>) };
        let caller = Caller::new(dialer, NodeId(2));
        caller.note_address("127.0.0.1:1");
        (caller, connector)
    }

    async fn ask(caller: &Caller, ms: u64) -> io::Result<()> {
        caller.ask(&Question::Connected, Duration::from_millis(ms)).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_handshake_that_outlasts_a_request_serves_later_requests() {
        let (caller, connector) = caller(120, usize::MAX, true);
        for _ in 0..2 {
            assert_eq!(ask(&caller, 50).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
        ask(&caller, 50).await.unwrap();
        ask(&caller, 50).await.unwrap();
        assert_eq!(connector.dialled.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_or_slow_connection_is_replaced() {
        let (short, connector) = caller(1, 1, true);
        ask(&short, 50).await.unwrap();
        // The other end has gone, which is noticed when the reader is polled next.
        tokio::time::sleep(Duration::from_millis(1)).await;
        ask(&short, 50).await.unwrap();
        assert_eq!(connector.dialled.load(Ordering::Relaxed), 2);

        let (never, connector) = caller(3_600_000, 1, true);
        assert_eq!(ask(&never, 5000).await.unwrap_err().kind(), io::ErrorKind::NotConnected);
        assert_eq!(ask(&never, 500).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(connector.dialled.load(Ordering::Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_replaced_after_a_long_timeout_but_not_after_a_short_one() {
        let (caller, connector) = caller(1, 2, false);
        ask(&caller, 50).await.unwrap();
        ask(&caller, 50).await.unwrap();
        // The other end stops reading, as in a network outage. The connection stays.
        ask(&caller, 50).await.unwrap_err();
        assert_eq!(connector.dialled.load(Ordering::Relaxed), 1);
        ask(&caller, 2000).await.unwrap_err();
        ask(&caller, 50).await.unwrap();
        assert_eq!(connector.dialled.load(Ordering::Relaxed), 2);
    }
}
