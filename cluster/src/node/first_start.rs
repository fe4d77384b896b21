//! How a node gets its cluster: it joins one, or creates one.

use std::net::SocketAddr;

use blixard_api::cluster::{Applicant, ApplicantLink, Nat};
use blixard_api::token::JoinToken;

use super::NodeError;
use super::config::Config;
use crate::admission::{admitted, join};
use crate::auth::identity::{Identity, Keys, new_key, public_key};
use crate::link::key::LinkKey;
use crate::mesh::{HostFacts, first_settings};
use crate::raft::Consensus;
use crate::state::mesh::{MeshCommand, MeshRecord};
use crate::state::network::{FIRST_HOST, MTU};
use crate::state::{Command, DEFAULT_NETWORK, NetworkRecord, Proposal, feature_level};
use crate::{clock, subnet};

/// File with the key of a node that asks to join, until it has joined.
pub(super) const JOIN_KEY: &str = "join.key";

pub(super) async fn join_at_start(
    config: &Config,
    token: &JoinToken,
    address: SocketAddr,
    bind: SocketAddr,
) -> Result<Keys, NodeError> {
    // Stored before it is used, so that a repetition after a crash counts as the same node.
    let kept = config.state.join(JOIN_KEY);
    let key_pem = match std::fs::read_to_string(&kept) {
        Ok(key) => key,
        Err(_) => {
            let (key, _) = new_key()?;
            crate::auth::identity::replace(&kept, &key)?;
            key
        }
    };
    let link_key = config.behind_nat.then(|| LinkKey::load(&config.state)).transpose()?;
    let applicant = Applicant {
        link: link_key.map(|key| ApplicantLink { nat: Nat::Assume, key: key.public }),
        name: config.name.clone(),
        address,
        public_key: public_key(&key_pem)?,
        labels: config.labels.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        feature_level: feature_level(),
    };
    let admission = join(token, &applicant).await.map_err(|error| NodeError::Join(Box::new(error)))?;
    Ok(admitted(&admission, key_pem, address, bind))
}

/// Applies the settings `address` and `bind`. A node behind NAT that gets an address is no longer behind NAT.
pub(super) fn take_address(config: &Config, identity: &mut Identity) {
    let Some((address, bind)) = config.address else { return };
    if config.behind_nat && !identity.is_behind_nat() {
        tracing::warn!("behind-nat has no effect, because this node has joined with an address; join again");
        return;
    }
    (identity.address, identity.bind) = (address, bind);
    if !config.behind_nat {
        identity.contacts.clear();
    }
}

/// Refuses to make a node behind NAT the only voter, because no other node could reach it or join it.
pub(super) fn refuse_behind_nat(config: &Config) -> Result<(), NodeError> {
    // A restore may be needed because the identity is damaged.
    let Ok(Some(Keys { mut identity, .. })) = Keys::load(&config.state) else { return Ok(()) };
    take_address(config, &mut identity);
    if identity.is_behind_nat() { Err(NodeError::BehindNat) } else { Ok(()) }
}

/// Creates the cluster at the first start. Later, updates the name of this node if it has changed.
pub(super) async fn begin(consensus: &Consensus, config: &Config) -> Result<(), NodeError> {
    let made = consensus.replica().state().cluster().is_some();
    let node = consensus.node();
    let command = if made {
        Command::RenameNode { node, name: config.name.clone() }
    } else {
        let taken = subnet::taken();
        let v4 = config.network_v4.unwrap_or_else(|| subnet::choose(&taken));
        if let Some(other) = subnet::overlap(v4, &taken) {
            tracing::warn!(
                "the network of VMs, {v4}, overlaps with {other}: VMs may not start, or may not reach these addresses. \
                 To use another network, set `network-v4` in the node's settings before the cluster is created"
            );
        }
        let network = NetworkRecord {
            name: DEFAULT_NETWORK.into(),
            v4,
            v6: config.network_v6.unwrap_or_else(subnet::random_v6),
            nat: true,
            mtu: MTU,
            next_host: FIRST_HOST,
            short_name: String::new(),
            ipv4_names_only: true,
            ip_range: None,
            labels: Default::default(),
            annotations: Default::default(),
            more_v4: Vec::new(),
            grows: config.network_v4.is_none(),
            allowed: Default::default(),
            allowed_ports: Default::default(),
        };
        let spec = blixard_netd_api::NetworkSpec {
            name: network.name.clone(),
            subnets: vec![network.v4, network.v6],
            nat: network.nat,
            mtu: network.mtu,
            allowed: Vec::new(),
            allowed_ports: Vec::new(),
        };
        spec.validate().map_err(NodeError::Network)?;
        let node_name = config.name.clone();
        let (lease_ms, automatic_sizes) = (config.lease_ms, !config.small_defaults);
        Command::InitCluster {
            feature_level: feature_level(),
            network,
            node,
            node_name,
            lease_ms,
            automatic_sizes,
        }
    };
    let known = consensus.replica().state().node(node).is_some_and(|record| record.name == config.name);
    if made && known {
        return Ok(());
    }
    let (_, outcome) =
        consensus.propose(Proposal { now_ms: clock::now_ms(), key: None, by: None, command }).await?;
    outcome.map(|_| ()).map_err(NodeError::Refused)
}

/// Applies the setting `trusted-network`, while this node is the only one and the mesh has no settings.
pub(super) async fn trust_network(consensus: &Consensus, config: &Config) -> Result<(), NodeError> {
    let first = {
        let state = consensus.replica().state();
        if !config.trusted_network || state.mesh().is_some() {
            return Ok(());
        }
        first_settings(&state, &[HostFacts::read(&config.name, None)], None).filter(|_| !state.needs_mesh())
    };
    let Some(first) = first else {
        tracing::warn!(
            "the setting trusted-network has no effect; use: blixard cluster mesh --trusted-network"
        );
        return Ok(());
    };
    let command = Command::Mesh(MeshCommand::Form(MeshRecord { encrypted: false, ..first }));
    let (_, outcome) =
        consensus.propose(Proposal { now_ms: clock::now_ms(), key: None, by: None, command }).await?;
    outcome.map(drop).map_err(NodeError::Refused)
}
