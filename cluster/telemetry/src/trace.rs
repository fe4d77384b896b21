//! Trace contexts (W3C Trace Context) and spans, on top of the OpenTelemetry SDK. While no collector is set,
//! a span records nothing and only passes the context of its parent on.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use opentelemetry::propagation::TextMapPropagator;
pub use opentelemetry::trace::SpanKind;
use opentelemetry::trace::{Span as _, SpanBuilder, SpanContext, Status, TraceContextExt, TraceState};
use opentelemetry::{Context, KeyValue, SpanId, TraceFlags, TraceId};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tokio::task::futures::TaskLocalFuture;

use super::tracers;
pub use super::tracers::{AGENT, NETD, NODE, VMM};

/// The header that carries a [`TraceContext`].
pub const TRACEPARENT: &str = "traceparent";
/// Length of a `traceparent` of version 0. Later versions may append fields.
const TRACEPARENT_BYTES: usize = 55;
/// Longest text in a span, in characters.
const TEXT_MAX: usize = 256;

tokio::task_local! {
    static CURRENT: Option<TraceContext>;
}

/// Identifies a span and its trace. A request that belongs to a trace has one in its extensions. Unlike
/// the SDK's [`SpanContext`] it has no `tracestate`, so it is `Copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext {
    pub(super) trace: u128,
    span: SpanId,
    flags: TraceFlags,
    is_remote: bool,
}

impl TraceContext {
    /// Reads the value of a `traceparent` header. An invalid one counts as absent.
    pub fn parse(text: &str) -> Option<Self> {
        if !is_well_formed(text) {
            return None;
        }
        let headers = HashMap::from([(TRACEPARENT.to_owned(), text.to_owned())]);
        let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
        let span = context.span();
        Self::of(span.span_context())
    }

    fn of(context: &SpanContext) -> Option<Self> {
        context.is_valid().then(|| Self {
            trace: u128::from_be_bytes(context.trace_id().to_bytes()),
            span: context.span_id(),
            flags: context.trace_flags(),
            is_remote: context.is_remote(),
        })
    }

    fn for_sdk(self) -> Context {
        let trace = TraceId::from(self.trace);
        let span = SpanContext::new(trace, self.span, self.flags, self.is_remote, TraceState::default());
        Context::new().with_remote_span_context(span)
    }

    /// The context of the span that the running task works in.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|current| *current).ok().flatten()
    }

    /// Runs `work` with this context as the current one.
    pub fn around<F: Future>(self, work: F) -> TaskLocalFuture<Option<Self>, F> {
        CURRENT.scope(Some(self), work)
    }

    /// The id of the trace as 32 hexadecimal digits.
    pub fn trace_id(&self) -> String {
        format!("{:032x}", self.trace)
    }

    /// Whether this node exports the spans of this trace.
    pub fn is_recorded(&self) -> bool {
        self.flags.is_sampled() && tracers::are_recording()
    }
}

/// The value of a `traceparent` header.
impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut headers = HashMap::<String, String>::new();
        TraceContextPropagator::new().inject_context(&self.for_sdk(), &mut headers);
        f.write_str(headers.get(TRACEPARENT).map_or("", String::as_str))
    }
}

/// An operation of a trace. It ends and is queued for export when it is dropped.
#[derive(Debug)]
pub struct Span {
    context: Option<TraceContext>,
    recorded: Option<Box<Recorded>>,
}

#[derive(Debug)]
struct Recorded {
    span: opentelemetry_sdk::trace::Span,
    begin: SystemTime,
    /// Only known for an operation that was measured before.
    end: Option<SystemTime>,
}

impl Span {
    /// Begins a span below `parent`. Without a parent it records nothing.
    pub fn child(parent: Option<TraceContext>, kind: SpanKind, name: impl fmt::Display) -> Self {
        match parent {
            Some(_) => Self::begin(NODE, parent, kind, &name, None),
            None => Self { context: None, recorded: None },
        }
    }

    /// Begins a trace, if a collector is set. The sample ratio decides whether it is recorded. Other nodes
    /// get the decision, so that they do not record a part of the trace.
    pub fn root(kind: SpanKind, name: impl fmt::Display) -> Self {
        Self::begin(NODE, None, kind, &name, None)
    }

    /// A span below `parent` for an operation that `service` has measured, with its times in nanoseconds of
    /// Unix time. The service is [`NODE`], [`AGENT`], [`NETD`] or [`VMM`].
    pub fn measured(service: &str, parent: TraceContext, name: &str, begin_ns: u64, end_ns: u64) -> Self {
        let time = |ns| UNIX_EPOCH + Duration::from_nanos(ns);
        Self::begin(service, Some(parent), SpanKind::Internal, &name, Some((time(begin_ns), time(end_ns))))
    }

    fn begin(
        service: &str,
        parent: Option<TraceContext>,
        kind: SpanKind,
        name: &dyn fmt::Display,
        times: Option<(SystemTime, SystemTime)>,
    ) -> Self {
        let passed_on = Self { context: parent, recorded: None };
        if parent.is_some_and(|parent| !parent.flags.is_sampled()) {
            return passed_on;
        }
        let Some(tracer) = tracers::of(service) else { return passed_on };
        let (begin, end) = times.unzip();
        let begin = begin.unwrap_or_else(SystemTime::now);
        let builder = SpanBuilder::from_name("").with_kind(kind).with_start_time(begin);
        let parent = parent.map_or_else(Context::new, TraceContext::for_sdk);
        let mut span = builder.start_with_context(&tracer, &parent);
        let context = TraceContext::of(span.span_context());
        if !span.is_recording() {
            return Self { context, recorded: None };
        }
        // The name is formatted only for a sampled span.
        span.update_name(shortened(name));
        Self { context, recorded: Some(Box::new(Recorded { span, begin, end })) }
    }

    /// The context for the children of this span.
    pub fn context(&self) -> Option<TraceContext> {
        self.context
    }

    /// Runs `work` with this span as the current one.
    pub fn around<F: Future>(&self, work: F) -> TaskLocalFuture<Option<TraceContext>, F> {
        CURRENT.scope(self.context, work)
    }

    /// Adds an attribute.
    pub fn text(&mut self, key: &str, value: impl fmt::Display) {
        if let Some(recorded) = &mut self.recorded {
            recorded.span.set_attribute(KeyValue::new(key.to_owned(), shortened(&value)));
        }
    }

    /// Adds an attribute.
    pub fn number(&mut self, key: &str, value: u64) {
        if let Some(recorded) = &mut self.recorded {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            recorded.span.set_attribute(KeyValue::new(key.to_owned(), value));
        }
    }

    /// Marks the operation as failed.
    pub fn fail(&mut self, reason: impl fmt::Display) {
        if let Some(recorded) = &mut self.recorded {
            recorded.span.set_status(Status::error(shortened(&reason)));
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let Some(recorded) = &mut self.recorded else { return };
        // The clock may have been set back meanwhile.
        let end = recorded.end.unwrap_or_else(SystemTime::now).max(recorded.begin);
        recorded.span.end_with_timestamp(end);
    }
}

/// Checks the digits and the lengths of the fields. The SDK's propagator also accepts short ids and signs.
fn is_well_formed(text: &str) -> bool {
    text.bytes().take(TRACEPARENT_BYTES).all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'))
        && text.split('-').take(4).map(str::len).eq([2, 32, 16, 2])
        && (text.len() == TRACEPARENT_BYTES || !text.starts_with("00"))
}

fn shortened(text: &dyn fmt::Display) -> String {
    text.to_string().chars().take(TEXT_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "0123456789abcdef0123456789abcdef-00000000000000a1";

    #[test]
    fn a_traceparent_is_passed_on_as_version_0_with_its_sampled_flag() {
        let again = |text: String| TraceContext::parse(&text).unwrap().to_string();
        assert_eq!(again(format!("00-{IDS}-01")), format!("00-{IDS}-01"));
        assert_eq!(again(format!("00-{IDS}-02")), format!("00-{IDS}-00"));
        assert_eq!(again(format!("01-{IDS}-03-more")), format!("00-{IDS}-01"));
    }

    #[test]
    fn an_invalid_traceparent_counts_as_absent() {
        for text in [
            String::new(),
            format!("00-{IDS}"),
            format!("ff-{IDS}-01"),
            format!("00-{IDS}-01-more"),
            format!("00-{IDS}-+1"),
            format!("00-{}-01", IDS.to_uppercase()),
            format!("00-{:032}-00000000000000a1-01", 0),
            format!("00-{:032}-{:016}-01", 1, 0),
        ] {
            assert_eq!(TraceContext::parse(&text), None, "{text}");
        }
    }

    #[test]
    fn a_traceparent_needs_fields_of_the_full_length() {
        for text in
            ["00-1-1-01".to_owned(), format!("0-{IDS}-01"), format!("01-{IDS}-001"), format!("00-{IDS}-01-")]
        {
            assert_eq!(TraceContext::parse(&text), None, "{text}");
        }
    }
}
