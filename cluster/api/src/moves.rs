//! Moves of VMs and volumes from one node to another, and VMs that are paused or suspended.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};
use crate::{ProjectName, VmId};

/// Shortest and longest time after which an idle VM sleeps, in milliseconds.
pub const IDLE_MS: (u64, u64) = (1000, 365 * 24 * 60 * 60 * 1000);

/// Body of a request that begins a move. Repeating it with the same id returns that move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Migrate {
    /// Id of the move, chosen by the client.
    pub id: VmId,
    /// Name of the target node. Absent: the scheduler chooses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// What happens to running VMs. Absent: `never`.
    #[serde(default)]
    pub restart: MoveRestart,
    /// Time that a guest has to shut down for a restart, in milliseconds. Absent: that of the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub grace_ms: Option<u64>,
    /// Compare checksums of all memory and disks in the pause. This makes the pause much longer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verify: bool,
    /// The move is one of a rebalancing, and gets that cause. This needs the right `node:drain`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebalances: bool,
}

impl Migrate {
    /// The request for a move without a restart.
    pub fn new(id: VmId, to: Option<String>) -> Self {
        Self { id, to, restart: MoveRestart::Never, grace_ms: None, verify: false, rebalances: false }
    }
}

/// Declares an enumeration whose values are shown as the API spells them.
macro_rules! words {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(remote = "Self", rename_all = "snake_case")]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        pub enum $name {
            $($(#[$doc])* $variant,)*
            /// A value in the response of a later version.
            #[serde(skip)]
            Unknown(UnknownName),
        }
        open_enum!($name);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self {
                    $(Self::$variant => $word,)*
                    Self::Unknown(name) => name.as_str(),
                })
            }
        }
    };
}

words! {
    /// The kind of resource for which a move was requested.
    MoveSubject {
        /// A VM.
        Vm = "vm",
        /// A named volume.
        Volume = "volume",
    }
}

words! {
    /// Whether a move may restart running VMs.
    #[derive(Default)]
    MoveRestart {
        /// The move is refused if a running VM cannot move live.
        #[default]
        Never = "never",
        /// VMs that cannot move live are stopped, moved and started.
        IfNeeded = "if_needed",
        /// All running VMs are stopped, moved and started.
        Always = "always",
    }
}

words! {
    /// How the VMs of a move get to the target.
    MoveMethod {
        /// The guest continues there after a short pause.
        Live = "live",
        /// Running VMs are stopped, moved with their data, and started.
        Restart = "restart",
        /// Nothing runs. Only data moves.
        Idle = "idle",
    }
}

words! {
    /// Why a move was started.
    MoveCause {
        /// A request for this move.
        User = "user",
        /// The drain of its node.
        Drain = "drain",
        /// A request to even out the load.
        Rebalance = "rebalance",
        /// A VM with a higher priority needs its room.
        Preemption = "preemption",
        /// Its VM is to continue from saved memory, and its node has no room for that.
        Resume = "resume",
    }
}

words! {
    /// How far a move has come.
    MovePhase {
        /// Its VMs shut down.
        Stopping = "stopping",
        /// The source copies disks and memory to the target.
        Copying = "copying",
        /// The target has the VMs and volumes now. The move can no longer be cancelled.
        HandedOver = "handed_over",
        /// The source deletes its copy.
        Cleaning = "cleaning",
        /// The move is complete.
        Done = "done",
        /// The move has failed or was cancelled. Everything is still on the source.
        Failed = "failed",
    }
}

impl MovePhase {
    /// Whether the phase is final.
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Failed)
    }
}

words! {
    /// Why a move has failed.
    MoveFailure {
        /// A user has cancelled it.
        Cancelled = "cancelled",
        /// One of its VMs, volumes or nodes has changed.
        Changed = "changed",
        /// The target cannot continue the guest, for example because its processor lacks a feature.
        Incompatible = "incompatible",
        /// The target has no room for the data.
        NoRoom = "no_room",
        /// The guest writes faster than the nodes copy.
        NotConverging = "not_converging",
        /// Anything else, such as a broken connection.
        Other = "other",
    }
}

words! {
    /// How a VM that has been started is kept from running.
    Inactive {
        /// Its vCPUs stand still. It keeps its memory.
        Paused = "paused",
        /// Its memory is on the disk of its host.
        Suspended = "suspended",
    }
}

/// What a move has copied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveProgress {
    /// Bytes of disks and files that are copied.
    pub disk_bytes: u64,
    /// Bytes of disks and files that are known to need a copy.
    pub disk_total_bytes: u64,
    /// Bytes of memory that are copied.
    pub memory_bytes: u64,
    /// Bytes of memory that are known to need a copy.
    pub memory_total_bytes: u64,
    /// Number of the round. Each round after the first copies what the guest has written meanwhile.
    pub round: u32,
    /// Share of the time for which the guest is held back, because it writes too fast.
    pub throttle_percent: u8,
}

/// What a move would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveOutline {
    /// Name of the source node.
    pub from: String,
    /// Name of the target node.
    pub to: String,
    /// How the VMs get there.
    pub method: MoveMethod,
    /// Why running VMs cannot move live.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method_reason: Option<String>,
    /// Names of all VMs that move.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Names of all volumes and snapshots whose data moves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The estimate of the bytes to copy.
    pub size_bytes: u64,
}

/// A move as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveView {
    /// Id.
    pub id: VmId,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Whether it was requested for a VM or for a volume.
    pub subject: MoveSubject,
    /// Name of that VM or volume.
    pub name: String,
    /// Name of the source node.
    pub from: String,
    /// Name of the target node.
    pub to: String,
    /// How the VMs get there.
    pub method: MoveMethod,
    /// Why running VMs cannot move live.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method_reason: Option<String>,
    /// Why the move was started.
    pub cause: MoveCause,
    /// Names of all VMs that move, as far as they still exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Names of all volumes and snapshots whose data moves, as far as they still exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The estimate of the bytes to copy, from before it began.
    pub size_bytes: u64,
    /// How far it has come.
    pub phase: MovePhase,
    /// What it has copied. The source reports this about once a second.
    pub progress: MoveProgress,
    /// Why it has failed, for programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<MoveFailure>,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// When it began, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// How long the guest of a live move was paused, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_us: Option<u64>,
}

/// The move to another node that a VM takes part in, until the VM has arrived or the move has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Migration {
    /// Id of the move.
    pub id: VmId,
    /// Name of the target node.
    pub to: String,
    /// How the VMs get there.
    pub method: MoveMethod,
    /// How far it has come.
    pub phase: MovePhase,
}
