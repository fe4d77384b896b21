//! The standby's side of a group: it stores cuts, and recovers the copy for a promotion or a move.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::standby::{Opened, StandbyReply, StandbyRequest};
use blixard_agent_api::{AgentError, ProblemKind};
use blixard_api::{MoveId, StandbyId, VmId};
use blixard_standby::{Cut, Disk, Journal, Link as _, Receiver, last_cut};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::link::{Link, Opening, copies_of};
use super::{Context, RETRY, Standbys, blocking, confused, disks};
use crate::errors::chain;
use crate::raft::peer::server::MoveConnection;
use crate::state::NodeId;
use crate::state::standby::{StandbyChange, StandbyRecord, StandbyState};

/// Longest wait until this node has the source's revision.
const KNOW_MAX: Duration = Duration::from_secs(10);
/// How long a promotion tries again after errors, such as a pool that is full.
const RECOVER_MAX: Duration = Duration::from_secs(600);
const LOST: &str = "the standby has lost its copy";

/// The right to write to some copies.
pub(crate) struct Turn {
    standbys: Arc<Standbys>,
    copies: Vec<VmId>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.standbys.open.send_modify(|open| open.retain(|copy| !self.copies.contains(copy)));
    }
}

/// The open files of a group.
struct Files {
    journal: Box<dyn Disk>,
    disks: Vec<(String, Box<dyn Disk>)>,
}

impl Files {
    /// Blocks until the disks show one instant.
    fn recover(self) -> io::Result<Journal> {
        Journal::open(self.journal, self.disks)
    }
}

impl Context {
    /// Ends the group's connection, and waits until its thread has left the copies. `stop` is cancelled when
    /// somebody else wants them.
    async fn turn(&self, record: &StandbyRecord, stop: &CancellationToken) -> Turn {
        if let Some(earlier) = self.standbys.note(record.id, |entry| entry.receiver.replace(stop.clone())) {
            earlier.cancel();
        }
        let (copies, mut changes) = (copies_of(record), self.standbys.open.subscribe());
        let take = |open: &mut BTreeSet<VmId>| {
            let are_free = !copies.iter().any(|copy| open.contains(copy));
            open.extend(copies.iter().filter(|_| are_free));
            are_free
        };
        while !self.standbys.open.send_if_modified(take) {
            changes.changed().await.ok();
        }
        Turn { standbys: Arc::clone(&self.standbys), copies }
    }

    async fn files(&self, record: &StandbyRecord) -> io::Result<Files> {
        let request = StandbyRequest::Copies { group: record.id.untyped(), skip: 0 };
        let Opened { reply: StandbyReply::Copies(copies), mut files } = self.ask(request).await? else {
            return Err(confused());
        };
        let journal = Box::new(disks::Opened::new(files.pop().ok_or_else(confused)?)?);
        let mut found: Vec<_> = copies.into_iter().zip(files).collect();
        let disks = copies_of(record).into_iter().map(|id| {
            let position = found.iter().position(|(copy, _)| copy.id == id);
            let position = position.ok_or_else(|| io::Error::other("its agent has not made the copy yet"))?;
            let (copy, file) = found.swap_remove(position);
            // A copy that was made again is in no cut.
            Ok((format!("{id}-{:x}", copy.birth), Box::new(disks::Opened::copy(file)?) as Box<dyn Disk>))
        });
        Ok(Files { journal, disks: disks.collect::<io::Result<_>>()? })
    }

    /// The same without the disks that a promotion leaves out.
    async fn usable_files(&self, record: &StandbyRecord) -> io::Result<Files> {
        let Files { journal, disks } = self.files(record).await?;
        let usable = disks.into_iter().zip(&record.disks).filter(|(_, disk)| !disk.is_new);
        Ok(Files { journal, disks: usable.map(|(file, _)| file).collect() })
    }

    fn note_cut(&self, id: StandbyId, cut: Option<&Cut>) {
        self.standbys.note(id, |entry| entry.copy_at_ms = cut.map(|cut| cut.at_ms));
    }

    /// The record, if `from` may send cuts for it now.
    fn expected(&self, opening: &Opening, from: NodeId) -> io::Result<Arc<StandbyRecord>> {
        let fits = |record: &Arc<StandbyRecord>| {
            (record.source, record.node) == (from, Some(self.consensus.node()))
                && record.state != StandbyState::Promoting
                && record.disks.iter().map(|disk| &disk.copy).eq(&opening.copies)
        };
        self.record(opening.id).filter(fits).ok_or_else(|| io::Error::other("it does not expect this copy"))
    }

    /// Stores the cuts of one connection, for as long as the state allows it.
    pub(crate) async fn receive(self, MoveConnection { node, opening, stream }: MoveConnection) {
        let Ok(opening) = serde_json::from_slice::<Opening>(&opening) else { return };
        let (stop, mut revisions) = (CancellationToken::new(), self.consensus.replica().revisions());
        let (mut link, _open) = (Link::new(stream, stop.clone()), stop.clone().drop_guard());
        timeout(KNOW_MAX, revisions.wait_for(|known| *known >= opening.revision)).await.ok();
        let opened = async {
            let turn = self.turn(&*self.expected(&opening, node)?, &stop).await;
            // A promotion may have had the turn before.
            Ok::<_, io::Error>((turn, self.files(&*self.expected(&opening, node)?).await?))
        };
        let Some(opened) = stop.run_until_cancelled(opened).await else { return };
        let (is_open, context, id) = (opened.is_ok(), self.clone(), opening.id);
        let serve = blocking(move || -> io::Result<()> {
            let (_turn, files) = match opened {
                Ok((turn, files)) => (Some(turn), Ok(files)),
                Err(error) => (None, Err(error)),
            };
            let mut receiver = Receiver::new(files.and_then(Files::recover));
            loop {
                let frame = link.receive()?;
                receiver.handle(&frame, &mut |reply| link.send(reply))?;
                if let Some(cut) = receiver.cut() {
                    context.note_cut(id, Some(cut));
                }
            }
        });
        let unexpected =
            async { while self.expected(&opening, node).is_ok() && revisions.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            () = unexpected, if is_open => {}
            ended = serve => tracing::debug!(%id, "a connection for a standby has ended: {ended:?}"),
        }
    }

    /// Finds the time of a usable copy, or tells the log that it is lost. An idle source would never notice.
    pub(crate) async fn inspect(self, id: StandbyId) {
        let mut pause = RETRY.0;
        while let Some(record) = self.record(id).filter(|record| record.is_usable()) {
            if let Ok(Files { journal, disks }) = self.usable_files(&record).await
                && let Ok(cut) = blocking(move || last_cut(&*journal)).await
            {
                match cut.filter(|cut| disks.iter().all(|(name, _)| cut.disks.contains_key(name))) {
                    Some(Cut { at_ms, .. }) => {
                        return self.standbys.note(id, |it| it.copy_at_ms = it.copy_at_ms.max(Some(at_ms)));
                    }
                    None => self.empty(&record, LOST).await,
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY.1);
        }
    }

    async fn empty(&self, record: &StandbyRecord, reason: &str) {
        self.note_cut(record.id, None);
        self.propose(record, StandbyChange::Emptied { reason: reason.into() }).await;
    }

    /// Applies the journal, and returns the cut that the copies show.
    async fn recover(&self, record: &StandbyRecord) -> io::Result<(Option<Cut>, Turn)> {
        let turn = self.turn(record, &CancellationToken::new()).await;
        let files = self.usable_files(record).await?;
        blocking(move || Ok((files.recover()?.cut().cloned(), turn))).await
    }

    /// Recovers a copy that is being promoted, and tells the log. The caller ends this when the claim or the
    /// disks change.
    pub(crate) async fn promote(self, record: Arc<StandbyRecord>) {
        let (began, mut pause) = (Instant::now(), RETRY.0);
        let recovered = loop {
            match self.recover(&record).await {
                Err(error) if began.elapsed() < RECOVER_MAX => {
                    tracing::warn!(id = %record.id, "a standby copy cannot be recovered yet: {error}");
                }
                recovered => break recovered,
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY.1);
        };
        let change = match &recovered {
            Ok((Some(cut), _)) if cut.number >= record.cut => {
                StandbyChange::Recovered { cut: cut.number, at_ms: cut.at_ms }
            }
            Ok((Some(_), _)) => {
                StandbyChange::Unusable { reason: "the standby has lost its newest cuts".into() }
            }
            Ok((None, _)) => StandbyChange::Emptied { reason: LOST.into() },
            Err(error) => StandbyChange::Unusable { reason: format!("it cannot be recovered: {error}") },
        };
        tracing::info!(id = %record.id, ?change, "the recovery of a standby copy has ended");
        loop {
            self.propose(&record, change.clone()).await;
            sleep(RETRY.0 * 4).await;
        }
    }

    /// Recovers the copies for a move from `from`. Returns `None` unless they have this token and at least
    /// the cut of this number. Nothing writes to them while the result exists.
    pub(crate) async fn reserve(
        &self,
        id: StandbyId,
        from: NodeId,
        (token, number): (u64, u64),
    ) -> Option<Turn> {
        let expected = (from, Some(self.consensus.node()), StandbyState::Behind);
        let record =
            self.record(id).filter(|record| (record.source, record.node, record.state) == expected)?;
        let (cut, turn) = self.recover(&record).await.ok()?;
        cut.filter(|cut| cut.token == token && cut.number >= number).map(|_| turn)
    }

    /// Before a move is prepared, this marks reserved copies as its parts. Afterwards it returns their disks.
    pub(crate) async fn give(&self, id: StandbyId, to: MoveId) -> io::Result<Vec<VmId>> {
        while let Some(record) = self.record(id).filter(|it| it.disks.iter().any(|disk| disk.was_current)) {
            self.empty(&record, "a move uses it").await;
            sleep(RETRY.0).await;
        }
        loop {
            match self.agent.standby(StandbyRequest::GiveToMove { group: id.untyped(), to }).await {
                Ok(Opened { reply: StandbyReply::Given(disks), .. }) => return Ok(disks),
                Ok(_) => return Err(confused()),
                // The end of the move also ends this.
                Err(AgentError::Refused(it)) if it.kind == ProblemKind::NotNow => sleep(RETRY.0).await,
                Err(error) => return Err(io::Error::other(chain(&error))),
            }
        }
    }
}
