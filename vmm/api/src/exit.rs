//! Why a VM ended: as a value, and as the exit code of its VMM process.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::changes::Changes;
use crate::guest::WorkloadExit;
use crate::id::VmId;
use crate::standby::Tracking;
use crate::stats::FlightEvent;

/// What precedes the words of a guest in a log. They may quote its command, so `doctor --report` cuts
/// them off.
pub const FROM_GUEST: &str = "the guest reported";

/// Why a VM ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ExitReason {
    /// The guest powered itself off.
    PowerOff,
    /// The guest rebooted.
    Reset,
    /// A `Kill` request or SIGTERM.
    Killed,
    /// The guest stopped its processor, by a triple fault or with a state that KVM cannot enter, or its
    /// kernel crashed.
    GuestFault {
        /// What happened.
        detail: String,
    },
    /// The configuration or an image was refused before the guest ran.
    BadConfig {
        /// The field or image, and what is wrong.
        detail: String,
    },
    /// The host lacks something: `/dev/kvm`, a capability, memory.
    HostProblem {
        /// What is missing, and the system's error.
        detail: String,
    },
    /// The VMM made a system call that its sandbox forbids: it has a bug, or an attacker has taken it over.
    Forbidden {
        /// Number of the call.
        call: u32,
    },
    /// An error in the VMM itself.
    Internal {
        /// What happened.
        detail: String,
    },
}

impl ExitReason {
    /// True if something failed, so that the last events are worth recording.
    pub fn is_abnormal(&self) -> bool {
        !matches!(self, Self::PowerOff | Self::Reset | Self::Killed)
    }

    /// The exit code of the VMM process for this reason.
    pub fn code(&self) -> u8 {
        match self {
            Self::PowerOff => 0,
            Self::BadConfig { .. } => 2,
            Self::HostProblem { .. } => 3,
            Self::Internal { .. } => 4,
            Self::GuestFault { .. } => 5,
            Self::Reset => 6,
            Self::Killed => 7,
            Self::Forbidden { .. } => 8,
        }
    }
}

impl std::fmt::Display for ExitReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::PowerOff => f.write_str("the guest powered off"),
            Self::Reset => f.write_str("the guest asked for a reset"),
            Self::Killed => f.write_str("killed on request"),
            Self::GuestFault { detail } => write!(f, "the guest stopped with a fault: {detail}"),
            Self::BadConfig { detail } => write!(f, "refused: {detail}"),
            Self::HostProblem { detail } => write!(f, "the host cannot do it: {detail}"),
            Self::Forbidden { call } => write!(f, "it made the forbidden system call {call}"),
            Self::Internal { detail } => write!(f, "internal error: {detail}"),
        }
    }
}

/// Content of a VMM's exit-record file, for an agent that was not running when the VMM ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// Identity, as configured.
    pub vm: VmId,
    /// Why it ended.
    pub reason: ExitReason,
    /// How the workload ended, if the guest reported it.
    #[serde(default)]
    pub workload: Option<WorkloadExit>,
    /// The problem that the guest's init reported.
    #[serde(default)]
    pub guest_problem: Option<String>,
    /// The last events before an abnormal end, oldest first: at most
    /// [`EVENTS_MAX`](crate::stats::EVENTS_MAX), and one per device that had failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<FlightEvent>,
    /// The VM was to start from a [template](crate::template), and its guest never got the assignment. So
    /// nothing of the VM has run, and it may be booted instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unassigned: bool,
    /// The workload ended for lack of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub out_of_memory: bool,
    /// The changes that no client has taken, by the id of each writable disk. Empty after an abnormal end.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub changes: BTreeMap<String, Changes>,
    /// The end of the tracking for a standby. It has a cut only if the disks are equal to the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Tracking>,
}
