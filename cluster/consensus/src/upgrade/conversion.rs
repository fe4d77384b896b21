//! Brings a cluster to today's level: an old state by a [hand-over](handover), and that of the last release
//! by one entry, once all members run this program.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::Consensus;
use crate::peer::call::Question;
use crate::state::upgrade::handover::{self, Handover};
use crate::state::upgrade::is_old;
use crate::state::{Command, MemberCommand, NodeId, Proposal, State, feature_level};

/// For how long all hosts work with this program before the leader raises the level. Until then an operator
/// who sees a fault on the last host can go back on that host alone.
pub const RAISE_AFTER: Duration = Duration::from_mins(10);
/// Time between two looks at a state that is being converted.
const LOOK: Duration = Duration::from_millis(100);
/// The same for any other state, and after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// Longest wait for a member's answer.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Records or questions that are under way at once.
const AT_ONCE: usize = 64;

/// The answer to [`Question::Format`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Format {
    /// The highest level of the member's program.
    knows: u32,
    /// Whether its state is old.
    is_old: bool,
}

impl Format {
    pub fn of(state: &State) -> Self {
        Self { knows: feature_level(), is_old: is_old(state) }
    }
}

/// The task of a member whose state is not old. As the leader, it hands its state to members that ask for it,
/// and raises the level. Runs until `stop`.
pub async fn run(consensus: Consensus, stop: CancellationToken) {
    let work = async {
        let mut since = None;
        loop {
            sleep(PAUSE).await;
            let (is_asked, may_raise) = {
                let (state, leads) = (consensus.replica.state(), consensus.leads());
                (leads && handover::is_under_way(&state), leads && may_raise(&state))
            };
            since = may_raise.then(|| since.unwrap_or_else(Instant::now));
            let done = if is_asked {
                consensus.send_state().await
            } else if since.is_some_and(|since| since.elapsed() >= RAISE_AFTER) {
                since = None;
                consensus.raise_level().await
            } else {
                Ok(())
            };
            if let Err(reason) = done {
                tracing::warn!("the upgrade of the cluster does not continue yet: {reason}");
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// A host that does not work may be on its way back to the last release.
fn may_raise(state: &State) -> bool {
    let level = feature_level();
    state.cluster().is_some_and(|cluster| cluster.feature_level < level)
        && !is_old(state)
        && state.nodes().all(|node| node.feature_level >= level && node.works())
}

impl Consensus {
    /// Whether this member must [convert](Self::convert) its state before it serves anything. One that joins
    /// may pass through old entries, from the time before its own record.
    pub fn must_convert(&self) -> bool {
        let state = self.replica.state();
        is_old(&state) && state.node(self.node).is_some()
    }

    /// Waits until [`Self::must_convert`] is true, and stays so after a restart.
    pub async fn meets_old_state(&self) {
        while !self.must_convert() {
            sleep(LOOK * 5).await;
        }
        self.until_stored().await;
    }

    /// Waits until the cluster has converted its state, and this member has stored the result. `waits` gets
    /// the reason for each delay.
    pub async fn convert(&self, mut waits: impl FnMut(String)) {
        while is_old(&self.replica.state()) {
            let failed = self.ask_for_conversion().await.err();
            let pause = if failed.is_some() { PAUSE } else { LOOK };
            failed.into_iter().for_each(&mut waits);
            sleep(pause).await;
        }
        self.until_stored().await;
    }

    async fn until_stored(&self) {
        let revision = self.replica.state().revision();
        while self.replica.stored() < revision {
            sleep(LOOK).await;
        }
    }

    async fn ask_for_conversion(&self) -> Result<(), String> {
        // Without a leader, the members that will elect one may not run yet, and the survey would miss them.
        self.linearize().await.map_err(|error| error.to_string())?;
        let converted = self.survey().await?;
        // A leader that is not old may have sent its state just now.
        self.linearize().await.map_err(|error| error.to_string())?;
        if !is_old(&self.replica.state()) {
            return Ok(());
        }
        if self.leads() {
            return match converted.into_iter().find(|node| self.votes(*node)) {
                // Its state is exact, and this member's may not be.
                Some(voter) => self.hand_over_to(voter, ANSWER_MAX).await,
                None => self.send_state().await,
            };
        }
        // A leader with an old state begins by itself.
        let must_ask = self.leader_id().is_some_and(|leader| converted.contains(&leader));
        if must_ask && !handover::is_under_way(&self.replica.state()) {
            self.agree(Handover::Begin.into()).await?;
        }
        Ok(())
    }

    /// Checks that no member with an older program runs, because it would stop at the first entry of the
    /// hand-over. Returns the members whose state is not old.
    async fn survey(&self) -> Result<Vec<NodeId>, String> {
        let others: Vec<NodeId> =
            self.replica.state().nodes().map(|node| node.id).filter(|node| *node != self.node).collect();
        let questions: Vec<_> = others.into_iter().map(|node| self.format_of(node)).collect();
        let formats: Vec<_> = stream::iter(questions).buffered(AT_ONCE).collect().await;
        let formats: Vec<_> = formats.into_iter().flatten().collect();
        let (voters, _) = self.standing();
        let is_silent = |node: &&NodeId| **node != self.node && formats.iter().all(|(it, _)| it != *node);
        if voters.iter().filter(is_silent).count() * 2 >= voters.len() {
            return Err("too few voters answer".into());
        }
        let older = formats.iter().filter(|(_, format)| format.knows < feature_level());
        let older: Vec<NodeId> = older.map(|(node, _)| *node).collect();
        if older.is_empty() {
            return Ok(formats.iter().filter(|(_, format)| !format.is_old).map(|(node, _)| *node).collect());
        }
        // Those members still serve their users and VMs, for which they need a leader that does too.
        if let Some(voter) = older.iter().find(|node| self.votes(**node)) {
            self.hand_over_to(*voter, ANSWER_MAX).await.ok();
        }
        let names: Vec<String> = older.into_iter().map(|node| self.name_of(node)).collect();
        Err(format!("these nodes still run an older version: {}", names.join(", ")))
    }

    /// `None` if the member does not answer.
    async fn format_of(&self, node: NodeId) -> Option<(NodeId, Format)> {
        self.ask_member::<bool>(node, &Question::Connected, ANSWER_MAX).await.ok()?;
        // Older programs close the connection instead.
        let format = self.ask_member(node, &Question::Format, ANSWER_MAX).await;
        Some((node, format.unwrap_or(Format { knows: 0, is_old: true })))
    }

    /// As the leader, gives all members this member's state in today's format.
    async fn send_state(&self) -> Result<(), String> {
        let attempt = self.agree(Handover::Begin.into()).await?;
        let state = self.replica.state().clone();
        let records = handover::records(state).map_err(|error| crate::errors::chain(&error))?;
        let count = records.len();
        let entries: Vec<_> = records
            .into_iter()
            .map(|record| self.agree(Handover::Record { attempt, record }.into()))
            .collect();
        stream::iter(entries).buffered(AT_ONCE).try_collect::<Vec<u64>>().await?;
        self.agree(Handover::End { attempt, count }.into()).await?;
        tracing::info!(records = count, "the cluster has converted its state");
        Ok(())
    }

    async fn raise_level(&self) -> Result<(), String> {
        let level = feature_level();
        let raise = MemberCommand::RaiseLevel { level, node: self.node, knows: level };
        self.agree(Command::Member(Box::new(raise))).await?;
        tracing::info!(level, "all nodes run the new version, so the cluster uses its features");
        Ok(())
    }

    /// Returns the revision of the command.
    async fn agree(&self, command: Command) -> Result<u64, String> {
        let proposal = Proposal { now_ms: self.clock.now_ms(), key: None, by: None, command };
        let (revision, outcome) = self.propose(proposal).await.map_err(|error| error.to_string())?;
        outcome.map(|_| revision).map_err(|refusal| refusal.to_string())
    }
}
