//! Exec, console and logs over WebSocket: the handshake, and the stream behind it.
//!
//! The node that gets the request speaks WebSocket, and asks the VM's node for an ordinary stream.
//!
//! * `channels`: messages to and from the streams of a VM
//! * `session`: moves messages until one side ends

mod channels;
mod session;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use blixard_api::websocket::{PROTOCOL, TOKEN_PREFIX};
use futures::future::BoxFuture;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_util::sync::CancellationToken;

use self::session::{Ends, Guest, closing};
use super::serve::Place;
use crate::byte_stream::ByteStream;
use crate::operations::authz::Caller;
use crate::operations::vms::streams::Kind;
use crate::operations::{Context, Failure, Session};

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

/// Connects the client to a guest.
pub(super) fn of_session(head: Parts, session: Session, cx: &Context) -> Result<Response, Failure> {
    let Session { kind, stream, first, revoked } = session;
    let (reader, writer) = tokio::io::split(stream);
    let output = match kind {
        Kind::Exec => channels::of_command(reader),
        Kind::Console => channels::of_console(reader),
    };
    begin(head, cx.stop(), revoked, Ends { output, guest: Some(Guest { kind, writer, first }) })
}

/// Sends the client a log, or the lines of a watch.
pub(super) fn of_log(head: Parts, log: ByteStream, cx: &Context) -> Result<Response, Failure> {
    begin(head, cx.stop(), cx.revoked(), Ends { output: channels::of_log(log), guest: None })
}

/// Checks a handshake, and returns the answer that accepts it.
pub(super) fn handshake(head: &Parts) -> Result<Response, Failure> {
    check_origin(head)?;
    let mut response = create_response_with_body(&Request::from_parts(head.clone(), ()), Body::empty)
        .map_err(|error| Failure::malformed(format!("this request needs a WebSocket handshake: {error}")))?;
    if protocols(&head.headers).any(|protocol| protocol == PROTOCOL) {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL));
    }
    Ok(response)
}

/// Browsers let any page open a WebSocket to any address, and name the page in `Origin`. So a page must show
/// that it knows a token. It must not use the rights of a socket that somebody has forwarded to a port, nor
/// an `Authorization` header that a proxy adds for the pages of its own origin.
fn check_origin(head: &Parts) -> Result<(), Failure> {
    let headers = &head.headers;
    let Some(origin) = headers.get(header::ORIGIN) else { return Ok(()) };
    let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://")).map(|(_, rest)| rest);
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let is_own = authority.is_some() && authority == host;
    let has_token = matches!(head.extensions.get::<Caller>(), Some(Caller::Holder(_)));
    if has_token && (is_own || !headers.contains_key(header::AUTHORIZATION)) {
        return Ok(());
    }
    Err(Failure::denied("a WebSocket with this Origin header needs TLS, and a token among its subprotocols")
        .suggest(format!(
            "offer {PROTOCOL} and {TOKEN_PREFIX}TOKEN, or send no Origin if this is not a browser"
        )))
}

/// Serves the WebSocket from the moment when the answer is sent.
fn begin(
    mut head: Parts,
    stop: CancellationToken,
    revoked: BoxFuture<'static, ()>,
    ends: Ends,
) -> Result<Response, Failure> {
    let accepted = handshake(&head)?;
    let place = head.extensions.remove::<Arc<Place>>();
    let place = place.ok_or_else(|| Failure::internal("the request has no connection"))?;
    let cut = async move {
        tokio::select! {
            () = stop.cancelled() => closing(CloseCode::Away, "the node stops"),
            () = revoked => session::not_permitted(),
            () = place.gives_way() => closing(CloseCode::Again, "the node has too many connections"),
        }
    };
    tokio::spawn(session::run(hyper::upgrade::on(Request::from_parts(head, ())), ends, cut));
    Ok(accepted)
}
