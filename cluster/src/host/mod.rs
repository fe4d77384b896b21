//! Communication between this node and its agent: plans go down, reports come up.
//!
//! * `plan`: derives the [`HostPlan`] from the state; a module of `blixard-state`
//! * `feed`: the stream of this node's plan, from the local replica or later from elsewhere
//! * [`local`]: what this node knows about its VMs and does not replicate (usage, moments, whether the
//!   agent answers)
//! * [`names`]: name servers for guests
//! * `agent_trouble`: reports to the cluster when the agent does not work
//! * `usage`: what the host and its VMs use
//! * `content`: images and kernels in the agent's store
//! * `preparations`: keeps short preparations of VMs out of the log; pure
//! * `disposable`: deletes the disks that disposable VMs have left here
//! * `recovery`: compares a recovered state with the plan that the agent has stored
//! * [`routing`]: sends tunnels, routes and services to netd, and announces the host's key
//! * [`sync`]: the loops that exchange plans, reports and content
//! * `news`: what a report says that the state lacks; `copies`: which content is sent next; both pure
//! * `order`: the order in which the news of a report enter the log
//! * `upgrade`: keeps the lease of an agent that was not restarted with this node

mod agent_trouble;
pub(crate) mod arrivals;
pub(crate) mod content;
mod copies;
pub mod disks;
mod disposable;
mod feed;
pub mod local;
pub mod names;
pub(crate) mod news;
mod order;
mod preparations;
mod recovery;
pub mod routing;
mod seen;
pub mod sync;
pub(crate) mod upgrade;
pub(crate) mod usage;

pub(crate) use blixard_state::plan;

use std::fs::File;
use std::os::fd::OwnedFd;

use blixard_agent_api::moves::{MoveReply, MoveRequest};
use blixard_agent_api::standby::{Opened, StandbyRequest};
use blixard_agent_api::usage::{HostUsage, Scope};
use blixard_agent_api::{
    AgentClient, AgentError, BlobRef, Capture, Digest, Finding, Generation, HostPlan, HostReport, MemoryKey,
    PlanChange, ReportChange, ReportVersion, WantedDisk,
};
use blixard_api::outbound::Admission;
use blixard_api::{MoveId, ProjectName, VmId, VolumeId};
use blixard_netd_api::routing::{RoutingStatus, RoutingUpdate};
use blixard_vmm_api::stats::Sample;
use futures::FutureExt;
use futures::future::BoxFuture;

/// A pending reply of the agent, or the error (see [`AgentError`]).
pub type Asked<T> = BoxFuture<'static, Result<T, AgentError>>;

/// The requests of a node to its agent. Frequent requests are asynchronous and need no waiting thread, so
/// that a simulation can answer them in simulated time. The other calls block.
///
/// The defaults are for simulated agents, which answer only some requests.
pub trait Agent: Send + Sync + 'static {
    /// Store this plan and work toward it.
    fn apply(&self, plan: HostPlan) -> Asked<HostReport>;
    /// Store this change of the plan, and return what has changed since that report.
    fn change(&self, _change: PlanChange, _seen: ReportVersion) -> Asked<ReportChange> {
        std::future::ready(Err(AgentError::Confused)).boxed()
    }
    /// Like [`Self::observe`], with only what has changed.
    fn observe_changes(&self, seen: ReportVersion, wait_ms: u64) -> Asked<ReportChange> {
        self.observe(seen.agent_instance, seen.revision, wait_ms).map(|report| report.map(Into::into)).boxed()
    }
    /// Return the stored plan.
    fn stored_plan(&self) -> Asked<HostPlan> {
        std::future::ready(Err(AgentError::Confused)).boxed()
    }
    /// Return the report as soon as it is newer than this one, or after `wait_ms`.
    fn observe(&self, agent_instance: u64, revision: u64, wait_ms: u64) -> Asked<HostReport>;
    /// Allow VMs that may be started elsewhere to run until this moment of CLOCK_BOOTTIME, if the agent's
    /// plan is at least this new. `None`: there are no leases any more.
    fn renew(&self, until_ms: Option<u64>, generation: Generation) -> Asked<()>;
    /// Pass a change of the routing on to netd.
    fn route(&self, _update: RoutingUpdate) -> Asked<RoutingStatus> {
        std::future::ready(Err(AgentError::Confused)).boxed()
    }
    /// Whether an agent has run since the host booted. If none has, no VM runs.
    fn has_run(&self) -> bool {
        true
    }
    /// Store this content.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn put_blob(&self, blob: BlobRef, file: &File) -> Result<(), AgentError>;
    /// Open content that the agent has.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn open_blob(&self, _digest: Digest) -> Result<OwnedFd, AgentError> {
        Err(AgentError::Confused)
    }
    /// Open a stream to the exec port of a guest.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn open_exec(&self, vm: VmId) -> Result<OwnedFd, AgentError>;
    /// Open a stream to the console of a VM.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn open_console(&self, vm: VmId) -> Result<OwnedFd, AgentError>;
    /// Open the console log of a VM.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn open_log(&self, vm: VmId) -> Result<OwnedFd, AgentError>;
    /// Open the recorded output of a workload.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn open_output(&self, vm: VmId) -> Result<OwnedFd, AgentError>;
    /// Read the counters of a VM's VMM.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn metrics(&self, vm: VmId) -> Result<Vec<Sample>, AgentError>;
    /// Read what the kernel counts for all VMs of the host.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn usage(&self, _scope: Scope) -> Result<HostUsage, AgentError> {
        Err(AgentError::Confused)
    }
    /// Delete a kept disk.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn drop_volume(&self, id: VmId) -> Result<(), AgentError>;
    /// Attach a kept disk to a VM that does not run.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn attach_volume(&self, id: VmId, vm: VmId) -> Result<(), AgentError>;
    /// Move a kept disk to another project.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn assign_volume(&self, _id: VmId, _project: ProjectName) -> Result<(), AgentError> {
        Err(AgentError::Confused)
    }
    /// Let a VM reach the addresses of a name.
    fn admit(&self, _admission: Admission) -> Asked<()> {
        std::future::ready(Err(AgentError::Confused)).boxed()
    }
    /// Keep a key that the report has asked for.
    fn put_key(&self, _wanted: String, _key: MemoryKey) -> Asked<()> {
        std::future::ready(Err(AgentError::Confused)).boxed()
    }
    /// Open a copy of a volume for reading.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn export_volume(&self, _id: VolumeId) -> Result<OwnedFd, AgentError> {
        Err(AgentError::Confused)
    }
    /// Fill a new volume with this content.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn import_volume(&self, _id: VolumeId, _disk: &File) -> Result<(), AgentError> {
        Err(AgentError::Confused)
    }
    /// Put a copy of a volume in the place of the disk of a VM that does not run.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn restore_volume(&self, _id: VolumeId, _vm: VmId) -> Result<(), AgentError> {
        Err(AgentError::Confused)
    }
    /// Copy disks at one instant, or only their changes.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn capture(&self, _disks: &[WantedDisk]) -> Result<Capture, AgentError> {
        Err(AgentError::Confused)
    }
    /// Put this content in the place of the disk of a VM that does not run.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn import_disk(&self, _vm: VmId, _disk: &File) -> Result<(), AgentError> {
        Err(AgentError::Confused)
    }
    /// Create a file that an import can take without a copy. Returns it for writing and for reading.
    ///
    /// # Errors
    /// See [`AgentError`]. Agents with a thin pool refuse.
    fn open_import(&self) -> Result<[File; 2], AgentError> {
        Err(AgentError::Confused)
    }
    /// Do one step of a move.
    fn move_request(&self, _id: MoveId, _request: MoveRequest) -> Asked<(MoveReply, Option<OwnedFd>)> {
        std::future::ready(Err(AgentError::Confused)).boxed()
    }
    /// Open disks for a standby.
    fn standby(&self, _request: StandbyRequest) -> Asked<Opened> {
        std::future::ready(Err(AgentError::Confused)).boxed()
    }
    /// Check the host.
    ///
    /// # Errors
    /// See [`AgentError`].
    fn doctor(&self) -> Result<Vec<Finding>, AgentError>;
}

fn blocking<T: Send + 'static>(call: impl FnOnce() -> Result<T, AgentError> + Send + 'static) -> Asked<T> {
    let called = tokio::task::spawn_blocking(call);
    async { called.await.unwrap_or(Err(AgentError::Confused)) }.boxed()
}

impl Agent for AgentClient {
    fn apply(&self, plan: HostPlan) -> Asked<HostReport> {
        let agent = self.clone();
        blocking(move || agent.apply(plan))
    }

    fn change(&self, change: PlanChange, seen: ReportVersion) -> Asked<ReportChange> {
        let agent = self.clone();
        blocking(move || agent.change(change, seen))
    }

    fn observe_changes(&self, seen: ReportVersion, wait_ms: u64) -> Asked<ReportChange> {
        let agent = self.clone();
        blocking(move || agent.observe_changes(seen, wait_ms))
    }

    fn stored_plan(&self) -> Asked<HostPlan> {
        let agent = self.clone();
        blocking(move || agent.stored_plan())
    }

    fn observe(&self, agent_instance: u64, revision: u64, wait_ms: u64) -> Asked<HostReport> {
        let agent = self.clone();
        blocking(move || agent.observe(agent_instance, revision, wait_ms))
    }

    fn renew(&self, until_ms: Option<u64>, generation: Generation) -> Asked<()> {
        let agent = self.clone();
        blocking(move || agent.renew(until_ms, generation))
    }

    fn route(&self, update: RoutingUpdate) -> Asked<RoutingStatus> {
        let agent = self.clone();
        blocking(move || agent.route(update))
    }

    fn has_run(&self) -> bool {
        self.has_run()
    }

    fn put_blob(&self, blob: BlobRef, file: &File) -> Result<(), AgentError> {
        self.put_blob(blob, file)
    }

    fn open_blob(&self, digest: Digest) -> Result<OwnedFd, AgentError> {
        self.open_blob(digest)
    }

    fn open_exec(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        self.open_exec(vm)
    }

    fn open_console(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        self.open_console(vm)
    }

    fn open_log(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        self.open_log(vm)
    }

    fn open_output(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        self.open_output(vm)
    }

    fn metrics(&self, vm: VmId) -> Result<Vec<Sample>, AgentError> {
        self.metrics(vm)
    }

    fn usage(&self, scope: Scope) -> Result<HostUsage, AgentError> {
        self.usage(scope)
    }

    fn drop_volume(&self, id: VmId) -> Result<(), AgentError> {
        self.drop_volume(id)
    }

    fn attach_volume(&self, id: VmId, vm: VmId) -> Result<(), AgentError> {
        self.attach_volume(id, vm)
    }

    fn assign_volume(&self, id: VmId, project: ProjectName) -> Result<(), AgentError> {
        self.assign_volume(id, project)
    }

    fn admit(&self, admission: Admission) -> Asked<()> {
        let agent = self.clone();
        blocking(move || agent.admit(admission))
    }

    fn put_key(&self, wanted: String, key: MemoryKey) -> Asked<()> {
        let agent = self.clone();
        blocking(move || agent.put_key(wanted, key))
    }

    fn export_volume(&self, id: VolumeId) -> Result<OwnedFd, AgentError> {
        self.export_volume(id.untyped())
    }

    fn import_volume(&self, id: VolumeId, disk: &File) -> Result<(), AgentError> {
        self.import_volume(id, disk)
    }

    fn restore_volume(&self, id: VolumeId, vm: VmId) -> Result<(), AgentError> {
        self.restore_volume(id.untyped(), vm)
    }

    fn capture(&self, disks: &[WantedDisk]) -> Result<Capture, AgentError> {
        self.capture(disks)
    }

    fn import_disk(&self, vm: VmId, disk: &File) -> Result<(), AgentError> {
        self.import_disk(vm, disk)
    }

    fn open_import(&self) -> Result<[File; 2], AgentError> {
        self.open_import().map(|files| files.map(File::from))
    }

    fn move_request(&self, id: MoveId, request: MoveRequest) -> Asked<(MoveReply, Option<OwnedFd>)> {
        let agent = self.clone();
        blocking(move || agent.move_request(id, request))
    }

    fn standby(&self, request: StandbyRequest) -> Asked<Opened> {
        let agent = self.clone();
        blocking(move || agent.standby(request))
    }

    fn doctor(&self) -> Result<Vec<Finding>, AgentError> {
        self.doctor()
    }
}
