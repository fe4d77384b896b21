//! Typed calls for the node. Each call opens its own connection, because the agent may have restarted since
//! the last one.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError, MESSAGE_BYTES_MAX, Message};
use blixard_netd_api::request::ROUTE_TIME_MAX;
use blixard_netd_api::routing::{RoutingStatus, RoutingUpdate};
use blixard_project::ProjectName;
use blixard_vmm_api::outbound::Admission;
use blixard_vmm_api::stats::Sample;
use blixard_vmm_api::{MoveId, VmId, VolumeId};
use serde::Serialize;

use crate::blob::{BlobRef, Digest};
use crate::capture::{Capture, WantedDisk};
use crate::changes::{PlanChange, ReportChange, ReportVersion};
use crate::moves::{MoveReply, MoveRequest};
use crate::plan::{Generation, HostPlan};
use crate::protocol::{self, Numbered};
use crate::report::HostReport;
use crate::request::{Finding, OBSERVE_WAIT_MS_MAX, Problem, Reply, Request};
use crate::standby::{Opened, StandbyRequest};
use crate::usage::{HostUsage, Scope};

/// Longest time an ordinary call may take.
const CALL_TIME_MAX: Duration = Duration::from_secs(20);
/// Longest time for a step of a move that does not visit all parts. A VMM may have to wait for its disks.
const MOVE_TIME_MAX: Duration = Duration::from_secs(90);
/// Longest time that copying content may take.
const PUT_TIME_MAX: Duration = Duration::from_secs(600);
/// Longest time that copying a volume may take.
const COPY_TIME_MAX: Duration = Duration::from_secs(6 * 3600);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The agent cannot be reached.
    #[error("the agent cannot be reached")]
    Unreachable(#[source] IpcError),
    /// The agent refused.
    #[error("the agent refused")]
    Refused(#[source] Problem),
    /// The agent has another [protocol number](protocol), and has done nothing.
    #[error("agent and node are of different versions: restart blixard-agent, then blixard-node")]
    OtherProtocol,
    /// The reply does not fit the request.
    #[error("the agent sent an unexpected reply")]
    Confused,
}

/// Name of the file in the agent's run folder with the newest lease.
pub const LEASE_FILE: &str = "lease.json";

/// Client of the agent at one socket. Calls block: async callers use a separate thread.
#[derive(Debug, Clone)]
pub struct AgentClient {
    socket: PathBuf,
}

impl AgentClient {
    /// A client of the agent that listens at `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into() }
    }

    /// Whether an agent with leases has run here since the host booted. It leaves a file beside its socket.
    pub fn has_run(&self) -> bool {
        self.socket.with_file_name(LEASE_FILE).exists()
    }

    /// See [`Request::Apply`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn apply(&self, plan: HostPlan) -> Result<HostReport, AgentError> {
        report(self.call(&Request::Apply(plan), None, CALL_TIME_MAX)?)
    }

    /// See [`Request::Change`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn change(&self, change: PlanChange, seen: ReportVersion) -> Result<ReportChange, AgentError> {
        changes(self.call(&Request::Change { change, seen }, None, CALL_TIME_MAX)?)
    }

    /// See [`Request::ObserveChanges`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn observe_changes(&self, seen: ReportVersion, wait_ms: u64) -> Result<ReportChange, AgentError> {
        let wait_ms = wait_ms.min(OBSERVE_WAIT_MS_MAX);
        let time = CALL_TIME_MAX + Duration::from_millis(wait_ms);
        changes(self.call(&Request::ObserveChanges { seen, wait_ms }, None, time)?)
    }

    /// See [`Request::StoredPlan`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn stored_plan(&self) -> Result<HostPlan, AgentError> {
        match self.call(&Request::StoredPlan, None, CALL_TIME_MAX)? {
            (Reply::Plan(plan), _) => Ok(*plan),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::Observe`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn observe(
        &self,
        agent_instance: u64,
        revision: u64,
        wait_ms: u64,
    ) -> Result<HostReport, AgentError> {
        let wait_ms = wait_ms.min(OBSERVE_WAIT_MS_MAX);
        let time = CALL_TIME_MAX + Duration::from_millis(wait_ms);
        report(self.call(&Request::Observe { agent_instance, revision, wait_ms }, None, time)?)
    }

    /// See [`Request::Renew`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn renew(&self, until_ms: Option<u64>, generation: Generation) -> Result<(), AgentError> {
        match self.call(&Request::Renew { until_ms, generation }, None, CALL_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::Route`]. The update may have any size.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn route(&self, update: RoutingUpdate) -> Result<RoutingStatus, AgentError> {
        update.send(|part| match self.call(&Request::Route(part), None, ROUTE_TIME_MAX + CALL_TIME_MAX)? {
            (Reply::Routing(status), _) => Ok(status),
            _ => Err(AgentError::Confused),
        })
    }

    /// See [`Request::Admit`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn admit(&self, admission: Admission) -> Result<(), AgentError> {
        match self.call(&Request::Admit(admission), None, CALL_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::PutKey`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn put_key(&self, wanted: String, key: crate::MemoryKey) -> Result<(), AgentError> {
        match self.call(&Request::PutKey { wanted, key }, None, CALL_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::PutBlob`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn put_blob(&self, blob: BlobRef, file: &impl AsFd) -> Result<(), AgentError> {
        match self.call(&Request::PutBlob(blob), Some(file.as_fd()), PUT_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::OpenBlob`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn open_blob(&self, digest: Digest) -> Result<OwnedFd, AgentError> {
        stream(self.call(&Request::OpenBlob { digest }, None, CALL_TIME_MAX)?)
    }

    /// See [`Request::OpenExec`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn open_exec(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        stream(self.call(&Request::OpenExec { vm }, None, CALL_TIME_MAX)?)
    }

    /// See [`Request::OpenConsole`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn open_console(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        stream(self.call(&Request::OpenConsole { vm }, None, CALL_TIME_MAX)?)
    }

    /// See [`Request::OpenLog`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn open_log(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        stream(self.call(&Request::OpenLog { vm }, None, CALL_TIME_MAX)?)
    }

    /// See [`Request::OpenOutput`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn open_output(&self, vm: VmId) -> Result<OwnedFd, AgentError> {
        stream(self.call(&Request::OpenOutput { vm }, None, CALL_TIME_MAX)?)
    }

    /// See [`Request::Metrics`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn metrics(&self, vm: VmId) -> Result<Vec<Sample>, AgentError> {
        match self.call(&Request::Metrics { vm }, None, CALL_TIME_MAX)? {
            (Reply::Metrics(samples), _) => Ok(samples),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::Usage`] and [`Request::CpuUsage`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn usage(&self, scope: Scope) -> Result<HostUsage, AgentError> {
        let request = match scope {
            Scope::All => Request::Usage,
            Scope::Cpu => Request::CpuUsage,
        };
        match self.call(&request, None, CALL_TIME_MAX)? {
            (Reply::Usage(usage), _) => Ok(usage),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::Doctor`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn doctor(&self) -> Result<Vec<Finding>, AgentError> {
        match self.call(&Request::Doctor, None, CALL_TIME_MAX)? {
            (Reply::Findings(findings), _) => Ok(findings),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::StopAll`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn stop_all(&self, within: Duration) -> Result<(), AgentError> {
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        self.call_unnumbered(&Request::StopAll { within_ms }, within.saturating_add(CALL_TIME_MAX))
    }

    /// See [`Request::DropVolume`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn drop_volume(&self, id: VmId) -> Result<(), AgentError> {
        match self.call(&Request::DropVolume { id }, None, CALL_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::AttachVolume`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn attach_volume(&self, id: VmId, vm: VmId) -> Result<(), AgentError> {
        match self.call(&Request::AttachVolume { id, vm }, None, CALL_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::AssignVolume`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn assign_volume(&self, id: VmId, project: ProjectName) -> Result<(), AgentError> {
        match self.call(&Request::AssignVolume { id, project }, None, CALL_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::ExportVolume`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn export_volume(&self, id: VmId) -> Result<OwnedFd, AgentError> {
        stream(self.call(&Request::ExportVolume { id }, None, COPY_TIME_MAX)?)
    }

    /// See [`Request::OpenImport`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn open_import(&self) -> Result<[OwnedFd; 2], AgentError> {
        match self.call(&Request::OpenImport, None, CALL_TIME_MAX)? {
            (Reply::Stream, files) => files.try_into().map_err(|_| AgentError::Confused),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::ImportVolume`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn import_volume(&self, id: VolumeId, file: &impl AsFd) -> Result<(), AgentError> {
        match self.call(&Request::ImportVolume { id }, Some(file.as_fd()), COPY_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::RestoreVolume`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn restore_volume(&self, id: VmId, vm: VmId) -> Result<(), AgentError> {
        match self.call(&Request::RestoreVolume { id, vm }, None, COPY_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::Capture`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn capture(&self, disks: &[WantedDisk]) -> Result<Capture, AgentError> {
        match self.call(&Request::Capture { disks: disks.to_vec() }, None, COPY_TIME_MAX)? {
            (Reply::Captured(reply), files) => {
                reply.with_files(files, disks.len()).ok_or(AgentError::Confused)
            }
            _ => Err(AgentError::Confused),
        }
    }

    /// Copies a regular file with an ext4 file system (sparse; not inspected) and makes it the own disk of a
    /// planned VM that does not run, also one that has never been started. The previous disk, if any, becomes
    /// a kept disk, as with [`Request::RestoreVolume`]. A failure leaves the previous disk in place.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn import_disk(&self, vm: VmId, file: &impl AsFd) -> Result<(), AgentError> {
        match self.call(&Request::ImportDisk { vm }, Some(file.as_fd()), COPY_TIME_MAX)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::Move`]. There is a descriptor exactly if the reply is [`MoveReply::Stream`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn move_request(
        &self,
        id: MoveId,
        request: MoveRequest,
    ) -> Result<(MoveReply, Option<OwnedFd>), AgentError> {
        let time = match request {
            MoveRequest::Describe | MoveRequest::Prepare(_) | MoveRequest::Complete => PUT_TIME_MAX,
            _ => MOVE_TIME_MAX,
        };
        match self.call(&Request::Move { id, request }, None, time)? {
            (Reply::Move(reply), files) if files.len() == usize::from(reply == MoveReply::Stream) => {
                Ok((reply, files.into_iter().next()))
            }
            _ => Err(AgentError::Confused),
        }
    }

    /// See [`Request::Standby`].
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn standby(&self, request: StandbyRequest) -> Result<Opened, AgentError> {
        match self.call(&Request::Standby(request), None, MOVE_TIME_MAX)? {
            (Reply::Standby(reply), files) => Ok(Opened { reply, files }),
            _ => Err(AgentError::Confused),
        }
    }

    fn call(
        &self,
        request: &Request,
        descriptor: Option<BorrowedFd<'_>>,
        time: Duration,
    ) -> Result<(Reply, Vec<OwnedFd>), AgentError> {
        let message =
            self.exchange(&Numbered::new(request), descriptor, time).map_err(AgentError::Unreachable)?;
        match protocol::open(&message).map_err(AgentError::Unreachable)? {
            None => Err(AgentError::OtherProtocol),
            Some(Reply::Refused(problem)) => Err(AgentError::Refused(problem)),
            Some(reply) => Ok((reply, message.descriptors)),
        }
    }

    /// Sends a request without a protocol number, whose reply is [`Reply::Done`].
    pub(crate) fn call_unnumbered(&self, request: &impl Serialize, time: Duration) -> Result<(), AgentError> {
        let reply = self.exchange(request, None, time).and_then(|message| message.decode());
        match reply.map_err(AgentError::Unreachable)? {
            Reply::Done => Ok(()),
            Reply::Refused(problem) => Err(AgentError::Refused(problem)),
            _ => Err(AgentError::Confused),
        }
    }

    fn exchange(
        &self,
        request: &impl Serialize,
        descriptor: Option<BorrowedFd<'_>>,
        time: Duration,
    ) -> Result<Message, IpcError> {
        let (connection, deadline) = (Connection::connect(&self.socket)?, Instant::now() + time);
        connection.send(request, descriptor.as_slice(), deadline)?;
        connection.receive(MESSAGE_BYTES_MAX, Some(deadline))?.ok_or(IpcError::Closed)
    }
}

fn changes(answer: (Reply, Vec<OwnedFd>)) -> Result<ReportChange, AgentError> {
    match answer {
        (Reply::Changes(change), _) => Ok(*change),
        _ => Err(AgentError::Confused),
    }
}

fn report(answer: (Reply, Vec<OwnedFd>)) -> Result<HostReport, AgentError> {
    match answer {
        (Reply::Report(report), _) => Ok(*report),
        _ => Err(AgentError::Confused),
    }
}

fn stream(answer: (Reply, Vec<OwnedFd>)) -> Result<OwnedFd, AgentError> {
    match answer {
        (Reply::Stream, descriptors) => descriptors.into_iter().next().ok_or(AgentError::Confused),
        _ => Err(AgentError::Confused),
    }
}
