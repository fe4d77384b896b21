//! Waits for a revision, or for a VM to reach a condition. Each applied entry wakes the waiting requests, so
//! there is no polling, except while a guest waits for its secrets or the state of a VM is unknown.

use std::time::Duration;

use blixard_api::VmId;
use blixard_api::vm::Phase;
use tokio::time::Instant;

use super::options::{Condition, Freshness};
use super::secrets::delivery::QUESTION_TIME;
use super::{Api, Failure};
use crate::state::{State, VmRecord};

/// Time between two looks at a VM whose state is unknown. It may become known without an entry in the log.
const UNKNOWN_PAUSE: Duration = Duration::from_millis(200);

/// Whether a VM meets a condition as far as the state shows. It does not show whether a guest has its
/// secrets.
fn meets(state: &State, vm: &VmRecord, condition: Condition) -> bool {
    match condition {
        Condition::In(phase) => vm.shown_phase() == phase,
        Condition::Ready => vm.observed.phase == Phase::Running,
        Condition::Health(state) => {
            vm.observed.start == vm.start && vm.observed.health.as_ref().is_some_and(|h| h.state == state)
        }
        Condition::Warm => !state.is_warming(vm),
        Condition::Asleep => vm.observed.start == vm.start && vm.observed.asleep,
        Condition::Active => vm.inactive.is_none() || vm.resumes_on().is_some(),
        Condition::Gone => false,
    }
}

impl Api {
    /// Waits until this node has applied everything that any node acknowledged before this call.
    ///
    /// # Errors
    /// 503 if no leader confirms it.
    pub async fn catch_up(&self) -> Result<(), Failure> {
        self.consensus.linearize().await.map_err(|error| {
            Failure::unavailable(error.to_string())
                .suggest("try again; blixard cluster status shows the leader")
        })
    }

    /// Waits until this node has applied what the request asks for: a revision, or with `linearizable`
    /// everything that any node acknowledged before the request came.
    ///
    /// # Errors
    /// 408, or 503 if no leader confirms it.
    pub async fn at_least(&self, freshness: Freshness) -> Result<(), Failure> {
        if freshness.linearizable {
            self.catch_up().await?;
        }
        let Some((wanted, time)) = freshness.min_revision else { return Ok(()) };
        let mut revisions = self.consensus.replica().revisions();
        let reached = revisions.wait_for(|revision| *revision >= wanted);
        match tokio::time::timeout(time, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => {
                let known = *self.consensus.replica().revisions().borrow();
                Err(Failure::timeout(format!("this node has reached revision {known}, not yet {wanted}")))
            }
        }
    }

    /// Waits until a VM meets one of the conditions, or is gone. A VM whose state is unknown has no phase
    /// and no health.
    ///
    /// # Errors
    /// 408 with the present phase of the VM, 503 if the node stops.
    pub async fn wait_for(&self, id: VmId, conditions: &[Condition], time: Duration) -> Result<(), Failure> {
        let missing = |state: &State| {
            let vm = state.vm(id).filter(|vm| !conditions.iter().any(|one| meets(state, vm, *one)))?;
            Some(format!("the VM is still {}", vm.shown_phase()))
        };
        let unknown = || {
            let host = self.local.host();
            let state = self.consensus.replica().state();
            self.unknown(&state, &host, state.vm(id)?)
        };
        let late = |unknown| Failure::timeout(format!("after {} ms the VM is {unknown}", time.as_millis()));
        let needs_report = !conditions.contains(&Condition::Active);
        let (deadline, mut left) = (Instant::now() + time, time);
        loop {
            let waited = self.wait_until(left, missing).await;
            if let Some(unknown) = unknown().filter(|_| needs_report) {
                left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(late(unknown));
                }
                if self.stop.run_until_cancelled(tokio::time::sleep(UNKNOWN_PAUSE.min(left))).await.is_none()
                {
                    return Err(Failure::unavailable("this node is stopping"));
                }
                left = deadline.saturating_duration_since(Instant::now());
                continue;
            }
            waited?;
            let vm = self.consensus.replica().state().vm(id).cloned();
            let Some(vm) = vm.filter(|vm| !vm.secrets().is_empty()) else { return Ok(()) };
            if conditions
                .iter()
                .any(|one| *one != Condition::Ready && meets(&self.consensus.replica().state(), &vm, *one))
            {
                return Ok(());
            }
            let next = Instant::now() + QUESTION_TIME;
            if self.gets_secrets(&vm).await {
                return Ok(());
            }
            // The answer comes at once if the node of the VM cannot be reached.
            if self.stop.run_until_cancelled(tokio::time::sleep_until(next)).await.is_none() {
                return Err(Failure::unavailable("this node is stopping"));
            }
            left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let ms = time.as_millis();
                return Err(Failure::timeout(format!("after {ms} ms the VM still waits for its secrets")));
            }
        }
    }

    /// Waits until `missing` returns `None`. Until then it describes what the request still waits for.
    ///
    /// # Errors
    /// 408 with this description, 503 if the node stops.
    pub(crate) async fn wait_until(
        &self,
        time: Duration,
        missing: impl Fn(&State) -> Option<String>,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + time;
        let mut revisions = self.consensus.replica().revisions();
        loop {
            revisions.mark_unchanged();
            let Some(text) = missing(&self.consensus.replica().state()) else { return Ok(()) };
            tokio::select! {
                biased;
                changed = revisions.changed() => if changed.is_err() {
                    return Err(Failure::unavailable("this node is stopping"));
                },
                () = self.stop.cancelled() => return Err(Failure::unavailable("this node is stopping")),
                () = tokio::time::sleep_until(deadline) => {
                    return Err(Failure::timeout(format!("after {} ms {text}", time.as_millis())));
                }
            }
        }
    }
}
