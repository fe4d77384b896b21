//! The cluster itself: its status, its nodes, how nodes join, and tokens.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::rights::{Rights, Role};
use crate::tolerant::{UnknownName, open_enum};

/// Body of a request that lets other nodes join this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InitCluster {
    /// Address at which other nodes and users reach this node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub address: SocketAddr,
    /// Address to listen on for them. Absent: the same address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub bind: Option<SocketAddr>,
    /// The packets of VMs pass between hosts without encryption and authentication.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trusted_network: bool,
}

/// Body of a request that makes this node leave its own empty cluster and join another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JoinCluster {
    /// A join token.
    pub token: String,
    /// Address at which other nodes and users will reach this node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub address: SocketAddr,
    /// Address to listen on for them. Absent: the same address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub bind: Option<SocketAddr>,
    /// Whether this host is behind NAT. Absent: other nodes reach it at `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat: Option<Nat>,
}

/// How it is decided that a joining host is behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Nat {
    /// It is, if its request comes from another address and the cluster does not reach it at its own.
    Detect,
    /// It is. It then listens only at `bind`, or else at the loopback address.
    Assume,
}

/// What a node that may be behind NAT adds to its request to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApplicantLink {
    /// With `detect`, the node sends its `public_key` to each connection at its `address` meanwhile.
    pub nat: Nat,
    /// The public key (Ed25519) of its `blixard-link`, in hexadecimal.
    pub key: String,
}

/// A node that asks to join a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Applicant {
    /// Name for people.
    pub name: String,
    /// Address at which other nodes and users reach it.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub address: SocketAddr,
    /// Its public key (Ed25519), in hexadecimal.
    pub public_key: String,
    /// Labels that describe its location, such as `zone` and `rack`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Version of its program.
    pub version: String,
    /// Highest feature level that its program supports.
    pub feature_level: u32,
    /// Absent: it is not behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<ApplicantLink>,
}

/// Response to a node that has joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Admission {
    /// Its number.
    pub node: u64,
    /// Id of the cluster.
    pub cluster: String,
    /// Its certificate, PEM.
    pub certificate_pem: String,
    /// The certificates of the cluster's authorities, PEM.
    pub authorities_pem: String,
    /// Version of the cluster's trust that both are from.
    #[serde(default)]
    pub trust_version: u64,
    /// If it is behind NAT: the addresses of some members by their numbers, from which it learns the relays.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, String>))]
    pub contacts: BTreeMap<u64, SocketAddr>,
}

/// Body of a request that creates a join token or an API token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateToken {
    /// Name of an API token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// How long it is valid, in milliseconds. Absent: an hour for a join token, no limit for an API token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// Rights of an API token. Absent: all rights.
    #[serde(default, skip_serializing_if = "Rights::is_all")]
    pub rights: Rights,
    /// Permits an API token that has all rights and does not expire. Otherwise such a token is refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_unlimited: bool,
}

impl CreateToken {
    /// Whether it asks for an API token that has all rights and does not expire.
    pub fn is_unlimited(&self) -> bool {
        self.ttl_ms.is_none() && self.rights.allow_everywhere(Role::Operator)
    }
}

/// A token. Only the response that creates it contains its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenView {
    /// Name of an API token, or the beginning of the digest of a join token.
    pub name: String,
    /// The text of the token, only in the response that creates it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it expires, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// Rights of an API token. Absent: all rights, or it is a join token.
    #[serde(default, skip_serializing_if = "Rights::is_all")]
    pub rights: Rights,
    /// When an API token was last used, in milliseconds of Unix time, exact to a minute. Absent: never, or
    /// before the cluster recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_ms: Option<u64>,
    /// It is refused until it is resumed, because a restored cluster does not know whether it was revoked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
}

/// The certificate authorities of the cluster. There are two while one replaces the other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Authorities {
    /// Their certificates, PEM.
    pub certificates_pem: String,
}

/// Status of the cluster, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterStatus {
    /// Id of the cluster, once other nodes can join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Name of the leader, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// The node that answers reaches no majority of the voters. It accepts no changes, and what it says about
    /// the cluster may be out of date.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_majority: bool,
    /// The present Raft term.
    pub term: u64,
    /// Feature level: what all nodes of the cluster can do.
    pub feature_level: u32,
    /// Highest feature level that the responding node's program supports.
    pub feature_level_known: u32,
    /// Length of a lease in milliseconds. For this time, a host that hears from no majority of the voters
    /// continues to run VMs that may be started elsewhere.
    #[serde(default)]
    pub lease_ms: u64,
    /// How many nodes may be declared down without an operator. Absent: a third within a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_limit: Option<DownLimit>,
    /// Number of nodes.
    pub nodes: usize,
    /// Names of the nodes that vote.
    pub voters: Vec<String>,
    /// The set of voters is being changed. Until that is done, a majority of the previous voters is
    /// needed as well.
    #[serde(default)]
    pub changing_voters: bool,
    /// The certificate authority is being replaced.
    pub rotating: bool,
    /// The cluster was restored, and automatic work is paused until an operator finishes the restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// The cluster has a target for backups, and nobody has fetched the key that opens them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recovery_key_unfetched: bool,
    /// Index of the newest entry that this node has applied.
    pub applied: u64,
    /// Index of the newest entry in its log.
    pub last_log: u64,
}

/// Role of a node in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum NodeRole {
    /// The leader.
    Leader,
    /// Takes part in elections and majorities.
    Voter,
    /// Receives the log but does not vote.
    Learner,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(NodeRole);

impl std::fmt::Display for NodeRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// The way between two hosts of which one is behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum NodePath {
    /// UDP between the two hosts.
    Direct,
    /// Through the relay of a member.
    Relayed,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(NodePath);

impl std::fmt::Display for NodePath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Direct => "direct",
            Self::Relayed => "relayed",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// Whether a node responds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "lowercase")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum NodeState {
    /// It responds.
    #[default]
    Up,
    /// It may have failed. It gets no new VMs.
    Suspected,
    /// It does not respond and its lease has ended. Its VMs are started elsewhere.
    Down,
    /// The node that answers reaches no majority, so it cannot tell.
    #[serde(rename = "unknown")]
    OutOfSight,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(NodeState);

impl std::fmt::Display for NodeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Up => "up",
            Self::Suspected => "suspected",
            Self::Down => "down",
            Self::OutOfSight => "unknown",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// Resources of a node that VMs use, or may use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeRoom {
    /// Thousandths of processors.
    pub cpu_milli: u64,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Space for disks in MiB.
    pub disk_mib: u64,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeView {
    /// Name.
    pub name: String,
    /// Number.
    pub id: u64,
    /// Its role in Raft.
    pub role: NodeRole,
    /// Address at which other nodes and users reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<SocketAddr>,
    /// It has no address, and other nodes reach it through `blixard-link`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// The way to it from the node that answers, if one of them is behind NAT and they are connected. Only
    /// reading or listing nodes reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<NodePath>,
    /// Its labels: those that it was started with, and those of its policy.
    pub labels: BTreeMap<String, String>,
    /// It gets no new VMs.
    pub cordoned: bool,
    /// Its VMs are being moved away.
    #[serde(default)]
    pub draining: bool,
    /// VMs that a drain leaves running here: some of them, as `PROJECT/VM`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub staying: Vec<String>,
    /// Whether it responds.
    #[serde(default)]
    pub status: NodeState,
    /// Its host reboots: until this moment, in milliseconds of Unix time, its VMs stay placed there although
    /// it does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_by_ms: Option<u64>,
    /// Its agent freezes VMs when the node is cut off. Without this, the VMs are started elsewhere only if an
    /// operator declares the node down.
    #[serde(default)]
    pub leased: bool,
    /// Why its agent does not work, if that has lasted for two leases (10 s by default). The node then gets
    /// no new VMs while other nodes can take them. After twelve leases (a minute by default) it counts as
    /// down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent_trouble: Option<String>,
    /// Present while its disk is full, as a sentence. Nothing starts on it until there is room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_disk: Option<String>,
    /// Version of its program.
    pub version: String,
    /// Highest feature level that its program supports.
    pub feature_level: u32,
    /// Number of images that it still has to fetch. VMs from these images are preferably placed elsewhere.
    #[serde(default)]
    pub lacks: usize,
    /// Number of VMs placed on it.
    pub vms: usize,
    /// What its VMs use.
    #[serde(default)]
    pub used: NodeRoom,
    /// What its VMs may use, with overcommit and without reserves. Absent until its agent has reported what
    /// the host has; until then the node gets no VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room: Option<NodeRoom>,
    /// The PCI devices that its host offers to VMs, by kind.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, NodeDevices>,
    /// Milliseconds since it last replied to the leader. Only the leader knows this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heard_ms_ago: Option<u64>,
    /// In the response to its removal: the images, kernels and kept disks that no other node has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_content: Vec<String>,
}

/// The devices of one kind on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeDevices {
    /// How many its host offers.
    pub offered: u32,
    /// How many its VMs have.
    pub used: u32,
}

/// The code of the details that name what only a node has, if its removal is refused for that.
pub const LAST_COPY: &str = "last_copy";

/// Body of a request that makes another node the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TransferLeader {
    /// Name of the node. Absent: any other voter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

/// How many nodes may be declared down within some time without an operator. If more nodes stop responding,
/// the cause is probably not that so many hosts have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DownLimit {
    /// Percentage of all nodes, rounded down. Unless it is 0, at least one node may be declared down.
    #[cfg_attr(feature = "openapi", schema(maximum = 100))]
    pub percent: u8,
    /// The period in milliseconds.
    pub within_ms: u64,
}

/// Body of a request that raises the feature level.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaiseLevel {
    /// The new level. Absent: the highest that the responding node's program supports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u32>,
}
