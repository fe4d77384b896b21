//! Commands and linearizable reads from any member. The leader executes them; other members pass them on to
//! it, over one hop at most.

use std::io;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::type_config::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::observed::Proposing;
use super::peer::call::{Proposed, Question, ReadIndex};
use super::types::{Applied, Command};
use super::{Consensus, Ordering};
use crate::auth::access::{self, Basis};
use crate::state::{FullDisk, NodeId, Outcome, Proposal};

/// Pause before the leader is looked for again, after a member replied that it does not lead.
const PAUSE: Duration = Duration::from_millis(20);

/// Why a command was not applied, as far as this node knows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another node leads, or none does.
    #[error("{}", no_leader(name.as_deref()))]
    NotLeader {
        /// Number of the leader, when known.
        leader: Option<NodeId>,
        /// Its name.
        name: Option<String>,
    },
    /// The cluster does not support the command yet.
    #[error("{}", crate::state::upgrade::Unfinished)]
    Level {
        /// The feature level that the command needs.
        needs: u32,
        /// The feature level of the cluster.
        has: u32,
    },
    /// The command would take room that a node does not have.
    #[error(transparent)]
    FullDisk(FullDisk),
    /// Another leader was elected before the command was agreed on, and this member's log follows that
    /// leader. The command may have been applied, or may still be.
    #[error("another leader was elected before the command was agreed on")]
    Discarded,
    /// The leader has found that the caller's token is revoked or has expired.
    #[error("the token is revoked or has expired")]
    Revoked,
    /// The leader had newer policies than those of the basis. This member has applied them by now.
    #[error("the policies have changed")]
    Outdated,
    /// The leader has newer policies than those of the basis, and this member did not get them in time.
    #[error("this node is behind the leader and lacks its newest policies")]
    Behind,
    /// The leader was asked and did not answer. The command may have been applied.
    #[error("the leader did not answer: {0}")]
    Unknown(String),
    /// This node's consensus has stopped: its disk failed, or the process is ending.
    #[error("consensus has stopped: {0}")]
    Stopped(String),
}

/// Why the leader refuses a proposal with a basis.
pub(super) enum Objection {
    /// The token is revoked or has expired.
    Revoked,
    /// The leader has newer policies at this revision.
    Outdated { revision: u64 },
}

/// The message that a leader cannot be reached, or that none is known.
pub(super) fn no_leader(name: Option<&str>) -> String {
    name.map_or_else(
        || "no leader is known: too few voters can be reached".to_owned(),
        |name| format!("node {name} leads and cannot be reached"),
    )
}

impl Consensus {
    /// Proposes a command, through the leader if that is another member. Returns the revision at which it was
    /// applied, and its result. By then this member has applied it, too. After an error the command may still
    /// be applied later, except with [`ProposeError::NotLeader`], [`ProposeError::Level`] and
    /// [`ProposeError::FullDisk`].
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, proposal: Proposal) -> Result<(u64, Outcome), ProposeError> {
        self.propose_on(&proposal, None).await
    }

    /// Like [`Self::propose`]. The leader first compares `basis` with its own state.
    ///
    /// # Errors
    /// See [`ProposeError`]. The command is not applied if the leader objects to the basis.
    pub async fn propose_on(
        &self,
        proposal: &Proposal,
        basis: Option<Basis>,
    ) -> Result<(u64, Outcome), ProposeError> {
        let proposing = Proposing::begin(proposal.command.kind());
        let result = proposing.span.around(self.propose_to_leader(proposal, basis)).await;
        proposing.end(&result);
        result
    }

    async fn propose_to_leader(
        &self,
        proposal: &Proposal,
        basis: Option<Basis>,
    ) -> Result<(u64, Outcome), ProposeError> {
        self.proposals.fetch_add(1, Ordering::Relaxed);
        let deadline = Instant::now() + self.waits.leader_time();
        let repeats = proposal.key.is_some() || proposal.command.may_be_repeated();
        // A leader of an older version drops fields that it does not know, and accepts the rest: a token with
        // limits would get all rights. So this node checks the level before it forwards the command.
        if self.check_level(&proposal.command).is_err() {
            // This node may not have applied the newest change of the level.
            let _ = self.linearize().await;
            self.check_level(&proposal.command)?;
        }
        // Here and not when it is applied, because a refused command takes room in the log too.
        let check_disks = || self.replica.state().check_disks(&proposal.command);
        if check_disks().is_err() {
            // This node may not have applied the report that there is room again.
            let _ = self.linearize().await;
            check_disks().map_err(ProposeError::FullDisk)?;
        }
        let mut was_discarded = false;
        loop {
            // An objection means that nothing was done, but a discarded attempt may be applied.
            let basis = basis.as_ref().filter(|_| !was_discarded);
            let refused = match self.leader_id() {
                Some(leader) if leader != self.node => {
                    let question = match basis {
                        Some(basis) => Question::ProposeOn(Box::new(proposal.clone()), basis.clone()),
                        None => Question::Propose(Box::new(proposal.clone())),
                    };
                    match self.ask::<Proposed>(leader, &question).await {
                        Ok(Proposed::Applied { revision, outcome }) => {
                            self.applied(revision).await?;
                            return Ok((revision, outcome));
                        }
                        Ok(Proposed::NotLeader { leader }) => self.not_leader(leader),
                        Ok(Proposed::Discarded) if repeats => ProposeError::Discarded,
                        Ok(Proposed::Discarded) => return Err(ProposeError::Discarded),
                        Ok(Proposed::Level { needs, has }) => return Err(ProposeError::Level { needs, has }),
                        Ok(Proposed::Revoked) => return Err(ProposeError::Revoked),
                        Ok(Proposed::Outdated { revision }) => {
                            self.applied(revision).await.map_err(|_| ProposeError::Behind)?;
                            return Err(ProposeError::Outdated);
                        }
                        Ok(Proposed::Stopped(reason)) => return Err(ProposeError::Unknown(reason)),
                        // Nothing was sent.
                        Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                            self.not_leader(Some(leader))
                        }
                        Err(error) => return Err(ProposeError::Unknown(error.to_string())),
                    }
                }
                _ => match basis.and_then(|basis| self.objection(basis)) {
                    Some(Objection::Revoked) => return Err(ProposeError::Revoked),
                    Some(Objection::Outdated { .. }) => return Err(ProposeError::Outdated),
                    None => match self.propose_here(proposal.clone()).await {
                        Err(error @ ProposeError::NotLeader { .. }) => error,
                        Err(error @ ProposeError::Discarded) if repeats => error,
                        other => return other,
                    },
                },
            };
            // A discarded attempt may still be applied, even if the next one finds no leader.
            was_discarded |= refused == ProposeError::Discarded;
            let refused = if was_discarded { ProposeError::Discarded } else { refused };
            self.leader_changes(deadline, refused).await?;
        }
    }

    /// Proposes a command that may be repeated through whichever other member leads. A member with a new
    /// address needs this, because no leader reaches it. Returns whether the command has succeeded there.
    pub async fn propose_to_any(&self, proposal: Proposal) -> bool {
        let question = Question::Propose(Box::new(proposal));
        let (mut left, _) = self.standing();
        let mut asked = std::collections::BTreeSet::from([self.node]);
        while let Some(member) = left.pop_first() {
            if !asked.insert(member) {
                continue;
            }
            match self.ask::<Proposed>(member, &question).await {
                Ok(Proposed::Applied { outcome, .. }) => return outcome.is_ok(),
                Ok(Proposed::NotLeader { leader }) => left.extend(leader),
                _ => {}
            }
        }
        false
    }

    /// Why a proposal with this basis is refused, if it is.
    pub(super) fn objection(&self, basis: &Basis) -> Option<Objection> {
        let state = self.replica.state();
        let revision = state.revision();
        // A new leader may have applied less than the member that asks.
        if revision < basis.revision {
            return None;
        }
        // A token can expire while the revision stays the same.
        if basis.token.as_deref().is_some_and(|token| !access::holds(&state, token, crate::clock::now_ms())) {
            return Some(Objection::Revoked);
        }
        basis.is_outdated(&state).then_some(Objection::Outdated { revision })
    }

    /// Proposes a command as the leader.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_here(&self, proposal: Proposal) -> Result<(u64, Outcome), ProposeError> {
        self.check_level(&proposal.command)?;
        let stopped = |reason: String| ProposeError::Stopped(reason);
        let command = Command::new(proposal).map_err(|error| stopped(error.to_string()))?;
        let written = tokio::time::timeout(self.waits.answer_time(), self.batches.write(command)).await;
        let written = written.map_err(|_| ProposeError::Unknown("too few voters answered".into()))?;
        match written.map_err(|fatal| stopped(fatal.to_string()))? {
            Ok(response) => match response.response {
                Applied::Command(outcome) => Ok((response.log_id.index, *outcome)),
                Applied::Nothing => Err(stopped("the command was applied without a result".into())),
            },
            Err(ClientWriteError::ForwardToLeader(forward)) => Err(self.not_leader(forward.leader_id)),
            Err(ClientWriteError::LogEntryDiscarded(_)) => Err(ProposeError::Discarded),
            Err(error) => Err(stopped(error.to_string())),
        }
    }

    /// Checks whether all members support a command, as far as this node knows.
    fn check_level(&self, command: &crate::state::Command) -> Result<(), ProposeError> {
        use crate::state::upgrade::{LEVEL, SHARED_LEVEL, check};
        check(&self.replica.state(), command)
            .map_err(|_| ProposeError::Level { needs: LEVEL, has: SHARED_LEVEL })
    }

    /// Waits until a read of this member's state is linearizable: the state then contains everything that was
    /// acknowledged anywhere before this call. Writes nothing to the log.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn linearize(&self) -> Result<(), ProposeError> {
        let deadline = Instant::now() + self.waits.leader_time();
        loop {
            let refused = match self.leader_id() {
                Some(leader) if leader != self.node => {
                    match self.ask::<ReadIndex>(leader, &Question::ReadIndex).await {
                        Ok(ReadIndex::Applied(index)) => return self.applied(index).await,
                        Ok(ReadIndex::NotLeader { leader }) => self.not_leader(leader),
                        Ok(ReadIndex::Stopped(reason)) => return Err(ProposeError::Unknown(reason)),
                        Err(_) => self.not_leader(Some(leader)),
                    }
                }
                _ => match self.read_index_here().await {
                    Ok(index) => return self.applied(index).await,
                    Err(error @ ProposeError::NotLeader { .. }) => error,
                    Err(error) => return Err(error),
                },
            };
            self.leader_changes(deadline, refused).await?;
        }
    }

    /// As the leader, returns how far the log must be applied for a linearizable read. A majority confirms
    /// that this member still leads.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn read_index_here(&self) -> Result<u64, ProposeError> {
        let confirmed = tokio::time::timeout(
            self.waits.leader_time(),
            self.raft.get_read_linearizer(ReadPolicy::ReadIndex),
        )
        .await;
        let confirmed = confirmed.map_err(|_| ProposeError::Unknown("too few voters answered".into()))?;
        match confirmed {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(self.not_leader(forward.leader_id))
            }
            Err(RaftError::APIError(_)) => Err(self.not_leader(None)),
            Err(error) => Err(ProposeError::Stopped(error.to_string())),
        }
    }

    async fn ask<T: serde::de::DeserializeOwned>(
        &self,
        leader: NodeId,
        question: &Question,
    ) -> io::Result<T> {
        self.ask_member(leader, question, self.waits.answer_time()).await
    }

    async fn applied(&self, index: u64) -> Result<(), ProposeError> {
        let mut revisions = self.replica.revisions();
        let reached = revisions.wait_for(|revision| *revision >= index);
        match tokio::time::timeout(self.waits.answer_time(), reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ProposeError::Stopped("this member is stopping".into())),
            Err(_) => Err(ProposeError::Unknown(format!("entry {index} was not applied here in time"))),
        }
    }

    fn not_leader(&self, leader: Option<NodeId>) -> ProposeError {
        ProposeError::NotLeader { leader, name: leader.map(|id| self.name_of(id)) }
    }

    /// Waits until another member may lead. Returns `refused` as the error when the time is over.
    async fn leader_changes(&self, deadline: Instant, refused: ProposeError) -> Result<(), ProposeError> {
        let mut metrics = self.raft.server_metrics();
        let before = metrics.borrow_and_update().current_leader;
        let change = async {
            // A new leader becomes known a little after its election, and a dead one is still
            // named for a while.
            tokio::time::sleep(PAUSE).await;
            while before.is_none() && metrics.borrow_watched().current_leader.is_none() {
                if metrics.changed().await.is_err() {
                    break;
                }
            }
        };
        if Instant::now() >= deadline || tokio::time::timeout_at(deadline, change).await.is_err() {
            return Err(refused);
        }
        Ok(())
    }
}
