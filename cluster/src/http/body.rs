//! Reads short bodies within the limits on their size and time.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};

use crate::operations::Failure;
use crate::tuning::{Tuning, count, ms};

tokio::task_local! {
    /// The settings of the listener that has received the present request. Without them the defaults apply.
    pub(super) static TUNING: Arc<Tuning>;
}

/// Reads a JSON body of at most `limits.body-bytes`. A longer one is refused by its `Content-Length`, or as
/// soon as it passes the limit; the rest is not read.
///
/// # Errors
/// 408, 413 or 400.
pub async fn read(headers: &HeaderMap, body: Body) -> Result<Vec<u8>, Failure> {
    let tuning = TUNING.try_with(Arc::clone).unwrap_or_default();
    let most = tuning.limits.body_bytes;
    let too_large = || {
        Failure::too_large(format!("the JSON body is too long: at most {most} bytes are accepted"))
            .suggest("upload images and kernels with POST /v1/images and POST /v1/kernels")
    };
    let announced = headers.get(header::CONTENT_LENGTH).and_then(|v| v.to_str().ok()?.parse::<u64>().ok());
    if announced.is_some_and(|n| n > u64::from(most)) {
        return Err(too_large());
    }
    let collected =
        tokio::time::timeout(ms(tuning.timeouts.read_body_ms), Limited::new(body, count(most)).collect());
    match collected.await {
        Ok(Ok(collected)) => Ok(collected.to_bytes().into()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(error)) => Err(Failure::malformed(format!("the body ended early: {error}"))),
        Err(_) => Err(Failure::timeout("the body did not arrive in time")),
    }
}

/// Whether the connection is closed after this answer, because the body of the request may still be arriving.
pub fn closes(status: StatusCode) -> bool {
    status == StatusCode::PAYLOAD_TOO_LARGE || status == StatusCode::REQUEST_TIMEOUT
}
