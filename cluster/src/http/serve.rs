//! Sockets and connections: HTTP/1.1 with limits on time, headers and number of connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use blixard_util::locks::ignore_poison;
use futures::future::Either;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener, UnixSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use super::body::TUNING;
use super::connection_limits::{self, ByAddress, Handshakes};
use super::refused;
use super::write_timeout::Impatient;
use crate::auth::local::LocalUser;
use crate::operations::Failure;
use crate::tuning::{Live, Tuning, count, ms};

/// Most bytes of the head of a request.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Most headers of a request.
const HEADERS_MAX: usize = 64;
/// How many connections of each kind there may be.
#[derive(Debug, Clone, Copy)]
struct Places {
    /// New connections; further ones wait.
    new: usize,
    /// Long-lived connections, such as those of watchers.
    lasting: usize,
    /// How many places for new connections stay free when those for long-lived ones are all taken.
    reserved: usize,
    /// Age from which on a connection counts as long-lived.
    new_for: Duration,
}

/// Age from which on a connection counts as long-lived.
const NEW_FOR: Duration = Duration::from_secs(2);

impl Places {
    fn of(tuning: &Tuning) -> Self {
        let (new, lasting) = (count(tuning.limits.connections), count(tuning.limits.long_connections));
        Self { new, lasting, reserved: new.div_ceil(16), new_for: NEW_FOR }
    }
}

/// Places for connections, whose number a reload changes.
struct Room {
    free: Arc<Semaphore>,
    size: usize,
}

impl Room {
    fn empty() -> Self {
        Self { free: Arc::new(Semaphore::new(0)), size: 0 }
    }

    /// Places that are taken are given up by a later call, so no connection is closed.
    fn resize(&mut self, size: usize) {
        self.free.add_permits(size.saturating_sub(self.size));
        self.size = self.size.max(size) - self.free.forget_permits(self.size.saturating_sub(size));
    }

    async fn until_unused(&self) {
        drop(self.free.acquire_many(u32::try_from(self.size).unwrap_or(u32::MAX)).await);
    }
}

/// The remote address of the connection of a request. The TLS port has one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Remote(pub Option<IpAddr>);

/// The place of a connection, in the extensions of its requests. A WebSocket holds it after the upgrade, so
/// that it counts like a long answer.
pub(super) struct Place {
    /// The place is free when this is dropped.
    _held: oneshot::Sender<()>,
    gives_way: CancellationToken,
    /// Its place among the connections from the network that have shown no valid token yet.
    anonymous: Mutex<Option<connection_limits::Place>>,
}

impl Place {
    /// Records that the client has shown a valid token, so that clients without one cannot displace it.
    pub(super) fn authenticated(&self) {
        *ignore_poison(self.anonymous.lock()) = None;
    }

    /// Completes when the connection must be closed, because there are too many.
    pub(super) async fn gives_way(&self) {
        self.gives_way.cancelled().await;
    }
}

/// Time that running requests have to end when the node stops.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(5);
/// Pause after a connection could not be accepted, for example because no descriptor was left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Connections to the Unix socket that wait to be accepted.
const BACKLOG: u32 = 1024;

/// Why the node cannot listen for connections.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The socket cannot be created.
    #[error("cannot listen at {address}")]
    Listen {
        /// Where.
        address: String,
        /// The error of the system.
        #[source]
        source: io::Error,
    },
    /// Another process listens there.
    #[error("another process listens at {0}")]
    Taken(PathBuf),
    /// Not a loopback address.
    #[error(
        "{0} is not a loopback address: this socket has no transport security, so it is not offered to other hosts"
    )]
    NotLoopback(SocketAddr),
    /// There is no such group.
    #[error("there is no group {0:?}")]
    NoGroup(String),
}

/// Listens at a Unix socket, whose mode and group decide who may connect. A socket that a dead process left
/// is replaced.
///
/// # Errors
/// See [`ServeError`].
pub fn unix(path: &Path, mode: u32, group: Option<&str>) -> Result<UnixListener, ServeError> {
    let wrong = |source| ServeError::Listen { address: path.display().to_string(), source };
    match std::os::unix::net::UnixStream::connect(path) {
        Ok(_) => return Err(ServeError::Taken(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(wrong)?;
        }
        Err(_) => {}
    }
    if let Some(folder) = path.parent().filter(|folder| !folder.is_empty()) {
        std::fs::create_dir_all(folder).map_err(wrong)?;
    }
    // Mode and group are set before the socket listens, so that no client can connect earlier.
    let socket = UnixSocket::new_stream().map_err(wrong)?;
    socket.bind(path).map_err(wrong)?;
    if let Some(name) = group {
        let found = nix::unistd::Group::from_name(name).ok().flatten();
        let gid = found.ok_or_else(|| ServeError::NoGroup(name.to_owned()))?.gid;
        std::os::unix::fs::chown(path, None, Some(gid.as_raw())).map_err(wrong)?;
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(wrong)?;
    socket.listen(BACKLOG).map_err(wrong)
}

/// Listens at a TCP address of this host only.
///
/// # Errors
/// See [`ServeError`].
pub async fn tcp(address: SocketAddr) -> Result<Loopback, ServeError> {
    if !address.ip().is_loopback() {
        return Err(ServeError::NotLoopback(address));
    }
    let wrong = |source| ServeError::Listen { address: address.to_string(), source };
    TcpListener::bind(address).await.map(Loopback).map_err(wrong)
}

/// A TCP socket for the programs of this host.
pub struct Loopback(TcpListener);

impl Accept for Loopback {
    type Stream = tokio::net::TcpStream;

    fn next(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send {
        self.0.next()
    }

    /// Refuses requests that a web page could make a browser on this host send: those to another host name,
    /// and those from another origin. Browsers cannot reach the Unix socket.
    fn refusal(headers: &HeaderMap) -> Option<Failure> {
        let host = headers.get(header::HOST).and_then(|v| v.to_str().ok()).unwrap_or("");
        let name = host
            .rsplit_once(':')
            .map_or(host, |(name, port)| if port.bytes().all(|b| b.is_ascii_digit()) { name } else { host });
        let is_local =
            ["localhost", "127.0.0.1", "[::1]"].contains(&name) && !headers.contains_key(header::ORIGIN);
        let text = "this address is for programs on this host: the Host header must name it, and no Origin is accepted";
        (!is_local).then(|| Failure::denied(text))
    }
}

/// A source of connections.
pub trait Accept: Send + 'static {
    /// A connection.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;
    /// The next connection.
    fn next(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// The remote address of a connection, if connections are limited by address.
    fn address(_stream: &Self::Stream) -> Option<IpAddr> {
        None
    }

    /// Why a request with these headers is refused before it reaches the routes, if it is.
    fn refusal(_headers: &HeaderMap) -> Option<Failure> {
        None
    }

    /// The user of this host who has connected, if the kernel knows.
    fn user(_stream: &Self::Stream) -> Option<LocalUser> {
        None
    }
}

impl Accept for UnixListener {
    type Stream = tokio::net::UnixStream;

    async fn next(&self) -> io::Result<Self::Stream> {
        self.accept().await.map(|(stream, _)| stream)
    }

    fn user(stream: &Self::Stream) -> Option<LocalUser> {
        LocalUser::of(stream).ok()
    }
}

impl Accept for TcpListener {
    type Stream = tokio::net::TcpStream;

    async fn next(&self) -> io::Result<Self::Stream> {
        let (stream, _) = self.accept().await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// Runs a request, and gives it up when its answer has not begun after `total_ms`, unless that is 0.
pub(super) async fn in_time(total_ms: u32, request: Request, next: Next) -> Response {
    if total_ms == 0 {
        return next.run(request).await;
    }
    let reads = request.method().is_safe();
    tokio::time::timeout(ms(total_ms), next.run(request)).await.unwrap_or_else(|_| {
        let text = format!("the request took longer than {total_ms} ms, the node's timeouts.total-ms");
        let failure = if reads { Failure::timeout(text) } else { Failure::unknown(text) };
        failure.into_response()
    })
}

/// Serves requests with the default limits until `stop`, then lets the running ones end.
pub async fn serve<L: Accept>(listener: L, router: Router, stop: CancellationToken) {
    tuned(listener, router, Live::default(), stop).await;
}

/// Like [`serve`], with the limits and timeouts of the node's settings.
pub async fn tuned<L: Accept>(listener: L, router: Router, live: Live, stop: CancellationToken) {
    serve_with(listener, router, live, stop, Places::of).await;
}

async fn serve_with<L: Accept>(
    listener: L,
    router: Router,
    live: Live,
    stop: CancellationToken,
    places_of: fn(&Tuning) -> Places,
) {
    let (mut room, mut lasting, by_address) = (Room::empty(), Room::empty(), ByAddress::default());
    let without_token = Handshakes::default();
    let mut reloads = live.changes();
    loop {
        let places = places_of(&live.get());
        room.resize(places.new);
        lasting.resize(places.lasting);
        let permit = tokio::select! {
            Ok(permit) = Arc::clone(&room.free).acquire_owned() => permit,
            _ = reloads.changed() => continue,
            () = stop.cancelled() => break,
        };
        if room.size > places.new {
            // The place is free now, so the next round gives it up.
            continue;
        }
        let stream = match stop.run_until_cancelled(listener.next()).await {
            None => break,
            Some(Ok(stream)) => stream,
            Some(Err(error)) => {
                tracing::warn!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (address, tuning) = (L::address(&stream), live.get());
        let of_one = places_of(&tuning).new / 2;
        let counted = address.map(|address| by_address.take(address, of_one));
        if matches!(counted, Some(None)) {
            tracing::debug!(?address, "a connection is closed: its address has {of_one} already");
            continue;
        }
        let (service, user) = (TowerToHyperService::new(router.clone()), L::user(&stream));
        let current = live.clone();
        let ((held, released), gives_way) = (oneshot::channel(), CancellationToken::new());
        // Clients without a token share the limit of one address, or two addresses could take all places.
        let anonymous = address.map(|address| without_token.begin_within(address, false, of_one, of_one));
        let displaced = anonymous.as_ref().map(|place| place.gives_way.clone()).unwrap_or_default();
        let anonymous = Mutex::new(anonymous);
        let place = Arc::new(Place { _held: held, gives_way: gives_way.clone(), anonymous });
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            if let Some(failure) = L::refusal(request.headers()) {
                return Either::Left(std::future::ready(Ok(refused(failure))));
            }
            request.extensions_mut().insert(Remote(address));
            request.extensions_mut().insert(Arc::clone(&place));
            if let Some(user) = &user {
                request.extensions_mut().insert(user.clone());
            }
            Either::Right(TUNING.scope(current.get(), service.call(request)))
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(ms(tuning.timeouts.read_head_ms))
            .max_buf_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .serve_connection(TokioIo::new(Impatient::new(stream, ms(tuning.timeouts.write_ms))), service)
            .with_upgrades();
        let leave = stop.clone();
        let (room, lasting) = (Arc::clone(&room.free), Arc::clone(&lasting.free));
        tokio::spawn(async move {
            let served = async move {
                let ended = {
                    let mut connection = std::pin::pin!(connection);
                    tokio::select! {
                        ended = connection.as_mut() => ended,
                        () = leave.cancelled() => {
                            connection.as_mut().graceful_shutdown();
                            connection.await
                        }
                    }
                };
                released.await.ok();
                ended
            };
            let ended = tokio::select! {
                ended = served => ended,
                () = displaced.cancelled() => {
                    tracing::debug!(?address, "a connection without a token is closed: there are too many");
                    Ok(())
                }
                () = outstay(permit, &room, &lasting, places) => {
                    tracing::warn!("a long-lived connection is closed: there are too many");
                    gives_way.cancel();
                    Ok(())
                }
            };
            if let Err(error) = ended {
                tracing::debug!("a connection ended: {error}");
            }
            drop(counted);
        });
    }
    drop(listener);
    let ended = async {
        room.until_unused().await;
        lasting.until_unused().await;
    };
    if tokio::time::timeout(LEAVE_TIME_MAX, ended).await.is_err() {
        tracing::warn!("some requests did not end in time");
    }
}

/// Holds the place of a connection: first one for new connections, then one for long-lived ones. Returns when
/// the connection must give way, because no place for long-lived ones is left and only few for new ones.
async fn outstay(new: OwnedSemaphorePermit, room: &Semaphore, lasting: &Arc<Semaphore>, places: Places) {
    loop {
        tokio::time::sleep(places.new_for).await;
        if let Ok(_place) = Arc::clone(lasting).try_acquire_owned() {
            drop(new);
            return std::future::pending().await;
        }
        if room.available_permits() < places.reserved {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn long_connections_do_not_block_new_ones_and_excess_connections_are_closed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("socket");
        let listener = unix(&path, 0o600, None).unwrap();
        let hang = || async { std::future::pending::<()>().await };
        let router = Router::new().route("/hang", get(hang)).route("/ask", get(|| async { "answer" }));
        let places =
            |_: &Tuning| Places { new: 4, lasting: 8, reserved: 2, new_for: Duration::from_millis(20) };
        let stop = CancellationToken::new();
        let served = tokio::spawn(serve_with(listener, router, Live::default(), stop.clone(), places));
        let ask = async |target: &str| {
            let mut stream = tokio::net::UnixStream::connect(&path).await.unwrap();
            let request = format!("GET {target} HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            stream
        };
        let mut hanging = Vec::new();
        for _ in 0..20 {
            hanging.push(ask("/hang").await);
        }
        let mut text = String::new();
        let answer = async { ask("/ask").await.read_to_string(&mut text).await };
        tokio::time::timeout(Duration::from_secs(60), answer).await.unwrap().unwrap();
        assert!(text.ends_with("answer"), "{text}");
        let mut closed = 0;
        for stream in &mut hanging {
            let mut byte = [0];
            let read = tokio::time::timeout(Duration::from_millis(100), stream.read(&mut byte));
            closed += usize::from(read.await.is_ok());
        }
        assert!(
            (10..=12).contains(&closed),
            "8 long-lived connections and up to 2 new ones stay open, but of 20 were closed: {closed}"
        );
        drop(hanging);
        stop.cancel();
        served.await.unwrap();
    }
}
