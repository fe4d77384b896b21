//! Typed calls to a node over its Unix socket, TLS with a token, or plain HTTP.
//!
//! [`Client::call`] sends a request to any [`endpoint`]. Other methods exist only for streams, for calls of
//! several steps, and where a request must be chosen or computed.
//!
//! Each call opens its own connection, because a local connect is far cheaper than the request itself.
//!
//! The client repeats a call that a node refused as retryable. If the node does not know whether it executed
//! the call, the client repeats it only if that is safe. Most mutations carry an `Idempotency-Key`, so the
//! cluster executes them once.

mod access;
mod application;
mod cluster;
mod early_answer;
mod error;
pub mod exec;
mod host;
mod image;
mod job;
mod moves;
mod outbound;
mod process;
mod progress;
mod relay;
mod removal;
mod reply;
mod schedule;
mod specs;
mod storage;
mod stream;
mod tls;
mod transport;
mod upload;
mod versions;
mod volume;
mod watching;

use std::time::Duration;

use serde::de::DeserializeOwned;

pub use access::{AuditLines, AuditQuery};
pub use early_answer::ReadFirst;
pub use error::{ClientError, Refusal};
pub use host::{DEFAULT_HOST, Dialer, Host, NotAHost};
pub use process::{Attachment, ProcessError, ProcessEvent, ProcessInput, Processes};
pub use reply::{Complete, Reply};
pub use stream::{ByteStream, RECONNECT_TIME, Watch};
pub use transport::Stream;
pub use upload::Upload;
pub use watching::{Events, EventsQuery, LogsQuery};

use crate::endpoint::body::{self, Json, NoBody, RawStream};
use crate::endpoint::{self, Parts, Request, escape};
use crate::image::KernelView;
use crate::placement::PlacementView;
use crate::retry::Pauses;
use crate::update::UpdateOptions;
use crate::vm::{CreateVm, RestoreVm, StartVm, VmView};
use crate::{ProjectStr, UPLOAD_BYTES_MAX, WAIT_MS_MAX};
use transport::Call;

/// How long a call is repeated after retryable refusals. Three tries would not outlast an election.
const RETRY_TIME: Duration = Duration::from_secs(2);
/// Code of a refusal after which the call may have been executed.
const OUTCOME_UNKNOWN: &str = "outcome_unknown";
/// How much longer than the wait itself the client waits for the response.
pub const WAIT_SLACK: Duration = Duration::from_secs(15);

/// A client of one node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Client {
    host: Host,
    on_step: fn(&str),
}

/// What a read waits for, and how long.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    /// Names of states: a phase, `ready`, `healthy`, `unhealthy` or `gone`. The first one that the VM reaches
    /// ends the wait.
    pub until: Vec<String>,
    /// Longest time to wait, at most [`WAIT_MS_MAX`].
    pub time: Duration,
}

impl Client {
    /// Creates a client of the node at `host`. Does not connect yet.
    pub fn new(host: Host) -> Self {
        Self { host, on_step: |_| {} }
    }

    /// Calls `on_step` when a request begins to wait for a slow step, such as "converting the image".
    #[must_use]
    pub fn reporting_steps(self, on_step: fn(&str)) -> Self {
        Self { on_step, ..self }
    }

    /// Address of the node.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Sends a request, such as `endpoint::StopVm.at((project, name)).json(&stop)`. Its declaration decides
    /// how it is repeated, and what it returns.
    ///
    /// All pages of a list are returned as one. Its revision is that of the first page, so a watch from there
    /// misses nothing.
    ///
    /// # Errors
    /// See [`ClientError`], and the statuses in the declaration.
    pub async fn call<I: Complete, O: Reply>(&self, request: Request<I, O>) -> Result<O::Value, ClientError> {
        let unreadable = |source| ClientError::Unreadable { host: self.host.clone(), source };
        let (declaration, path) = (request.parts.declaration, request.parts.path.clone());
        let mut all = O::decode(&self.read(request.parts).await?).map_err(unreadable)?;
        let mut cursor = O::take_cursor(&mut all);
        while let Some(after) = cursor {
            let next = Parts::new(declaration, path.clone()).with_parameter("cursor", &escape(&after));
            let mut page = O::decode(&self.read(next).await?).map_err(unreadable)?;
            cursor = O::take_cursor(&mut page);
            O::append(&mut all, page);
        }
        Ok(all)
    }

    /// Creates a VM.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the name is taken, 422 if a field is invalid, 507 without capacity.
    pub async fn create_vm(&self, project: &ProjectStr, vm: &CreateVm) -> Result<VmView, ClientError> {
        self.call(endpoint::CreateVm.at([project]).for_real().new_vm(vm)?).await
    }

    /// Returns where a VM would be placed, and why not elsewhere.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if a field is invalid.
    pub async fn explain_vm(
        &self,
        project: &ProjectStr,
        vm: &CreateVm,
    ) -> Result<PlacementView, ClientError> {
        self.call(endpoint::CreateVm.at([project]).dry_run().new_vm(vm)?).await
    }

    /// Creates a VM without starting it.
    ///
    /// # Errors
    /// As [`create_vm`](Self::create_vm).
    pub async fn create_stopped_vm(
        &self,
        project: &ProjectStr,
        vm: &CreateVm,
    ) -> Result<VmView, ClientError> {
        let request = endpoint::CreateVm.at([project]).flag("stopped", true).for_real();
        self.call(request.new_vm(vm)?).await
    }

    /// Returns one VM as soon as it reaches one of the states in `wait`.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, also when the VM is gone after a wait for `gone`; 408 after the timeout.
    pub async fn wait_vm(
        &self,
        project: &ProjectStr,
        name: &str,
        wait: &Wait,
    ) -> Result<VmView, ClientError> {
        let ms = u64::try_from(wait.time.as_millis()).unwrap_or(WAIT_MS_MAX).min(WAIT_MS_MAX);
        let until: Vec<String> = wait.until.iter().map(|u| escape(u)).collect();
        let request = endpoint::GetVm.at((project, name)).encoded("wait", &until.join(","));
        self.call(request.query("timeout_ms", [ms]).within(Duration::from_millis(ms) + WAIT_SLACK)).await
    }

    /// Starts a VM without its workload and health check, so that `exec` can repair it or copy files. Returns
    /// before the VM runs. Stop the VM to end this; its next start has the workload again.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM runs or has never continued from its snapshot.
    pub async fn rescue_vm(&self, project: &ProjectStr, name: &str) -> Result<VmView, ClientError> {
        let start = StartVm { rescue: true, ..StartVm::default() };
        self.call(endpoint::StartVm.at((project, name)).json(&start)).await
    }

    /// Changes a VM by a merge patch of its `name`, `spec` and `attachments`
    /// ([`difference`](crate::update::difference) makes one). The answer lists in
    /// [`next_start`](VmView::next_start) what takes effect at the next start.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the new name is taken, 412 if the VM has another generation, 422 if a
    /// field is invalid, 507 if its node has no room.
    pub async fn update_vm(
        &self,
        project: &ProjectStr,
        name: &str,
        patch: &serde_json::Value,
        options: UpdateOptions,
    ) -> Result<VmView, ClientError> {
        let request = endpoint::UpdateVm
            .at((project, name))
            .flag("restart", options.restart_grace_ms.is_some())
            .query("grace_ms", options.restart_grace_ms)
            .for_real()
            .json(patch)
            .if_generation(options.if_generation);
        self.call(request).await
    }

    /// Has a stopped VM continue from a snapshot with its memory: a suspended fork of it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped or is on another node, 507 if that has no room.
    pub async fn restore_vm(
        &self,
        project: &ProjectStr,
        name: &str,
        snapshot: &str,
    ) -> Result<VmView, ClientError> {
        let wanted = RestoreVm { snapshot: snapshot.to_owned() };
        self.call(endpoint::RestoreVm.at((project, name)).json(&wanted)).await
    }

    /// Opens a stream of exec frames (`blixard_vmm_api::guest::frame`) to the guest's init.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM does not run.
    pub async fn exec(&self, project: &ProjectStr, name: &str) -> Result<Stream, ClientError> {
        self.upgrade(endpoint::ExecVmRaw.at((project, name))).await
    }

    /// Opens the serial console as a stream of bytes in both directions.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM does not run.
    pub async fn console(&self, project: &ProjectStr, name: &str) -> Result<Stream, ClientError> {
        self.upgrade(endpoint::OpenVmConsoleRaw.at((project, name))).await
    }

    /// Opens a disk of a snapshot or backup for [`blixard_util::remote_disk`].
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn read_saved_disk(&self, project: &ProjectStr, name: &str) -> Result<Stream, ClientError> {
        self.upgrade(endpoint::ReadSavedDisk.at((project, name))).await
    }

    /// Imports a kernel bundle.
    ///
    /// # Errors
    /// See [`ClientError`]; 409, 413, 422.
    pub async fn import_kernel(&self, name: &str, upload: Upload) -> Result<KernelView, ClientError> {
        self.upload(endpoint::ImportKernel.at([]).query("name", [name]), within_limit(upload)?).await
    }

    /// Watches changes of VMs after revision `after`. The first [`Watch::next`] connects.
    pub fn watch(&self, after: u64) -> Watch {
        Watch::new(self.host.clone(), after)
    }

    async fn read(&self, request: Parts) -> Result<Vec<u8>, ClientError> {
        transport::body(&self.host, self.send(&mut Call::of(request)?).await?).await
    }

    /// Returns the body of the response while it arrives.
    async fn download<I: Complete, O>(&self, request: Request<I, O>) -> Result<ByteStream, ClientError> {
        let response = self.send(&mut Call::of(request.parts)?).await?;
        Ok(ByteStream::new(self.host.clone(), response.into_body()))
    }

    /// Sends the body while it is read. That can happen only once, so the request needs no key.
    async fn upload<T: DeserializeOwned>(
        &self,
        request: Request<body::Upload, Json<T>>,
        upload: Upload,
    ) -> Result<T, ClientError> {
        let call = Call::new(request.parts.declaration.method.clone(), request.parts.path);
        let response = self.send(&mut Call { upload: Some(Box::new(upload)), time: None, ..call }).await?;
        transport::json(&self.host, response).await
    }

    async fn upgrade(&self, request: Request<NoBody, RawStream>) -> Result<Stream, ClientError> {
        let response = self.send(&mut Call { upgrade: true, ..Call::of(request.parts)? }).await?;
        transport::upgraded(&self.host, response).await
    }

    async fn send(&self, call: &mut Call) -> Result<hyper::Response<hyper::body::Incoming>, ClientError> {
        let mut pauses = Pauses::default();
        let has_upload = call.upload.is_some();
        loop {
            match self.attempt(call).await {
                // Not after a wait that timed out (408): the caller decides whether to repeat it.
                Err(ClientError::Refused(refusal))
                    if refusal.error.retryable
                        && matches!(refusal.status, 429 | 503)
                        && !has_upload
                        && (call.repeatable || refusal.error.error != OUTCOME_UNKNOWN) =>
                {
                    let Some(pause) = pauses.within(RETRY_TIME, refusal.retry_after) else {
                        return Err(ClientError::Refused(refusal));
                    };
                    tokio::time::sleep(pause).await;
                }
                other => return other,
            }
        }
    }
}

/// Returns 128 random bits from the operating system.
///
/// # Errors
/// It gives none.
pub fn random() -> Result<u128, ClientError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| ClientError::Random(error.into()))?;
    Ok(u128::from_ne_bytes(bytes))
}

/// The client's clock in milliseconds of Unix time, as new ids have it.
pub fn now_ms() -> u64 {
    u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Refuses an image or a kernel that no node would accept.
fn within_limit(upload: Upload) -> Result<Upload, ClientError> {
    if let Some(length) = upload.length().filter(|l| *l > UPLOAD_BYTES_MAX) {
        let why = format!("{length} bytes are more than the limit of {UPLOAD_BYTES_MAX}");
        return Err(ClientError::BadRequest(why));
    }
    Ok(upload)
}

#[cfg(test)]
mod tests;
