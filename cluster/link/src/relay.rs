//! The relay of a member with a reachable address, which passes on encrypted packets between links.
//!
//! It accepts connections itself, because the server of `iroh-relay` does not limit the number of strangers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context;
use blixard_link_api::{Key, RELAY_PORT, Seed};
use hyper::Method;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use iroh::EndpointId;
use iroh_relay::KeyCache;
use iroh_relay::http::RELAY_PROBE_RELATIVE_PATH;
use iroh_relay::server::http_server::{BytesBody, RelayServiceWithNotify};
use iroh_relay::server::streams::MaybeTlsStream;
use iroh_relay::server::{Access, AccessControl, ClientRequest, Handlers, RelayService};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::discovery;
use crate::strangers::{Strangers, TIME_MAX, Visit};
use crate::trust::{self, Members};

/// Keys whose decoded form the relay keeps.
const KEYS_CACHED: usize = 1024;
/// Pause after a failure to accept, which lasts while the process has no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A running relay, with address discovery at the same port.
pub struct Relay {
    service: RelayService,
    tasks: JoinSet<()>,
    address: IpAddr,
    seed: Seed,
}

impl Relay {
    /// Listens on all addresses of the family of `address`, which may belong to a gateway.
    pub async fn start(address: IpAddr, seed: &Seed, members: &Members) -> anyhow::Result<Self> {
        let at = match address.to_canonical() {
            IpAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, RELAY_PORT)),
            IpAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, RELAY_PORT)),
        };
        let tls = trust::of_relay(seed).context("cannot use the relay's key")?;
        let failed = |protocol| format!("cannot run the relay at {protocol} port {RELAY_PORT}");
        let listener = TcpListener::bind(at).await.with_context(|| failed("TCP"))?;
        let discovery = discovery::listen(at, tls.clone()).with_context(|| failed("UDP"))?;
        // A link without UDP measures its way to each relay with this request.
        static PROBE_PATH: LazyLock<String> = LazyLock::new(|| format!("/{RELAY_PROBE_RELATIVE_PATH}"));
        let mut handlers = Handlers::default();
        handlers.insert(
            (Method::GET, PROBE_PATH.as_str()),
            Box::new(|_, response| Ok(response.body(Box::new(String::new()) as BytesBody)?)),
        );
        let (keys, access) = (KeyCache::new(KEYS_CACHED), Arc::new(members.clone()));
        let service =
            RelayService::new(handlers, hyper::HeaderMap::new(), None, keys, access, Arc::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::new(tls).into(), service.clone()));
        tasks.spawn(discovery::serve(discovery));
        tracing::info!(%at, "relaying for hosts behind NAT");
        Ok(Self { service, tasks, address, seed: seed.clone() })
    }

    pub fn fits(&self, address: IpAddr, seed: &Seed) -> bool {
        self.address == address && self.seed == *seed
    }

    /// Closes the connections of former members.
    pub fn disconnect(&self, keys: &[Key]) {
        for id in keys.iter().filter_map(|key| EndpointId::from_bytes(key).ok()) {
            self.service.clients().disconnect(id, None);
        }
    }

    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
        self.service.shutdown().await;
    }
}

async fn accept(listener: TcpListener, tls: TlsAcceptor, service: RelayService) {
    let strangers = Strangers::default();
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        if let Some(visit) = strangers.admit(from.ip()) {
            tokio::spawn(greet(stream, tls.clone(), service.clone(), visit));
        }
    }
}

/// Closes the connection unless the relay admits its caller in time.
async fn greet(stream: TcpStream, tls: TlsAcceptor, service: RelayService, _visit: Visit) {
    let admitted = Arc::new(Notify::new());
    let is_admitted = admitted.notified();
    let serve = async {
        let Ok(stream) = tls.accept(stream).await else { return };
        let service = RelayServiceWithNotify::with_timeout(service, Arc::clone(&admitted), TIME_MAX);
        let stream = TokioIo::new(MaybeTlsStream::Tls(stream));
        http1::Builder::new().serve_connection(stream, service).with_upgrades().await.ok();
    };
    timeout(TIME_MAX, serve).await.ok();
    // A task of the service holds a reference until it has admitted or refused the caller, who is a stranger
    // for that long. A probe starts no task.
    if Arc::strong_count(&admitted) > 1 {
        timeout(TIME_MAX, is_admitted).await.ok();
    }
}

impl AccessControl for Members {
    async fn on_connect(&self, request: &ClientRequest) -> Access {
        if self.has(request.endpoint_id().as_bytes()) {
            Access::Allow
        } else {
            Access::Deny { reason: Some("not a member of this cluster".into()) }
        }
    }
}
