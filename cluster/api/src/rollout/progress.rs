//! The steps of a rollout and how far it is. The replicated state stores these types, and `blixard-workflow`
//! advances them. They are not a part of the REST API.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Goal, RolloutError, RolloutOptions, StepResult, StepView};
use crate::application_spec::{ApplicationSpec, Until};
use crate::attachments::Port;
use crate::placement::Placement;
use crate::port_scope::PortScope;
use crate::removal::KeepDisk;
use crate::vm::{CloudInit, RunningConfig};
use crate::{VmId, VolumeId};

/// Most steps that run at the same time.
const STEPS_AT_ONCE: usize = 128;

/// What a user has asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// What to do.
    pub goal: Goal,
    /// The wanted state.
    pub application: ApplicationSpec,
    /// How to do it.
    pub options: RolloutOptions,
}

/// How far a rollout is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Its steps, once they are planned.
    pub steps: Option<Vec<Step>>,
    /// The results of the first steps.
    pub results: Vec<StepResult>,
    /// The VMs that have not passed their check yet. The next rollout takes over those that are left.
    pub trials: Trials,
    /// Why it has failed. No further steps begin.
    pub error: Option<RolloutError>,
}

/// VMs on trial.
pub type Trials = BTreeMap<VmId, Trial>;

/// A VM whose new configuration has not passed its check yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// Its start before the change.
    pub start: u64,
    /// Its generation before the change.
    pub generation: u64,
    /// A user has stopped it during its check, so it is not started again.
    pub is_stopped: bool,
    /// The configuration to go back to, with its secrets. Finished work has none.
    pub before: Option<RunningConfig>,
    /// The configuration just after the change. Differences from it come from other users, and stay.
    pub after: Option<RunningConfig>,
    /// The VM that had the configuration to go back to, if this one replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Predecessor>,
}

/// A VM that a rollout replaces. Its disk is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// Its id.
    pub id: VmId,
    /// Its name.
    pub name: String,
    /// Its address, which others may have looked up.
    pub address: Option<IpAddr>,
}

/// One step. Carrying it out twice has the same effect as once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The name of its object.
    pub name: String,
    /// What it does.
    pub task: Task,
    /// It may run together with the step before it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub parallel: bool,
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Creates a network.
    CreateNetwork,
    /// Makes the network internal, or opens it.
    SetInternal(bool),
    /// Grows a volume to this size in MiB.
    GrowVolume(u64),
    /// Gives the standby copy of a volume this bound in milliseconds, or removes it with 0.
    SetStandby(u64),
    /// Sets the quota of the project.
    SetQuota,
    /// Creates a volume.
    CreateVolume(VolumeId),
    /// Replaces a volume by an empty one with this id. The old one becomes a kept disk.
    RenewVolume(VolumeId),
    /// Turns a volume into a kept disk. The id is an unused one.
    KeepVolume(VolumeId),
    /// Asks the cluster whether the later steps are possible.
    CheckSteps,
    /// Waits until the VMs of a service have reached a state.
    AwaitService(Until),
    /// Waits for the client, so that no VM is removed or created after the client with its files has left.
    AwaitClient,
    /// Does something with a VM.
    Vm(VmId, VmTask),
    /// Creates a job.
    CreateJob,
    /// Changes a job.
    ChangeJob,
    /// Removes a job.
    RemoveJob,
    /// Creates the service in front of some replicas.
    CreateBalancer,
    /// Changes it.
    ChangeBalancer,
    /// Takes the ports from it that it will no longer have.
    FreePorts,
    /// Removes it from the entry of the application with this name.
    RemoveBalancer(String),
    /// Removes a network, unless others use it.
    RemoveNetwork,
    /// Deletes a volume.
    RemoveVolume(VolumeId),
    /// Removes the quota of the project.
    RemoveQuota,
}

/// What a step does with a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VmTask {
    /// Stops and removes it.
    Remove(Disposal),
    /// Waits until another removal of it is complete.
    AwaitRemoval,
    /// Creates it.
    Create(Creation),
    /// Lets the client copy its files.
    CopyFiles,
    /// Starts it, unless it has had a start after this one.
    Start(u64),
    /// Stores its time to shut down. That does not count as a change of the application.
    StoreGrace,
    /// Waits until it is ready.
    AwaitReady,
    /// Checks that its new configuration works on the other replicas that have it.
    CheckReplicas,
    /// Puts it on trial if its change needs a restart, after the same check.
    PrepareChange,
    /// Puts it on trial before it is created in the place of this VM.
    PrepareReplacement(VmId),
    /// Changes it. The number is that of its start when the step was planned.
    Change(u64),
    /// Completes a change: checks the VM if it is on trial.
    VerifyChange,
    /// Checks a VM that is on trial for another reason.
    Verify,
}

/// What happens to the disk of a VM that is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Disposal {
    /// It is deleted.
    Delete,
    /// It becomes a kept disk.
    Keep(KeepDisk),
}

/// What a new VM takes over from an earlier one of the same name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Creation {
    /// This rollout has removed the earlier VM.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replaces: bool,
    /// Its address, which others may have looked up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The node of its kept disk or its loopback ports. Only a VM on that node can take them over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_node: Option<String>,
    /// Its published ports, which keep their scopes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// Its settings. Nodes encrypt data for cloud-init only in a field with this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spec: Option<Box<Inherited>>,
}

/// The settings that a change in place would leave to a VM, merged with those of its file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inherited {
    /// Parameters of the kernel.
    pub cmdline: String,
    /// The guest always boots.
    pub cold: bool,
    /// Data for cloud-init.
    pub cloud_init: CloudInit,
    /// Size of the disk in MiB.
    pub disk_mib: u64,
    /// Storage of the disk, or `local`. Absent if the cluster cannot have storages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// Where it may run.
    #[serde(skip_serializing_if = "Placement::is_default")]
    pub placement: Placement,
    /// It publishes the ports that its image exposes.
    pub publish_exposed: bool,
    /// The scope of those ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exposed_scope: Option<PortScope>,
}

/// What a rollout has done since its progress was last stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    /// It has planned these steps.
    pub steps: Option<Vec<Step>>,
    /// The results of the steps that were under way.
    pub results: Vec<StepResult>,
    /// New, changed and ended trials.
    pub trials: Vec<(VmId, Option<Trial>)>,
    /// Why it has failed.
    pub error: Option<RolloutError>,
    /// What happens to the revisions of the application.
    pub history: Option<HistoryChange>,
    /// It has ended.
    pub has_ended: bool,
}

/// A change of the revisions of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HistoryChange {
    /// Adds a revision.
    Keep(crate::application::KeepRevision),
    /// Removes all of them.
    Forget,
}

impl Advance {
    /// Whether a temporary error has kept it from carrying out a step, or from taking a change back.
    pub fn is_worth_repeating(&self) -> bool {
        if self.has_ended {
            return self.trials.iter().any(|(_, trial)| trial.is_some());
        }
        self.error.as_ref().is_some_and(|error| error.body.retryable)
    }
}

impl Progress {
    /// Adds what was done.
    pub fn apply(&mut self, advance: &Advance) {
        if advance.steps.is_some() {
            self.steps.clone_from(&advance.steps);
        }
        self.results.extend(&advance.results);
        for (vm, trial) in &advance.trials {
            match trial {
                Some(trial) => self.trials.insert(*vm, trial.clone()),
                None => self.trials.remove(vm),
            };
        }
        if advance.error.is_some() {
            self.error.clone_from(&advance.error);
        }
    }

    /// The steps that have ended.
    pub fn finished(&self) -> impl DoubleEndedIterator<Item = (&Step, StepResult)> {
        self.steps.as_deref().unwrap_or_default().iter().zip(self.results.iter().copied())
    }

    /// The steps that have not ended.
    pub fn remaining(&self) -> &[Step] {
        self.steps.as_deref().and_then(|steps| steps.get(self.results.len()..)).unwrap_or_default()
    }

    /// The steps that are under way.
    pub fn current(&self) -> &[Step] {
        let remaining = if self.error.is_some() { &[] } else { self.remaining() };
        let mut count = 0;
        for lane in lanes(remaining).take(STEPS_AT_ONCE) {
            if count > 0 && lane.first().is_none_or(|step| !step.parallel) {
                break;
            }
            count += lane.len();
        }
        remaining.get(..count).unwrap_or_default()
    }

    /// Whether the client carries out the current steps.
    pub fn needs_client(&self) -> bool {
        let task = self.current().first().map(|step| &step.task);
        matches!(task, Some(Task::AwaitClient | Task::Vm(_, VmTask::CopyFiles)))
    }
}

/// Splits steps into lanes: each has one step, or a removal and the creation that completes it.
pub fn lanes(steps: &[Step]) -> impl Iterator<Item = &[Step]> {
    steps.chunk_by(|first, second| second.completes(first))
}

impl Step {
    /// Whether it creates a VM in the place of the one that `previous` removes. It follows that step at once,
    /// so that the VM is not away until other services have shut down.
    pub fn completes(&self, previous: &Self) -> bool {
        matches!(&self.task, Task::Vm(_, VmTask::Create(creation)) if creation.replaces)
            && matches!(previous.task, Task::Vm(_, VmTask::Remove(_)))
            && self.name == previous.name
    }

    /// Whether it checks a VM after its change.
    pub fn is_verification(&self) -> bool {
        matches!(self.task, Task::Vm(_, VmTask::Verify | VmTask::VerifyChange))
    }

    /// The step as clients see it.
    pub fn view(&self, result: Option<StepResult>) -> StepView {
        let (vm, keep_disk) = match self.task {
            Task::Vm(id, VmTask::Remove(Disposal::Keep(keep))) => (Some(id), Some(keep.word().into())),
            Task::Vm(id, _) => (Some(id), None),
            _ => (None, None),
        };
        StepView { action: self.task.action().into(), name: self.name.clone(), vm, keep_disk, result }
    }
}

impl Task {
    fn action(&self) -> &'static str {
        match self {
            Self::CreateNetwork => "create_network",
            Self::SetInternal(_) => "change_network",
            Self::GrowVolume(_) => "grow_volume",
            Self::SetStandby(_) => "change_volume",
            Self::SetQuota => "set_quota",
            Self::CreateVolume(_) => "create_volume",
            Self::RenewVolume(_) => "renew_volume",
            Self::KeepVolume(_) => "keep_volume",
            Self::CheckSteps => "check_steps",
            Self::AwaitService(_) => "await_service",
            Self::AwaitClient => "await_client",
            Self::Vm(_, VmTask::Remove(_)) => "remove_vm",
            Self::Vm(_, VmTask::AwaitRemoval) => "await_removal",
            Self::Vm(_, VmTask::Create(_)) => "create_vm",
            Self::Vm(_, VmTask::CopyFiles) => "copy_files",
            Self::Vm(_, VmTask::Start(_)) => "start_vm",
            Self::Vm(_, VmTask::StoreGrace) => "store_grace",
            Self::Vm(_, VmTask::AwaitReady) => "await_ready",
            Self::Vm(_, VmTask::CheckReplicas) => "check_replicas",
            Self::Vm(_, VmTask::PrepareChange | VmTask::PrepareReplacement(_)) => "prepare_change",
            Self::Vm(_, VmTask::Change(_)) => "change_vm",
            Self::Vm(_, VmTask::VerifyChange) => "verify_change",
            Self::Vm(_, VmTask::Verify) => "verify_vm",
            Self::CreateJob => "create_job",
            Self::ChangeJob => "change_job",
            Self::RemoveJob => "remove_job",
            Self::CreateBalancer => "create_service",
            Self::ChangeBalancer => "change_service",
            Self::FreePorts => "free_ports",
            Self::RemoveBalancer(_) => "remove_service",
            Self::RemoveNetwork => "remove_network",
            Self::RemoveVolume(_) => "remove_volume",
            Self::RemoveQuota => "remove_quota",
        }
    }
}
