//! Responses that report a failure, and whether to send the request again.

use std::time::{Duration, SystemTime};

use blixard_api::retry::Pauses;
use blixard_http_client::retry_after;
use hyper::{HeaderMap, StatusCode};
use serde::Deserialize;

use crate::error::Retry;

/// How long a request is repeated for each try after the first, if the registry does not say when. Three
/// single requests would be over after 0.3 s, before an overloaded registry has recovered.
const BLIND_TIME: Duration = Duration::from_secs(2);
/// Longest part of a registry's own message that is shown.
const MESSAGE_CHARS_MAX: usize = 300;

/// A response with a status that is no success.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub status: StatusCode,
    pub retry_after: Option<Duration>,
    /// The registry's own explanation.
    pub message: Option<String>,
}

/// Error responses of registries (OCI distribution-spec, "Error Codes").
#[derive(Deserialize)]
struct Body {
    errors: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(default)]
    message: String,
}

impl Refusal {
    pub fn new(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let body: Option<Body> = serde_json::from_slice(body).ok();
        let message = body.and_then(|body| body.errors.into_iter().next()).map(|entry| entry.message);
        let message = message.map(|text| {
            text.chars().take(MESSAGE_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
        });
        Self {
            status,
            retry_after: retry_after(headers, SystemTime::now()),
            message: message.filter(|text: &String| !text.trim().is_empty()),
        }
    }

    pub fn retry(&self) -> Retry {
        let temporary = matches!(self.status.as_u16(), 429 | 500 | 502 | 503 | 504);
        if temporary { self.retry_after.map_or(Retry::Soon, Retry::After) } else { Retry::Never }
    }

    /// The registry's status and explanation, as the end of a sentence.
    pub fn shown(&self) -> String {
        match &self.message {
            Some(message) => format!("{}: {message}", self.status),
            None => self.status.to_string(),
        }
    }
}

impl Retry {
    /// How long to wait before the request is repeated. `left` is the time that remains. `None` if it should
    /// not be repeated.
    pub fn pause(self, pauses: &mut Pauses, tries: u32, left: Duration) -> Option<Duration> {
        let pause = match self {
            Self::Never => return None,
            Self::Soon => pauses.within(BLIND_TIME * tries.saturating_sub(1), None)?,
            // Registries count early requests against their limits, so the time is never shortened.
            Self::After(after) => after.max(pauses.pause()),
        };
        (tries > 1 && pause <= left).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hyper::{HeaderMap, StatusCode};

    use super::{Pauses, Refusal};

    #[test]
    fn a_request_is_retried_if_the_registry_allows_it_within_the_time_limit() {
        let minute = Duration::from_secs(60);
        let mut refusal = Refusal::new(StatusCode::TOO_MANY_REQUESTS, &HeaderMap::new(), b"");
        let mut used = Pauses::default();
        let blind: Vec<Duration> =
            std::iter::from_fn(|| refusal.retry().pause(&mut used, 3, minute)).collect();
        assert!((50..=100).contains(&blind[0].as_millis()), "{blind:?}");
        assert_eq!(blind.iter().sum::<Duration>(), Duration::from_secs(4));
        refusal.retry_after = Some(Duration::from_secs(20));
        assert_eq!(refusal.retry().pause(&mut used, 3, minute), refusal.retry_after);
        assert_eq!(refusal.retry().pause(&mut Pauses::default(), 3, Duration::from_secs(19)), None);
        assert_eq!(refusal.retry().pause(&mut Pauses::default(), 1, minute), None);
        refusal.retry_after = Some(Duration::ZERO);
        assert!(refusal.retry().pause(&mut Pauses::default(), 3, minute) > Some(Duration::ZERO));
        refusal.status = StatusCode::NOT_FOUND;
        assert_eq!(refusal.retry().pause(&mut Pauses::default(), 3, minute), None);
    }

    #[test]
    fn the_message_of_a_registry_is_shown_without_control_characters() {
        let body = br#"{"errors":[{"code":"X","message":"pull\u001b[31m limit"}]}"#;
        let refusal = Refusal::new(StatusCode::FORBIDDEN, &HeaderMap::new(), body);
        assert_eq!(refusal.shown(), "403 Forbidden: pull [31m limit");
        let refusal = Refusal::new(StatusCode::BAD_GATEWAY, &HeaderMap::new(), b"<html>");
        assert_eq!(refusal.shown(), "502 Bad Gateway");
    }
}
