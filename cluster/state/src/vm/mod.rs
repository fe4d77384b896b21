//! VMs: their records.

pub(crate) mod apply;
pub mod attention;
pub mod auto_remove;
pub mod disk;
mod exchange;
pub mod expiry;
pub mod fork;
pub mod growth;
mod health;
pub mod inactive;
mod parked;
pub(crate) mod place;
pub(crate) mod plan_size;
mod reboot;
pub mod resumption;
pub mod running;
pub(crate) mod store;
mod unstarted;
pub(crate) mod update;
pub(crate) mod upkeep;
mod waiting;
pub mod workload;

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_agent_api::Inactive;
use blixard_agent_api::report::ReasonKind;
use blixard_api::attachments::Attachments;
use blixard_api::removal::KeepDisk;
use blixard_api::vm::{Desired, Phase, VmSpec};
use blixard_api::{ProjectName, VmId};
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::guest::{Command as Workload, WorkloadExit};
use blixard_vmm_api::health::{Health, HealthCheck};
use serde::{Deserialize, Serialize};

pub(crate) use self::store::Vms;
use crate::changes::Item;
use crate::content::disk_image::DiskImage;
use crate::storage::Stored;
use crate::table::Record;
use crate::vm::expiry::Deadline;
use crate::vm::running::{Running, SpecialStart};
use crate::volume::saved::SavedVolume;
use crate::{NicRecord, NodeId, Pins, State, Upkeep};

/// Maximum number of VMs in the cluster.
pub const VMS_MAX: usize = 200_000;

/// Maximum number of VMs on one node: as many as one plan may list.
pub const NODE_VMS_MAX: usize = blixard_agent_api::plan::VMS_MAX;

/// What a node reported about a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// The start that the report is about; 0 before the first start.
    pub start: u64,
    /// Phase.
    pub phase: Phase,
    /// Why the VM is in this phase.
    #[serde(default)]
    pub reason: Option<String>,
    /// What kind of reason it is. Read it with [`Self::cause()`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ReasonKind>,
    /// The guest reported ready.
    #[serde(default)]
    pub guest_ready: bool,
    /// When the start began, in milliseconds of Unix time.
    #[serde(default)]
    pub started_at_ms: Option<u64>,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default)]
    pub ended_at_ms: Option<u64>,
    /// Why the VMM ended.
    #[serde(default)]
    pub exit: Option<ExitReason>,
    /// How the workload ended.
    #[serde(default)]
    pub workload: Option<WorkloadExit>,
    /// Health of the workload, if it runs and has a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// It ended because its host went down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interrupted: bool,
    /// Its agent has suspended it until it is needed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub asleep: bool,
    /// Its VMM can move it live.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_migrate: bool,
}

impl Observed {
    /// The value before anything was reported about this start.
    pub fn nothing(start: u64) -> Self {
        Self {
            start,
            phase: Phase::Pending,
            reason: None,
            cause: None,
            guest_ready: false,
            started_at_ms: None,
            ended_at_ms: None,
            exit: None,
            workload: None,
            health: None,
            interrupted: false,
            asleep: false,
            can_migrate: false,
        }
    }
}

/// A VM. Each change copies its record, so the large parts that seldom change are shared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRecord {
    /// Identity.
    pub id: VmId,
    /// Its project.
    pub project: ProjectName,
    /// Name, unique in the project.
    pub name: String,
    /// What the user asked for, in the [stored form](blixard_api::upgrade::spelling). A running VM may have
    /// another configuration: see [`Self::config`].
    pub spec: Arc<VmSpec>,
    /// Ports, names and volumes.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Arc<Attachments>,
    /// The content that it was created from.
    pub pins: Arc<Pins>,
    /// What it runs: the settings of the image and the spec, merged. If absent, a shell on the console.
    #[serde(default)]
    pub workload: Option<Workload>,
    /// Its health check: the settings of the image and the spec, merged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// Its first nic, when it has one.
    #[serde(default)]
    pub nic: Option<NicRecord>,
    /// Its nics in further networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_nics: Vec<NicRecord>,
    /// Counts the changes of its desired state, from 1.
    pub generation: u64,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// The desired state.
    pub desired: Desired,
    /// Time for a clean shutdown, in milliseconds.
    pub grace_ms: u64,
    /// Number of its newest start; 0 if it was created stopped or suspended, and never started.
    pub start: u64,
    /// The node on which it is placed.
    pub node: NodeId,
    /// Counts its placements, from 1.
    pub epoch: u64,
    /// Generation of the first plan of its node that no longer lists it; 0 while it is listed.
    #[serde(default)]
    pub unlisted_since: u64,
    /// The newest report of its node that was worth keeping.
    pub observed: Observed,
    /// Whether it has run in this placement, so its node has its volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_volume: bool,
    /// Set if it is being removed and its node has to keep its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_disk: Option<KeepDisk>,
    /// Whether it is being moved, and how often it was restarted automatically.
    #[serde(default, skip_serializing_if = "Upkeep::is_default")]
    pub upkeep: Upkeep,
    /// What it was forked from, if it is a fork.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<Fork>,
    /// What its newest start runs with, if it was changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<Box<Running>>,
    /// How its newest start differs from others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub special: Option<SpecialStart>,
    /// The named volumes of its parent, if it is a suspended fork.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saved_volumes: Vec<SavedVolume>,
    /// The start after which its image was changed, and the image that its disk has until the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ran_with: Option<Box<(u64, DiskImage)>>,
    /// The start after which an unfinished exchange of its disk began, and the image below the other disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exchange: Option<Box<(u64, DiskImage)>>,
    /// Its own disk is a named volume: see [`Self::own_volume`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_own_volume: bool,
    /// The storages of its volumes.
    #[serde(default, skip_serializing_if = "Stored::is_empty")]
    pub stored: Stored,
    /// Set while a user wants its newest start paused or suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inactive: Option<Inactive>,
    /// The other nodes on which its newest start has run. Their hosts may still translate its connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_nodes: Vec<NodeId>,
    /// When it expires, if it has `spec.expiry`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Deadline>,
}

impl Record for VmRecord {
    type Key = VmId;

    fn key(&self) -> VmId {
        self.id
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        // Watchers get every change of a VM, so the tracker needs no items to compare.
        Vec::new()
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.index(self);
    }
}

/// The origin of a fork.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The parent VM; it may be gone by now.
    pub of: VmId,
    /// The start of the parent in which it was forked.
    pub start: u64,
    /// The snapshot. All forks with the same snapshot continue from the same moment.
    pub snapshot: VmId,
    /// The start in which its guest first continued from the snapshot. Stored here, since later reports about
    /// an ended VM may no longer show it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub begun: Option<u64>,
    /// The placement that continues from the snapshot. It is a later one after the VM went back to a
    /// snapshot.
    #[serde(default = "first", skip_serializing_if = "is_first")]
    pub epoch: u64,
    /// That placement continues with named volumes from the snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_volumes: bool,
}

fn first() -> u64 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
fn is_first(number: &u64) -> bool {
    *number == first()
}

impl VmRecord {
    /// Whether the newest start has ended, or the VM was stopped before it began, or it is a suspended fork.
    /// Such a VM needs only disk.
    pub fn has_ended(&self) -> bool {
        self.is_end(&self.observed)
    }

    pub(crate) fn is_end(&self, observed: &Observed) -> bool {
        matches!(observed.phase, Phase::Stopped | Phase::Suspended | Phase::Failed)
            && !self.is_suspension(observed)
    }

    /// Whether a report is about the current situation. Reports about an older start are ignored: the end of
    /// start 1 must not look like the end of start 2, nor a fork that could not be suspended like one that
    /// cannot start. There are two exceptions: preparations always count, and so does every report about a VM
    /// that is to stop, to be deleted or to leave its node. No report counts while it is parked.
    pub fn is_news(&self, observed: &Observed) -> bool {
        if self.is_parked() || self.is_about_arrival(observed) {
            return false;
        }
        let preparing = matches!(observed.phase, Phase::Pending | Phase::Preparing);
        let leaves = self.upkeep.leaving.is_some();
        observed.start >= self.start || preparing || self.desired != Desired::Running || leaves
    }

    /// Whether a VMM ran in the newest start, or the VM was suspended: in both cases it has a volume. Older
    /// starts do not count, since they may have been in another placement.
    pub fn has_run(&self) -> bool {
        let observed = &self.observed;
        let there = [Phase::Starting, Phase::Running, Phase::Paused, Phase::Suspended];
        let ran = there.contains(&observed.phase)
            || observed.guest_ready
            || observed.exit.is_some()
            || observed.workload.is_some();
        ran && observed.start == self.start
    }
}

/// Whether `labels` has every label of `wanted`, with the same value.
pub fn labels_match(labels: &BTreeMap<String, String>, wanted: &[(String, String)]) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}
