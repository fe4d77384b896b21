//! Applies a log entry: its idempotency key, its command, the version that it changes, and its audit line.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_agent_api::Digest;
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, owns, private_index};
use crate::upgrade::{self, handover};
use crate::{Command, Outcome, Proposal, Refusal, State};

owns!(KeptAnswer);

private_index! {
    /// Idempotency keys of the kept answers by revision, oldest first.
    AnswerAges(BTreeMap<u64, String>);
}

/// Maximum number of kept answers; the oldest are dropped first.
pub const ANSWERS_MAX: usize = 10_000;

/// The kept answer to a request with an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptAnswer {
    /// The key.
    pub key: String,
    /// Digest of the request. The same key with another request is an error of the client.
    pub fingerprint: Digest,
    /// When it was answered, in milliseconds of Unix time.
    pub at_ms: u64,
    /// Revision at which it was answered.
    pub revision: u64,
    /// The answer.
    pub answer: crate::Answer,
}

impl Record for KeptAnswer {
    type Key = String;

    fn key(&self) -> String {
        self.key.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.answer_ages.0.insert(self.revision, self.key.clone());
    }
}

impl State {
    /// Records that the log has been applied up to `revision`, by an entry without a command.
    pub fn advance(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    /// Applies the command of the log entry with this index.
    pub fn apply(&mut self, revision: u64, proposal: &Proposal) -> Outcome {
        self.advance(revision);
        match &proposal.command {
            Command::Handover(_) => return self.run(&proposal.command, proposal.now_ms),
            _ if handover::is_under_way(self) => return Err(Refusal::Converting),
            _ => {}
        }
        if let Some(key) = &proposal.key {
            self.forget_old_answers();
            if let Some(kept) = self.answers.get(&key.text) {
                return if kept.fingerprint == key.fingerprint {
                    Ok(kept.answer.clone())
                } else {
                    Err(Refusal::KeyReused)
                };
            }
        }
        let outcome = if upgrade::is_old(self) {
            upgrade::execute(self, proposal)
        } else {
            self.execute(proposal, Self::run)
        };
        // Refusals are not kept: repeating a refused request is a new attempt, which may succeed.
        if let (Some(key), Ok(answer)) = (&proposal.key, &outcome) {
            let kept = KeptAnswer {
                key: key.text.clone(),
                fingerprint: key.fingerprint,
                at_ms: proposal.now_ms,
                revision,
                answer: answer.clone(),
            };
            self.answers.put(kept).index(self);
        }
        #[cfg(debug_assertions)]
        crate::invariants::assert_all(self);
        outcome
    }

    /// Runs the command of a proposal, and what follows each command.
    pub(crate) fn execute(
        &mut self,
        proposal: &Proposal,
        run: fn(&mut Self, &Command, u64) -> Outcome,
    ) -> Outcome {
        let configured = proposal.command.configures(self);
        let allowed = self.check_recovery(&proposal.command).map_err(Refusal::from);
        let outcome = allowed.and_then(|()| run(self, &proposal.command, proposal.now_ms));
        if let Ok(answer) = &outcome {
            self.follow_recovery(&proposal.command, answer);
            self.follow_for_uploads(&proposal.command);
            self.follow_moves();
        }
        self.follow_standbys();
        if let (Some(resource), Ok(_)) = (configured, &outcome) {
            self.note_version(resource);
        }
        self.audit(proposal, &outcome);
        outcome
    }

    /// Makes room for another answer. Answers do not expire by time: otherwise a proposer whose clock is a
    /// day ahead would make all replicas drop them.
    fn forget_old_answers(&mut self) {
        while self.answers.len() >= ANSWERS_MAX {
            let Some((_, key)) = self.answer_ages.0.pop_first() else { return };
            self.answers.remove(&key);
        }
    }

    /// Index of the newest applied log entry.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The kept answer of an idempotency key.
    pub fn kept_answer(&self, key: &str) -> Option<&Arc<KeptAnswer>> {
        self.answers.get(key)
    }
}

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;
