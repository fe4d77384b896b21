//! Sends one HTTP/1.1 request per connection, and reads the response within limits.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;

use super::early_answer::ReadFirst;
use super::error::{ClientError, Refusal};
use super::host::Host;
use super::upload::{RequestBody, Upload};
use crate::endpoint::{Content, Parts, Property};
use crate::{ApiError, BODY_BYTES_MAX, IDEMPOTENCY_HEADER, PROGRESS_HEADER, UPGRADE};

/// Longest path with its query. The crate `http` refuses more, without naming the limit.
const PATH_BYTES_MAX: usize = 65_534;
/// Longest JSON response in bytes.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Longest body of an error response in bytes.
const REFUSAL_BYTES_MAX: usize = 1 << 20;
/// Longest time until the response to an ordinary request begins.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(60);

/// A stream of bytes in both directions, after an upgrade.
pub type Stream = TokioIo<hyper::upgrade::Upgraded>;

/// A request to send. It can be sent again unless it has an upload.
pub(super) struct Call {
    pub method: Method,
    pub path: String,
    pub json: Option<Bytes>,
    /// The bytes in `json` are not JSON.
    pub is_binary: bool,
    pub upload: Option<Box<Upload>>,
    pub idempotency: Option<String>,
    /// Value of `If-Match`.
    pub if_generation: Option<u64>,
    pub upgrade: bool,
    /// The call may be sent again when the node does not know whether it was executed.
    pub repeatable: bool,
    /// Treat a response with status 503 as a success: its body has the details.
    pub or_503: bool,
    /// Longest time until the head of the response arrives. `None`: no limit.
    pub time: Option<Duration>,
    /// The id by which the client asks for the progress of the call, and the longest time without any.
    pub progress: Option<(String, Duration)>,
}

impl Call {
    pub fn new(method: Method, path: String) -> Self {
        Self {
            repeatable: method == Method::GET,
            method,
            path,
            json: None,
            is_binary: false,
            upload: None,
            idempotency: None,
            if_generation: None,
            upgrade: false,
            or_503: false,
            time: Some(ANSWER_TIME),
            progress: None,
        }
    }

    /// The call for a request, with the repetitions and the time limit that its endpoint declares.
    pub fn of(parts: Parts) -> Result<Self, ClientError> {
        let Parts { declaration, path, body, if_generation, time, is_dry_run } = parts;
        let mut call = Self::new(declaration.method.clone(), path).with(body)?;
        call.if_generation = if_generation;
        call.time = time.or(call.time);
        call.or_503 = declaration.properties.iter().any(|it| matches!(it, Property::Status(503, _)));
        if declaration.has(Property::Repeatable) {
            call.repeatable = true;
        } else if declaration.has(Property::Keyed) && !declaration.has(Property::NotRepeated) {
            (call.idempotency, call.repeatable) = (Some(format!("{:032x}", super::random()?)), true);
        }
        if declaration.has(Property::Slow) && !is_dry_run { call.slow() } else { Ok(call) }
    }

    /// Adds a short body.
    pub fn with(self, body: Option<Content>) -> Result<Self, ClientError> {
        match body {
            None => Ok(self),
            Some(Content::Bytes(bytes)) => Ok(Self { json: Some(bytes.into()), is_binary: true, ..self }),
            Some(Content::Json(Ok(bytes))) if bytes.len() > BODY_BYTES_MAX => {
                let why = format!("its body has {} bytes, the limit is {BODY_BYTES_MAX}", bytes.len());
                Err(ClientError::BadRequest(why))
            }
            Some(Content::Json(Ok(bytes))) => Ok(Self { json: Some(bytes.into()), ..self }),
            Some(Content::Json(Err(error))) => Err(ClientError::BadRequest(error.to_string())),
        }
    }

    /// For calls with slow steps: their time limit begins again whenever the node makes progress.
    pub fn slow(mut self) -> Result<Self, ClientError> {
        self.progress = Some(format!("{:032x}", super::random()?)).zip(self.time.take());
        Ok(self)
    }

    fn request(&mut self, host: &Host) -> Result<Request<RequestBody>, ClientError> {
        if self.path.len() > PATH_BYTES_MAX {
            let why = format!("its names and filters have more than {PATH_BYTES_MAX} bytes");
            return Err(ClientError::BadRequest(why));
        }
        let mut builder = Request::builder()
            .method(self.method.clone())
            .uri(&self.path)
            .header(header::HOST, host.authority())
            .header(header::USER_AGENT, concat!("blixard/", env!("CARGO_PKG_VERSION")));
        if let Some(secret) = host.bearer() {
            builder = builder.header(header::AUTHORIZATION, format!("Bearer {secret}"));
        }
        if let Some(parent) = crate::trace::header() {
            builder = builder.header("traceparent", parent);
        }
        if let Some(key) = &self.idempotency {
            builder = builder.header(HeaderName::from_static(IDEMPOTENCY_HEADER), key);
        }
        if let Some((id, _)) = &self.progress {
            builder = builder.header(PROGRESS_HEADER, id);
        }
        if let Some(generation) = self.if_generation {
            builder = builder.header(header::IF_MATCH, generation);
        }
        if self.upgrade {
            builder = builder
                .header(header::CONNECTION, HeaderValue::from_static("upgrade"))
                .header(header::UPGRADE, HeaderValue::from_static(UPGRADE));
        }
        let body = match self.upload.take() {
            Some(upload) => {
                builder = builder.header(header::CONTENT_TYPE, "application/octet-stream");
                RequestBody::Upload(upload)
            }
            None => {
                if self.json.is_some() {
                    let kind = if self.is_binary { "application/octet-stream" } else { "application/json" };
                    builder = builder.header(header::CONTENT_TYPE, kind);
                }
                RequestBody::Full(self.json.clone())
            }
        };
        builder.body(body).map_err(|e| ClientError::BadRequest(e.to_string()))
    }
}

/// Sends a request on its own connection, and returns the head of the response.
pub(super) async fn exchange<B>(
    host: &Host,
    request: Request<B>,
    reads_first: bool,
) -> Result<Response<Incoming>, ClientError>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let broken = |source| ClientError::Broken { host: host.clone(), source };
    let mut stream =
        host.connect().await.map_err(|source| ClientError::Connect { host: host.clone(), source })?;
    if reads_first {
        stream = Box::new(ReadFirst::new(stream));
    }
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(broken)
}

/// Sends the call on its own connection. Returns the head of a successful response, whose body is still
/// to be read.
pub(super) async fn send(host: &Host, call: &mut Call) -> Result<Response<Incoming>, ClientError> {
    let request = call.request(host)?;
    let reads_first = !request.body().is_end_stream() && !call.upgrade;
    let exchange = exchange(host, request, reads_first);
    let response = match call.time {
        Some(time) => tokio::time::timeout(time, exchange)
            .await
            .map_err(|_| ClientError::NoAnswer { host: host.clone(), time })??,
        None => exchange.await?,
    };
    let status = response.status();
    if status.is_success()
        || (call.upgrade && status == StatusCode::SWITCHING_PROTOCOLS)
        || (call.or_503 && status == StatusCode::SERVICE_UNAVAILABLE)
    {
        return Ok(response);
    }
    Err(refusal(host, response).await)
}

/// Returns the stream that follows a successful response to a call with `upgrade`.
pub(super) async fn upgraded(host: &Host, response: Response<Incoming>) -> Result<Stream, ClientError> {
    let answered = response.headers().get(header::UPGRADE).is_some_and(|v| v == UPGRADE);
    if response.status() != StatusCode::SWITCHING_PROTOCOLS || !answered {
        let what = format!("status {} instead of a stream", response.status());
        return Err(ClientError::Foreign { host: host.clone(), what });
    }
    let stream = hyper::upgrade::on(response).await;
    stream.map(TokioIo::new).map_err(|source| ClientError::Broken { host: host.clone(), source })
}

/// Reads the whole body of a successful response.
pub(super) async fn body(host: &Host, response: Response<Incoming>) -> Result<Vec<u8>, ClientError> {
    collect(host, response.into_body(), ANSWER_BYTES_MAX).await
}

/// Reads the whole body of a successful response as JSON.
pub(super) async fn json<T: DeserializeOwned>(
    host: &Host,
    response: Response<Incoming>,
) -> Result<T, ClientError> {
    crate::tolerant::decode(&body(host, response).await?)
        .map_err(|source| ClientError::Unreadable { host: host.clone(), source })
}

async fn collect(host: &Host, mut body: Incoming, limit: usize) -> Result<Vec<u8>, ClientError> {
    let mut bytes = Vec::with_capacity(usize::try_from(body.size_hint().lower()).unwrap_or(0).min(limit));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|source| ClientError::Broken { host: host.clone(), source })?;
        let Ok(data) = frame.into_data() else { continue };
        if bytes.len() + data.len() > limit {
            return Err(ClientError::TooLong { host: host.clone(), limit });
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

async fn refusal(host: &Host, response: Response<Incoming>) -> ClientError {
    let status = response.status();
    // Nodes send seconds, never a date.
    let seconds = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
    let retry_after = seconds.and_then(|text| text.parse().ok()).map(Duration::from_secs);
    let bytes = match collect(host, response.into_body(), REFUSAL_BYTES_MAX).await {
        Ok(bytes) => bytes,
        Err(error) => return error,
    };
    match crate::tolerant::decode::<ApiError>(&bytes) {
        Ok(error) => ClientError::Refused(Box::new(Refusal { status: status.as_u16(), error, retry_after })),
        Err(_) => {
            let text: String = String::from_utf8_lossy(&bytes).chars().take(200).collect();
            let colon = if text.is_empty() { "" } else { ": " };
            ClientError::Foreign { host: host.clone(), what: format!("status {status}{colon}{text}") }
        }
    }
}
