//! Forwards requests about VMs, volumes and hosts of other nodes, such as logs, exec and console, and pulls
//! of images. Any node takes such a request, forwards it to the right node over a connection between members,
//! and returns the answer unread. A request is forwarded only once: if the VM has moved meanwhile, the client
//! gets a conflict, and a second attempt finds the VM.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use blixard_api::{ApiError, BODY_BYTES_MAX, IDEMPOTENCY_HEADER, REVISION_HEADER, UPGRADE};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::sync::{Mutex, mpsc};

use super::error::Failure;
use super::permit::behalf::{self, REFUSAL_HEADER};
use super::serve::Accept;
use super::streams::{self, Kind};
use super::volumes::question;
use super::{Api, Shared, logs, pull};
use crate::raft::peer::Stream;
use crate::state::{NodeId, NodeStatus, VmRecord};
use crate::telemetry::trace::{Span, SpanKind, TRACEPARENT, TraceContext};
use crate::tuning::ms;

/// Longest wait of the other node until it has reached the revision of the sending node.
const KNOW_MAX: Duration = Duration::from_secs(5);
/// Maximum number of connections from other members that wait to be accepted.
pub const WAITING_MAX: usize = 16;

/// Connections on which other members send requests.
pub struct Members(Mutex<mpsc::Receiver<Box<dyn Stream>>>);

impl Members {
    /// Takes the connections that the server for members hands over.
    pub fn new(connections: mpsc::Receiver<Box<dyn Stream>>) -> Self {
        Self(Mutex::new(connections))
    }
}

impl Accept for Members {
    type Stream = Box<dyn Stream>;

    async fn next(&self) -> io::Result<Self::Stream> {
        match self.0.lock().await.recv().await {
            Some(stream) => Ok(stream),
            // The server for members has ended. The same signal stops the caller, so wait for that.
            None => std::future::pending().await,
        }
    }
}

/// The routes for other members: only what they cannot read from their own replicated state. Each route
/// checks the caller that a request names, except those of `for_nodes`.
pub fn router(api: Shared) -> Router {
    Router::new()
        .route("/v1/projects/{project}/vms/{name}", get(asked).post(asked))
        .route("/v1/images:{verb}", post(pull::asked))
        .merge(super::audit::of_this_host())
        .merge(super::volumes::of_this_host())
        .merge(super::volume_content::of_this_host())
        .merge(super::doctor::of_this_host())
        .merge(super::secrets::of_this_host())
        .merge(super::stats::of_this_host())
        .layer(from_fn_with_state(Arc::clone(&api), behalf::check_caller))
        .merge(for_nodes())
        .layer(from_fn_with_state(Arc::clone(&api), super::finish))
        .with_state(api)
}

/// What a node asks for itself, also while it serves a user. Membership is enough for these routes.
fn for_nodes() -> Router<Shared> {
    super::secret_keys::of_this_host()
        .merge(super::secret_delivery::of_this_host())
        .merge(super::networks::of_this_host())
        .merge(super::starts::of_this_host())
        .merge(super::overlap::of_this_host())
}

async fn asked(
    State(api): State<Shared>,
    Path((project, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Failure> {
    api.know(request.headers()).await?;
    let (name, verb) = name.split_once(':').unwrap_or((&name, ""));
    let vm = api.find(&project, name)?;
    if vm.node != api.consensus.node() {
        return Err(Failure::conflict(format!("the VM {name:?} has moved to another node"))
            .suggest("try again")
            .retryable());
    }
    match (request.method(), verb) {
        (&Method::GET, "logs") => logs::here(api, vm.id, request.uri()).await,
        (&Method::POST, "exec") => streams::here(api, vm.id, request, Kind::Exec).await,
        (&Method::POST, "console") => streams::here(api, vm.id, request, Kind::Console).await,
        (method, _) => Err(Failure::not_found(format!("members do not forward {method} {verb:?}"))),
    }
}

impl Api {
    /// Waits until this node has reached the revision of the sending node.
    pub(super) async fn know(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let known = headers.get(REVISION_HEADER).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        let known =
            known.ok_or_else(|| Failure::malformed(format!("the header {REVISION_HEADER} is missing")))?;
        let mut revisions = self.consensus.replica().revisions();
        let reached = revisions.wait_for(|revision| *revision >= known);
        match tokio::time::timeout(KNOW_MAX, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Failure::timeout(format!("this node has not reached revision {known} yet"))),
        }
    }

    /// The node that the VM is on, if it is not this one.
    pub fn elsewhere(&self, vm: &VmRecord) -> Option<NodeId> {
        (vm.node != self.consensus.node()).then_some(vm.node)
    }

    /// Forwards a request about a VM to its node, without the body, and returns the answer.
    ///
    /// # Errors
    /// 503 if the node cannot be reached or does not reply.
    pub async fn pass_on(&self, node: NodeId, request: Request) -> Result<Response, Failure> {
        self.forward("the VM is on", node, request, Body::empty(), self.answer_max()).await
    }

    /// Like [`Self::pass_on`], with the body of the request. The beginning of error messages says what the
    /// node has to do with it, such as "the volume is on".
    ///
    /// # Errors
    /// See [`Self::pass_on`].
    pub async fn pass_on_about(
        &self,
        relation: &str,
        node: NodeId,
        request: Request,
    ) -> Result<Response, Failure> {
        self.pass_on_for(relation, node, request, self.answer_max()).await
    }

    /// Like [`Self::pass_on_about`], for requests whose answer may take up to `longest` to begin.
    ///
    /// # Errors
    /// See [`Self::pass_on`].
    pub async fn pass_on_for(
        &self,
        relation: &str,
        node: NodeId,
        request: Request,
        longest: Duration,
    ) -> Result<Response, Failure> {
        let (parts, body) = request.into_parts();
        self.forward(relation, node, Request::from_parts(parts, Body::empty()), body, longest).await
    }

    /// Opens exec or the console of a VM at its node, for this node to read and write.
    ///
    /// # Errors
    /// The refusal of that node, or 503 if it cannot be reached or does not reply.
    pub(super) async fn stream_from(&self, node: NodeId, path: &str) -> Result<TokioIo<Upgraded>, Failure> {
        let mut request = question(Method::POST, path, Body::empty())?;
        request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        request.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(UPGRADE));
        let longest = self.answer_max();
        let (_, answer) = self.exchange("the VM is on", node, request, Body::empty(), longest).await?;
        let status = answer.status();
        if status == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(answer).await.map(TokioIo::new).map_err(|_| broken_off(status));
        }
        Err(failure_of(answer, longest).await)
    }

    /// Longest wait for the head of another node's answer.
    fn answer_max(&self) -> Duration {
        ms(self.controls.tuning.get().timeouts.request_ms)
    }

    /// Connects to a node through its circuit breaker. Nothing has been sent yet, so trying again is safe.
    async fn connect(&self, node: NodeId, name: &str) -> io::Result<Box<dyn Stream>> {
        let tuning = self.controls.tuning.get();
        let attempt = self.controls.breakers.admit("peer", name, tuning.breaker).map_err(io::Error::other)?;
        let seed = self.consensus.clock().boottime_ms() ^ self.consensus.node().rotate_left(32);
        // A node that restarts refuses connections for a moment. After a timeout the user has waited enough.
        let is_transient = |error: &io::Error| error.kind() != io::ErrorKind::TimedOut;
        let tries = tuning.retry.run_seeded(seed, || self.consensus.requests_to(node), is_transient);
        let stream = tokio::time::timeout(ms(tuning.timeouts.connect_ms), tries).await;
        let stream = stream.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        match &stream {
            Ok(_) => attempt.succeeded(),
            Err(error) => attempt.failed(error),
        }
        stream
    }

    async fn forward(
        &self,
        relation: &str,
        node: NodeId,
        request: Request,
        body: Body,
        longest: Duration,
    ) -> Result<Response, Failure> {
        let (mut outer, mut answer) = self.exchange(relation, node, request, body, longest).await?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            let there = hyper::upgrade::on(&mut answer);
            return Ok(streams::upgraded(self, &mut outer, async move {
                there.await.map(TokioIo::new).map_err(io::Error::other)
            }));
        }
        let mut response = answer.map(Body::new).into_response();
        // These headers are only about the connection between the nodes (RFC 9110, section 7.6.1).
        for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
            response.headers_mut().remove(name);
        }
        Ok(response)
    }

    /// Sends a request to another node. Returns the original request, and the head of the answer.
    async fn exchange(
        &self,
        relation: &str,
        node: NodeId,
        request: Request,
        body: Body,
        longest: Duration,
    ) -> Result<(Request, hyper::Response<Incoming>), Failure> {
        let (name, down, revision) = {
            let state = self.consensus.replica().state();
            let record = state.node(node);
            let name = record.map_or_else(|| format!("number {node}"), |record| record.name.clone());
            let down = record.is_some_and(|record| record.offer.status == NodeStatus::Down);
            (name, down, state.revision())
        };
        let failed = |what: &str| {
            Failure::unavailable(format!("{relation} node {name}, which {what}")).suggest("blixard node ls")
        };
        if down {
            return Err(failed("is down"));
        }
        let mut span = Span::child(TraceContext::current(), SpanKind::Client, "forward");
        span.text("blixard.peer", &name);
        let stream = self.connect(node, &name).await;
        let stream = stream.map_err(|error| failed(&format!("cannot be reached: {error}")))?;
        let broken = |error: hyper::Error| failed(&format!("does not answer: {error}"));
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        // The connection ends with the answer, or with the stream that the answer is upgraded to.
        tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(node, "the connection of a forwarded request failed: {error}");
            }
        });
        let (outer, mut inner) = split(request, body, revision);
        behalf::name_caller(inner.headers_mut())?;
        if let Some(Ok(value)) = span.context().map(|context| HeaderValue::try_from(context.to_string())) {
            inner.headers_mut().insert(TRACEPARENT, value);
        }
        let answer = tokio::time::timeout(longest, sender.send_request(inner)).await;
        let answer = answer.map_err(|_| failed("does not answer"))?.map_err(broken)?;
        let Some(detail) = answer.headers().get(REFUSAL_HEADER).cloned() else { return Ok((outer, answer)) };
        let failure = failure_of(answer, self.answer_max()).await;
        Err(behalf::note_refusal(&detail, failure))
    }
}

fn broken_off(status: StatusCode) -> Failure {
    Failure::unavailable(format!("the answer of another node breaks off after {status}"))
}

/// Reads the error with which another node has answered.
async fn failure_of(answer: hyper::Response<Incoming>, longest: Duration) -> Failure {
    let status = answer.status();
    let text = axum::body::to_bytes(Body::new(answer.into_body()), BODY_BYTES_MAX);
    let Ok(Ok(text)) = tokio::time::timeout(longest, text).await else { return broken_off(status) };
    let Ok(body) = serde_json::from_slice::<ApiError>(&text) else { return broken_off(status) };
    Failure { status, body: Box::new(body), retry_after_s: None }
}

/// Splits a request into the original, and one to forward: with this body and this node's revision. Only the
/// listed headers are copied, so a user cannot name a caller.
fn split(request: Request, body: Body, revision: u64) -> (Request, Request<Body>) {
    let mut inner = Request::new(body);
    *inner.method_mut() = request.method().clone();
    *inner.uri_mut() = request.uri().clone();
    let headers = inner.headers_mut();
    let key = HeaderName::from_static(IDEMPOTENCY_HEADER);
    for name in [header::CONNECTION, header::UPGRADE, header::IF_MATCH, key] {
        if let Some(value) = request.headers().get(&name) {
            headers.insert(name, value.clone());
        }
    }
    // Every request needs a Host header (RFC 9112, section 3.2).
    headers.insert(header::HOST, HeaderValue::from_static("blixard"));
    headers.insert(HeaderName::from_static(REVISION_HEADER), revision.into());
    (request, inner)
}
