//! Requests for servers in a sandbox. Each gets its own connection, over an exec stream.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, Version, header};
use axum::response::Response;
use blixard_util::errors::chain;
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;

use super::Sandbox;
use super::operations::open;
use crate::caller::token_in;
use crate::error::Error;

/// Most bytes that are buffered in each direction. The head of a response must fit.
const BUFFER_BYTES: usize = 128 << 10;
/// How long the server may take to read the last bytes of an upgraded connection.
const CLOSE_TIME: Duration = Duration::from_secs(10);
/// Headers that are only for the next recipient (RFC 9110, section 7.6.1), and those that address a sandbox.
const OWN_HEADERS: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-connection",
    "proxy-authorization",
    "te",
    "upgrade",
    "expect",
    "e2b-sandbox-id",
    "e2b-sandbox-port",
];

/// Passes a request on to a port. It no longer has the access tokens.
pub async fn forward(sandbox: Sandbox, port: u16, mut request: Request) -> Result<Response, Error> {
    let failed = |error: hyper::Error| {
        let message = format!("the server on port {port} gave no HTTP response: {}", chain(&error));
        Error::new(StatusCode::BAD_GATEWAY, message)
    };
    let client = prepare(&mut request)?.then(|| hyper::upgrade::on(&mut request));
    let connection = open(&sandbox).await?.connect(port).await?;
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let handshake = http1::Builder::new().max_buf_size(BUFFER_BYTES).handshake(TokioIo::new(near));
    let (mut sender, exchange) = handshake.await.map_err(failed)?;
    // Dropping the tasks closes the connection. Their errors show in the response.
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { drop(connection.relay(far).await) });
    tasks.spawn(async move { drop(exchange.with_upgrades().await) });
    let mut response = sender.send_request(request).await.map_err(failed)?;
    *response.version_mut() = Version::HTTP_11;
    let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    keep_end_to_end(response.headers_mut(), is_upgraded);
    match client {
        Some(client) if is_upgraded => {
            tokio::spawn(tunnel(client, hyper::upgrade::on(&mut response), tasks, sandbox));
            Ok(response.map(|_| Body::empty()))
        }
        None if is_upgraded => {
            let message = format!("the server on port {port} changed the protocol without being asked");
            Err(Error::new(StatusCode::BAD_GATEWAY, message))
        }
        _ => Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _run_as_long_as_the_body = &tasks;
                frame
            }))
        })),
    }
}

/// Makes it the request that the server gets. Returns whether it asks for an upgrade.
fn prepare(request: &mut Request) -> Result<bool, Error> {
    let target = request.uri().path_and_query().cloned();
    *request.uri_mut() = Uri::from(target.ok_or_else(|| Error::unsupported("CONNECT", "name a path"))?);
    let headers = request.headers_mut();
    // A client may send the headers of the control API with each request.
    for name in ["x-api-key", "authorization"] {
        let is_token = |text: &str| text.rsplit(' ').next().and_then(token_in).is_some();
        if headers.get_all(name).iter().any(|value| value.to_str().is_ok_and(is_token)) {
            headers.remove(name);
        }
    }
    let upgrades =
        headers.contains_key(header::UPGRADE) && options(headers).iter().any(|one| one == "upgrade");
    keep_end_to_end(headers, upgrades);
    if !upgrades {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(upgrades)
}

/// The words of the header `Connection`.
fn options(headers: &HeaderMap) -> Vec<String> {
    let values = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(|word| word.trim().to_ascii_lowercase()).collect()
}

/// Removes the headers that are only for one connection, except those of an upgrade.
fn keep_end_to_end(headers: &mut HeaderMap, upgrades: bool) {
    let protocol = headers.get(header::UPGRADE).filter(|_| upgrades).cloned();
    for name in options(headers).iter().map(String::as_str).chain(OWN_HEADERS) {
        headers.remove(name);
    }
    // With both lengths, the two sides could disagree about where the message ends.
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    if let Some(protocol) = protocol {
        headers.insert(header::UPGRADE, protocol);
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    }
}

/// Copies between both sides after an upgrade. The sandbox keeps its place among the gateway's connections.
async fn tunnel(client: OnUpgrade, server: OnUpgrade, tasks: JoinSet<()>, _sandbox: Sandbox) {
    let Ok((client, server)) = tokio::try_join!(client, server) else { return };
    let (mut client, mut server) = (TokioIo::new(client), TokioIo::new(server));
    if tokio::io::copy_bidirectional(&mut client, &mut server).await.is_ok() {
        tokio::time::timeout(CLOSE_TIME, tasks.join_all()).await.ok();
    }
}
