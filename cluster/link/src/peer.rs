//! Another host, and the connections to it. Either side opens one when it has something to send.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use anyhow::Context;
use blixard_link_api::{DIRECT_PORT, Key, LOCAL_PORT, Member, Path, address_of};
use blixard_util::locks::ignore_poison;
use iroh::endpoint::Connection;
use iroh::{Endpoint, EndpointAddr, EndpointId, TransportAddr};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::endpoint::PROTOCOL;
use crate::forward::Ports;
use crate::names;

/// Connections to one host. Both sides may open one at the same time, and a restart leaves one behind.
const CONNECTIONS_MAX: usize = 4;
/// How long one attempt to connect may take.
const DIAL_MAX: Duration = Duration::from_secs(5);
/// Time between two attempts.
const DIAL_PAUSE: Duration = Duration::from_millis(200);

/// Where traffic goes. A new plan changes this without ending connections.
#[derive(Debug, Clone, Default)]
pub struct Targets {
    /// The listener of this host's node, if other nodes reach it only through the link.
    pub node: Option<SocketAddr>,
    /// See [`blixard_link_api::Directory::tunnel_port`].
    pub tunnel_port: Option<u16>,
    pub relays: Vec<IpAddr>,
}

/// The peers by their keys. Clones share them.
#[derive(Clone, Default)]
pub struct Peers(Arc<RwLock<BTreeMap<Key, Arc<Peer>>>>);

impl Peers {
    pub fn replace(&self, peers: BTreeMap<Key, Arc<Peer>>) {
        *ignore_poison(self.0.write()) = peers;
    }

    pub fn get(&self, key: &Key) -> Option<Arc<Peer>> {
        ignore_poison(self.0.read()).get(key).cloned()
    }
}

/// Another host.
pub struct Peer {
    node: u64,
    /// Its key, and its address if it has one.
    address: EndpointAddr,
    endpoint: Endpoint,
    targets: watch::Receiver<Targets>,
    /// The open connections. The last one is the newest, and carries what this host sends.
    connections: watch::Sender<VecDeque<Connection>>,
    adopted: mpsc::Sender<Connection>,
    needed: Notify,
    stop: CancellationToken,
    tasks: TaskTracker,
}

fn close(connection: &Connection) {
    connection.close(0_u32.into(), b"");
}

impl Peer {
    /// Opens the ports on this host that lead to the member.
    pub async fn start(
        node: u64,
        member: &Member,
        endpoint: Endpoint,
        targets: watch::Receiver<Targets>,
    ) -> anyhow::Result<Arc<Self>> {
        let id =
            EndpointId::from_bytes(&member.key).with_context(|| format!("node {node} has a wrong key"))?;
        let direct = member.address.map(|at| SocketAddr::new(at.ip().to_canonical(), DIRECT_PORT));
        let local = SocketAddrV4::new(address_of(node), LOCAL_PORT);
        let ports = Arc::new(Ports::open(local).await.with_context(|| format!("cannot listen at {local}"))?);
        let (adopted, mut new) = mpsc::channel(CONNECTIONS_MAX);
        let peer = Arc::new(Self {
            node,
            address: EndpointAddr::from_parts(id, direct.map(TransportAddr::Ip)),
            endpoint,
            targets,
            connections: watch::Sender::default(),
            adopted,
            needed: Notify::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        });
        peer.spawn(Arc::clone(&peer).dial());
        peer.spawn(Arc::clone(&ports).send(Arc::clone(&peer)));
        let serving = Arc::clone(&peer);
        peer.spawn(async move {
            while let Some(connection) = new.recv().await {
                serving.spawn(Arc::clone(&serving).serve(connection, Arc::clone(&ports)));
            }
        });
        Ok(peer)
    }

    /// Closes connections and ports. Returns when the ports are free.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.connections.send_replace(VecDeque::new()).iter().for_each(close);
    }

    /// Runs a task until this host is no longer a peer.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    pub fn targets(&self) -> watch::Ref<'_, Targets> {
        self.targets.borrow()
    }

    /// Takes a connection whose other end has shown this peer's key.
    pub fn adopt(&self, connection: Connection) {
        self.adopted.try_send(connection).ok();
    }

    async fn serve(self: Arc<Self>, connection: Connection, ports: Arc<Ports>) {
        self.connections.send_modify(|all| {
            all.push_back(connection.clone());
            all.drain(..all.len().saturating_sub(CONNECTIONS_MAX)).for_each(|oldest| close(&oldest));
        });
        tracing::debug!(node = self.node, "connected");
        ports.receive(&self, &connection).await;
        tracing::debug!(node = self.node, reason = ?connection.close_reason(), "disconnected");
        self.connections.send_modify(|all| all.retain(|it| it.stable_id() != connection.stable_id()));
    }

    fn newest(&self) -> Option<Connection> {
        self.connections.borrow().back().cloned()
    }

    /// The newest connection. If there is none, this waits while one is opened, but not for ever.
    pub async fn connection(&self) -> Option<Connection> {
        if let Some(connection) = self.newest() {
            return Some(connection);
        }
        self.needed.notify_one();
        let mut connections = self.connections.subscribe();
        let opened = tokio::time::timeout(DIAL_MAX, connections.wait_for(|all| !all.is_empty())).await;
        opened.ok()?.ok()?.back().cloned()
    }

    async fn dial(self: Arc<Self>) {
        loop {
            self.needed.notified().await;
            if self.newest().is_some() {
                continue;
            }
            // Nobody knows which of the relays the other host has chosen.
            let relays: Vec<_> = self.targets().relays.iter().copied().filter_map(names::url).collect();
            let address = self.address.clone().with_addrs(relays.into_iter().map(TransportAddr::Relay));
            match tokio::time::timeout(DIAL_MAX, self.endpoint.connect(address, PROTOCOL)).await {
                Ok(Ok(connection)) => self.adopt(connection),
                Ok(Err(error)) => tracing::debug!(node = self.node, "cannot connect: {error:#}"),
                Err(_) => tracing::debug!(node = self.node, "cannot connect: no answer"),
            }
            tokio::time::sleep(DIAL_PAUSE).await;
        }
    }

    /// The way that this host's packets take now.
    pub fn path(&self) -> Option<Path> {
        let connection = self.newest()?;
        let is_relayed = connection.paths().iter().find(|path| path.is_selected())?.is_relay();
        Some(if is_relayed { Path::Relayed } else { Path::Direct })
    }
}
