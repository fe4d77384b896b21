//! What the API reports.

use std::net::IpAddr;

use blixard_vmm_api::control::BootTimes;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::{ExitReason, VmId};
use serde::{Deserialize, Serialize};

use super::request::VmSpec;
use crate::ProjectName;
use crate::attachments::{Attachments, Mount};
use crate::health::Health;
use crate::moves::{Inactive, Migration};
use crate::secret::SecretUse;
use crate::tolerant::{UnknownName, open_enum};

/// A VM as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmView {
    /// Id.
    pub id: VmId,
    /// Name.
    pub name: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// The wanted configuration.
    #[serde(with = "crate::upgrade::spelling::in_view")]
    pub spec: VmSpec,
    /// Ports, names and volumes. Ports that the cluster chose are filled in.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// The secrets that the workload gets: `attachments.secrets` of the request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretUse>,
    /// Fields of `spec` and `attachments` that take effect at the next start, such as `spec.memory_mib`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_start: Vec<String>,
    /// What the VM runs with until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<Box<RunningConfig>>,
    /// The newest start is without workload and health check ([`rescue`](super::StartVm::rescue)).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rescue: bool,
    /// Counts the changes of the wanted state, from 1. For `If-Match`.
    pub generation: u64,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it expires (`spec.expiry`), in milliseconds of Unix time. Absent while that time does not pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// The wanted state.
    pub desired: Desired,
    /// It should run, but a user has paused or suspended it. The phase follows when that has happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inactive: Option<Inactive>,
    /// The present phase. With `unknown`, the last one that its host reported.
    pub phase: Phase,
    /// Nobody can tell what the VM does now. It is then neither ready nor healthy, whatever `phase` says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown: Option<Box<UnknownState>>,
    /// It sleeps because it was idle (`attachments.idle_suspend_ms`). Its phase stays `running`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub asleep: bool,
    /// It is a replica without a service that does not take requests yet, or is about to stop. Its name leads
    /// to the other replicas meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withheld: bool,
    /// It has ended, and the cluster will start it again, for example because of its restart policy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarting: bool,
    /// It is being moved to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// Why the VM is in this phase, if there is a particular reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The reason for programs. Not every reason has a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason_code: Option<ReasonCode>,
    /// Name of its node. Absent while the VM waits for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// How often it has been placed on a node.
    pub epoch: u64,
    /// Number of its newest start. 0: it was created stopped or suspended, and never started.
    pub start: u64,
    /// Digest of its image.
    pub image_digest: String,
    /// The image with this digest now has other settings, so a new VM with this `spec` would get another
    /// workload or health check. Only in the response to a request for this VM if it has ended, and in lists
    /// and such responses if it belongs to an application.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub image_differs: bool,
    /// The parameters that it runs with from the boot loader of its kernel's disk, before `spec.cmdline`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kernel_parameters: Vec<String>,
    /// The VM that this one was forked from. It may be gone by now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_from: Option<VmId>,
    /// The volumes of which this suspended fork has copies, each with its size. It can be started or forked
    /// only if all are folders or anonymous volumes of a compose service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saved_volumes: Vec<Mount>,
    /// Its disk is being moved to another storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<crate::storage::Moving>,
    /// Its standby copy, if it or one of its volumes has `standby_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Box<crate::standby::StandbyView>>,
    /// It has its disk or volumes on a storage, and no volume on its host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub volumes_on_storages: bool,
    /// Its disk is or was on a storage. If such a disk outlives the VM, it is the volume `disk-ID`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_is_volume: bool,
    /// Its addresses in its first network.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub addresses: Vec<IpAddr>,
    /// Its names do not resolve to its IPv6 address, because `ipv6_names` of its network is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv4_names_only: bool,
    /// Its addresses and names in each of its networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<crate::nic::NicView>,
    /// The outbound rules of its project, if that has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    pub project_outbound: Option<Vec<crate::outbound::Rule>>,
    /// When the newest start began, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at_ms: Option<u64>,
    /// When the newest start ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// Why the VMM ended, if the newest start has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::tolerant::guest::read")]
    pub exit: Option<ExitReason>,
    /// How the workload ended, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::tolerant::guest::read")]
    pub workload: Option<WorkloadExit>,
    /// Result of the health check, if there is one and the VM is known to run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::tolerant::guest::read")]
    pub health: Option<Health>,
    /// When the newest start reached each step, if this node knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timing: Option<Timing>,
    /// Memory charged to the VM in bytes, if this node knows. As old as `observed_age_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Age of the newest report about the VM in milliseconds, if this node has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_age_ms: Option<u64>,
}

impl VmView {
    /// Its phase for people: `unknown` if that is not known.
    pub fn status(&self) -> String {
        if self.unknown.is_some() { "unknown".into() } else { self.phase.to_string() }
    }

    /// The specification that it runs with, which `spec` replaces at the next start.
    pub fn present_spec(&self) -> &VmSpec {
        self.running.as_ref().map_or(&self.spec, |running| &running.spec)
    }

    /// Whether it was created without a start, and has had none since.
    pub fn is_unstarted(&self) -> bool {
        self.start == 0 && self.forked_from.is_none()
    }

    /// Whether it can have no other `on_node_loss` than `wait` with these attachments. The cluster decides
    /// about volumes that the VM does not have yet.
    pub fn must_wait_with(&self, attachments: &Attachments) -> bool {
        if self.volumes_on_storages {
            return !attachments.shares.is_empty();
        }
        self.disk_is_volume || attachments.must_wait_for_node()
    }

    /// Whether the VM is in its phase for this reason.
    pub fn has_reason(&self, code: ReasonCode) -> bool {
        self.reason_code == Some(code)
    }
}

/// The code of the detail with which the rescue of a VM is refused that has never had a disk.
pub const NO_DISK: &str = "no_disk";

/// Why the state of a VM is not known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnknownState {
    /// Since when, in milliseconds of Unix time, if the node that answers knows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// What does not answer, for people.
    pub reason: String,
    /// What the VM waits for, for people.
    pub waits_for: String,
}

impl std::fmt::Display for UnknownState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let since = self.since_ms.map(|ms| format!(" since {}", crate::moment::show(ms))).unwrap_or_default();
        write!(f, "unknown{since}, because {}; waiting for {}", self.reason, self.waits_for)
    }
}

/// Why a VM is in its phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ReasonCode {
    /// It waits in the start queue of its host.
    Queued,
    /// Its node cannot reach the agent.
    AgentUnreachable,
    /// The agent of its host does not follow the plan.
    AgentTrouble,
    /// Its node cannot deliver its secrets.
    SecretsUndelivered,
    /// Its workload has ended for lack of memory.
    OutOfMemory,
    /// It keeps running, because its host could not suspend it.
    SuspensionFailed,
    /// Its node has no room for it, so it moves to another one with its saved memory, and continues there.
    ResumesElsewhere,
    /// That has not worked. It keeps its saved memory, and does not run.
    NotResumed,
    /// Its restart waits until the disk of a node has room.
    DiskFull,
    /// It is suspended, and the processor of its host lacks features that its saved memory needs.
    UnfitProcessor,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(ReasonCode);

/// The wanted state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Desired {
    /// The VM should run.
    Running,
    /// The VM should exist but not run.
    Stopped,
    /// The VM should be removed.
    Gone,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Desired);

/// The phases in the life of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Phase {
    /// The cluster has accepted the VM. Its node has not begun to prepare it.
    Pending,
    /// The node prepares content, volume and nic.
    Preparing,
    /// The VMM runs, but the guest is not ready yet.
    Starting,
    /// The guest is ready.
    Running,
    /// The vCPUs are paused and will continue.
    Paused,
    /// The VM is saved on disk and continues from there when it is started.
    Suspended,
    /// The VM was asked to shut down.
    Stopping,
    /// The VM has ended and can be started again.
    Stopped,
    /// The VM could not be started, or ended with an error.
    Failed,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Phase);

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Pending => "pending",
            Self::Preparing => "preparing",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Suspended => "suspended",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// When a start reached each step, in microseconds of the node's CLOCK_MONOTONIC.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Timing {
    /// The API has read the request.
    #[serde(default)]
    pub request_us: Option<u64>,
    /// The command is applied to the replicated state.
    #[serde(default)]
    pub applied_us: Option<u64>,
    /// The plan is sent to the agent.
    #[serde(default)]
    pub planned_us: Option<u64>,
    /// Steps of the agent, each with its name, beginning and end.
    #[serde(default)]
    pub steps: Vec<(String, u64, u64)>,
    /// Steps of the boot that the VMM observed.
    #[serde(default)]
    pub boot: BootTimes,
}

/// What the newest start of a VM runs with, if the VM was changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunningConfig {
    /// The specification.
    #[serde(with = "crate::upgrade::spelling::in_view")]
    pub spec: VmSpec,
    /// Ports, names and volumes.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// Digest of its image.
    pub image_digest: String,
}
