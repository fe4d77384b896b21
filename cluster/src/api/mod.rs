//! The REST API: routes, limits, and the headers that every answer carries.
//!
//! * `serve`: sockets and connections
//! * `routes`, `adapter`, `undeclared`: from a request to the handler of its endpoint
//! * `body`, `query`, `error`, `mutate`, `overlap`, `intent`, `conditions`: what requests share
//! * `vms`, `update`, `validate`, `guest_names`, `vm_network`, `view`, `wait`: VMs
//! * `quotas`, `networks`, `applications`: what belongs to projects; `items`: how it is listed and read
//! * `jobs`: jobs and their runs
//! * `secrets`, `secret_keys`, `secret_delivery`: secrets, and how they reach nodes and guests
//! * `secret_mask`: masks secrets in the output of jobs and health checks
//! * `hooks`: the hooks that have to agree to a request
//! * `placement`: placement of VMs, and operators' settings for nodes
//! * `streams`, `logs`, `websocket`, `watch`: long-running answers
//! * `named_volumes`, `volume_content`: named volumes and snapshots
//! * `volumes`: kept volumes
//! * `stats`, `events`: what VMs and hosts use, and what happened to them
//! * `names`: what the name server for guests may read
//! * `members`: requests that are forwarded to another node; `everywhere`: questions to all nodes
//! * `content`, `images`, `kernels`: images and kernels; `image_limit`: the limit on their total size
//! * `uploads`, `pull`, `save`: where their content comes from, and archives of it
//! * `cluster`, `nodes`, `node_view`: the cluster itself; `identity_change`: repetitions of init and join
//! * [`permit`], `policies`, `audit`: access rights, and who did what
//! * `port`, `places`: the TLS port for other nodes and users, and its limits on connections
//! * `server`: version, health, the OpenAPI document
//! * `probes`: health for load balancers; `progress`: the slow steps of requests
//! * [`controls`], `rates`, `request_log`, `stall`: reload of settings, rate limits, the log of requests,
//!   the timeout of writes
//! * `doctor`: checks of hosts
//! * [`metrics`], `node_metrics`, `vm_metrics`: metrics of the node and of its VMs for Prometheus
//! * `observed`, `starts`: metrics and spans of requests, and the starts of VMs that belong to their traces

mod adapter;
mod applications;
pub(crate) mod audit;
mod authority_key;
mod body;
mod cluster;
mod conditions;
mod content;
pub mod controls;
mod convert;
mod doctor;
pub(crate) mod error;
mod events;
mod everywhere;
mod guest_names;
mod hooks;
mod identity_change;
mod image_limit;
mod images;
mod intent;
mod items;
mod jobs;
mod kernels;
mod log_lines;
mod log_source;
pub(crate) mod logs;
pub(crate) mod members;
pub mod metrics;
mod mutate;
mod named_volumes;
pub(crate) mod names;
mod networks;
mod node_metrics;
mod node_view;
mod nodes;
mod observed;
mod overlap;
pub mod permit;
mod placement;
mod places;
mod policies;
pub(crate) mod port;
pub(crate) mod probes;
mod progress;
mod pull;
mod query;
mod quotas;
mod rates;
mod request_log;
mod routes;
mod save;
pub(crate) mod secret_delivery;
mod secret_keys;
mod secret_mask;
mod secrets;
pub(crate) mod serve;
mod server;
mod stall;
pub(crate) mod starts;
mod stats;
pub(crate) mod streams;
mod undeclared;
mod update;
mod uploads;
mod validate;
mod view;
pub(crate) mod vm_metrics;
mod vm_network;
mod vm_steps;
mod vms;
mod volume_content;
mod volume_refusals;
mod volumes;
mod wait;
mod watch;
mod websocket;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{MatchedPath, RawPathParams, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter};
use axum::{RequestExt, Router};
use blixard_api::{ApiError, IDEMPOTENCY_HEADER, REVISION_HEADER};
use serde::Serialize;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use ulid::Ulid;

use self::adapter::Permitted;
use self::error::Failure;
use self::metrics::Metrics;
use self::permit::Caller;
use self::routes::{Found, Route};
use crate::auth::local::Entry;
use crate::auth::tls::Tls;
use crate::host::Agent;
use crate::host::local::Local;
use crate::images::Importer;
use crate::raft::Consensus;

/// Header of each answer: the id of the request, also in the node's log.
const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("blixard-request-id");

/// Initial capacity of a response body. Most responses about one object fit.
const USUAL_BYTES: usize = 1024;

/// The id of a request, for the layers below [`finish`].
#[derive(Debug, Clone)]
struct RequestId(String);

/// What the handlers of requests use.
pub struct Api {
    /// Settings that can change, rate limits and circuit breakers.
    pub controls: controls::Controls,
    /// The replicated state.
    pub consensus: Consensus,
    /// What this node knows about its own host.
    pub local: Arc<Local>,
    /// The agent.
    pub agent: Arc<dyn Agent>,
    /// Images and kernels.
    pub importer: Importer,
    /// The hooks of this node.
    pub hooks: Arc<crate::hooks::Hooks>,
    /// Which secrets the guests of this host have.
    pub secrets: secret_delivery::Deliveries,
    /// Held while the host's own kernel is imported. An import whose client has left stays here for the next
    /// request.
    pub default_kernel: tokio::sync::Mutex<Option<kernels::HostImport>>,
    /// When the leader was last asked about a join token unknown to this node. Held while it is asked.
    pub join_look: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// Numbers for Prometheus.
    pub metrics: Metrics,
    /// What the checks of access rights share.
    pub guard: permit::Guard,
    /// Name of this node.
    pub node_name: String,
    /// The keys in use, when other nodes can reach this one.
    pub tls: Option<Tls>,
    /// The state folder.
    pub folder: PathBuf,
    /// The labels that this node was started with.
    pub labels: BTreeMap<String, String>,
    /// Notified when the node has a new identity and must restart its parts.
    pub restart: Arc<Notify>,
    /// Ends long answers when the node stops.
    pub stop: CancellationToken,
}

/// The [`Api`], shared by all requests.
pub type Shared = Arc<Api>;

/// The routes for users of this host. They have all rights unless `access` limits them.
pub fn router(api: Shared, access: Arc<[Entry]>) -> Router {
    if access.is_empty() {
        return routes(api, Some(Caller::Host));
    }
    routes(api, None).layer(from_fn_with_state(access, permit::identify))
}

/// All routes. Unless all requests have the same `caller`, the listener adds one to each.
fn routes(api: Shared, caller: Option<Caller>) -> Router {
    let first = move |api: State<Shared>, matched: Option<MatchedPath>, mut request: Request, next: Next| {
        if let Some(caller) = &caller {
            request.extensions_mut().insert(caller.clone());
        }
        finish(api, matched, request, next)
    };
    routes::all()
        .fold(Router::new(), mount)
        .fallback(wrong_path)
        .merge(probes::routes())
        .layer(from_fn_with_state(Arc::clone(&api), first))
        .with_state(api)
}

fn mount(router: Router<Shared>, route: Route) -> Router<Shared> {
    let route = Arc::new(route);
    let shared = Arc::clone(&route);
    let handler = move |State(api): State<Shared>, request: Request| admit(api, Arc::clone(&shared), request);
    // axum lists the methods that it knows in the `Allow` header of the fallback's answer.
    let (mut methods, mut known) = (MethodRouter::new().fallback(handler.clone()), Vec::new());
    for entry in &route.entries {
        if let Ok(method) = MethodFilter::try_from(entry.declaration.method.clone())
            && !known.contains(&method)
        {
            known.push(method);
            methods = methods.on(method, handler.clone());
        }
    }
    router.route(&route.pattern, methods)
}

async fn wrong_path(State(api): State<Shared>, request: Request) -> Failure {
    rates::limit(&api, &request, "").err().unwrap_or_else(|| undeclared::path(&request))
}

/// Checks access rights and then rate limits, and runs the handler of the request's endpoint.
async fn admit(api: Shared, route: Arc<Route>, mut request: Request) -> Response {
    // Parameters that cannot be decoded count as empty, and no project has that name.
    let parameters = request.extract_parts::<RawPathParams>().await;
    let (asked, found) = route.find(request.method(), |wanted| {
        parameters.iter().flatten().find(|(name, _)| *name == wanted).map(|(_, value)| value)
    });
    let stop = request.headers().contains_key(IDEMPOTENCY_HEADER).then(|| api.stop.clone());
    let work = Box::pin(progress::ID.scope(progress::id_of(request.headers()), async move {
        let ((project, name), shared) = (asked.object(), Arc::clone(&api));
        let handler = |request, grant| async move {
            if let Err(failure) = rates::limit(&shared, &request, &project) {
                return failure.into_response();
            }
            match (found, parameters) {
                (Found::NoMethod, _) => undeclared::method(request).await.into_response(),
                (_, Err(wrong)) => (wrong.status(), format!("Invalid URL: {wrong}")).into_response(),
                (Found::NoVerb(failure), _) => failure.into_response(),
                (Found::Endpoint(handler), _) => {
                    handler(Permitted { api: shared, grant, project, name, request }).await.into_response()
                }
            }
        };
        permit::permit(&api, asked, request, handler).await.into_response()
    }));
    match stop {
        Some(stop) => overlap::complete(work, stop).await,
        None => work.await,
    }
}

/// The outermost layer: gives the request its id, writes out failures, and adds what every answer carries.
async fn finish(
    State(api): State<Shared>,
    matched: Option<MatchedPath>,
    mut request: Request,
    next: Next,
) -> Response {
    let id = request_id();
    request.extensions_mut().insert(RequestId(id.clone()));
    let route = matched.as_ref().map_or("none", MatchedPath::as_str);
    let (observed, mut error) = (observed::Observed::begin(&mut request, &id, route), None);
    let total_ms = api.controls.tuning.get().timeouts.total_ms;
    let is_handshake = websocket::is_wanted(request.headers());
    let mut response = observed.span.around(serve::in_time(total_ms, request, next)).await;
    if let Some(failure) = response.extensions_mut().remove::<Failure>() {
        let Failure { status, body, retry_after_s } = failure;
        error = Some(body.error.clone());
        if status.is_server_error() {
            tracing::debug!(request_id = %id, "{}", body.message);
        }
        let headers = std::mem::take(response.headers_mut());
        response = json(status, &ApiError { request_id: id.clone(), ..*body });
        // Keep the list of allowed methods of a 405, and what another member needs to know about a refusal.
        let kept = [Some(header::ALLOW), Some(permit::behalf::REFUSAL_HEADER)];
        response.headers_mut().extend(headers.into_iter().filter(|(name, _)| kept.contains(name)));
        if let Some(seconds) = retry_after_s {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        // A client with another version of WebSocket must learn ours (RFC 6455, section 4.4).
        if is_handshake && status == StatusCode::BAD_REQUEST {
            response.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        }
        if body::closes(status) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
    let revision = HeaderName::from_static(REVISION_HEADER);
    if !response.headers().contains_key(&revision) {
        let now = *api.consensus.replica().revisions().borrow();
        response.headers_mut().insert(revision, now.into());
    }
    // An answer from another node keeps the request id of that node, which is also in its body.
    if let Ok(value) = HeaderValue::from_str(&id) {
        response.headers_mut().entry(REQUEST_ID_HEADER).or_insert(value);
    }
    let answered = response.headers().get(REQUEST_ID_HEADER).and_then(|value| value.to_str().ok());
    observed.end(answered.unwrap_or(&id), &response, error.as_deref());
    response
}

/// The answer to a request that is refused before it reaches the routes.
pub(crate) fn refused(failure: Failure) -> Response {
    let Failure { status, body, .. } = failure;
    json(status, &ApiError { request_id: request_id(), ..*body })
}

/// A ULID. It must be unique but not unpredictable, so its random part is a keyed hash of a counter.
fn request_id() -> String {
    use std::hash::{BuildHasher, RandomState};
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let random = (u128::from(number & 0xffff) << 64) | u128::from(KEY.hash_one(number));
    Ulid::from_parts(crate::clock::now_ms(), random).to_string()
}

/// An answer with a JSON body. [`finish`] adds the present revision.
fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    match serde_json::to_writer(&mut bytes, value) {
        Ok(()) => {
            let mut response = Response::new(bytes.into());
            *response.status_mut() = status;
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response
        }
        Err(error) => Failure::internal(format!("cannot encode the answer: {error}")).into_response(),
    }
}

/// An answer with the revision of the state that it was read from, or that the request created.
fn answer(status: StatusCode, revision: u64, value: &impl Serialize) -> Response {
    let mut response = json(status, value);
    response.headers_mut().insert(HeaderName::from_static(REVISION_HEADER), revision.into());
    response
}
