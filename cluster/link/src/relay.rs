//! The relay of a member with a reachable address. It passes on encrypted packets between links, and tells
//! each link from which address its packets come.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Context;
use blixard_link_api::{Key, RELAY_PORT, Seed};
use iroh::EndpointId;
use iroh_relay::server::{
    Access, AccessControl, CertConfig, ClientRequest, QuicConfig, RelayConfig, Server, ServerConfig,
    TlsConfig,
};

use crate::trust::{self, Members};

/// Keys whose decoded form the relay keeps. Its default takes 56 MB.
const KEYS_CACHED: usize = 1024;

/// A running relay.
pub struct Relay {
    server: Server,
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
        // The server always has a port without TLS for the detection of captive portals, which no link uses.
        let mut relay = RelayConfig::new((Ipv4Addr::LOCALHOST, 0));
        let server_config = trust::of_relay(seed).context("cannot use the relay's key")?;
        relay.tls = Some(TlsConfig::new(at, CertConfig::Manual { server_config }));
        relay.key_cache_capacity = Some(KEYS_CACHED);
        relay.access = Arc::new(members.clone());
        let mut config = ServerConfig::default();
        (config.relay, config.quic) = (Some(relay), Some(QuicConfig::new(at)));
        let server = Server::spawn(config).await;
        let server =
            server.with_context(|| format!("cannot run the relay at TCP and UDP port {RELAY_PORT}"))?;
        tracing::info!(%at, "relaying for hosts behind NAT");
        Ok(Self { server, address, seed: seed.clone() })
    }

    pub fn fits(&self, address: IpAddr, seed: &Seed) -> bool {
        self.address == address && self.seed == *seed
    }

    /// Closes the connections of former members.
    pub fn disconnect(&self, keys: &[Key]) {
        let Some(service) = self.server.relay_service() else { return };
        for id in keys.iter().filter_map(|key| EndpointId::from_bytes(key).ok()) {
            service.clients().disconnect(id, None);
        }
    }

    pub async fn stop(self) {
        if let Err(error) = self.server.shutdown().await {
            tracing::warn!("the relay has ended with an error: {error}");
        }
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
