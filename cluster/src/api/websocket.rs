//! Exec, console and logs over WebSocket: the handshake, and the stream behind it.
//!
//! The node that gets the request speaks WebSocket, and asks the VM's node for an ordinary stream. So that
//! node may be of an older release.
//!
//! * `channels`: messages to and from the streams of a VM
//! * `session`: moves messages until one side ends

mod channels;
mod session;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use blixard_api::websocket::{PROTOCOL, TOKEN_PREFIX};
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use self::session::{Ends, Guest, closing};
use super::error::Failure;
use super::permit::{Caller, Grant};
use super::query::Parameters;
use super::serve::Place;
use super::streams::Kind;
use super::{Api, Shared};
use crate::raft::peer::Stream;

/// Whether a request asks for a WebSocket.
pub(super) fn is_wanted(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The token among the subprotocols of a handshake.
pub(super) fn offered_token(headers: &HeaderMap) -> Option<&str> {
    protocols(headers).find_map(|protocol| protocol.strip_prefix(TOKEN_PREFIX))
}

fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    values.filter_map(|value| value.to_str().ok()).flat_map(|list| list.split(',')).map(str::trim)
}

/// `GET …/{name}:exec` and `…/{name}:console`
///
/// # Errors
/// 400 without the handshake, 403 for a web page without a token, 404, 409 if the VM is not ready yet, 422,
/// or 503 if the agent or the VM's node cannot be reached.
pub(super) async fn open(
    api: Shared,
    project: &str,
    name: &str,
    request: Request,
    kind: Kind,
) -> Result<Response, Failure> {
    let accepted = handshake(&request)?;
    let (verb, first) = match kind {
        Kind::Exec => ("exec", channels::start_frame(request.uri())?),
        Kind::Console => {
            Parameters::of(request.uri(), &[])?;
            ("console", Vec::new())
        }
    };
    let vm = api.find_newest(project, name).await?;
    let stream: Box<dyn Stream> = match api.elsewhere(&vm) {
        Some(node) => {
            let path = format!("/v1/projects/{}/vms/{}:{verb}", vm.project, vm.id);
            Box::new(api.stream_from(node, &path).await?)
        }
        None => Box::new(api.descriptor(vm.id, kind).await?),
    };
    let (reader, writer) = tokio::io::split(stream);
    let output = match kind {
        Kind::Exec => channels::of_command(reader),
        Kind::Console => channels::of_console(reader),
    };
    begin(&api, request, Ends { output, guest: Some(Guest { kind, writer, first }) })?;
    Ok(accepted)
}

/// `GET …/{name}:logs` with a handshake.
///
/// # Errors
/// 400 if the handshake is wrong, 403 for a web page without a token, and those of [`super::logs::logs`].
pub(super) async fn logs(
    api: Shared,
    project: &str,
    name: &str,
    request: Request,
) -> Result<Response, Failure> {
    let accepted = handshake(&request)?;
    let mut plain = Request::new(Body::empty());
    *plain.uri_mut() = request.uri().clone();
    let log = super::logs::logs(Arc::clone(&api), project, name, plain).await?;
    // The VM's node has refused the request.
    if log.status() != StatusCode::OK {
        return Ok(log);
    }
    begin(&api, request, Ends { output: channels::of_log(log.into_body()), guest: None })?;
    Ok(accepted)
}

/// Checks a handshake, and returns the answer that accepts it.
fn handshake(request: &Request) -> Result<Response, Failure> {
    check_origin(request)?;
    let mut response = create_response_with_body(request, Body::empty)
        .map_err(|error| Failure::malformed(format!("this request needs a WebSocket handshake: {error}")))?;
    if protocols(request.headers()).any(|protocol| protocol == PROTOCOL) {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL));
    }
    Ok(response)
}

/// Browsers let any page open a WebSocket to any address, and name the page in `Origin`. So a page must show
/// that it knows a token. It must not use the rights of a socket that somebody has forwarded to a port, nor
/// an `Authorization` header that a proxy adds for the pages of its own origin.
fn check_origin(request: &Request) -> Result<(), Failure> {
    let headers = request.headers();
    let Some(origin) = headers.get(header::ORIGIN) else { return Ok(()) };
    let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://")).map(|(_, rest)| rest);
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let is_own = authority.is_some() && authority == host;
    let has_token = matches!(request.extensions().get::<Caller>(), Some(Caller::Holder(_)));
    if has_token && (is_own || !headers.contains_key(header::AUTHORIZATION)) {
        return Ok(());
    }
    Err(Failure::denied("a WebSocket with this Origin header needs TLS, and a token among its subprotocols")
        .suggest(format!(
            "offer {PROTOCOL} and {TOKEN_PREFIX}TOKEN, or send no Origin if this is not a browser"
        )))
}

/// Serves the WebSocket from the moment when the answer is sent.
fn begin(api: &Api, mut request: Request, ends: Ends) -> Result<(), Failure> {
    let extensions = request.extensions_mut();
    let (Some(grant), Some(place)) = (extensions.remove::<Grant>(), extensions.remove::<Arc<Place>>()) else {
        return Err(Failure::internal("the request has no connection, or its rights were not checked"));
    };
    let stop = api.stop.clone();
    let cut = async move {
        tokio::select! {
            () = stop.cancelled() => closing(CloseCode::Away, "the node stops"),
            () = grant.over() => closing(CloseCode::Policy, "the stream is no longer permitted"),
            () = place.gives_way() => closing(CloseCode::Again, "the node has too many connections"),
        }
    };
    tokio::spawn(session::run(hyper::upgrade::on(request), ends, cut));
    Ok(())
}
