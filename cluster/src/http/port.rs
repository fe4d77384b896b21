//! The TCP port of a node with an identity. It serves other nodes and users over TLS, and tells them apart by
//! protocol (ALPN).

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use blixard_api::ApiError;
use blixard_api::endpoint::{AdmitNode, Endpoint};
use blixard_netd_api::linked::is_linked;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::connection_limits::{Handshakes, RefusalLogLimit};
use super::finish::request_id;
use super::respond::json;
use super::serve::{Accept, Place, ServeError};
use super::{observed, probes, rest, websocket};
use crate::auth::protocols::{GREETED_PEER, PEER};
use crate::auth::tls::{Inbound, Tls};
use crate::auth::{access, sha256_hex};
use crate::clock;
use crate::operations::authz::Caller;
use crate::operations::{Failure, Shared};
use crate::raft::Consensus;
use crate::raft::peer::server::PeerServer;
use crate::tuning::{Live, ms};

/// Longest wait for the first byte of a connection. TLS clients send it at once.
const FIRST_BYTE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of connections from other nodes at once: four each from many nodes.
const PEERS_MAX: usize = 4096;
/// Pause after a connection could not be accepted, for example because no descriptor was left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How many bytes of a path are logged.
const PATH_LOGGED_MAX: usize = 200;

/// Limits log lines about unauthenticated requests.
static LOG_LIMIT: LazyLock<RefusalLogLimit> = LazyLock::new(RefusalLogLimit::default);

/// Encrypted connections of users.
pub struct Users(Mutex<mpsc::Receiver<Inbound>>);

impl Accept for Users {
    type Stream = Inbound;

    async fn next(&self) -> io::Result<Inbound> {
        match self.0.lock().await.recv().await {
            Some(stream) => Ok(stream),
            // The port has ended. The same signal stops the caller, so wait for that.
            None => std::future::pending().await,
        }
    }

    fn address(stream: &Inbound) -> Option<IpAddr> {
        stream.get_ref().0.peer_addr().ok().map(|address| address.ip())
    }
}

/// Listens for other nodes and users.
///
/// # Errors
/// [`ServeError::Listen`].
pub async fn listen(address: SocketAddr) -> Result<TcpListener, ServeError> {
    let wrong = |source| ServeError::Listen { address: address.to_string(), source };
    TcpListener::bind(address).await.map_err(wrong)
}

/// Accepts connections until `stop`. Those of nodes go to `peers`, those of users to the returned [`Users`].
pub fn open(
    listener: TcpListener,
    tls: Tls,
    peers: PeerServer,
    consensus: Consensus,
    tuning: Live,
    stop: CancellationToken,
) -> Users {
    let (users, receiver) = mpsc::channel(16);
    tokio::spawn(async move {
        let (handshakes, peer_room) = (Handshakes::default(), Arc::new(Semaphore::new(PEERS_MAX)));
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!("cannot accept a connection: {error}");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let (tls, users, peers, peer_room) =
                (tls.clone(), users.clone(), peers.clone(), Arc::clone(&peer_room));
            let time = ms(tuning.get().timeouts.handshake_ms);
            let place = handshakes.begin(from.ip(), is_of_member(&consensus, from.ip()));
            tokio::spawn(async move {
                let greet = async {
                    let stream = handshake(&tls, stream, from, time).await?;
                    let protocol = stream.get_ref().1.alpn_protocol();
                    if protocol == Some(PEER) || protocol == Some(GREETED_PEER) {
                        let known = stream.get_ref().1.peer_certificates().is_some();
                        if !known && LOG_LIMIT.may_log(from.ip(), Instant::now()) {
                            tracing::warn!(%from, "a connection of another node is refused: it shows no certificate");
                        }
                        return known.then_some(stream);
                    }
                    // Users of other hosts could pass for users of this one in policies and the audit log.
                    if is_linked(from.ip()) {
                        return None;
                    }
                    // The connection is dropped if the API server has ended or does not take it in time.
                    tokio::time::timeout(time, users.send(stream)).await.ok();
                    None
                };
                let stream = place.gives_way.run_until_cancelled(greet).await.flatten();
                drop(place);
                let Some(stream) = stream else { return };
                match peer_room.try_acquire() {
                    Ok(_room) => peers.serve(stream, from).await,
                    Err(_) => {
                        tracing::warn!(%from, "too many connections of other nodes; this one is refused")
                    }
                }
            });
        }
    });
    Users(Mutex::new(receiver))
}

/// Whether a member has reported this address as its own.
fn is_of_member(consensus: &Consensus, address: IpAddr) -> bool {
    let address = address.to_canonical();
    let state = consensus.replica().state();
    is_linked(address) || state.nodes().any(|node| node.endpoint() == Some(address))
}

async fn handshake(tls: &Tls, stream: TcpStream, from: SocketAddr, time: Duration) -> Option<Inbound> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "it took too long");
    let handshake = async {
        stream.set_nodelay(true)?;
        tokio::time::timeout(FIRST_BYTE_MAX, stream.readable()).await.map_err(late)??;
        tls.accept(stream).await
    };
    match tokio::time::timeout(time, handshake).await.map_err(late).flatten() {
        Ok(stream) => Some(stream),
        Err(error) => {
            if LOG_LIMIT.may_log(from.ip(), Instant::now()) {
                tracing::warn!(%from, "a connection is refused: {error}");
            }
            None
        }
    }
}

/// Identifies the caller by its token, and refuses requests without a valid one. Requests to join are let
/// through, because their handler checks the token. The files of the web console need none.
async fn authenticate(State(api): State<Shared>, mut request: Request, next: Next) -> Response {
    let (begin, path) = (Instant::now(), request.uri().path());
    if let Some(file) = blixard_ui::respond(request.method(), path, request.headers()) {
        observed::anonymous(request.method(), blixard_ui::ROOT, file.status());
        return file.map(Body::from);
    }
    let said = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let secret = match said {
        Some(said) => access::bearer(said),
        None => websocket::offered_token(request.headers()),
    };
    let join = AdmitNode::DECLARATION;
    let caller = if request.method() == join.method && path == join.path {
        Some(Caller::Applicant)
    } else {
        let state = api.consensus.replica().state();
        secret.and_then(|secret| access::token_of(&state, secret, clock::now_ms())).map(Caller::Holder)
    };
    let Some(caller) = caller else {
        let route = request.extensions().get::<MatchedPath>().map_or("none", MatchedPath::as_str);
        if let Some(response) = probes::anonymous(&api, request.method(), path).await {
            observed::anonymous(request.method(), route, response.status());
            return response;
        }
        let text = if secret.is_some() { access::UNKNOWN_TOKEN } else { "a token is needed" };
        let (id, status) = (request_id(), StatusCode::UNAUTHORIZED);
        let method = observed::anonymous(request.method(), route, status);
        // All unauthenticated clients share one limit here.
        if LOG_LIMIT.may_log(Ipv4Addr::UNSPECIFIED.into(), Instant::now()) {
            tracing::info!(
                request_id = id,
                method,
                route,
                path = path.get(..PATH_LOGGED_MAX).unwrap_or(path),
                status = status.as_u16(),
                duration_ms = begin.elapsed().as_micros() as f64 / 1000.0,
                "a request over TLS is refused: {text}"
            );
        }
        let failure = Failure::unauthenticated(text).suggest(access::TOKEN_ADVICE);
        return json(status, &ApiError { request_id: id, ..*failure.body });
    };
    let has_token =
        matches!(caller, Caller::Holder(_)) || secret.is_some_and(|secret| may_join(&api, secret));
    if has_token && let Some(place) = request.extensions().get::<Arc<Place>>() {
        place.authenticated();
    }
    request.extensions_mut().insert(caller);
    next.run(request).await
}

/// Whether this is the secret of a join token that has not expired and was not used yet.
fn may_join(api: &Shared, secret: &str) -> bool {
    let sha256 = sha256_hex(secret.as_bytes());
    api.consensus.replica().state().check_join(&sha256, None, api.consensus.clock().now_ms()).is_ok()
}

/// The routes for users over TLS.
pub fn router(api: Shared) -> Router {
    rest::routes(Arc::clone(&api), None).layer(from_fn_with_state(api, authenticate))
}
