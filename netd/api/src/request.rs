//! Requests and replies: one message each, on a connection to `netd.sock`.

use std::net::IpAddr;
use std::time::Duration;

use blixard_vmm_api::outbound::Admission;
use serde::{Deserialize, Serialize};

use crate::routing::{RoutingStatus, RoutingUpdate};
use crate::spec::{NetworkSpec, NicId, NicSpec};

/// A request of the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Create or repair a network. The reply is [`Reply::Done`].
    EnsureNetwork(NetworkSpec),
    /// Remove a network that has no nics. The reply is [`Reply::Done`].
    RemoveNetwork {
        /// Its name.
        name: String,
    },
    /// Create or repair a nic of an existing network. The reply is [`Reply::Done`], or with `open`
    /// [`Reply::Tap`] and one descriptor.
    EnsureNic {
        /// Its specification.
        spec: NicSpec,
        /// Open its TAP: IFF_TAP | IFF_NO_PI | IFF_VNET_HDR, header of 12 bytes, non-blocking. Refused as
        /// [`ProblemKind::Busy`] while another process has it open.
        open: bool,
    },
    /// Let the nics of a VM reach the addresses of a name that their outbound rules allow. The reply is
    /// [`Reply::Done`].
    Admit(Admission),
    /// Remove a nic. The reply is [`Reply::Done`].
    RemoveNic {
        /// Its id.
        id: NicId,
    },
    /// Read the traffic counters of a nic. The reply is [`Reply::Traffic`].
    Traffic {
        /// Its id.
        id: NicId,
    },
    /// List all networks and nics. The reply is [`Reply::Inventory`].
    List,
    /// Wait until another program has damaged a network or nic, for at most [`DAMAGE_WAIT_MAX`]. The reply is
    /// [`Reply::Damage`]. Several newer requests of this kind end the wait of an older one.
    AwaitDamage {
        /// The mark of the last reply. If it is not the current one, the reply comes at once.
        seen: Option<u64>,
    },
    /// List the chains of other packet filters that drop what guests send to the outside. netd adds rules to
    /// such chains by itself, so these are the ones that it cannot or must not change. The reply is
    /// [`Reply::Obstacles`].
    Obstacles,
    /// Change the routing. The reply is [`Reply::Routing`].
    Route(RoutingUpdate),
    /// List the connections of a VM that moves to another host, also after its nics were removed. The reply
    /// is [`Reply::Connections`].
    ExportConnections {
        /// The addresses of all its nics.
        addresses: Vec<IpAddr>,
    },
    /// Take over connections that another host has exported, or any part of them. The nics must exist. The
    /// reply is [`Reply::Done`].
    ImportConnections {
        /// The addresses of all nics of the VM. A connection of any other address makes the request invalid.
        addresses: Vec<IpAddr>,
        /// The connections.
        connections: Vec<Connection>,
    },
}

/// A connection of a VM, or an address that its outbound rules have admitted. Only netd reads the text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Connection(pub String);

/// Largest list of [`Connection`]s in bytes of JSON. It has room for more than 60,000 of them.
pub const CONNECTIONS_BYTES_MAX: usize = 10 << 20;
/// Longest wait of [`Request::AwaitDamage`].
pub const DAMAGE_WAIT_MAX: Duration = Duration::from_secs(30);
/// Longest time that [`Request::Route`] may take.
pub const ROUTE_TIME_MAX: Duration = Duration::from_secs(300);

/// The reply to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The request was carried out.
    Done,
    /// The TAP's descriptor comes with this message.
    Tap,
    /// The traffic counters of a nic.
    Traffic(Traffic),
    /// All networks and nics.
    Inventory(Inventory),
    /// Something was damaged if the mark has changed. Then networks and nics must be ensured again. It also
    /// changes when netd is restarted.
    Damage {
        /// The current mark.
        mark: u64,
    },
    /// Chains of other packet filters that drop what guests send to the outside.
    Obstacles(Vec<Obstacle>),
    /// The state of the routing.
    Routing(RoutingStatus),
    /// The connections of a VM, in at most [`CONNECTIONS_BYTES_MAX`].
    Connections(Vec<Connection>),
    /// The request failed or was refused.
    Refused(Problem),
}

/// Frames that have passed a nic since its TAP was created, and their bytes; received and sent as its VM sees
/// it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Frames to the VM.
    pub received_frames: u64,
    /// Their bytes.
    pub received_bytes: u64,
    /// Frames to the VM that were dropped, because it had no room for them.
    pub received_dropped: u64,
    /// Frames from the VM.
    pub sent_frames: u64,
    /// Their bytes.
    pub sent_bytes: u64,
    /// Frames from the VM that the host dropped.
    pub sent_dropped: u64,
}

/// What exists on this node under our prefix, read from the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Names of networks (bridges without their prefix).
    pub networks: Vec<String>,
    /// Nics, with the network they are attached to, if any.
    pub nics: Vec<(NicId, Option<String>)>,
    /// Nics that do not work until they are ensured again: another program took their TAP off its bridge or
    /// switched it off, or the packet filter does not know them.
    #[serde(default)]
    pub damaged: Vec<NicId>,
    /// Largest packet in bytes on the way to the outside, if there is such a way.
    #[serde(default)]
    pub path_mtu: Option<u32>,
}

/// A chain of another packet filter that drops what guests send to the outside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// Family of its table, such as `inet`.
    pub family: String,
    /// Name of its table; `firewalld` belongs to the program of this name.
    pub table: String,
    /// Name of the chain.
    pub chain: String,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Problem {
    /// Kind, for programs.
    pub kind: ProblemKind,
    /// What happened and why, for people. If nft refused, this ends with up to 400 characters of its message.
    pub message: String,
}

/// Kinds of problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// Repeating the request does not help. Either it is wrong, or an operator must change the host first:
    /// nft is missing or rejects the packet filter, or netd may not use `/dev/net/tun` or a sysctl.
    Invalid,
    /// The network does not exist.
    NoNetwork,
    /// Something is in use: a TAP by a VMM, or a network by its nics.
    Busy,
    /// The subnet or name collides with something on the host that is not ours.
    Conflict,
    /// The network has no room for another nic on this host. Only earlier versions of netd say so.
    Full,
    /// A published port belongs to a process of the host or to another nic.
    PortTaken,
    /// The kernel or nft failed, for example for lack of memory; repeating may help. Earlier versions of netd
    /// also say so where an operator must change the host.
    Kernel,
}
