//! Brings requests that change nothing into the audit log, and the use of tokens into the state.
//!
//! No request waits for this, so `exec` also works on a node that has lost the majority. Many requests share
//! one entry of the Raft log, which `background/audit_notes.rs` proposes.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use blixard_api::audit::Activity;
use blixard_util::locks::ignore_poison;
use tokio::sync::Notify;

use super::witness;
use crate::operations::Api;
use crate::state::access::{AccessCommand, Note};
use crate::state::{ApiTokenRecord, Command};

/// Maximum number of permitted requests that wait. Further ones are only counted.
const ALLOWED_MAX: usize = 8192;
/// Maximum number of callers whose refusals wait.
const CALLERS_MAX: usize = 1024;
/// Most kinds of refusals of one caller in a round. The rest share one line, which limits how fast
/// refused requests displace older lines.
const KINDS_MAX: usize = 8;
/// Most lines in one entry of the Raft log.
const BATCH_MAX: usize = 512;
/// How exact the last use of a token is, in milliseconds.
const USE_EXACT_MS: u64 = 60_000;

/// What waits for the log.
#[derive(Default)]
pub struct Notes {
    waiting: Mutex<Waiting>,
    added: Notify,
}

#[derive(Default)]
struct Waiting {
    ready: Vec<Note>,
    /// By caller, each with the time of its first request.
    denied: BTreeMap<String, Vec<(u64, Activity)>>,
    used: BTreeMap<String, u64>,
    /// How many requests found no room.
    lost: u64,
}

impl Waiting {
    fn deny(&mut self, at_ms: u64, activity: Activity) {
        if self.denied.len() >= CALLERS_MAX && !self.denied.contains_key(&activity.by) {
            self.lost += 1;
            return;
        }
        let known = self.denied.entry(activity.by.clone()).or_default();
        let kind = |activity: &Activity| {
            (activity.action.clone(), activity.project.clone(), activity.name.clone(), activity.address)
        };
        let place = known.iter().position(|(_, other)| kind(other) == kind(&activity)).unwrap_or(KINDS_MAX);
        if let Some((_, first)) = known.get_mut(place) {
            first.count = Some(first.count.unwrap_or(1).saturating_add(1));
        } else if known.len() < KINDS_MAX {
            known.push((at_ms, activity));
        } else {
            let Activity { by, uid, node, .. } = activity;
            known.push((at_ms, Activity { by, uid, node, action: "various".into(), ..Activity::default() }));
        }
    }

    fn push(&mut self, at_ms: u64, allowed: bool, activity: Activity) {
        if self.ready.len() >= ALLOWED_MAX {
            self.lost += activity.count.unwrap_or(1);
        } else {
            self.ready.extend(witness::text(activity).map(|activity| Note { at_ms, allowed, activity }));
        }
    }

    fn has_lines(&self) -> bool {
        !self.ready.is_empty() || !self.denied.is_empty() || self.lost > 0
    }

    fn is_empty(&self) -> bool {
        !self.has_lines() && self.used.is_empty()
    }
}

impl Notes {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        ignore_poison(self.waiting.lock())
    }

    fn add(&self, api: &Api, add: impl FnOnce(&mut Waiting, u64)) {
        add(&mut self.waiting(), api.consensus.clock().now_ms());
        self.added.notify_one();
    }

    /// A request was permitted.
    pub fn allowed(&self, api: &Api, activity: Activity) {
        self.add(api, |waiting, now_ms| waiting.push(now_ms, true, activity));
    }

    /// A request was refused.
    pub fn denied(&self, api: &Api, activity: Activity) {
        self.add(api, |waiting, now_ms| waiting.deny(now_ms, activity));
    }

    /// A request came with this token.
    pub fn used(&self, api: &Api, token: &ApiTokenRecord) {
        // The clock of the node that created it may be ahead.
        let at_ms = api.consensus.clock().now_ms().max(token.created_at_ms);
        if token.last_used_ms.is_none_or(|last| at_ms.saturating_sub(last) >= USE_EXACT_MS) {
            self.add(api, |waiting, _| {
                waiting.used.insert(token.name.clone(), at_ms);
            });
        }
    }

    /// Waits for a request, unless something waits for the log already.
    pub(crate) async fn wait(&self) {
        if self.is_empty() {
            self.added.notified().await;
        }
    }

    /// Whether nothing waits for the log.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting().is_empty()
    }

    /// Whether lines of the audit log wait. The use of a token is not such a line.
    pub(crate) fn has_lines(&self) -> bool {
        self.waiting().has_lines()
    }

    /// Whether refusals wait for the log.
    pub(crate) fn has_refusals(&self) -> bool {
        !self.waiting().denied.is_empty()
    }

    /// The next command. Its content stays here until it is in the log.
    fn next(&self, api: &Api, with_refusals: bool) -> (Vec<Note>, BTreeMap<String, u64>) {
        let mut waiting = self.waiting();
        if with_refusals {
            for (at_ms, activity) in std::mem::take(&mut waiting.denied).into_values().flatten() {
                waiting.push(at_ms, false, activity);
            }
        }
        if waiting.lost > 0 && waiting.ready.len() < ALLOWED_MAX {
            let count = Some(std::mem::take(&mut waiting.lost));
            tracing::warn!(count, "requests are missing in the audit log: too many have waited for it");
            let (by, node, action) = ("node".into(), api.node_name.clone(), "lost".into());
            waiting.push(
                api.consensus.clock().now_ms(),
                true,
                Activity { by, node, action, count, ..Activity::default() },
            );
        }
        (waiting.ready.iter().take(BATCH_MAX).cloned().collect(), waiting.used.clone())
    }

    /// Proposes what waits. Returns whether that has worked. If it is unknown whether a command was applied,
    /// it is proposed again: a line that is there twice is better than one that is missing.
    pub(crate) async fn round(&self, api: &Api, with_refusals: bool) -> bool {
        let (notes, used) = self.next(api, with_refusals);
        let count = notes.len();
        if count == 0 && used.is_empty() {
            return true;
        }
        let command = Command::Access(AccessCommand::Note { notes, used: used.clone() });
        if let Err(failure) = api.propose(None, command).await {
            tracing::debug!("cannot add requests to the audit log now: {}", failure.body.message);
            return false;
        }
        let mut waiting = self.waiting();
        waiting.ready.drain(..count);
        waiting.used.retain(|name, _| !used.contains_key(name));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_one_caller_take_few_lines_and_all_are_counted() {
        let mut waiting = Waiting::default();
        for number in 0..1000 {
            waiting.deny(
                1,
                Activity { by: "token:a".into(), name: (number % 100).to_string(), ..Activity::default() },
            );
        }
        waiting.deny(1, Activity { by: "token:b".into(), ..Activity::default() });
        let counts =
            |by: &str| waiting.denied[by].iter().map(|(_, activity)| activity.count).collect::<Vec<_>>();
        assert_eq!(counts("token:a"), [[Some(10); KINDS_MAX].as_slice(), &[Some(920)]].concat());
        assert_eq!(counts("token:b"), [None]);
    }
}
