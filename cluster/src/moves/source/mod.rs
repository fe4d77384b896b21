//! Drives a move on its source, and proposes how it ends.
//!
//! Nothing here resumes a guest. A VM that was paused for the move continues only by a plan: on the target
//! after the handover, or here after the failure.

mod copying;
pub(super) mod log;
mod memory;
mod meter;
mod parts;
mod shared;
mod standby;
mod timeline;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::moves::{MovePhase, MoveProgress};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::meter::Meter;
use self::timeline::Timeline;
use super::link::{Link, Purpose, Target};
use super::target::AFTER_HANDOVER_MAX;
use super::{Failure, MoveAgent, as_long_as, record_of};
use crate::host::Agent;
use crate::host::local::{self, Local};
use crate::raft::{Consensus, ProposeError};
use crate::state::moves::{MoveCommand, MoveRecord};
use crate::state::{Command, Outcome, Proposal};
use crate::telemetry::meters::{MOVE_PAUSE, MOVES};
use crate::tuning::Live;

/// Moves that copy from this node at a time. Others wait after their preparation.
pub const AT_ONCE: usize = 4;
/// Time between two entries with the progress.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);
/// For this long a pause has no such entry, because its flushes would delay the handover.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// Pause before a proposal without an answer is repeated.
const REPEAT_PAUSE: Duration = Duration::from_millis(50);
/// Pause before the last copy of the connections is repeated.
const COPY_AGAIN_PAUSE: Duration = Duration::from_millis(250);
/// Most tries of that copy with a target that answers. An agent that was restarted refuses all of them.
const COPY_TRIES: u32 = 12;
/// How long the reason of a VMM that refuses may come after the news that it has ended.
const REASON_MAX: Duration = Duration::from_millis(250);
/// How long a node that stops tries to record that its moves have failed.
const STOP_MAX: Duration = Duration::from_secs(1);
/// How long a move waits for its VMs to stop while the agent does not answer.
const AGENT_AWAY_MAX: Duration = Duration::from_secs(30);

/// What the moves from this node share.
#[derive(Clone)]
pub struct Sender {
    pub consensus: Consensus,
    pub agent: Arc<dyn Agent>,
    pub local: Arc<Local>,
    pub standbys: Arc<crate::standbys::Standbys>,
    pub tuning: Live,
    /// The state folder.
    pub folder: PathBuf,
    /// Has [`AT_ONCE`] permits.
    pub turns: Arc<Semaphore>,
}

/// One move.
struct Source {
    sender: Sender,
    /// Its record when it was taken up.
    record: Arc<MoveRecord>,
    agent: MoveAgent,
    target: Target,
    meter: Meter,
    pause: Timeline,
}

/// A move whose target has everything.
struct Copied {
    requests: Link,
    /// When the pause of the live VM began.
    paused: Option<Instant>,
    _given: standby::Given,
}

impl Sender {
    /// Carries a move out until it is handed over or has failed. At `stop` it fails.
    pub async fn drive(self, record: Arc<MoveRecord>, stop: CancellationToken) {
        let (consensus, id) = (self.consensus.clone(), record.id);
        let agent = MoveAgent { agent: Arc::clone(&self.agent), id, node: consensus.name_of(record.from) };
        let target = Target { name: consensus.name_of(record.to), consensus, id, node: record.to };
        let (meter, pause) = (Meter::default(), Timeline::default());
        let source = Source { sender: self, record, agent, target, meter, pause };
        if stop.run_until_cancelled(source.run()).await.is_none() {
            // Otherwise a paused guest would wait until this node is back.
            let failure = Failure::other(format!("node {} was stopped", source.agent.node));
            timeout(STOP_MAX, source.fail(failure)).await.ok();
        }
    }
}

impl Source {
    async fn run(&self) {
        let (consensus, id) = (&self.sender.consensus, self.record.id);
        let ended = as_long_as(consensus, id, MoveRecord::is_before_handover);
        let copied = tokio::select! {
            biased;
            () = ended => None,
            copied = Box::pin(self.copy()) => Some(copied),
        };
        match copied {
            Some(Ok((copied, outcome))) => self.hand_over(copied, outcome).await,
            Some(Err(failure)) => self.fail(failure).await,
            None => {}
        }
        match self.phase() {
            // The state refuses even the failure, so the next attempt must not follow at once.
            Some(MovePhase::Stopping | MovePhase::Copying) => sleep(PROGRESS_PERIOD).await,
            Some(MovePhase::Failed) | None => MOVES.add(&["failed"], 1),
            Some(_) => MOVES.add(&["done"], 1),
        }
    }

    /// Copies everything. Also returns the connection on which the target reports the outcome.
    async fn copy(&self) -> Result<(Copied, Link), Failure> {
        self.begin().await?;
        let manifest = self.describe().await?;
        // The first entry with progress tells a later process that this one has begun.
        self.meter.note(|progress| progress.memory_total_bytes = self.memory_bytes());
        self.decide(MoveCommand::Progress { id: self.record.id, progress: self.meter.progress() }).await;
        let parts = manifest.parts.clone();
        let (standbys, turns) = (self.standbys(&parts), &self.sender.turns);
        // The preparation uses up a standby copy, so the VM keeps that while it waits.
        let turn = if standbys.is_empty() { None } else { Some(turns.acquire().await) };
        let (mut requests, given) = Box::pin(self.prepare_with(standbys, manifest)).await?;
        let mut outcome = self.watched(self.target.open(Purpose::Outcome)).await?;
        let copy = async {
            let _turn = match turn {
                Some(turn) => turn,
                None => turns.acquire().await,
            };
            let paused = match self.record.group.live {
                Some(_) => Some(Box::pin(self.copy_live(&parts, &given, &mut requests)).await?),
                None => Box::pin(self.copy_idle(&parts, &given, &mut requests)).await.map(|()| None)?,
            };
            self.step("loaded").await;
            Ok::<Option<Instant>, Failure>(paused)
        };
        let paused = {
            tokio::pin!(copy);
            tokio::select! {
                biased;
                failure = self.target_lost(&mut outcome) => match timeout(REASON_MAX, &mut copy).await {
                    Ok(Err(own)) if own.names_cause() => Err(own),
                    _ => Err(failure),
                },
                paused = &mut copy => paused,
                never = self.report_progress() => match never {},
            }
        }?;
        Ok((Copied { requests, paused, _given: given }, outcome))
    }

    /// Waits until the VMs have stopped. Fails a move that an earlier process has begun.
    async fn begin(&self) -> Result<(), Failure> {
        let Sender { consensus, local, .. } = &self.sender;
        // After a restart this replica may lack the newest entries.
        while consensus.linearize().await.is_err() {
            sleep(REPEAT_PAUSE).await;
        }
        if record_of(consensus, self.record.id).is_some_and(|it| it.progress != MoveProgress::default()) {
            return Err(Failure::other(format!("node {} was restarted; try again", self.agent.node)));
        }
        let stopped = as_long_as(consensus, self.record.id, |record| record.phase == MovePhase::Stopping);
        let agent_is_gone = async {
            let mut since = Instant::now();
            while since.elapsed() < AGENT_AWAY_MAX {
                sleep(PROGRESS_PERIOD).await;
                since = if local.host().link == local::Link::Up { Instant::now() } else { since };
            }
        };
        tokio::select! {
            biased;
            () = stopped => Ok(()),
            () = agent_is_gone => Err(self.agent.cannot("stop the VMs", "its agent does not answer")),
        }
    }

    fn memory_bytes(&self) -> u64 {
        let state = self.sender.consensus.replica().state();
        let vm = self.record.group.live.and_then(|id| state.vm(id));
        vm.map_or(0, |vm| u64::from(vm.config().spec.memory_mib) << 20)
    }

    /// Waits for a failure of the target. The connection is still usable after a cancellation, unless a
    /// failure was on its way.
    async fn target_lost(&self, outcome: &mut Link) -> Failure {
        match self.target.answer::<()>(outcome).await {
            Ok(()) => Failure::other(format!("node {} has taken over too early", self.target.name)),
            Err(failure) => failure,
        }
    }

    async fn report_progress(&self) -> ! {
        let mut reported = self.meter.progress();
        loop {
            sleep(PROGRESS_PERIOD).await;
            let progress = self.meter.progress();
            let is_quiet = self.pause.age().is_some_and(|age| age < QUIET_TIME);
            if !is_quiet && std::mem::replace(&mut reported, progress) != progress {
                self.propose(MoveCommand::Progress { id: self.record.id, progress }).await.ok();
            }
        }
    }

    async fn hand_over(&self, Copied { requests, paused, _given }: Copied, mut outcome: Link) {
        let id = self.record.id;
        let taken = async {
            self.target.answer::<()>(&mut outcome).await?;
            self.pause.note("running");
            Ok::<Instant, Failure>(Instant::now())
        };
        let taken = futures::future::maybe_done(taken);
        tokio::pin!(taken);
        let decided = self.decide(MoveCommand::HandOver { id });
        tokio::pin!(decided);
        let refusal = tokio::select! {
            biased;
            refusal = &mut decided => refusal.map(Failure::other),
            // The state accepts only one of handover and failure, whichever of them is under way.
            () = &mut taken => match taken.as_mut().output_mut() {
                Some(Err(failure)) => Some(failure.clone()),
                _ => decided.await.map(Failure::other),
            },
        };
        if let Some(failure) = refusal {
            self.fail(failure).await;
        }
        if !matches!(self.phase(), Some(MovePhase::HandedOver | MovePhase::Cleaning | MovePhase::Done)) {
            return;
        }
        self.pause.note("handover");
        self.step("handed-over").await;
        let connections = async {
            if paused.is_some() {
                self.copy_last_connections(requests).await;
            }
            self.pause.note("connections");
        };
        timeout(AFTER_HANDOVER_MAX, async { tokio::join!(connections, &mut taken) }).await.ok();
        if paused.is_some() {
            let ends_ms = self.pause.text();
            tracing::info!(%id, name = self.record.name, ends_ms, "the pause of a move has ended");
        }
        self.propose(MoveCommand::Progress { id, progress: self.meter.final_progress() }).await.ok();
        if let (Some(paused), Some(Ok(resumed))) = (paused, taken.take_output()) {
            let pause = resumed.saturating_duration_since(paused);
            MOVE_PAUSE.took(&[], pause);
            let pause_us = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
            self.propose(MoveCommand::Measured { id, pause_us }).await.ok();
        }
    }

    /// Repeats the copy if it fails, because the newest connections of the VM stall without it.
    async fn copy_last_connections(&self, mut requests: Link) {
        let Err(failure) = self.copy_connections(&mut requests).await else { return };
        tracing::warn!(id = %self.record.id, "new connections of the VM may stall: {}", failure.reason);
        let mut tries = 1;
        while tries < COPY_TRIES && self.phase().is_some_and(|phase| !phase.has_ended()) {
            sleep(COPY_AGAIN_PAUSE).await;
            let Ok(mut requests) = self.target.open(Purpose::Requests).await else { continue };
            if self.copy_connections(&mut requests).await.is_ok() {
                return;
            }
            tries += 1;
        }
    }

    async fn fail(&self, Failure { kind, reason, .. }: Failure) {
        let id = self.record.id;
        if self.is_under_way() {
            tracing::warn!(%id, name = self.record.name, "a move fails: {reason}");
            self.decide(MoveCommand::Fail { id, reason, kind }).await;
        }
    }

    /// Repeats a proposal until it is answered, or the state shows how the move has ended. Returns why the
    /// state has refused it.
    async fn decide(&self, command: MoveCommand) -> Option<String> {
        while self.is_under_way() {
            match self.propose(command.clone()).await {
                Ok(outcome) => return outcome.err().map(|refusal| refusal.to_string()),
                Err(error) => {
                    tracing::debug!(id = %self.record.id, "a proposal for a move is repeated: {error}")
                }
            }
            sleep(REPEAT_PAUSE).await;
        }
        None
    }

    async fn propose(&self, command: MoveCommand) -> Result<Outcome, ProposeError> {
        let (consensus, command) = (&self.sender.consensus, Command::Move(command));
        let proposal = Proposal { now_ms: consensus.clock().now_ms(), key: None, by: None, command };
        Box::pin(consensus.propose(proposal)).await.map(|(_, outcome)| outcome)
    }

    fn phase(&self) -> Option<MovePhase> {
        record_of(&self.sender.consensus, self.record.id).map(|record| record.phase)
    }

    fn is_under_way(&self) -> bool {
        record_of(&self.sender.consensus, self.record.id).is_some_and(|record| record.is_before_handover())
    }

    /// Logs a step. A debug build waits here while the file `hold-move` names the step, for tests of faults.
    async fn step(&self, step: &str) {
        // Each line wakes the journal, so the steps of a pause share one line after it.
        if self.pause.age().is_none() {
            tracing::info!(id = %self.record.id, name = self.record.name, step, "a move has reached a step");
        }
        let file = self.sender.folder.join("hold-move");
        let is_held = || std::fs::read_to_string(&file).is_ok_and(|text| text.contains(step));
        if cfg!(debug_assertions) && is_held() {
            std::fs::write(file.with_extension("reached"), step).ok();
            while is_held() {
                sleep(Duration::from_millis(20)).await;
            }
        }
    }
}
