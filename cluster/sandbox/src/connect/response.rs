//! Responses that stream messages.

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::STREAM_TYPE;
use super::error::{Code, Error};
use super::request::Timing;

/// The flag of the last envelope, which has the result of the call.
const END: u8 = 2;

/// Sends the messages of a stream.
#[derive(Clone)]
pub struct Sender(mpsc::Sender<Bytes>);

impl Sender {
    /// Sends a message. It waits while the client does not read, so memory stays bounded.
    pub async fn send(&self, message: &impl Serialize) -> Result<(), Error> {
        let sent = self.0.send(envelope(0, message)?).await;
        sent.map_err(|_| Error::new(Code::Unavailable, "the client has closed the stream"))
    }
}

/// Runs `work`, and streams its messages and then its result. The future is dropped when the client leaves
/// or its timeout has passed. After the first message, `keepalive` is sent whenever the stream is silent.
pub fn stream<F>(timing: Timing, keepalive: &Value, work: impl FnOnce(Sender) -> F) -> Response
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(2);
    let work = work(Sender(sender.clone()));
    tokio::spawn(async move {
        let late = Error::new(Code::DeadlineExceeded, "the timeout of the request has passed");
        let limited = async {
            match timing.timeout {
                Some(time) => timeout(time, work).await.unwrap_or(Err(late)),
                None => work.await,
            }
        };
        tokio::select! {
            // Sending fails only if the client has left.
            result = limited => drop(sender.send(end(result)).await),
            () = sender.closed() => {}
        }
    });
    let keepalive = envelope(0, keepalive).unwrap_or_default();
    let envelopes = futures::stream::unfold((receiver, false), move |(mut receiver, has_begun)| {
        let keepalive = keepalive.clone();
        async move {
            let next = if has_begun {
                timeout(timing.keepalive, receiver.recv()).await.unwrap_or(Some(keepalive))
            } else {
                receiver.recv().await
            };
            Some((Ok::<_, !>(next?), (receiver, true)))
        }
    });
    ([(header::CONTENT_TYPE, STREAM_TYPE)], Body::from_stream(envelopes)).into_response()
}

/// A stream that has only an error.
pub(super) fn failed_stream(error: Error) -> Response {
    ([(header::CONTENT_TYPE, STREAM_TYPE)], end(Err(error))).into_response()
}

fn end(result: Result<(), Error>) -> Bytes {
    let message = result.map_or_else(|error| json!({ "error": error }), |()| json!({}));
    envelope(END, &message).unwrap_or_default()
}

fn envelope(flags: u8, message: &impl Serialize) -> Result<Bytes, Error> {
    let json = serde_json::to_vec(message).map_err(|error| Error::internal(error.to_string()))?;
    let length = u32::try_from(json.len()).map_err(|_| Error::internal("a message is too long"))?;
    Ok([[flags].as_slice(), &length.to_be_bytes(), &json].concat().into())
}
