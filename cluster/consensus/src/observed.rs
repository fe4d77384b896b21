//! Metrics and spans of proposals and of calls between members.

use std::collections::BTreeMap;
use std::time::Instant;

use openraft::type_config::async_runtime::watch::WatchReceiver;

use super::peer::call::Question;
use super::{Consensus, ProposeError};
use crate::state::{NodeId, Outcome};
use crate::telemetry::meters::{PROPOSAL_TIME, PROPOSALS};
use crate::telemetry::trace::{Span, SpanKind, TraceContext};

/// A proposal that is under way.
pub(super) struct Proposing {
    /// Its span.
    pub span: Span,
    begin: Instant,
}

impl Proposing {
    /// Begins the proposal of a command of this kind.
    pub fn begin(kind: &str) -> Self {
        let span = Span::child(TraceContext::current(), SpanKind::Internal, format_args!("propose {kind}"));
        Self { span, begin: Instant::now() }
    }

    /// Counts the proposal with its result, and ends its span.
    pub fn end(mut self, result: &Result<(u64, Outcome), ProposeError>) {
        match result {
            Ok((revision, outcome)) => {
                PROPOSALS.add(&[if outcome.is_ok() { "applied" } else { "refused" }], 1);
                PROPOSAL_TIME.took(&[], self.begin.elapsed());
                self.span.number("blixard.revision", *revision);
            }
            Err(error) => {
                let is_refused = matches!(
                    error,
                    ProposeError::Level { .. }
                        | ProposeError::FullDisk(_)
                        | ProposeError::Revoked
                        | ProposeError::Outdated
                );
                PROPOSALS.add(&[if is_refused { "refused" } else { "failed" }], 1);
                self.span.fail(error);
            }
        }
    }
}

/// Begins the span for answering a question of another member. Returns it with the question itself.
pub(super) fn answering(question: Question) -> (Span, Question) {
    let (parent, question) = match question {
        Question::Traced { traceparent, question } => (TraceContext::parse(&traceparent), *question),
        question => (None, question),
    };
    (Span::child(parent, SpanKind::Server, format_args!("answer {}", question.name())), question)
}

impl Consensus {
    /// Begins the span of a call to another member. Returns it with the question that carries its trace, if
    /// that is recorded.
    pub(super) fn calling(&self, node: NodeId, question: &Question) -> (Span, Option<Question>) {
        let parent = TraceContext::current();
        let mut span = Span::child(parent, SpanKind::Client, format_args!("call {}", question.name()));
        let Some(context) = span.context().filter(TraceContext::is_recorded) else { return (span, None) };
        span.text("blixard.peer", self.name_of(node));
        (
            span,
            Some(Question::Traced { traceparent: context.to_string(), question: Box::new(question.clone()) }),
        )
    }

    /// While this member leads: how many entries of its log each member has not confirmed.
    pub fn lags(&self) -> BTreeMap<NodeId, u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let members = metrics.replication.iter().flatten();
        members.map(|(node, matched)| (*node, last.saturating_sub(super::index(*matched)))).collect()
    }
}
