//! Append requests to one member over one connection: many are in flight, and answers come in order.
//!
//! openraft sends in sessions, one after the other. It may drop a session that has requests in
//! flight: the connection stays, and answers to requests of an earlier session are recognized by
//! their number and skipped.

use std::io;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::Instant;

use super::Dialer;
use super::frame::{self, Frame, Kind};
use crate::codec::{self, Reader};
use crate::state::NodeId;
use crate::types::Types;

/// Most requests in flight.
const WINDOW: u16 = 64;
/// Pause before the next attempt to reach a member. It is short because the member may be back within an
/// election timeout.
pub(super) const RETRY: Duration = Duration::from_millis(100);
/// Longest wait for an answer, counted from the last request or answer. A member whose disk hangs for longer
/// is as good as cut off.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The open connection.
struct Line {
    frames: mpsc::Sender<Vec<u8>>,
    answers: mpsc::Receiver<Frame>,
    /// Number of the next request.
    next: u64,
    /// Number of the request whose answer comes next.
    awaited: u64,
}

/// Append requests to one member; connects when there is something to send.
pub struct Lane {
    dialer: Dialer,
    node: NodeId,
    known: String,
    line: Option<Line>,
    /// The earliest time for the next connection, if the last attempt has brought no answer. A member that
    /// refuses this node closes the connection after the handshake, and openraft tries again at once. It also
    /// sends a heartbeat for each linearizable read.
    retry_at: Option<Instant>,
}

fn gone() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "the other node closed the connection")
}

/// Passes answers on, until the connection or its [`Line`] ends. Each request in flight has one answer, so
/// `answered` is full only if the other node sends answers without requests.
async fn read_answers(mut reader: impl AsyncRead + Unpin, answered: mpsc::Sender<Frame>) -> io::Result<()> {
    while let Some(frame) = frame::read(&mut reader).await? {
        if frame.kind != Kind::Append {
            break;
        }
        match answered.try_send(frame) {
            Ok(()) => {}
            Err(TrySendError::Closed(_)) => break,
            Err(TrySendError::Full(_)) => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "more answers than requests"));
            }
        }
    }
    Ok(())
}

impl Lane {
    pub(super) fn new(dialer: Dialer, node: NodeId, known: String) -> Self {
        Self { dialer, node, known, line: None, retry_at: None }
    }

    /// Connects, unless there is a connection that works as far as we know.
    async fn open(&mut self) -> io::Result<()> {
        if self.line.as_ref().is_some_and(|line| !line.frames.is_closed()) {
            return Ok(());
        }
        self.line = None;
        if let Some(retry_at) = self.retry_at {
            tokio::time::sleep_until(retry_at).await;
        }
        self.retry_at = Some(Instant::now() + RETRY);
        let stream = self.dialer.connect_with_priority(self.node, Some(&self.known)).await?;
        let (reader, writer) = tokio::io::split(stream);
        let (frames, queue) = mpsc::channel::<Vec<u8>>(64);
        let (answered, answers) = mpsc::channel(WINDOW.into());
        let write = frame::write_queued(queue, writer);
        let read = read_answers(reader, answered);
        let node = self.node;
        tokio::spawn(async move {
            let result = tokio::select! { biased; result = write => result, result = read => result };
            if let Err(error) = result {
                tracing::debug!(node = node.0, "the connection for replication ended: {error}");
            }
        });
        self.line = Some(Line { frames, answers, next: 0, awaited: 0 });
        Ok(())
    }

    /// Sends requests as they come and returns answers as they arrive. Ends after the answer to the last
    /// request, after a refusal, and after an error.
    pub(super) async fn session<'s, S>(
        &'s mut self,
        input: S,
    ) -> io::Result<BoxStream<'s, io::Result<StreamAppendResult<Types>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        self.open().await?;
        let first = self.line.as_ref().map_or(0, |line| line.next);
        let session = Session { lane: self, input: Some(input), first, done: false };
        Ok(stream::unfold(session, Session::step).boxed())
    }
}

struct Session<'s, S> {
    lane: &'s mut Lane,
    /// `None` once the input has ended.
    input: Option<S>,
    /// Number of the first request of this session.
    first: u64,
    done: bool,
}

impl<S> Session<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    async fn step(mut self) -> Option<(io::Result<StreamAppendResult<Types>>, Self)> {
        if self.done {
            return None;
        }
        let answer = self.next().await.transpose()?;
        if !matches!(answer, Ok(Ok(_))) {
            // After a refusal the other end reads no further requests from this connection.
            self.lane.line = None;
            self.done = true;
        }
        Some((answer, self))
    }

    async fn next(&mut self) -> io::Result<Option<StreamAppendResult<Types>>> {
        let line = self.lane.line.as_mut().ok_or_else(gone)?;
        loop {
            let under_way = line.next.saturating_sub(line.awaited);
            if self.input.is_none() && line.awaited >= line.next {
                return Ok(None);
            }
            let input = &mut self.input;
            let request = async {
                match input.as_mut() {
                    Some(input) => input.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                frame = line.answers.recv() => {
                    let frame = frame.ok_or_else(gone)?;
                    self.lane.retry_at = None;
                    if frame.number != line.awaited {
                        return Err(io::Error::new(io::ErrorKind::InvalidData, "an answer out of order"));
                    }
                    line.awaited = line.awaited.saturating_add(1);
                    if frame.number >= self.first {
                        return Reader(&frame.content).appended().map(Some);
                    }
                }
                request = request, if under_way < u64::from(WINDOW) => match request {
                    None => self.input = None,
                    Some(request) => {
                        let mut bytes = Vec::with_capacity(512);
                        frame::put(&mut bytes, Kind::Append, line.next, |out| codec::put_append(out, &request))?;
                        line.frames.send(bytes).await.map_err(|_| gone())?;
                        line.next = line.next.saturating_add(1);
                    }
                },
                () = tokio::time::sleep(ANSWER_MAX), if under_way > 0 => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use futures::future::BoxFuture;

    use super::*;
    use crate::clock::Clock;
    use crate::peer::{Connect, Connected};
    use crate::replica::Replica;
    use crate::state::testing::Cluster;

    /// A member that closes each connection.
    struct Closes;

    impl Connect for Closes {
        fn connect(&self, _: NodeId, _: SocketAddr) -> BoxFuture<'_, io::Result<Connected>> {
            let stream = Box::new(tokio::io::duplex(1).0);
            Box::pin(async move { Ok(Connected { stream, greeted: false, certificate: None }) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_ends_without_an_answer_is_followed_by_a_pause() {
        let replica = Arc::new(Replica::new(Cluster::new(16).state, Clock::default()));
        let dialer = Dialer { replica, connector: Some(Arc::new(Closes)) };
        let mut lane = Lane::new(dialer, NodeId(1), "192.0.2.1:7440".into());
        for has_pause in [false, true, true] {
            let begun = Instant::now();
            let mut answers = lane.session(stream::pending()).await.unwrap();
            assert!(answers.next().await.unwrap().is_err());
            assert_eq!(begun.elapsed() >= RETRY, has_pause);
        }
    }

    #[tokio::test]
    async fn a_member_that_sends_more_answers_than_can_be_due_loses_its_connection() {
        for (count, is_accepted) in [(WINDOW, true), (WINDOW + 1, false)] {
            let mut bytes = Vec::new();
            for number in 0..count {
                frame::put(&mut bytes, Kind::Append, number.into(), |_| Ok(())).unwrap();
            }
            let (answered, answers) = mpsc::channel(WINDOW.into());
            assert_eq!(read_answers(bytes.as_slice(), answered).await.is_ok(), is_accepted);
            assert_eq!(answers.len(), usize::from(WINDOW));
        }
    }
}
