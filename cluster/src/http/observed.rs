//! The metrics, the span and the line in the log of one request.

use std::sync::atomic::Ordering;
use std::time::Instant;

use axum::body::HttpBody;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;

use super::request_log::RequestLine;
use crate::operations::metrics::IN_FLIGHT;
use crate::telemetry::meters::{REQUEST_SIZE, REQUEST_TIME, REQUESTS, RESPONSE_SIZE};
use crate::telemetry::trace::{Span, SpanKind, TRACEPARENT, TraceContext};

/// The status of a request whose connection has closed before the response. nginx uses the same number.
const CLIENT_LEFT: u16 = 499;

/// A request whose response has not begun yet. If it is dropped before [`Self::end`], it is recorded with the
/// status [`CLIENT_LEFT`].
pub(super) struct Observed<'a> {
    /// Its span.
    pub span: Span,
    begin: Instant,
    id: &'a str,
    method: &'static str,
    route: &'a str,
    line: Option<RequestLine>,
    is_recorded: bool,
}

impl<'a> Observed<'a> {
    /// Begins the span of a request, and puts its [`TraceContext`] into the request's extensions. `route` is
    /// one of the router's patterns, never text from a client.
    pub fn begin(request: &mut Request, id: &'a str, route: &'a str) -> Self {
        let method = known_method(request.method());
        let parent = request.headers().get(TRACEPARENT).and_then(|value| value.to_str().ok());
        let parent = parent.and_then(TraceContext::parse);
        // Monitoring asks all the time, and its traces would hide the others.
        let is_probe = ["/metrics", "/health", "/v1/health"].iter().any(|probe| route.starts_with(probe));
        let mut span = match parent {
            None if !is_probe => Span::root(SpanKind::Server, format_args!("{method} {route}")),
            parent => Span::child(parent, SpanKind::Server, format_args!("{method} {route}")),
        };
        span.text("http.request.method", method);
        span.text("http.route", route);
        span.text("url.path", request.uri().path());
        if let Some(context) = span.context() {
            request.extensions_mut().insert(context);
        }
        if let Some(bytes) = request.body().size_hint().exact().filter(|bytes| *bytes > 0) {
            REQUEST_SIZE.observe(&[route], bytes as f64, None);
        }
        IN_FLIGHT.fetch_add(1, Ordering::Relaxed);
        let line = RequestLine::of(request, route);
        Self { span, begin: Instant::now(), id, method, route, line, is_recorded: false }
    }

    /// Records the request with its response, and ends its span. `error` is the code of a failure.
    pub fn end(mut self, request_id: &str, response: &Response, error: Option<&str>) {
        let (method, route) = (self.method, self.route);
        REQUEST_TIME.observe(&[method, route], self.begin.elapsed().as_secs_f64(), self.span.context());
        if let Some(bytes) = response.body().size_hint().exact() {
            RESPONSE_SIZE.observe(&[route], bytes as f64, None);
        }
        self.record(request_id, response.status(), error);
    }

    fn record(&mut self, request_id: &str, status: StatusCode, error: Option<&str>) {
        self.is_recorded = true;
        if let Some(line) = &self.line {
            line.write(request_id, self.route, status, error, self.begin.elapsed());
        }
        REQUESTS.add(&[self.method, self.route, status.as_str()], 1);
        self.span.text("blixard.request_id", request_id);
        self.span.number("http.response.status_code", status.as_u16().into());
        if status.is_server_error() {
            self.span.fail(status);
        }
    }
}

impl Drop for Observed<'_> {
    fn drop(&mut self) {
        // The server drops the future of a request when its connection closes.
        if !self.is_recorded
            && let Ok(status) = StatusCode::from_u16(CLIENT_LEFT)
        {
            let id = self.id;
            self.record(id, status, None);
        }
        IN_FLIGHT.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a request without a valid token, and returns its method as a label. Such a request has no span,
/// because anybody could otherwise fill the collector.
pub(super) fn anonymous(method: &Method, route: &str, status: StatusCode) -> &'static str {
    let method = known_method(method);
    REQUESTS.add(&[method, route, status.as_str()], 1);
    method
}

/// Returns the method as a label. Unknown methods share one label: clients can invent any number of them, and
/// each value of a label is kept until the process ends.
fn known_method(method: &Method) -> &'static str {
    const KNOWN: [&str; 7] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];
    KNOWN.into_iter().find(|known| *known == method.as_str()).unwrap_or("other")
}
