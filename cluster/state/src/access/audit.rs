//! The chain of the audit log.
//!
//! The state does not describe commands, because versions of the program may differ in that. The proposer
//! does, and all replicas copy its text into the chain.

use std::sync::Arc;

use blixard_api::audit::Head;

use crate::changes::Item;
use crate::table::{Record, owns, private_index};
use crate::{Outcome, Proposal, State};

owns!(Head);

private_index! {
    /// The lines that were added since [`State::take_audit_lines`] was called.
    NewLines(Vec<Line>);
}

/// A line of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// Its number.
    pub seq: u64,
    /// Its time in milliseconds of Unix time.
    pub at_ms: u64,
    /// Its text, without a line end.
    pub text: String,
}

impl Record for Head {
    type Key = ();

    fn key(&self) {}

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

impl State {
    /// The newest line of the audit log.
    pub fn audit_head(&self) -> Head {
        self.audit.one().map(|head| head.as_ref().clone()).unwrap_or_default()
    }

    /// The lines of the audit log that were added since the last call.
    pub fn take_audit_lines(&mut self) -> impl Iterator<Item = Line> {
        self.audit_lines.0.drain(..)
    }

    /// Adds a command that a user has asked for to the audit log.
    pub(crate) fn audit(&mut self, proposal: &Proposal, outcome: &Outcome) {
        if let Some(activity) = &proposal.by {
            self.add_line(proposal.now_ms, if outcome.is_ok() { "done" } else { "failed" }, activity);
        }
    }

    pub(super) fn add_line(&mut self, at_ms: u64, outcome: &str, activity: &str) {
        if self.audit.is_empty() {
            self.audit.put(Head::default());
        }
        let Some(head) = self.audit.edit(()) else { return };
        let text = head.append(self.revision, at_ms, outcome, activity);
        self.audit_lines.0.push(Line { seq: head.seq, at_ms, text });
    }
}
