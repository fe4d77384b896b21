//! Chooses the members from which a copy takes pieces, and replaces those that it leaves.
//!
//! A round follows one list: each entry comes from the member that offers it first. Members with other
//! entries are put aside. If the round cannot finish, the next one asks only them, and keeps the pieces that
//! also fit their list.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_agent_api::BlobRef;
use blixard_api::image::PullProgress;
use blixard_util::locks::ignore_poison;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::Instant;

use super::Pace;
use super::link::{Left, Link, Shared};
use super::plan::Plan;
use crate::images::blobs::BlobStore;
use crate::images::pieces::{Partial, list};
use crate::raft::peer::Stream;
use crate::raft::storage::blocking;
use crate::resilience::{Attempt, BreakerSettings, Breakers};
use crate::state::NodeId;
use crate::transfer::messages::{check_room, in_time};
use crate::transfer::senders::{KIND, Member, nobody_has_it};
use crate::watch;

/// Most members that one copy is connected to.
const LINKS_MAX: usize = 12;
/// Most lists that one copy tries.
const ROUNDS_MAX: usize = 4;
/// Time between two looks for members to ask, and the first pause before one is asked again.
const LOOK: Duration = Duration::from_millis(100);
/// The pause before a busy member is asked again.
const BUSY_PAUSE: Duration = Duration::from_secs(1);
/// How long a copy that does not advance waits for busy members.
const BUSY_MAX: Duration = Duration::from_secs(60);

/// How a copy has ended.
#[derive(Debug)]
pub(in crate::transfer) enum Outcome {
    /// The store has the content. These members have sent so many pieces.
    Done(BTreeMap<NodeId, usize>),
    /// Only these members can send the content, and only as a whole.
    Older(BTreeSet<NodeId>),
}

/// One copy.
pub(in crate::transfer) struct Fetch<'a> {
    pub blob: BlobRef,
    pub blobs: &'a BlobStore,
    pub connect: &'a (dyn Fn(NodeId) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> + Sync),
    pub breakers: &'a Breakers,
    pub settings: BreakerSettings,
    pub pace: &'a Arc<Mutex<Pace>>,
    pub progress: &'a watch::Sender<PullProgress>,
}

/// What the members have answered.
#[derive(Default)]
struct Answers {
    older: BTreeSet<NodeId>,
    disagreeing: Vec<Member>,
    last_error: Option<io::Error>,
}

/// A member that may be asked.
struct Candidate {
    member: Member,
    /// The progress of the copy when it was last asked. Without further progress it is not asked again.
    asked_at: Option<usize>,
    was_busy: bool,
    not_before: Instant,
    pause: Duration,
}

impl Fetch<'_> {
    /// Asks these members, of which the best come first. If they fail, the pieces stay on the disk.
    ///
    /// # Errors
    /// The disk is full or fails, or the members cannot send all pieces: then the last error of a member.
    pub async fn run(&self, mut members: Vec<Member>) -> io::Result<Outcome> {
        let (mut answers, sent) = (Answers::default(), Mutex::default());
        for _ in 0..ROUNDS_MAX {
            let (blob, pieces) = (self.blob, Arc::clone(self.blobs.pieces()));
            let open = move || Partial::open(&pieces, blob).map(|partial| (partial.present(), partial));
            let (present, partial) = blocking(open).await?;
            check_room(self.blobs, partial.lacks_bytes()).await?;
            let plan = watch::Sender::new(Plan::new(list::count(blob), &present));
            let shared = Shared { partial: Arc::new(partial), plan, pace: Arc::clone(self.pace) };
            let check = async {
                check_present(&shared, present).await?;
                std::future::pending().await
            };
            let ended: io::Result<()> = tokio::select! {
                ended = self.round(&shared, members, &mut answers, &sent) => ended,
                failed = check => failed,
            };
            let is_complete = shared.plan.borrow().is_complete();
            let (partial, blobs) = (shared.partial, self.blobs.clone());
            let close = move || {
                let closed = ended.and_then(|()| if is_complete { partial.finish(&blobs) } else { Ok(()) });
                closed.inspect_err(|_| partial.remove())
            };
            blocking(close).await?;
            if is_complete {
                return Ok(Outcome::Done(ignore_poison(sent.into_inner())));
            }
            members = std::mem::take(&mut answers.disagreeing);
            if members.is_empty() {
                break;
            }
        }
        if answers.older.is_empty() {
            return Err(answers.last_error.unwrap_or_else(nobody_has_it));
        }
        Ok(Outcome::Older(answers.older))
    }

    /// Returns when all pieces are verified, or when no member is left to ask. Only the disk causes errors.
    async fn round(
        &self,
        shared: &Shared,
        members: Vec<Member>,
        answers: &mut Answers,
        sent: &Mutex<BTreeMap<NodeId, usize>>,
    ) -> io::Result<()> {
        let new = |(rank, member): (usize, Member)| {
            // In a small cluster all are asked, because no record names the node that has imported an image.
            let member = Member { is_likely: member.is_likely || rank < LINKS_MAX, ..member };
            (
                rank,
                Candidate {
                    member,
                    asked_at: None,
                    was_busy: false,
                    not_before: Instant::now(),
                    pause: LOOK,
                },
            )
        };
        let mut waiting: BTreeMap<usize, Candidate> = members.into_iter().enumerate().map(new).collect();
        let (mut links, mut plan) = (FuturesUnordered::new(), shared.plan.subscribe());
        let mut complete = pin!(plan.wait_for(Plan::is_complete));
        let (mut progress, mut advanced_at) = (0, Instant::now());
        loop {
            let verified = shared.plan.borrow().verified();
            if std::mem::replace(&mut progress, verified + shared.listed()) != verified + shared.listed() {
                advanced_at = Instant::now();
                let received_bytes = list::span(self.blob, verified).0.min(self.blob.size_bytes);
                let total_bytes = self.blob.size_bytes;
                self.progress.send_replace(PullProgress { received_bytes, total_bytes, importing: false });
            }
            let waits_for_busy = advanced_at.elapsed() < BUSY_MAX;
            let is_open = |it: &Candidate| it.asked_at < Some(progress) || (it.was_busy && waits_for_busy);
            for is_last_resort in [false, true] {
                if is_last_resort && !links.is_empty() {
                    break;
                }
                let (now, is_supplied) = (Instant::now(), shared.plan.borrow().is_supplied());
                let is_due = |it: &Candidate| match is_last_resort {
                    true => !it.was_busy || now >= it.not_before,
                    false => {
                        !it.member.is_doubtful
                            && now >= it.not_before
                            && (it.member.is_likely || !is_supplied)
                    }
                };
                let due = waiting.iter().filter(|(_, it)| is_open(it) && is_due(it)).map(|(rank, _)| *rank);
                for rank in due.take(LINKS_MAX.saturating_sub(links.len())).collect::<Vec<_>>() {
                    let Some(mut candidate) = waiting.remove(&rank) else { continue };
                    let name = &candidate.member.name;
                    let attempt = match self.breakers.admit(KIND, name, self.settings) {
                        Ok(attempt) => attempt,
                        Err(_) if is_last_resort => self.breakers.bypass(KIND, name, self.settings),
                        Err(_) => {
                            candidate.member.is_doubtful = true;
                            waiting.insert(rank, candidate);
                            continue;
                        }
                    };
                    let is_first_time = candidate.asked_at.replace(progress).is_none();
                    let Member { node, is_near, .. } = candidate.member;
                    shared.plan.send_modify(|plan| plan.join(node, is_near, is_first_time));
                    let link = self.link(shared, candidate.member.clone(), attempt, sent);
                    links.push(link.map(move |left| (rank, candidate, left)));
                }
            }
            let is_checking = || shared.plan.borrow().has_unchecked(shared.listed());
            if links.is_empty() && !waiting.values().any(is_open) && !is_checking() {
                return Ok(());
            }
            tokio::select! {
                biased;
                _ = &mut complete => return Ok(()),
                Some((rank, candidate, left)) = links.next() => {
                    shared.plan.send_modify(|plan| plan.leave(candidate.member.node));
                    waiting.extend(self.note(candidate, left, answers)?.map(|again| (rank, again)));
                }
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    /// Takes pieces from a member, and tells its breaker the result.
    async fn link(
        &self,
        shared: &Shared,
        Member { node, name, .. }: Member,
        attempt: Attempt,
        sent: &Mutex<BTreeMap<NodeId, usize>>,
    ) -> Left {
        // The end of the copy drops this future, so a piece counts as success at once.
        let attempt = Mutex::new(Some(attempt));
        let delivered = || {
            ignore_poison(attempt.lock()).take().into_iter().for_each(Attempt::succeeded);
            *ignore_poison(sent.lock()).entry(node).or_default() += 1;
        };
        let left = match in_time((self.connect)(node)).await {
            Ok(stream) => Link::run(stream, node, shared, delivered).await,
            Err(error) => Left::Broken(error),
        };
        let attempt = ignore_poison(attempt.into_inner());
        let attempt = attempt.unwrap_or_else(|| self.breakers.bypass(KIND, &name, self.settings));
        match &left {
            Left::Wrong(error) | Left::Broken(error) => attempt.failed(error),
            _ => attempt.succeeded(),
        }
        left
    }

    /// Notes why a member was left. Returns it if it may be asked again.
    fn note(&self, candidate: Candidate, left: Left, answers: &mut Answers) -> io::Result<Option<Candidate>> {
        let (digest, name) = (self.blob.digest, candidate.member.name.as_str());
        let named = |error: io::Error| io::Error::new(error.kind(), format!("node {name}: {error}"));
        let was_busy = matches!(left, Left::Busy);
        match left {
            Left::Disk(error) => return Err(error),
            Left::Older => {
                answers.older.insert(candidate.member.node);
                return Ok(None);
            }
            Left::Disagrees => {
                tracing::warn!(%digest, name, "a node has other hashes for content than another node");
                answers.disagreeing.push(candidate.member);
                return Ok(None);
            }
            Left::Wrong(error) => {
                tracing::warn!(%digest, name, "a node has sent wrong content, and is left: {error}");
                answers.last_error = Some(named(error));
                return Ok(None);
            }
            Left::Broken(error) => answers.last_error = Some(named(error)),
            Left::Busy => answers.last_error = Some(named(io::Error::other("it sends to too many others"))),
            Left::Lacks => {}
        }
        // A member that needs the content too has pieces a moment later. Most others never have any.
        let pause = if was_busy { BUSY_PAUSE } else { candidate.pause.saturating_mul(2).min(BUSY_MAX) };
        Ok(Some(Candidate { was_busy, not_before: Instant::now() + pause, pause, ..candidate }))
    }
}

/// Verifies the data that an earlier copy has left, as far as the list is known.
async fn check_present(shared: &Shared, present: Vec<usize>) -> io::Result<()> {
    let mut holding = shared.partial.held.holding.subscribe();
    for piece in present {
        holding.wait_for(|holding| holding.list.len() > piece).await.ok();
        if shared.partial.check(piece).await? {
            shared.verified(piece);
        } else {
            shared.plan.send_modify(|plan| plan.discard(piece));
        }
    }
    Ok(())
}
