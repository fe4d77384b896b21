//! Serves the connections of other members. Their certificate identifies them before the first frame is read.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use openraft::Snapshot;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::call::{CALLS_MAX, Proposed, Question, ReadIndex};
use super::frame::{self, Frame, Kind};
use super::snapshot::{self, Begin, Installed};
use super::{Stream, links, priority};
use crate::auth::tls::Inbound;
use crate::auth::vouch::PeerCertificate;
use crate::codec::{self, Reader};
use crate::membership::HAND_OVER_TO_MAX;
use crate::propose::Objection;
use crate::rebuild::RebuildReply;
use crate::state::{NodeId, Proposal};
use crate::upgrade::{Format, levels};
use crate::{Consensus, ProposeError, observed};

/// Longest wait for the first frame.
const FIRST_MAX: Duration = Duration::from_secs(10);
/// Longest wait for the leader's answer about a member that this replica does not know.
const LEADER_MAX: Duration = Duration::from_secs(1);
/// How long a node is served that only other members vouch for.
const VOUCHED_MAX: Duration = Duration::from_secs(10);
/// Append requests that are read ahead.
const REQUESTS_AHEAD: usize = 64;

/// A connection that a member has opened for a move or a standby.
pub struct MoveConnection {
    /// The member.
    pub node: NodeId,
    /// The content of its first frame.
    pub opening: Vec<u8>,
    /// The connection.
    pub stream: Box<dyn Stream>,
}

/// Serves the connections on which members ask for content, which is not a part of the state.
pub trait ServeContent: Send + Sync {
    /// Answers `request`, the content of the connection's first frame.
    fn serve<'a>(&'a self, stream: &'a mut dyn Stream, request: &'a [u8]) -> BoxFuture<'a, io::Result<()>>;
}

/// Serves other members. Clones are the same server.
#[derive(Clone)]
pub struct PeerServer {
    consensus: Consensus,
    cluster: String,
    /// Folder for snapshots that are being received.
    folder: PathBuf,
    content: Arc<dyn ServeContent>,
    /// Accepts the connections with requests of users.
    requests: mpsc::Sender<Box<dyn Stream>>,
    /// Accepts the connections for moves.
    moves: Option<mpsc::Sender<MoveConnection>>,
    /// Accepts the connections for standbys.
    standbys: Option<mpsc::Sender<MoveConnection>>,
    stop: CancellationToken,
}

impl PeerServer {
    /// A server for this member of this cluster. `requests` accepts the connections with requests of users.
    pub fn new(
        consensus: Consensus,
        cluster: String,
        folder: PathBuf,
        content: impl ServeContent + 'static,
        requests: mpsc::Sender<Box<dyn Stream>>,
        stop: CancellationToken,
    ) -> Self {
        let content = Arc::new(content);
        Self { consensus, cluster, folder, content, requests, moves: None, standbys: None, stop }
    }

    /// Passes the connections for moves to `moves`, instead of closing them.
    pub fn with_moves(self, moves: mpsc::Sender<MoveConnection>) -> Self {
        Self { moves: Some(moves), ..self }
    }

    /// Passes the connections for standbys to `standbys`, instead of closing them.
    pub fn with_standbys(self, standbys: mpsc::Sender<MoveConnection>) -> Self {
        Self { standbys: Some(standbys), ..self }
    }

    /// Identifies the member at the other end and serves its connection until it ends. Errors are logged
    /// with the address.
    pub async fn serve(self, stream: Inbound, from: SocketAddr) {
        match self.identify(&stream).await {
            Ok((node, true)) => self.serve_member(stream, node, from).await,
            Ok((node, false)) => {
                // Only for a while: the node connects again, and by then the state shows whether
                // it is a member.
                tokio::time::timeout(VOUCHED_MAX, self.serve_member(stream, node, from)).await.ok();
            }
            Err(reason) => tracing::warn!(%from, "a connection of another node is refused: {reason}"),
        }
    }

    /// Serves a connection of this member until it ends.
    pub async fn serve_member(self, stream: impl Stream, node: NodeId, from: SocketAddr) {
        let stop = self.stop.clone();
        match stop.run_until_cancelled(self.answer(stream, node)).await {
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%from, node = node.0, "a connection of another node is closed: {error}");
            }
            Some(Err(error)) => {
                tracing::debug!(%from, node = node.0, "a connection of another node ended: {error}")
            }
            Some(Ok(())) | None => {}
        }
    }

    /// Returns the member at the other end, and whether the state contains its key.
    async fn identify(&self, stream: &Inbound) -> Result<(NodeId, bool), String> {
        let (_, session) = stream.get_ref();
        let certificate = session.peer_certificates().and_then(|chain| chain.first());
        let certificate = certificate.ok_or("it shows no certificate")?;
        let certificate =
            PeerCertificate::read(certificate, &self.cluster).map_err(|error| error.to_string())?;
        let node = certificate.node;
        if node == self.consensus.node() {
            return Err("it shows a certificate of this node".into());
        }
        self.check_member(node).map_err(|error| error.to_string())?;
        if self.knows(&certificate, false) {
            return Ok((node, true));
        }
        // This replica may be behind: the leader knows what was agreed.
        let newest = match self.consensus.leader_id() {
            Some(_) => tokio::time::timeout(LEADER_MAX, self.consensus.linearize()).await,
            None => Ok(Err(ProposeError::NotLeader { leader: None, name: None })),
        };
        self.check_member(node).map_err(|error| error.to_string())?;
        if self.knows(&certificate, false) {
            return Ok((node, true));
        }
        // Without a leader, this node and the other one may be needed to elect one.
        if !matches!(newest, Ok(Ok(()))) && self.knows(&certificate, true) {
            return Ok((node, false));
        }
        Err(format!("node {node} has not announced the key that it shows"))
    }

    /// See [`PeerCertificate::is_known`]. Any key is accepted while the state has none.
    fn knows(&self, certificate: &PeerCertificate, joined: bool) -> bool {
        let state = self.consensus.replica().state();
        !levels::knows_keys(&state) || certificate.is_known(&state, &self.cluster, joined)
    }

    /// Refuses a node that was removed. Called for each message, because a connection may be older than the
    /// removal. A removed node that still votes is needed until others vote in its place.
    fn check_member(&self, node: NodeId) -> io::Result<()> {
        let state = self.consensus.replica().state();
        // A number that was assigned and is no longer known belonged to a removed node. A higher number may
        // belong to a node that this replica has not heard of yet.
        let given = state.cluster().is_some_and(|cluster| node < cluster.next_node);
        if given && state.node(node).is_none() && !self.consensus.votes(node) {
            let reason = format!("node {node} was removed from the cluster");
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(())
    }

    /// Refuses a node of another incarnation of the cluster. If that is a later one, the data of this node is
    /// obsolete. A node without a state does not belong to one yet.
    fn check_incarnation(&self, theirs: u64) -> io::Result<()> {
        let ours = self.consensus.replica().state().incarnation();
        if ours == 0 || theirs == 0 || ours == theirs {
            return Ok(());
        }
        let what = if theirs > ours {
            self.consensus.found_later_incarnation(theirs);
            "a later"
        } else {
            "an earlier"
        };
        let reason = format!("it belongs to {what} incarnation of the cluster");
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    async fn answer(&self, mut stream: impl Stream, node: NodeId) -> io::Result<()> {
        let first = async {
            let first = frame::read(&mut stream).await?;
            let Some(Frame { kind: Kind::Greeting, number, .. }) = first else { return Ok(first) };
            self.check_incarnation(number)?;
            frame::read(&mut stream).await
        };
        let first = tokio::time::timeout(FIRST_MAX, first).await;
        let first = first.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let Some(first) = first else { return Ok(()) };
        if matches!(first.kind, Kind::Append | Kind::Call) {
            priority::raise(&stream);
        }
        match first.kind {
            Kind::Append => self.append(stream, first, node).await,
            Kind::Call => self.calls(stream, first, node).await,
            Kind::SnapshotBegin => self.snapshot(stream, &first, node).await,
            Kind::ContentBegin => {
                self.content.serve(&mut stream, &first.content).await?;
                stream.shutdown().await
            }
            Kind::Requests => self.requests(stream, node).await,
            // The removal of a member ends its moves and standbys, which closes their connections.
            kind @ (Kind::Move | Kind::Standby) => {
                let connection = MoveConnection { node, opening: first.content, stream: Box::new(stream) };
                let taker = if kind == Kind::Move { &self.moves } else { &self.standbys };
                let taker = taker.as_ref().ok_or(io::ErrorKind::Unsupported)?;
                taker.send(connection).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
            }
            Kind::Rebuild => {
                let (answer, snapshot) = match self.consensus.forget(node).await {
                    Ok(snapshot) => (RebuildReply::Done, Some(snapshot)),
                    Err(reply) => (reply, None),
                };
                frame::write(&mut stream, Kind::Rebuild, 0, &serde_json::to_vec(&answer)?).await?;
                if let Some((begin, data)) = snapshot {
                    snapshot::put(&mut stream, &begin, data).await?;
                }
                stream.shutdown().await
            }
            other => Err(io::Error::new(io::ErrorKind::InvalidData, format!("it begins with {other:?}"))),
        }
    }

    /// Passes on a connection with requests of users. It breaks when the member is removed, even if a stream
    /// on it continues.
    async fn requests(&self, stream: impl Stream, node: NodeId) -> io::Result<()> {
        let (open, mut closed) = oneshot::channel();
        let removed = CancellationToken::new();
        let _breaks = removed.clone().drop_guard();
        let stream = OfMember { stream, removed: Box::pin(removed.cancelled_owned()), _open: open };
        let taken = self.requests.send(Box::new(stream)).await;
        taken.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "requests are no longer accepted"))?;
        let mut revisions = self.consensus.replica().revisions();
        loop {
            revisions.mark_unchanged();
            self.check_member(node)?;
            tokio::select! {
                biased;
                // Nothing is ever sent: this ends when the sender is dropped.
                _ = &mut closed => return Ok(()),
                changed = revisions.changed() => if changed.is_err() { return Ok(()) },
            }
        }
    }

    async fn append(&self, stream: impl Stream, first: Frame, node: NodeId) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let (requests, queue) = mpsc::channel(REQUESTS_AHEAD);
        let mut next = first.number;
        let mut read = async move {
            let mut frame = Some(first);
            while let Some(Frame { kind: Kind::Append, number, content }) = frame {
                self.check_member(node)?;
                if number != next {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "a request out of order"));
                }
                next = next.saturating_add(1);
                let request = Reader(&content).append()?;
                check_sender(node, request.vote.leader_id.node_id)?;
                self.consensus.before_append(&request).await;
                if requests.send(request).await.is_err() {
                    return Ok(());
                }
                frame = frame::read(&mut reader).await?;
            }
            match frame {
                None => Ok(()),
                Some(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "not an append request")),
            }
        }
        .boxed()
        .fuse();
        let requests = stream::unfold(queue, async |mut queue| queue.recv().await.map(|r| (r, queue)));
        let mut answers =
            Box::pin(self.consensus.raft().stream_append(requests)).ready_chunks(REQUESTS_AHEAD);
        let mut number = 0_u64;
        let mut bytes = Vec::new();
        let write = async {
            while let Some(ready) = answers.next().await {
                bytes.clear();
                let mut refused = false;
                for answer in ready {
                    let answer = answer.map_err(|fatal| io::Error::other(fatal.to_string()))?;
                    refused |= answer.is_err();
                    frame::put(&mut bytes, Kind::Append, number, |out| {
                        codec::put_appended(out, &answer.map_err(Into::into));
                        Ok(())
                    })?;
                    number = number.saturating_add(1);
                }
                writer.write_all(&bytes).await?;
                writer.flush().await?;
                if refused {
                    return Ok(());
                }
            }
            Ok::<(), io::Error>(())
        };
        let mut write = Box::pin(write);
        tokio::select! {
            biased;
            result = &mut write => result,
            result = &mut read => {
                result?;
                // No more requests: still send the answers to those that came.
                drop(read);
                write.await
            }
        }
    }

    async fn calls(&self, stream: impl Stream, first: Frame, node: NodeId) -> io::Result<()> {
        let (mut reader, writer) = tokio::io::split(stream);
        let (answers, queue) = mpsc::channel::<Vec<u8>>(CALLS_MAX);
        let room = Arc::new(Semaphore::new(CALLS_MAX));
        let write = frame::write_queued(queue, writer);
        let read = async {
            let mut frame = Some(first);
            while let Some(Frame { kind: Kind::Call, number, content }) = frame {
                self.check_member(node)?;
                let question = serde_json::from_slice(&content)?;
                let permit = Arc::clone(&room).acquire_owned().await.map_err(io::Error::other)?;
                let (server, answers) = (self.clone(), answers.clone());
                tokio::spawn(async move {
                    let (span, question) = observed::answering(question);
                    let answer = server.question(question, node).await;
                    drop(span);
                    let mut bytes = Vec::new();
                    let put = answer.and_then(|answer| {
                        frame::put(&mut bytes, Kind::Call, number, |out| {
                            out.extend_from_slice(&answer);
                            Ok(())
                        })
                    });
                    match put {
                        // The other member may have gone.
                        Ok(()) => drop(answers.send(bytes).await),
                        Err(error) => tracing::warn!(node = node.0, "cannot answer a question: {error}"),
                    }
                    drop(permit);
                });
                frame = frame::read(&mut reader).await?;
            }
            match frame {
                None => Ok(()),
                Some(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "not a question")),
            }
        };
        tokio::select! { biased; result = write => result, result = read => result }
    }

    async fn question(&self, question: Question, node: NodeId) -> io::Result<Vec<u8>> {
        let raft = self.consensus.raft();
        let failed = |error: String| io::Error::other(error);
        if let Question::Propose(proposal) | Question::ProposeOn(proposal, _) = &question
            && let crate::state::Command::Mesh(command) = proposal.command.unconditional()
        {
            check_sender(node, command.sender().unwrap_or(node))?;
        }
        let answer = match question {
            Question::Vote(request) => {
                check_sender(node, request.vote.leader_id.node_id)?;
                serde_json::to_vec(&raft.vote(request).await.map_err(|e| failed(e.to_string()))?)
            }
            Question::PreVote(request) => {
                check_sender(node, request.vote.leader_id.node_id)?;
                serde_json::to_vec(&raft.pre_vote(request).await.map_err(|e| failed(e.to_string()))?)
            }
            Question::TransferLeader(request) => {
                let answer = raft.handle_transfer_leader(request).await;
                serde_json::to_vec(&answer.map_err(|e| failed(e.to_string()))?)
            }
            Question::Propose(proposal) => serde_json::to_vec(&self.propose(*proposal).await),
            Question::ProposeOn(proposal, basis) => match self.consensus.objection(&basis) {
                Some(Objection::Revoked) => serde_json::to_vec(&Proposed::Revoked),
                Some(Objection::Outdated { revision }) => {
                    serde_json::to_vec(&Proposed::Outdated { revision })
                }
                None => serde_json::to_vec(&self.propose(*proposal).await),
            },
            Question::ReadIndex => {
                let answer = match self.consensus.read_index_here().await {
                    Ok(index) => ReadIndex::Applied(index),
                    Err(ProposeError::NotLeader { leader, .. }) => ReadIndex::NotLeader { leader },
                    Err(error) => ReadIndex::Stopped(error.to_string()),
                };
                serde_json::to_vec(&answer)
            }
            Question::GiveUp(to) => {
                serde_json::to_vec(&self.consensus.hand_over_to(to, HAND_OVER_TO_MAX).await.err())
            }
            Question::Beat { connected } => serde_json::to_vec(&self.consensus.heartbeat_of(
                node,
                connected,
                self.consensus.clock().boottime_ms(),
            )),
            Question::Connected => serde_json::to_vec(
                &self.consensus.pulse().holder().is_connected(self.consensus.clock().boottime_ms()),
            ),
            Question::Reach(other) => serde_json::to_vec(&self.consensus.reaches(other).await),
            Question::Unanswered { node, suspicion } => serde_json::to_vec(&self.consensus.unanswered(
                node,
                suspicion,
                self.consensus.clock().boottime_ms(),
            )),
            Question::Links => {
                let state = self.consensus.replica().state();
                serde_json::to_vec(&(state.revision(), links::directory(&state)))
            }
            Question::Format => serde_json::to_vec(&Format::of(&self.consensus.replica().state())),
            Question::Traced { .. } => return Err(failed("a question has two traces".into())),
        };
        Ok(answer?)
    }

    async fn propose(&self, proposal: Proposal) -> Proposed {
        match self.consensus.propose_here(proposal).await {
            Ok((revision, outcome)) => Proposed::Applied { revision, outcome },
            Err(ProposeError::NotLeader { leader, .. }) => Proposed::NotLeader { leader },
            Err(ProposeError::Discarded) => Proposed::Discarded,
            Err(ProposeError::Level { needs, has }) => Proposed::Level { needs, has },
            Err(error) => Proposed::Stopped(error.to_string()),
        }
    }

    async fn snapshot(&self, mut stream: impl Stream, first: &Frame, node: NodeId) -> io::Result<()> {
        let begin: Begin = serde_json::from_slice(&first.content)?;
        check_sender(node, begin.vote.leader_id.node_id)?;
        let data = snapshot::receive(&mut stream, &self.folder).await?;
        self.consensus.before_snapshot(&begin.vote, &begin.meta).await;
        let snapshot = Snapshot { meta: begin.meta, snapshot: data };
        let answer = match self.consensus.raft().install_full_snapshot(begin.vote, snapshot).await {
            Ok(response) => Installed::Done(response),
            Err(error) => Installed::Failed(error.to_string()),
        };
        frame::write(&mut stream, Kind::SnapshotEnd, 0, &serde_json::to_vec(&answer)?).await?;
        stream.shutdown().await
    }
}

/// A connection of a member with requests of users, which breaks once the member is removed.
struct OfMember<S> {
    stream: S,
    removed: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Dropped with the connection.
    _open: oneshot::Sender<()>,
}

impl<S> OfMember<S> {
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.removed.as_mut().poll(context) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "its node was removed")),
        }
    }
}

impl<S: Stream> AsyncRead for OfMember<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl<S: Stream> AsyncWrite for OfMember<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Refuses a message that a member sends in the name of another one.
fn check_sender(node: NodeId, claimed: NodeId) -> io::Result<()> {
    if node == claimed {
        return Ok(());
    }
    let text = format!("node {node} sent a message in the name of node {claimed}");
    tracing::warn!("refused a message: {text}");
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}
