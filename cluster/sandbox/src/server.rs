//! Accepts connections, and passes each request to the control API or to a guest.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use blixard_util::locks::ignore_poison;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::error::Error;
use crate::gateway::{Gateway, Shared};
use crate::guest::{self, Address};
use crate::places::{Place, Places};
use crate::settings::{Settings, StartError, Transport};
use crate::{control, templates, tls};

/// Most bytes that a connection buffers in each direction. The head of a request must fit.
const BUFFER_BYTES_MAX: usize = 256 << 10;
/// Longest time until the next request has arrived. The SDKs keep idle connections for 300 s.
const IDLE_TIME: Duration = Duration::from_secs(330);
/// Connections that wait to be accepted.
const BACKLOG: u32 = 1024;
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// Pause after a connection could not be accepted, for example because no descriptor was left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Shortest time between two lines of the log.
const LOG_PAUSE: Duration = Duration::from_secs(1);

/// A gateway that listens.
pub struct Server {
    listener: TcpListener,
    address: SocketAddr,
    routes: Arc<Routes>,
}

struct Routes {
    gateway: Shared,
    tls: Option<TlsAcceptor>,
    control: Router,
    guest: Router,
    last_logged: Mutex<Option<Instant>>,
}

impl Server {
    /// Checks the settings, reads or creates the key, and listens.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn bind(settings: Settings) -> Result<Self, StartError> {
        let listen = settings.listen;
        let tls = match &settings.transport {
            Transport::Tls { certificate, key } => Some(tls::acceptor(certificate, key)?),
            Transport::Loopback if !listen.ip().is_loopback() => return Err(StartError::Exposed(listen)),
            Transport::Loopback | Transport::Plain => None,
        };
        let gateway = Arc::new(Gateway::new(settings)?);
        let failed = |source| StartError::Io { what: format!("cannot listen at {listen}"), source };
        let listener = listen_at(listen).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        // Each stream needs two descriptors. With fewer than the limit of connections, further clients wait.
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).ok();
        let control = control::routes().merge(templates::routes()).with_state(Arc::clone(&gateway));
        let guest = guest::routes().with_state(Arc::clone(&gateway));
        let routes = Arc::new(Routes { gateway, tls, control, guest, last_logged: Mutex::default() });
        Ok(Self { listener, address, routes })
    }

    /// The URL for `E2B_API_URL` and `E2B_SANDBOX_URL`.
    pub fn url(&self) -> String {
        format!("{}://{}", if self.routes.tls.is_some() { "https" } else { "http" }, self.address)
    }

    /// Serves connections until this future is dropped.
    pub async fn serve(self) {
        let mut places = Places::new();
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let (routes, place) = (Arc::clone(&self.routes), places.take().await);
                    tokio::spawn(async move {
                        tokio::select! {
                            () = routes.connection(stream, &place) => {}
                            () = place.displaced() => {}
                        }
                    });
                }
                Err(error) => {
                    self.routes.log(&format!("cannot accept a connection: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

fn listen_at(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    // Connections inherit this, so they end when the client's host has gone.
    socket.set_keepalive(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

impl Routes {
    async fn connection(self: &Arc<Self>, stream: TcpStream, place: &Arc<Place>) {
        stream.set_nodelay(true).ok();
        let Some(tls) = &self.tls else { return self.requests(stream, place).await };
        if let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIME, tls.accept(stream)).await {
            self.requests(stream, place).await;
        }
    }

    async fn requests<S>(self: &Arc<Self>, stream: S, place: &Arc<Place>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let service = service_fn(|mut request: Request<Incoming>| {
            let routes = Arc::clone(self);
            request.extensions_mut().insert(Arc::clone(place));
            async move { Ok::<_, !>(routes.answer(request.map(Body::new)).await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIME)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service);
        // The client reports a broken connection.
        connection.with_upgrades().await.ok();
    }

    async fn answer(&self, request: Request) -> Response {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let response = match Address::of(request.headers(), self.gateway.settings.domain.as_deref()) {
            Ok(Some(address)) => return guest::answer(&self.gateway, &self.guest, address, request).await,
            Ok(None) => TowerToHyperService::new(self.control.clone()).call(request).await.into_response(),
            Err(error) => error.into_response(),
        };
        let error = response.extensions().get::<Error>();
        if let Some(error) = error.filter(|error| error.status.is_server_error()) {
            self.log(&format!("{method} {:.200} failed: {:.500}", uri.path(), error.message));
        }
        response
    }

    fn log(&self, line: &str) {
        let mut last = ignore_poison(self.last_logged.lock());
        if last.is_none_or(|last| last.elapsed() >= LOG_PAUSE) {
            *last = Some(Instant::now());
            (self.gateway.settings.log)(line);
        }
    }
}
