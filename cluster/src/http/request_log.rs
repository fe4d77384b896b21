//! The line in the log for each request.
//!
//! It has no path, query, header, body or error message, because these can contain tokens, secrets and the
//! values of variables.

use std::fmt;
use std::io::Write;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{Extensions, Method, StatusCode};
use blixard_telemetry::comparison::{Part, leaves_out};

use crate::auth::local::LocalUser;
use crate::operations::authz::Caller;
use crate::telemetry::trace::TraceContext;

/// Most bytes of a project's name, and of a method.
const NAME_BYTES_MAX: usize = 63;
/// Most bytes of a [`ShortText`]. The longest one is `token:` and a name.
const SHORT_BYTES_MAX: usize = "token:".len() + NAME_BYTES_MAX;

/// ASCII text that needs no allocation. Each request has such texts, also if its line is not written.
pub(super) struct ShortText {
    bytes: [u8; SHORT_BYTES_MAX],
    length: usize,
}

impl ShortText {
    /// Text that does not fit is cut off.
    fn of(text: impl fmt::Display) -> Self {
        let mut bytes = [0; SHORT_BYTES_MAX];
        let mut free = bytes.as_mut_slice();
        write!(free, "{text}").ok();
        let length = SHORT_BYTES_MAX - free.len();
        Self { bytes, length }
    }

    pub fn as_str(&self) -> &str {
        self.bytes.get(..self.length).and_then(|bytes| std::str::from_utf8(bytes).ok()).unwrap_or_default()
    }
}

/// What is logged of a request.
pub(super) struct RequestLine {
    trace: Option<TraceContext>,
    user: ShortText,
    project: Option<ShortText>,
    method: Method,
    /// Programs send such requests all the time.
    is_routine: bool,
}

impl RequestLine {
    pub fn of(request: &Request, route: &str) -> Option<Self> {
        if leaves_out(Part::Telemetry) {
            return None;
        }
        let is_names = matches!(request.extensions().get::<Caller>(), Some(Caller::Names));
        Some(Self {
            trace: request.extensions().get::<TraceContext>().copied(),
            user: user_of(request.extensions()),
            project: project_of(request.uri().path()).map(ShortText::of),
            method: request.method().clone(),
            is_routine: is_names
                || route.starts_with("/health")
                || route == crate::operations::standbys::AGES_PATH
                || ["/v1/health", "/v1/progress/{id}", "/metrics"].contains(&route),
        })
    }

    /// Writes the line. `error` is the code of a failure.
    pub fn write(&self, id: &str, route: &str, status: StatusCode, error: Option<&str>, took: Duration) {
        let method = self.method.as_str();
        let method = method.get(..NAME_BYTES_MAX).unwrap_or(method);
        // The log samples each place in the code by itself, so many successes do not displace failures.
        macro_rules! write_at {
            ($level:ident) => {
                tracing::$level!(
                    target: "request",
                    request_id = id,
                    trace_id = self.trace.as_ref().map(TraceContext::trace_id),
                    user = self.user.as_str(),
                    project = self.project.as_ref().map(ShortText::as_str),
                    method,
                    route,
                    status = status.as_u16(),
                    error,
                    duration_ms = (took.as_secs_f64() * 1e6).round() / 1e3,
                    "request"
                )
            };
        }
        match status.as_u16() {
            _ if self.is_routine => write_at!(debug),
            500.. => write_at!(warn),
            400.. => write_at!(info),
            _ => write_at!(info),
        }
    }
}

/// Who sends a request. Another member is `node`.
fn user_of(extensions: &Extensions) -> ShortText {
    let uid = extensions.get::<LocalUser>().map(|user| user.uid);
    extensions
        .get::<Caller>()
        .map_or_else(|| ShortText::of("node"), |caller| ShortText::of(caller.label(uid)))
}

/// The project in a path, if it has the form of a name.
pub(super) fn project_of(path: &str) -> Option<&str> {
    let project = path.strip_prefix("/v1/projects/")?.split('/').next()?;
    blixard_api::check_name(project, false).is_ok().then_some(project)
}
