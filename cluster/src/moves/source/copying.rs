//! The steps of a move from its description until the target has everything.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_agent_api::moves::{Changes, Manifest, MoveReply, MoveRequest, Part, PartName};
use blixard_api::moves::MoveFailure;
use blixard_vmm_api::migration::{self, Answer, Progress};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout};

use super::Source;
use super::memory::Memory;
use super::meter::STALL_TIME;
use super::parts::{self, PartCopy};
use super::standby::{Given, disk_of};
use crate::moves::link::{Link, Purpose};
use crate::moves::pacing::{Next, PAUSE_ACCEPTED, Pacing, ROUNDS_TIME_MAX, Round};
use crate::moves::{Failure, READY_MAX};
use crate::tuning::ms;

/// Logs and connections are copied again if the pause has not begun within this time.
const PRIMED_MAX: Duration = Duration::from_secs(10);
/// Longest wait for the target while its agent prepares something. It reports its own timeout before.
pub(super) const TARGET_MAX: Duration = READY_MAX.saturating_add(Duration::from_secs(660));

impl Source {
    pub(super) async fn describe(&self) -> Result<Manifest, Failure> {
        let what = "describe what moves";
        let (MoveReply::Manifest(manifest), _) = self.agent.wait(what, MoveRequest::Describe).await? else {
            return Err(self.agent.confused(what));
        };
        let used = manifest.parts.iter().fold(0_u64, |sum, part| sum.saturating_add(part.used_bytes));
        self.meter.disk_total.store(used, Ordering::Relaxed);
        Ok(manifest)
    }

    /// Lets the target create blank parts. Returns the connection for further requests.
    pub(super) async fn prepare(&self, manifest: Manifest) -> Result<Link, Failure> {
        let mut requests = self.watched(self.target.open(Purpose::Requests)).await?;
        match self.within(TARGET_MAX, self.target.ask(&mut requests, &MoveRequest::Prepare(manifest))).await {
            // The target refuses a snapshot. A drain would conclude that a restart of the guest helps.
            Err(it) if it.kind == MoveFailure::Incompatible && self.record.group.live.is_some() => {
                Err(Failure { kind: MoveFailure::Other, is_refusal: true, ..it })
            }
            prepared => prepared.map(|()| requests),
        }
    }

    /// Copies a group in which nothing runs.
    pub(super) async fn copy_idle(
        &self,
        parts: &[Part],
        given: &Given,
        requests: &mut Link,
    ) -> Result<(), Failure> {
        self.step("prepared").await;
        self.copy_parts(parts, given).await?;
        self.step("disks").await;
        self.within(TARGET_MAX, self.target.ask(requests, &MoveRequest::Complete)).await
    }

    /// Copies a group with a guest that runs, and leaves the guest paused. Returns when the pause began.
    pub(super) async fn copy_live(
        &self,
        parts: &[Part],
        given: &Given,
        requests: &mut Link,
    ) -> Result<Instant, Failure> {
        let link = self.within(TARGET_MAX, self.target.open(Purpose::Memory)).await?;
        // From here on the VMM records writes, so the copy of the disks misses none.
        let socket = self.agent.socket("send the VM", MoveRequest::Send).await?;
        let mut memory =
            Memory::start(socket, link, self.target.name.clone(), Arc::clone(&self.meter.memory));
        self.watched(memory.expect(Answer::Accepted)).await?;
        self.step("prepared").await;
        let mut changing = tokio::select! {
            biased;
            failure = memory.broken() => return Err(failure),
            copied = self.copy_parts(parts, given) => copied?,
        };
        self.step("disks").await;
        self.rounds(&mut memory, &mut changing, requests).await?;

        let (paused, checksum) = (self.pause.begin(), self.record.verify);
        let limit = if checksum { TARGET_MAX } else { ms(self.sender.tuning.get().timeouts.move_pause_ms) };
        let sealed =
            self.in_pause(limit, self.vmm("pause the VM", migration::Request::Finish { checksum })).await?;
        let left = limit.saturating_sub(paused.elapsed());
        self.pause.note("sealed");
        self.step("paused").await;
        let disks = async {
            // The source does not wait until the target has closed the parts. That would lengthen the pause.
            try_join_all(changing.iter_mut().map(|part| part.last(sealed.has_sent_all_writes))).await?;
            self.compare(parts).await?;
            self.pause.note("disks");
            // This overlaps with the last memory. Without the handover the target still discards everything.
            self.target.ask(requests, &MoveRequest::Complete).await.map(|()| self.pause.note("complete"))
        };
        let loaded = async { memory.expect(Answer::Loaded).await.map(|()| self.pause.note("memory")) };
        let rest = async { tokio::try_join!(loaded, disks) };
        self.in_pause(left, rest).await?;
        if checksum {
            tracing::info!(id = %self.record.id, "checksums are equal");
        }
        Ok(paused)
    }

    /// Copies all parts, one after the other. Returns those that still change.
    async fn copy_parts(&self, parts: &[Part], given: &Given) -> Result<Vec<PartCopy<'_>>, Failure> {
        let (mut changing, mut remainders) = (Vec::new(), self.remainders(given).await?);
        // Parts that change come last, so that the first round finds less that is outdated.
        let mut parts: Vec<(u32, Part)> = (0..).zip(parts.iter().copied()).collect();
        parts.sort_by_key(|(_, part)| part.changes != Changes::Never);
        for (index, part) in parts {
            if matches!(part.name, PartName::Shared(_)) {
                self.copy_shared(index, part).await?;
            } else {
                let remainder = disk_of(&part).and_then(|disk| remainders.remove(&disk));
                changing.extend(self.watched(PartCopy::first(self, index, part, remainder)).await?);
            }
        }
        Ok(changing)
    }

    /// Copies memory and disks in rounds, until the rest is small enough for the pause.
    async fn rounds(
        &self,
        memory: &mut Memory,
        changing: &mut [PartCopy<'_>],
        requests: &mut Link,
    ) -> Result<(), Failure> {
        let (mut pacing, mut primed) = (Pacing::default(), None::<Instant>);
        loop {
            let (begin, before) = (Instant::now(), self.meter.bytes());
            let disks = try_join_all(changing.iter_mut().map(PartCopy::round));
            let (number, _) = self.watched(async { tokio::try_join!(self.round(memory), disks) }).await?;
            let round = Round { bytes: self.meter.bytes() - before, time: begin.elapsed() };
            tracing::debug!(id = %self.record.id, number, ?round, "a round of a move has ended");
            if number == 1 {
                self.step("memory").await;
            }
            match pacing.after(round) {
                Next::Round => {}
                Next::Throttle(percent) => {
                    self.vmm("slow the VM", migration::Request::Throttle { percent }).await?;
                    self.meter.note(|progress| progress.throttle_percent = percent);
                }
                Next::Pause if primed.is_some_and(|at| at.elapsed() < PRIMED_MAX + round.time) => {
                    return Ok(());
                }
                // Further rounds take what the guest writes meanwhile.
                Next::Pause => {
                    let logs = try_join_all(changing.iter_mut().map(PartCopy::before_pause));
                    self.watched(async { tokio::try_join!(logs, self.copy_connections(requests)) }).await?;
                    self.step("primed").await;
                    // Only once, because slow rounds would outlast every further copy of the logs.
                    if primed.replace(Instant::now()).is_none() {
                        pacing.after_break();
                    }
                }
                Next::GiveUp => return Err(self.not_converging(round)),
            }
        }
    }

    /// Sends one round of memory, and returns its number.
    async fn round(&self, memory: &mut Memory) -> Result<u32, Failure> {
        let sent = self.meter.memory.load(Ordering::Relaxed);
        let Progress { round, queued_bytes, .. } = self.vmm("send the VM", migration::Request::Round).await?;
        self.meter.note(|it| (it.round, it.memory_total_bytes) = (round, sent.saturating_add(queued_bytes)));
        memory.expect(Answer::Round { round }).await.map(|()| round)
    }

    pub(super) async fn copy_connections(&self, requests: &mut Link) -> Result<(), Failure> {
        let what = "list the VM's connections";
        match self.agent.ask(what, MoveRequest::Connections).await? {
            MoveReply::Connections(connections) if connections.is_empty() => Ok(()),
            MoveReply::Connections(all) => self.target.ask(requests, &MoveRequest::Adopt(all)).await,
            _ => Err(self.agent.confused(what)),
        }
    }

    /// Compares the whole disks that the guest has written to, if the user has asked for that.
    async fn compare(&self, parts: &[Part]) -> Result<(), Failure> {
        for (index, part) in (0..).zip(parts) {
            if self.record.verify && part.changes == Changes::Tracked {
                parts::compare(self, index, *part).await?;
            }
        }
        Ok(())
    }

    async fn vmm(&self, what: &str, request: migration::Request) -> Result<Progress, Failure> {
        match self.agent.ask(what, MoveRequest::Vmm(request)).await? {
            MoveReply::Progress(Progress { failure: Some(cause), .. }) => Err(self.agent.cannot(what, cause)),
            MoveReply::Progress(progress) => Ok(progress),
            _ => Err(self.agent.confused(what)),
        }
    }

    /// Fails a step that stands still.
    pub(super) async fn watched<T>(
        &self,
        step: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            done = step => done,
            () = self.meter.stalls() => Err(Failure::other(format!(
                "hardly any data has reached node {} for {} s; check the network and the disks of both hosts",
                self.target.name,
                STALL_TIME.as_secs()
            ))),
        }
    }

    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        step: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let late = |_| Failure::other(format!("node {} does not answer", self.target.name));
        timeout(limit, step).await.map_err(late)?
    }

    async fn in_pause<T>(
        &self,
        limit: Duration,
        step: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        timeout(limit, step).await.map_err(|_| {
            Failure::other(format!(
                "the rest of the VM has not reached node {} within the longest pause; check the network \
                 and the disks of both hosts, or raise timeouts.move-pause-ms on node {}",
                self.target.name, self.agent.node
            ))
        })?
    }

    fn not_converging(&self, Round { bytes, time }: Round) -> Failure {
        let reason = format!(
            "the guest writes faster than the nodes copy: after {} minutes a round still had {} MiB and \
             took {} ms, and a pause may take {} ms; try again under less load, or move it with a restart",
            ROUNDS_TIME_MAX.as_secs() / 60,
            bytes.div_ceil(1 << 20),
            time.as_millis(),
            PAUSE_ACCEPTED.as_millis()
        );
        Failure::new(MoveFailure::NotConverging, reason)
    }
}
