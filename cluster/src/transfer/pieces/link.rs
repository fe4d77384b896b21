//! Takes pieces from one member.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::plan::Plan;
use super::window::Window;
use super::{Offer, Pace, frames};
use crate::images::pieces::{Partial, list};
use crate::raft::peer::frame::{self, Frame, Kind};
use crate::state::NodeId;
use crate::transfer::messages::{Begin, End, in_time, send_request, wrong};
use crate::watch;

/// Longest wait for an answer, or for news of a member that has nothing to send.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Time after which the plan is asked again, because pieces of other members may be late by now.
const LOOK: Duration = Duration::from_secs(1);
/// No further piece is begun while this many wait for the disk.
const STORING_MAX: usize = 4;

/// What the connections of one copy share.
pub(super) struct Shared {
    pub partial: Arc<Partial>,
    pub plan: watch::Sender<Plan>,
    /// All copies to this node share it.
    pub pace: Arc<Mutex<Pace>>,
}

impl Shared {
    /// Notes that the file has a piece, and offers it to others.
    pub fn verified(&self, piece: usize) {
        if self.plan.send_if_modified(|plan| plan.verify(piece)) {
            self.partial.held.holding.send_modify(|holding| holding.pieces.push(piece));
        }
    }

    /// The number of entries of the list that are known.
    pub fn listed(&self) -> usize {
        self.partial.held.holding.borrow().list.len()
    }
}

/// Why a member is left.
#[derive(Debug)]
pub(super) enum Left {
    /// It has nothing that is needed.
    Lacks,
    /// It sends to too many others.
    Busy,
    /// It can only send the whole file.
    Older,
    /// Its list differs from the one in use. Either may be the wrong one.
    Disagrees,
    /// It has sent something that cannot be right.
    Wrong(io::Error),
    /// The connection has failed.
    Broken(io::Error),
    /// The disk of this node is full or fails.
    Disk(io::Error),
}

impl From<io::Error> for Left {
    fn from(error: io::Error) -> Self {
        // Also `InvalidData`: TLS reports with it a record that was damaged on the way.
        Self::Broken(error)
    }
}

struct Want {
    piece: usize,
    offset: u64,
    length: u64,
    since: Instant,
}

/// The receiving end of a connection.
pub(super) struct Link<'a> {
    node: NodeId,
    shared: &'a Shared,
    /// The numbers of entries and of pieces that the member has offered.
    listed: usize,
    offered: usize,
    window: Window,
    /// The time that the pace has given to the next want.
    due: Option<Instant>,
    /// How long the last answer has waited in a queue, if that was long.
    queued: Option<Duration>,
    wants: VecDeque<Want>,
    /// The piece of which not all is wanted yet, and how much is.
    begun: Option<(usize, u64)>,
    /// The beginning of the piece that is arriving.
    bytes: Vec<u8>,
    storing: FuturesUnordered<BoxFuture<'a, Result<(), Left>>>,
    heard_at: Instant,
}

impl<'a> Link<'a> {
    /// Takes pieces until the member must be left. Calls `delivered` for each.
    pub async fn run(
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        node: NodeId,
        shared: &'a Shared,
        delivered: impl Fn(),
    ) -> Left {
        let mut link = Self {
            node,
            shared,
            listed: 0,
            offered: 0,
            window: Window::default(),
            due: None,
            queued: None,
            wants: VecDeque::new(),
            begun: None,
            bytes: Vec::new(),
            storing: FuturesUnordered::new(),
            heard_at: Instant::now(),
        };
        let Err(mut left) = link.talk(&mut stream, &delivered).await;
        drop(stream);
        while let Some(stored) = link.storing.next().await {
            match stored {
                Ok(()) => delivered(),
                Err(worse) => left = worse,
            }
        }
        left
    }

    async fn talk(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        delivered: &impl Fn(),
    ) -> Result<!, Left> {
        let blob = self.shared.partial.blob;
        send_request(stream, &Begin { digest: blob.digest, pieces_of_bytes: Some(blob.size_bytes) }).await?;
        let (reader, mut writer) = tokio::io::split(stream);
        let (mut frames, mut plan) = (pin!(frames(reader)), self.shared.plan.subscribe());
        loop {
            plan.mark_unchanged();
            let wants = self.next_wants()?;
            if !wants.is_empty() {
                in_time(async { writer.write_all(&wants).await.and(writer.flush().await) }).await?;
            }
            tokio::select! {
                biased;
                Some(stored) = self.storing.next() => stored.map(|()| delivered())?,
                frame = frames.next() => {
                    self.take(frame.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))??)?;
                }
                Ok(()) = plan.changed() => {}
                () = tokio::time::sleep_until(self.due.unwrap_or_else(|| Instant::now() + LOOK)) => {}
            }
            if self.heard_at.elapsed() >= SILENCE_MAX {
                let is_idle = self.wants.is_empty() && self.listed > 0;
                return Err(if is_idle { Left::Lacks } else { Left::Broken(io::ErrorKind::TimedOut.into()) });
            }
        }
    }

    /// Fills the window as far as the pace allows, and returns the frames for that.
    fn next_wants(&mut self) -> io::Result<Vec<u8>> {
        let (mut out, now) = (Vec::new(), Instant::now());
        let mut reserved = self.due.take();
        while let Some(room) = self.window.room() {
            if self.begun.is_none() && self.storing.len() < STORING_MAX {
                self.shared.plan.send_if_modified(|plan| {
                    self.begun = plan.claim(self.node, now, rand::random::<u32>() as usize).zip(Some(0));
                    false
                });
            }
            let Some((piece, done)) = self.begun else { break };
            let (start, size) = list::span(self.shared.partial.blob, piece);
            let (offset, length) = (start + done, room.min(size - done));
            let reserve = || ignore_poison(self.shared.pace.lock()).reserve(length, now);
            self.due = Some(reserved.take().unwrap_or_else(reserve)).filter(|due| *due > now);
            if self.due.is_some() {
                break;
            }
            frame::put(&mut out, Kind::ContentWant, offset, |out| {
                let queued_us = self.queued.and_then(|time| u64::try_from(time.as_micros()).ok());
                out.extend([length, queued_us.unwrap_or(0)].map(u64::to_le_bytes).as_flattened());
                Ok(())
            })?;
            if self.wants.is_empty() {
                self.heard_at = now;
            }
            self.window.wanted(length);
            self.wants.push_back(Want { piece, offset, length, since: now });
            self.begun = (done + length < size).then_some((piece, done + length));
        }
        Ok(out)
    }

    fn take(&mut self, Frame { kind, number, content }: Frame) -> Result<(), Left> {
        let unreadable = |error: serde_json::Error| Left::Wrong(error.into());
        match kind {
            Kind::ContentOffer => self.offered(&serde_json::from_slice(&content).map_err(unreadable)?),
            Kind::ContentPart if self.listed == 0 => Err(Left::Older),
            Kind::ContentPart => self.arrived(number, &content),
            Kind::ContentEnd => match serde_json::from_slice(&content).map_err(unreadable)? {
                End::Busy => Err(Left::Busy),
                End::Missing | End::Whole => Err(Left::Lacks),
            },
            other => Err(Left::Wrong(wrong(format!("unexpected frame within content: {other:?}")))),
        }
    }

    fn offered(&mut self, offer: &Offer) -> Result<(), Left> {
        let (blob, known) = (self.shared.partial.blob, self.listed);
        (self.listed, self.offered) = (known + offer.list.len(), self.offered + offer.pieces.len());
        let is_possible = (!offer.list.is_empty() || !offer.pieces.is_empty())
            && self.listed.max(self.offered) <= list::count(blob)
            && offer.pieces.iter().all(|piece| *piece < self.listed);
        if !is_possible {
            return Err(Left::Wrong(wrong("it offers pieces that the content does not have".into())));
        }
        if self.listed == list::count(blob) && offer.list.last().is_some_and(|last| *last != blob.digest) {
            return Err(Left::Wrong(wrong("its copy has another digest".into())));
        }
        let mut agrees = true;
        self.shared.partial.held.holding.send_if_modified(|holding| {
            let ours = &mut holding.list;
            agrees = ours.iter().skip(known).zip(&offer.list).all(|(ours, theirs)| ours == theirs);
            let new =
                offer.list.get(ours.len().saturating_sub(known)..).filter(|_| agrees).unwrap_or_default();
            ours.extend(new);
            !new.is_empty()
        });
        if !agrees {
            return Err(Left::Disagrees);
        }
        self.shared.plan.send_modify(|plan| plan.offered(self.node, offer.is_whole, &offer.pieces));
        if self.wants.is_empty() {
            self.heard_at = Instant::now();
        }
        Ok(())
    }

    fn arrived(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Left> {
        let want = self.wants.pop_front().filter(|it| (it.offset, it.length) == (offset, bytes.len() as u64));
        let Want { piece, length, since, .. } =
            want.ok_or_else(|| Left::Wrong(wrong("it sends bytes that were not asked for".into())))?;
        self.heard_at = Instant::now();
        {
            let (mut pace, time) = (ignore_poison(self.shared.pace.lock()), self.heard_at - since);
            self.window.arrived(length, time, pace.is_limiting());
            self.queued = self.window.queued(time);
            pace.arrived(length, self.queued, self.heard_at);
        }
        let size =
            usize::try_from(list::span(self.shared.partial.blob, piece).1).map_err(io::Error::other)?;
        self.bytes.reserve_exact(size.saturating_sub(self.bytes.len()));
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() == size {
            let (shared, bytes) = (self.shared, std::mem::take(&mut self.bytes));
            let store = async move {
                // The member has offered the same entries, so the piece is its fault.
                if !shared.partial.store(piece, bytes).await.map_err(Left::Disk)? {
                    return Err(Left::Wrong(wrong(format!("its piece {piece} does not fit its own list"))));
                }
                shared.verified(piece);
                Ok(())
            };
            self.storing.push(store.boxed());
        }
        Ok(())
    }
}
