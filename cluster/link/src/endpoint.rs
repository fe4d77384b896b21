//! The endpoint of iroh: its sockets, its relays, and the connections that other hosts open.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_link_api::{DIRECT_PORT, Plan, RELAY_PORT, Seed};
use iroh::endpoint::{Incoming, IncomingAddr, QuicTransportConfig, presets};
use iroh::{Endpoint, NetReportConfig, RelayConfig, RelayMode, SecretKey, Watcher};
use iroh_relay::RelayQuicConfig;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::names;
use crate::peer::{Peers, Traffic};
use crate::strangers::{self, Strangers};
use crate::trust::Members;

/// A connection from which nothing arrives for this long ends, and the next packet opens another one.
const IDLE_MAX: Duration = Duration::from_secs(6);
const KEEPALIVE: Duration = Duration::from_secs(1);
/// Streams that one host may open to another. Each request of a user about a remote VM has one.
const STREAMS_MAX: u32 = 4096;
/// Bytes that one host may send before the node has read them.
const UNREAD_MAX: u32 = 64 << 20;
/// Bytes of packets that may wait for the line. More would only add delay.
const QUEUE_BYTES: usize = 256 << 10;
/// Time without a relay after which another one is chosen. iroh by itself waits for about 25 s.
const HOMELESS_MAX: Duration = Duration::from_secs(4);
/// How long other hosts get to confirm the end of their connections.
const CLOSE_MAX: Duration = Duration::from_secs(1);

/// What an endpoint cannot change while it exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    seed: Seed,
    /// The addresses from which this host reaches the relays, at most one of each family.
    ///
    /// With a wildcard, iroh would also offer the addresses of the tunnels, which lead through this link.
    sources: Vec<IpAddr>,
    /// The address at which other hosts reach this one, if they do.
    public: Option<IpAddr>,
}

impl Place {
    /// Asks the kernel for its routes. Sends nothing.
    pub fn find(plan: &Plan) -> anyhow::Result<Self> {
        let own = plan.directory.members.get(&plan.node).and_then(|own| own.address);
        let public = own.map(|address| address.ip().to_canonical());
        let source = |any: IpAddr| {
            let socket = UdpSocket::bind((any, 0)).ok()?;
            let mut targets = public.into_iter().chain(plan.directory.relays());
            targets.find(|to| to.is_ipv4() == any.is_ipv4() && socket.connect((*to, RELAY_PORT)).is_ok())?;
            Some(socket.local_addr().ok()?.ip())
        };
        let families = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let sources: Vec<IpAddr> = families.into_iter().filter_map(source).collect();
        anyhow::ensure!(!sources.is_empty(), "this host has no route to any relay");
        Ok(Self { seed: plan.seed.clone(), sources, public })
    }
}

/// An endpoint that accepts the connections of peers.
pub struct Bound {
    pub place: Place,
    pub endpoint: Endpoint,
    relays: BTreeSet<IpAddr>,
    /// When it last had a relay, or was created.
    at_home: Instant,
    /// When it last looked for one.
    searched: Instant,
    _accepting: AbortOnDropHandle<()>,
}

impl Bound {
    pub async fn new(
        place: Place,
        relays: BTreeSet<IpAddr>,
        members: &Members,
        peers: &Peers,
    ) -> anyhow::Result<Self> {
        let transport = QuicTransportConfig::builder()
            .max_idle_timeout(IDLE_MAX.try_into().ok())
            .keep_alive_interval(KEEPALIVE)
            .default_path_max_idle_timeout(IDLE_MAX)
            .default_path_keep_alive_interval(KEEPALIVE)
            .max_concurrent_bidi_streams(STREAMS_MAX.into())
            .max_concurrent_uni_streams(0_u32.into())
            .datagram_send_buffer_size(QUEUE_BYTES)
            .receive_window(UNREAD_MAX.into());
        let mut probes = NetReportConfig::default();
        probes.captive_portal_check = false;
        // A gateway may not lead a host's packets for its own public address back to it.
        let own = place.public.zip(
            place
                .sources
                .iter()
                .copied()
                .find(|source| place.public.is_some_and(|public| public.is_ipv4() == source.is_ipv4())),
        );
        // The other presets would contact the servers of iroh's maker.
        let mut builder = Endpoint::builder(presets::Minimal)
            .secret_key(SecretKey::from_bytes(&place.seed.0))
            .alpns(Traffic::ALL.map(|traffic| traffic.protocol().to_vec()).into())
            .transport_config(transport.build())
            .net_report_config(probes)
            .dns_resolver(names::resolver(own))
            .ca_tls_config(members.of_relays())
            .relay_mode(RelayMode::Custom(relays.iter().copied().filter_map(relay_config).collect()))
            .clear_ip_transports();
        for source in &place.sources {
            builder = builder.bind_addr(SocketAddr::new(*source, DIRECT_PORT))?;
        }
        if let Some(public) = place.public {
            builder = builder.external_addr(SocketAddr::new(public, DIRECT_PORT));
        }
        let endpoint = builder.bind().await.with_context(|| format!("cannot use UDP port {DIRECT_PORT}"))?;
        tracing::info!(addresses = ?place.sources, "connecting hosts behind NAT");
        let accepting = AbortOnDropHandle::new(tokio::spawn(accept(endpoint.clone(), peers.clone())));
        let now = Instant::now();
        Ok(Self { place, endpoint, relays, at_home: now, searched: now, _accepting: accepting })
    }

    /// Each change of the relays makes iroh measure all of them and choose one.
    pub async fn use_relays(&mut self, relays: BTreeSet<IpAddr>) {
        let now = Instant::now();
        if self.has_relay() {
            self.at_home = now;
        }
        if relays == self.relays && now < self.at_home.max(self.searched) + HOMELESS_MAX {
            return;
        }
        for old in self.relays.difference(&relays).copied().filter_map(names::url) {
            self.endpoint.remove_relay(&old).await;
        }
        for new in relays.iter().copied().filter_map(relay_config) {
            self.endpoint.insert_relay(new.url.clone(), Arc::new(new)).await;
        }
        (self.relays, self.searched) = (relays, now);
    }

    fn has_relay(&self) -> bool {
        self.endpoint.home_relay_status().get().iter().any(|relay| relay.is_connected())
    }

    /// Why other hosts may be unable to open a connection to this one.
    pub fn relay_problem(&self) -> Option<String> {
        if self.at_home.elapsed() < 2 * HOMELESS_MAX || self.has_relay() {
            return None;
        }
        let relays: Vec<String> = self.relays.iter().map(ToString::to_string).collect();
        Some(format!("no relay admits this host at TCP port {RELAY_PORT} of {}", relays.join(", ")))
    }

    pub async fn close(self) {
        let endpoint = self.endpoint;
        tokio::time::timeout(CLOSE_MAX, tokio::spawn(async move { endpoint.close().await })).await.ok();
    }
}

fn relay_config(address: IpAddr) -> Option<RelayConfig> {
    Some(RelayConfig::new(names::url(address)?, Some(RelayQuicConfig::new(RELAY_PORT))))
}

/// A first connection always comes through a relay, which has admitted its caller. iroh keeps a record of
/// each key that completes a handshake, so a stranger must not get that far.
async fn accept(endpoint: Endpoint, peers: Peers) {
    let unproven = Strangers::default();
    while let Some(incoming) = endpoint.accept().await {
        let visit = match incoming.remote_addr() {
            IncomingAddr::Relay { .. } => None,
            IncomingAddr::Ip(from) => {
                match peers.have_path_to(from).then(|| unproven.admit(from.ip())).flatten() {
                    None => {
                        incoming.ignore();
                        continue;
                    }
                    visit => visit,
                }
            }
            _ => continue,
        };
        let peers = peers.clone();
        tokio::spawn(async move {
            greet(incoming, &peers).await;
            drop(visit);
        });
    }
}

async fn greet(incoming: Incoming, peers: &Peers) {
    let Ok(Ok(connection)) = tokio::time::timeout(strangers::TIME_MAX, incoming).await else { return };
    match peers.get(connection.remote_id().as_bytes()) {
        Some(peer) => peer.adopt(connection),
        None => connection.close(0_u32.into(), b"not a member of this cluster"),
    }
}
