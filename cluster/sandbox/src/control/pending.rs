//! Removes a new VM again if its request fails, or if the client leaves before the response.

use std::time::{Duration, Instant};

use blixard_api::expiry::{Expiry, ExpiryAction, RenewVm};
use blixard_api::vm::{Phase, VmView};
use blixard_api::{ClientError, VmId, endpoint};

use super::options::TIMEOUT_DEFAULT;
use super::view::{Found, vm_ref};
use crate::caller::Caller;
use crate::error::Error;

/// A start that takes longer than this does not count against the timeout.
const QUICK_START: Duration = Duration::from_secs(2);

/// The time to live of a sandbox with a short timeout while it starts. Timeouts are whole seconds, so this
/// value shows a repeated request that the sandbox still lacks its own timeout.
pub const STARTING_TTL_MS: u64 = TIMEOUT_DEFAULT * 1000 - 1;

/// A VM that its client does not know yet. It is removed when this is dropped.
pub struct Pending {
    caller: Caller,
    id: String,
    is_kept: bool,
    begin: Instant,
}

impl Pending {
    /// Sends the request that creates a VM. It completes even if this future is dropped, so that the removal
    /// cannot overtake it.
    pub async fn submit<F>(
        caller: &Caller,
        id: VmId,
        request: impl FnOnce(Caller) -> F,
    ) -> Result<(Self, VmView), ClientError>
    where
        F: Future<Output = Result<VmView, ClientError>> + Send + 'static,
    {
        let request = request(caller.clone());
        let mut pending =
            Self { caller: caller.clone(), id: id.to_string(), is_kept: false, begin: Instant::now() };
        let task = tokio::spawn(async move {
            let result = request.await;
            // Without a clear refusal, the VM may exist.
            pending.is_kept = result.as_ref().is_err_and(|error| error.status().is_some_and(|it| it != 503));
            result.map(|vm| (pending, vm))
        });
        task.await.map_err(|error| ClientError::BadRequest(error.to_string()))?
    }

    /// Leaves the VM to its expiry if the client leaves, because the client can ask for it again.
    pub fn keep_if(&mut self, is_repeatable: bool) {
        self.is_kept = is_repeatable;
    }

    /// Waits until the guest of a new sandbox is ready, and gives it its timeout.
    pub async fn ready(&self, known: Option<VmView>, ttl_ms: u64) -> Result<Found, Error> {
        let Caller { client, project, .. } = &self.caller;
        let vm = vm_ref(&self.caller, &self.id).wait_started(known, None, &()).await?;
        if vm.phase != Phase::Running {
            let reason = vm.reason.unwrap_or_else(|| format!("it is {}", vm.phase));
            return Err(Error::internal(format!("the sandbox did not start: {reason}")));
        }
        let has_ttl = vm.spec.expiry.is_some_and(|expiry| expiry.ttl_ms == ttl_ms);
        let vm = if has_ttl && self.begin.elapsed() < QUICK_START {
            vm
        } else {
            client.call(endpoint::RenewVm.at((project, &self.id)).json(&RenewVm::to(ttl_ms))).await?
        };
        Found::of(vm).ok_or_else(|| Error::conflict("the sandbox was removed while it started"))
    }

    /// Keeps the VM after a success, and removes it after an error.
    pub async fn settle<T>(mut self, result: Result<T, Error>) -> Result<T, Error> {
        if result.is_err() {
            remove(&self.caller, &self.id).await;
        }
        self.is_kept = true;
        result
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.is_kept, tokio::runtime::Handle::try_current()) {
            let (caller, id) = (self.caller.clone(), self.id.clone());
            runtime.spawn(async move { remove(&caller, &id).await });
        }
    }
}

/// The expiry while a sandbox starts. A short timeout must not end it before it is ready.
pub fn first_expiry(ttl_ms: u64, pauses: bool) -> Expiry {
    let action = if pauses { ExpiryAction::Suspend } else { ExpiryAction::Remove };
    Expiry { ttl_ms: ttl_ms.max(STARTING_TTL_MS), action }
}

async fn remove(caller: &Caller, id: &str) {
    match caller
        .client
        .call(endpoint::DeleteVm.at((&caller.project, id)).flag("force", true).flag("volumes", true))
        .await
    {
        Err(error) if error.status() != Some(404) => {
            let project = &caller.project;
            (caller.gateway.settings.log)(&format!("cannot remove the unused VM {id} of {project}: {error}"));
        }
        _ => {}
    }
}
