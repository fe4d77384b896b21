//! Requests for one sandbox. They carry its access token instead of the API key.

mod address;
mod files;
mod operations;
mod ports;
mod process;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_api::client::Stream;
use blixard_api::expiry::RenewVm;
use blixard_api::vm::Phase;
use blixard_api::{Client, ProjectName, VmId, endpoint};
use blixard_workflow::wait::VmRef;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;

pub use self::address::Address;
use self::address::DAEMON_PORT;
use crate::connect::{self, Code, Protocol};
use crate::gateway::Shared;
use crate::holders::Turn;
use crate::places::{self, Place};
use crate::record::{self, Record, State};
use crate::seal::Scope;

/// The shortest timeout after a request has resumed a sandbox. It must not pause again during that request.
const RESUMED_TTL_MS: u64 = 300_000;
const HEALTH_PATH: &str = "/health";
const ACCESS_HEADER: &str = "x-access-token";
const TRAFFIC_HEADER: &str = "e2b-traffic-access-token";

/// The sandbox of a request whose access token is valid. The node checks the caller's rights at each call.
#[derive(Clone)]
pub struct Sandbox {
    /// A client with the caller's rights.
    pub client: Client,
    pub project: ProjectName,
    /// The id of the VM, as the client's calls take it.
    pub vm: String,
    /// The user that the request names. Absent: the user of the image.
    pub user: Option<String>,
    /// Variables that commands need in addition to those of the guest.
    pub env: BTreeMap<String, String>,
    _place: Option<Arc<Place>>,
    _turn: Turn,
}

impl Sandbox {
    /// Opens a stream of exec frames to the guest's init.
    pub async fn exec(&self) -> Result<Stream, connect::Error> {
        Ok(self.client.exec(&self.project, &self.vm).await?)
    }

    async fn apply_options(&mut self) -> Result<(), connect::Error> {
        let (client, project, name) = (&self.client, self.project.borrowed(), self.vm.as_str());
        let mut vm = client.call(endpoint::GetVm.at((project, name))).await?;
        let record = Record::of(&vm).ok_or_else(connect::Error::not_running)?;
        if record.resumes && vm.inactive.is_some() {
            if vm.spec.expiry.is_some_and(|expiry| expiry.ttl_ms < RESUMED_TTL_MS) {
                client.call(endpoint::RenewVm.at((project, name)).json(&RenewVm::to(RESUMED_TTL_MS))).await?;
            }
            vm = client.call(endpoint::ResumeVm.at((project, name))).await?;
        }
        // Another request may have begun to resume it.
        if record.resumes && vm.phase != Phase::Running {
            let vm = VmRef { client, project, name }.wait_started(Some(vm), None, &()).await;
            vm.map_err(crate::error::Error::from)?;
        }
        self.env = record.env;
        Ok(())
    }
}

impl<S: Sync> FromRequestParts<S> for Sandbox {
    type Rejection = connect::Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, connect::Error> {
        parts.extensions.remove().ok_or_else(|| connect::Error::internal("the request has no sandbox"))
    }
}

/// The routes of E2B's guest daemon. Handlers take a [`Sandbox`].
pub fn routes() -> Router<Shared> {
    Router::new()
        .route(HEALTH_PATH, get(health))
        .merge(process::routes())
        .merge(files::routes())
        .fallback(unknown)
}

/// Serves a request for a sandbox. An error gets the form of the request's protocol.
pub async fn answer(gateway: &Shared, routes: &Router, address: Address, mut request: Request) -> Response {
    let protocol = if address.port == DAEMON_PORT { Protocol::of(&request) } else { Protocol::Plain };
    let response = match open(gateway, address, &mut request).await {
        Ok(sandbox) if address.port == DAEMON_PORT => {
            request.extensions_mut().insert(sandbox);
            TowerToHyperService::new(routes.clone()).call(request).await.into_response()
        }
        Ok(sandbox) => ports::forward(sandbox, address.port, request).await.into_response(),
        Err(error) => error.into_response(),
    };
    protocol.adapt(response)
}

/// Checks the access token, and takes it out of the request, so that no guest sees it.
async fn open(gateway: &Shared, address: Address, request: &mut Request) -> Result<Sandbox, connect::Error> {
    let Address { vm, port } = address;
    let mut grant = |name: &str, scope| {
        let grant = gateway.key.open(scope, vm, request.headers().get(name)?.to_str().ok()?);
        // A server in the guest may have a header `X-Access-Token` of its own.
        if grant.is_some() || name != ACCESS_HEADER {
            request.headers_mut().remove(name);
        }
        grant
    };
    let (whole, ports) = (grant(ACCESS_HEADER, Scope::Guest), grant(TRAFFIC_HEADER, Scope::Ports));
    let grant = whole.or(ports.filter(|_| port != DAEMON_PORT)).ok_or_else(|| refusal(vm, port))?;
    let token = grant.token.parse().map_err(|_| refusal(vm, port))?;
    let (client, turn) = (gateway.client(&token), Turn::default());
    let holder = gateway.holders.of(&token, &client).await?;
    if port == DAEMON_PORT && !matches!(Protocol::of(request), Protocol::Plain) {
        *request.body_mut() = holder.limited(std::mem::take(request.body_mut()), &turn);
    }
    let mut sandbox = Sandbox {
        client,
        project: grant.project,
        vm: grant.vm.unwrap_or(vm).to_string(),
        user: if port == DAEMON_PORT { user_in(request.headers())? } else { None },
        env: BTreeMap::new(),
        _place: places::admit(request.extensions(), &holder)?,
        _turn: turn,
    };
    // `is_running` must not resume a sandbox.
    if grant.has_options && (port != DAEMON_PORT || request.uri().path() != HEALTH_PATH) {
        sandbox.apply_options().await?;
    }
    Ok(sandbox)
}

fn refusal(vm: VmId, port: u16) -> connect::Error {
    let advice = match port {
        DAEMON_PORT => "`Sandbox.connect` gets a new one; Blixard does not support signed URLs",
        _ => "ports are not public; send the sandbox's traffic access token as E2B-Traffic-Access-Token",
    };
    let id = record::sandbox_id(vm);
    connect::Error::new(Code::Unauthenticated, format!("no valid access token for sandbox {id}: {advice}"))
}

/// The SDKs name the guest's user by basic authentication without a password.
fn user_in(headers: &HeaderMap) -> Result<Option<String>, connect::Error> {
    let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let Some(encoded) = value.and_then(|value| value.strip_prefix("Basic ")) else { return Ok(None) };
    let text = STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let text = text.ok_or_else(|| connect::Error::invalid("the name of the user is not Base64 of UTF-8"))?;
    Ok(Some(text.trim_suffix(':').to_owned()).filter(|name| !name.is_empty()))
}

async fn health(sandbox: Sandbox) -> Result<StatusCode, connect::Error> {
    let vm = sandbox.client.call(endpoint::GetVm.at((&sandbox.project, &sandbox.vm))).await?;
    let runs = vm.phase == Phase::Running && record::state(&vm) == Some(State::Running);
    if runs { Ok(StatusCode::NO_CONTENT) } else { Err(connect::Error::not_running()) }
}

async fn unknown(uri: Uri) -> connect::Error {
    connect::Error::new(Code::Unimplemented, format!("Blixard does not support {:.200}", uri.path()))
}
