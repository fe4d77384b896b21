//! The routes for other members: only what they cannot read from their own replicated state. Nodes of
//! different versions exchange these requests. They are no endpoints of the API, and users cannot reach them.

use std::io;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Extension, Router};
use blixard_agent_api::usage::Scope;
use blixard_api::endpoint::body::Empty;
use blixard_api::volume::DiskFormat;
use blixard_api::volume::VolumeList;
use blixard_api::{ProjectName, REVISION_HEADER, VmId};
use tokio::sync::{Mutex, mpsc};

use super::finish::finish;
use super::options::FromHead;
use super::query::Parameters;
use super::respond::{self, json};
use super::serve::Accept;
use super::{adapter, body, raw_stream};
use crate::auth::secret_keys::SecretKey;
use crate::operations::authz::delegation::{self, CALLER_HEADER, REFUSAL_HEADER, Rejection};
use crate::operations::authz::{self, Grant};
use crate::operations::images::pull;
use crate::operations::options::ReadLog;
use crate::operations::vms::{logs, streams};
use crate::operations::volumes::{export, of_vm, transfer};
use crate::operations::{Api, Failure, Input, Reply, Shared, audit, backups, saved_files, secrets, usage};
use crate::raft::peer::Stream;
use crate::state::NodeId;
use crate::subnet;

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

/// Each route checks the caller that a request names, except those of [`for_nodes`].
pub fn router(api: Shared) -> Router {
    Router::new()
        .route("/v1/projects/{project}/vms/{name}", get(vm).post(vm))
        .route("/v1/projects/{project}/volumes/{name}", post(volume))
        .route(of_vm::PATH, post(vm_snapshot))
        .route("/v1/projects/{project}/secrets", get(secrets_in_use))
        .route("/v1/images:{verb}", post(images))
        .route("/v1/projects/{project}/images:pull", post(pull_image))
        .route("/v1/audit/chain", get(audit_chain))
        .route("/v1/audit/part", get(audit_part))
        .route("/v1/volumes", get(kept_disks))
        .route("/v1/volumes/{id}", delete(remove_kept_disk).post(move_kept_disk))
        .route("/v1/doctor", get(doctor))
        .route("/v1/stats", get(stats))
        .route("/v1/stats/history", get(usage_history))
        .layer(from_fn_with_state(Arc::clone(&api), check_caller))
        .merge(for_nodes())
        .layer(from_fn_with_state(Arc::clone(&api), finish))
        .with_state(api)
}

/// What a node asks for itself, also while it serves a user. Membership is enough for these routes.
fn for_nodes() -> Router<Shared> {
    Router::new()
        .route("/v1/secret-keys/{name}", get(give_key).put(take_key))
        .route("/v1/wrapping-keys", get(wrapping_keys))
        .route("/v1/paths/{node}", get(observe_path))
        .route("/v1/secret-deliveries/{vm}", get(secret_delivery))
        .route("/v1/subnets", get(async || json(StatusCode::OK, &subnet::foreign())))
        .route("/v1/host-facts", get(host_facts))
        .route(usage::PACES_PATH, get(paces))
        .route(crate::operations::standbys::AGES_PATH, get(standby_ages))
        .route("/v1/routing/{revision}", get(routed))
        .route("/v1/starts/{vm}/{start}", post(traced_start))
        .route("/v1/held-keys/{digest}", get(held_key))
        .route(backups::targets::CHECK_PATH, post(check_backup_target))
}

async fn check_caller(State(api): State<Shared>, mut request: Request, next: Next) -> Response {
    let caller = request.headers().get(CALLER_HEADER).cloned();
    let work = |grant: Grant| async move {
        request.extensions_mut().insert(grant.clone());
        next.run(request).await.map(|body| match body.size_hint().exact() {
            Some(_) => body,
            None => authz::while_it_holds(body.into(), &grant).into(),
        })
    };
    let is_success = |response: &Response| response.status().is_success();
    let served =
        delegation::serve_member(&api, caller.as_ref().map(HeaderValue::as_bytes), work, is_success).await;
    served.unwrap_or_else(|Rejection { failure, detail }| {
        (detail.map(|detail| [(REFUSAL_HEADER, detail)]), failure).into_response()
    })
}

/// Waits until this node has reached the revision of the sending node.
async fn know(api: &Api, headers: &HeaderMap) -> Result<(), Failure> {
    let known = headers.get(REVISION_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    api.know(known.ok_or_else(|| Failure::malformed(format!("the header {REVISION_HEADER} is missing")))?)
        .await
}

fn not_forwarded(verb: &str) -> Failure {
    Failure::malformed(format!("members do not forward {verb:?}"))
}

async fn vm(
    State(api): State<Shared>,
    Path((project, name)): Path<(ProjectName, String)>,
    Extension(caller): Extension<Grant>,
    head: Parts,
) -> Result<Response, Failure> {
    know(&api, &head.headers).await?;
    let (name, verb) = name.split_once(':').unwrap_or((&name, ""));
    // A disk on a storage can be on another node than its VM.
    if (&head.method, verb) == (&Method::POST, "export") {
        let disk = export::disk_here(&api, &project, name, DiskFormat::read(&head)?).await?;
        return Ok(respond::stream(respond::BYTES, disk));
    }
    let vm = api.find_here(&project, name)?;
    let kind = match (&head.method, verb) {
        (&Method::GET, "logs") => {
            let log = logs::here(api, vm, ReadLog::read(&head)?).await?;
            return Ok(respond::stream(respond::TEXT, Reply::new(log)));
        }
        (&Method::POST, "exec") => streams::Kind::Exec,
        (&Method::POST, "console") => streams::Kind::Console,
        (method, _) => return Err(Failure::not_found(format!("members do not forward {method} {verb:?}"))),
    };
    raw_stream::check(&head)?;
    let session = streams::here(&api, &caller, vm, kind).await?;
    Ok(raw_stream::begin(head, session, api.stop.clone()))
}

async fn volume(
    State(api): State<Shared>,
    Path((project, name)): Path<(ProjectName, String)>,
    Extension(caller): Extension<Grant>,
    head: Parts,
    content: Body,
) -> Result<Response, Failure> {
    know(&api, &head.headers).await?;
    let (name, verb) = name.split_once(':').unwrap_or((&name, ""));
    let volume = transfer::find_here(&api, &project, name).await?;
    match verb {
        "export" => {
            let disk = export::volume_here(&api, volume.id, DiskFormat::read(&head)?).await?;
            Ok(respond::stream(respond::BYTES, disk))
        }
        "read" if volume.snapshot => {
            raw_stream::check(&head)?;
            let session = saved_files::snapshot_here(&api, &caller, &volume).await?;
            Ok(raw_stream::begin(head, session, api.stop.clone()))
        }
        "import" => transfer::import_here(&api, &volume, content.into()).await.map(respond::value),
        "restore" => {
            let vm = Parameters::of(&head.uri, &["vm"])?.value("vm", "the id of a VM")?;
            let vm = vm.ok_or_else(|| Failure::field("vm", "required", "is required"))?;
            transfer::restore_here(&api, &volume, vm).await.map(respond::value)
        }
        _ => Err(not_forwarded(verb)),
    }
}

async fn vm_snapshot(State(api): State<Shared>, request: Request) -> Result<Response, Failure> {
    let (head, content) = request.into_parts();
    know(&api, &head.headers).await?;
    let order = serde_json::from_slice(&body::read(&head.headers, content).await?);
    let order = order.map_err(|error| Failure::malformed(format!("cannot read the snapshot: {error}")))?;
    of_vm::take_here(&api, order).await.map(respond::value)
}

async fn images(
    State(api): State<Shared>,
    caller: Extension<Grant>,
    Path(verb): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    match verb.as_str() {
        // A member that prunes images only has this node empty its cache.
        "prune" => {
            api.clear_layers().await;
            Ok(().into_response())
        }
        "pull" => pull_image(State(api), caller, Path(ProjectName::default()), request).await,
        other => Err(not_forwarded(other)),
    }
}

async fn pull_image(
    State(api): State<Shared>,
    Extension(caller): Extension<Grant>,
    Path(owner): Path<ProjectName>,
    request: Request,
) -> Result<Response, Failure> {
    let conditions = adapter::conditions(&request);
    let (head, content) = request.into_parts();
    know(&api, &head.headers).await?;
    let wanted = Input::from_json(body::read(&head.headers, content).await?);
    Ok(respond::stream(respond::LINES, pull::for_member(api, &caller, owner, conditions, wanted).await?))
}

async fn secrets_in_use(
    State(api): State<Shared>,
    Path(project): Path<ProjectName>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    know(&api, &headers).await?;
    Ok(json(StatusCode::OK, &secrets::on_this_node(&api, &project)))
}

async fn audit_chain(State(api): State<Shared>) -> Response {
    json(StatusCode::OK, &audit::own_chain(&api))
}

async fn audit_part(State(api): State<Shared>, uri: Uri) -> Result<Response, Failure> {
    let parameters = Parameters::of(&uri, &["first", "last"])?;
    let number = |name| parameters.number(name, 0, u64::MAX).map(Option::unwrap_or_default);
    let (first, last) = (number("first")?, number("last")?);
    let lines = audit::with_log(&api, move |log| log.part(first, last)).await;
    let lines = lines.map_err(|error| Failure::internal(format!("cannot read the audit log: {error}")))?;
    Ok(json(StatusCode::OK, &lines))
}

async fn kept_disks(State(api): State<Shared>) -> Response {
    json(StatusCode::OK, &VolumeList { items: api.kept_here(), unanswered: Vec::new() })
}

async fn remove_kept_disk(State(api): State<Shared>, Path(id): Path<VmId>) -> Result<Response, Failure> {
    api.drop_here(id).await.map(respond::value)
}

async fn move_kept_disk(
    State(api): State<Shared>,
    Path(word): Path<String>,
    uri: Uri,
) -> Result<Response, Failure> {
    let parameters = Parameters::of(&uri, &["vm", "project"])?;
    let vm: Option<VmId> = parameters.value("vm", "the id of a VM")?;
    let project = parameters.text("project")?.map(ProjectName::from);
    let action = word.split_once(':').and_then(|(id, verb)| Some((id.parse::<VmId>().ok()?, verb)));
    match (action, vm, project) {
        (Some((id, "attach")), Some(vm), None) => api.attach_here(id, vm).await.map(respond::value),
        (Some((id, "assign")), None, Some(project)) => api.assign_here(id, project).await.map(respond::value),
        _ => Err(not_forwarded(&word)),
    }
}

async fn doctor(State(api): State<Shared>) -> Response {
    json(StatusCode::OK, &api.examine_with_paths().await)
}

async fn observe_path(State(api): State<Shared>, Path(node): Path<u64>) -> Result<Response, Failure> {
    Ok(json(StatusCode::OK, &api.observe_path(NodeId(node)).await?))
}

async fn stats(State(api): State<Shared>, uri: Uri) -> Response {
    let scope = if uri.query() == Some("cpu_only=true") { Scope::Cpu } else { Scope::All };
    json(StatusCode::OK, &api.stats_here(scope).await)
}

async fn usage_history(State(api): State<Shared>, uri: Uri) -> Result<Response, Failure> {
    let vm = Parameters::of(&uri, &["vm"])?.value("vm", "the id of a VM")?;
    let history = api.local.history().view(vm);
    Ok(json(StatusCode::OK, &history))
}

async fn standby_ages(State(api): State<Shared>) -> Response {
    json(StatusCode::OK, &api.standbys.all())
}

async fn paces(State(api): State<Shared>) -> Response {
    json(StatusCode::OK, api.local.history().speed.paces())
}

async fn give_key(State(api): State<Shared>, Path(name): Path<String>) -> Result<Response, Failure> {
    let key = api.stored_key(&name).await.ok_or_else(|| Failure::not_found("this node lacks the key too"))?;
    Ok(json(StatusCode::OK, &key.reveal()))
}

async fn wrapping_keys(State(api): State<Shared>) -> Response {
    json(StatusCode::OK, &api.consensus.vault().wrapping_keys())
}

async fn take_key(
    State(api): State<Shared>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let bytes = body::read(&parts.headers, content).await?;
    let key = str::from_utf8(&bytes).ok().and_then(|text| SecretKey::from_text(&name, text));
    api.store_key(key.ok_or_else(|| Failure::malformed("the body is not the key of this name"))?).await?;
    Ok(json(StatusCode::OK, &Empty {}))
}

async fn check_backup_target(request: Request) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let target = serde_json::from_slice(&body::read(&parts.headers, content).await?);
    let target = target.map_err(|_| Failure::malformed("the body is not a backup target"))?;
    Ok(json(StatusCode::OK, &backups::targets::problem_here(&target).await))
}

async fn host_facts(State(api): State<Shared>) -> Response {
    json(StatusCode::OK, &api.facts_of_host())
}

async fn routed(State(api): State<Shared>, Path(revision): Path<u64>) -> Response {
    json(StatusCode::OK, &api.until_routed_here(revision).await)
}

async fn traced_start(State(api): State<Shared>, Path((vm, start)): Path<(VmId, u64)>) -> StatusCode {
    api.metrics.starts.add(vm, start, api.consensus.node());
    StatusCode::NO_CONTENT
}

async fn secret_delivery(
    State(api): State<Shared>,
    Path(vm): Path<VmId>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    know(&api, &headers).await?;
    Ok(json(StatusCode::OK, &api.gets_secrets_here(vm).await))
}

async fn held_key(State(api): State<Shared>, Path(digest): Path<String>) -> Response {
    json(StatusCode::OK, &api.controls.held_keys.has(&digest))
}
