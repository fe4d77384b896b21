//! Another host, and the connections to it. Either side opens one when it has something to send.

mod forward;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use anyhow::Context;
use blixard_link_api::{Key, LOCAL_PORT, Path, address_of};
use blixard_util::locks::ignore_poison;
use iroh::endpoint::Connection;
use iroh::{Endpoint, EndpointAddr, EndpointId, TransportAddr};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::forward::Ports;
use crate::names;

/// Connections of one kind to one host. Both sides may open one at once, and a restart leaves one behind.
const CONNECTIONS_MAX: usize = 4;
/// How long one attempt to connect may take.
const DIAL_MAX: Duration = Duration::from_secs(5);
/// Time between two attempts.
const DIAL_PAUSE: Duration = Duration::from_millis(200);

/// What a connection carries. QUIC sends datagrams before streams, so on one connection a guest could keep
/// the log from reaching a node.
#[derive(Debug, Clone, Copy)]
pub enum Traffic {
    /// The connections of nodes.
    Streams,
    /// The packets of tunnels.
    Packets,
}

impl Traffic {
    pub const ALL: [Self; 2] = [Self::Streams, Self::Packets];

    /// The name of its protocol, with the version.
    pub fn protocol(self) -> &'static [u8] {
        match self {
            Self::Streams => b"blixard-streams/1",
            Self::Packets => b"blixard-packets/1",
        }
    }
}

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

    /// Whether a peer is connected at this address.
    pub fn have_path_to(&self, address: SocketAddr) -> bool {
        let address = TransportAddr::Ip(address);
        let has_it = |it: Connection| it.paths().iter().any(|path| *path.remote_addr() == address);
        ignore_poison(self.0.read()).values().flat_map(|peer| peer.newest()).any(has_it)
    }
}

/// The connections for one kind of traffic.
#[derive(Default)]
struct Line {
    /// The last one is the newest, and carries what this host sends.
    connections: watch::Sender<VecDeque<Connection>>,
    needed: Notify,
}

impl Line {
    fn newest(&self) -> Option<Connection> {
        self.connections.borrow().back().cloned()
    }
}

/// Another host.
pub struct Peer {
    node: u64,
    id: EndpointId,
    endpoint: Endpoint,
    targets: watch::Receiver<Targets>,
    ports: Ports,
    streams: Line,
    packets: Line,
    stop: CancellationToken,
    tasks: TaskTracker,
}

fn close(connection: &Connection) {
    connection.close(0_u32.into(), b"");
}

impl Peer {
    /// Opens the ports on this host that lead to the node. They close when the last reference is dropped.
    pub async fn start(
        node: u64,
        key: &Key,
        endpoint: Endpoint,
        targets: watch::Receiver<Targets>,
    ) -> anyhow::Result<Arc<Self>> {
        let local = SocketAddrV4::new(address_of(node), LOCAL_PORT);
        let peer = Arc::new(Self {
            node,
            id: EndpointId::from_bytes(key).with_context(|| format!("node {node} has a wrong key"))?,
            endpoint,
            targets,
            ports: Ports::open(local).await.with_context(|| format!("cannot listen at {local}"))?,
            streams: Line::default(),
            packets: Line::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        });
        for traffic in Traffic::ALL {
            peer.spawn(Arc::clone(&peer).dial(traffic));
            let sender = Arc::clone(&peer);
            peer.spawn(async move { sender.ports.send(traffic, &sender).await });
        }
        Ok(peer)
    }

    /// Ends all tasks and connections.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        for traffic in Traffic::ALL {
            self.line(traffic).connections.send_replace(VecDeque::new()).iter().for_each(close);
        }
    }

    /// Runs a task until this host is no longer a peer.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    pub fn targets(&self) -> watch::Ref<'_, Targets> {
        self.targets.borrow()
    }

    fn line(&self, traffic: Traffic) -> &Line {
        match traffic {
            Traffic::Streams => &self.streams,
            Traffic::Packets => &self.packets,
        }
    }

    /// Takes a connection whose other end has shown this peer's key.
    pub fn adopt(self: Arc<Self>, connection: Connection) {
        if let Some(traffic) = Traffic::ALL.into_iter().find(|it| it.protocol() == connection.alpn()) {
            self.spawn(Arc::clone(&self).serve(traffic, connection));
        }
    }

    async fn serve(self: Arc<Self>, traffic: Traffic, connection: Connection) {
        let connections = &self.line(traffic).connections;
        connections.send_modify(|all| {
            all.push_back(connection.clone());
            all.drain(..all.len().saturating_sub(CONNECTIONS_MAX)).for_each(|oldest| close(&oldest));
        });
        tracing::debug!(node = self.node, ?traffic, "connected");
        self.ports.receive(traffic, &self, &connection).await;
        tracing::debug!(node = self.node, ?traffic, reason = ?connection.close_reason(), "disconnected");
        connections.send_modify(|all| all.retain(|it| it.stable_id() != connection.stable_id()));
    }

    /// The newest connection. If there is none, this waits while one is opened, but not for ever.
    pub async fn connection(&self, traffic: Traffic) -> Option<Connection> {
        let line = self.line(traffic);
        if let Some(connection) = line.newest() {
            return Some(connection);
        }
        line.needed.notify_one();
        let mut connections = line.connections.subscribe();
        let opened = tokio::time::timeout(DIAL_MAX, connections.wait_for(|all| !all.is_empty())).await;
        opened.ok()?.ok()?.back().cloned()
    }

    async fn dial(self: Arc<Self>, traffic: Traffic) {
        loop {
            self.line(traffic).needed.notified().await;
            if self.line(traffic).newest().is_some() {
                continue;
            }
            // Nobody knows which of the relays the other host has chosen.
            let relays: Vec<_> = self.targets().relays.iter().copied().filter_map(names::url).collect();
            let address = EndpointAddr::from_parts(self.id, relays.into_iter().map(TransportAddr::Relay));
            match tokio::time::timeout(DIAL_MAX, self.endpoint.connect(address, traffic.protocol())).await {
                Ok(Ok(connection)) => Arc::clone(&self).adopt(connection),
                Ok(Err(error)) => tracing::debug!(node = self.node, "cannot connect: {error:#}"),
                Err(_) => tracing::debug!(node = self.node, "cannot connect: no answer"),
            }
            tokio::time::sleep(DIAL_PAUSE).await;
        }
    }

    /// The newest connection of each kind.
    fn newest(&self) -> impl Iterator<Item = Connection> {
        Traffic::ALL.into_iter().filter_map(|traffic| self.line(traffic).newest())
    }

    /// The way that this host's packets take now. It is direct if that of each connection is.
    pub fn path(&self) -> Option<Path> {
        let is_relayed = |it: Connection| Some(it.paths().iter().find(|path| path.is_selected())?.is_relay());
        Some(if self.newest().filter_map(is_relayed).max()? { Path::Relayed } else { Path::Direct })
    }
}
