//! What a node does on behalf of a caller with limited rights. Other nodes check these rights again, because
//! this node may be behind them.
//!
//! The caller is a task-local value around the handler, also at a node that serves a forwarded request. The
//! proposals and the requests to other nodes that the handler awaits name it. A spawned task and the body of
//! a response run outside of the handler and act as the node, unless [`carry`] wraps their work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blixard_util::locks::ignore_poison;

use super::Grant;
use super::claim::{Claim, Refused};
use crate::operations::{Api, Failure};
use crate::raft::ProposeError;
use crate::state::{Command, Outcome, Proposal};

/// Header of a request between members: a [`Claim`] as JSON in Base64. The routes for users do not read it.
pub const CALLER_HEADER: &str = "blixard-caller";
/// Header of an answer that refuses this caller: the detail for the audit log in Base64.
pub const REFUSAL_HEADER: &str = "blixard-refusal";
/// Longest wait for the revision of a claim. A request to all nodes gives each of them only 3 s to answer.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The caller of the current task, if policies apply to it.
    static BEHALF: Option<Arc<Behalf>>;
}

/// One request of a caller with limited rights.
pub(super) struct Behalf {
    grant: Grant,
    /// Whether the request may have changed the state.
    has_proposed: AtomicBool,
    refused: Mutex<Option<Refused>>,
}

impl Behalf {
    /// Returns `None` if policies do not apply to the caller.
    pub(super) fn of(grant: &Grant) -> Option<Arc<Self>> {
        grant.principal().map(|_| {
            Arc::new(Self { grant: grant.clone(), has_proposed: false.into(), refused: Mutex::default() })
        })
    }

    /// The refusal of another node, unless the request may have changed the state before.
    pub(super) fn refusal(&self) -> Option<Refused> {
        ignore_poison(self.refused.lock()).clone().filter(|_| !self.has_proposed.load(Ordering::Relaxed))
    }

    fn refuse(&self, refused: Refused) -> Failure {
        let failure = refused.failure.clone();
        *ignore_poison(self.refused.lock()) = Some(refused);
        failure
    }
}

fn present() -> Option<Arc<Behalf>> {
    BEHALF.try_with(Option::clone).ok().flatten()
}

/// Runs the handler of a request.
pub(super) fn scope<F: Future>(behalf: Option<Arc<Behalf>>, work: F) -> impl Future<Output = F::Output> {
    BEHALF.scope(behalf, work)
}

/// Keeps the current caller for work that continues after the handler has returned.
pub fn carry<F: Future>(work: F) -> impl Future<Output = F::Output> {
    scope(present(), work)
}

/// Runs work that must be done even if the caller has lost the right, such as undoing a step.
pub fn as_node<F: Future>(work: F) -> impl Future<Output = F::Output> {
    scope(None, work)
}

/// The value of [`CALLER_HEADER`] for the current caller.
///
/// # Errors
/// 500 if the caller cannot be encoded.
pub fn caller_header() -> Result<Option<String>, Failure> {
    let Some(claim) = present().and_then(|behalf| behalf.grant.claim()) else { return Ok(None) };
    let json = serde_json::to_vec(&claim).map_err(|_| Failure::internal("cannot encode the caller"))?;
    Ok(Some(BASE64.encode(json)))
}

/// Records that another node has refused the current caller. `detail` is the value of [`REFUSAL_HEADER`].
pub fn note_refusal(detail: &str, failure: Failure) -> Failure {
    let Some(behalf) = present() else { return failure };
    let detail = BASE64.decode(detail.as_bytes()).unwrap_or_default();
    behalf.refuse(Refused { detail: String::from_utf8_lossy_owned(detail), failure })
}

/// Stops a handler that has asked all nodes, where a refusal looks like a missing answer.
///
/// # Errors
/// 401 or 403 if another node has refused the current caller.
pub fn check_not_refused() -> Result<(), Failure> {
    present().and_then(|behalf| behalf.refusal()).map_or(Ok(()), |refused| Err(refused.failure))
}

/// Checks the caller that another member names in [`CALLER_HEADER`], and runs `work` for it. Requests of
/// unrestricted users and of the node itself name none.
pub async fn serve_member<F: Future>(
    api: &Api,
    caller: Option<&[u8]>,
    work: impl FnOnce(Grant) -> F,
    is_success: fn(&F::Output) -> bool,
) -> Result<F::Output, Rejection> {
    let Some(caller) = caller else { return Ok(work(Grant::ALL).await) };
    let json = BASE64.decode(caller).ok();
    let Some(claim) = json.and_then(|json| serde_json::from_slice::<Claim>(&json).ok()) else {
        let failure = Failure::malformed(format!("the header {CALLER_HEADER} cannot be read"));
        return Err(Rejection { failure, detail: None });
    };
    let (mut revisions, wanted) = (api.consensus.replica().revisions(), claim.revision);
    drop(tokio::time::timeout(CATCH_UP_MAX, revisions.wait_for(|revision| *revision >= wanted)).await);
    let grant = Grant::confirm(api, claim)?;
    let behalf = Behalf::of(&grant);
    let response = scope(behalf.clone(), work(grant)).await;
    match behalf.and_then(|behalf| behalf.refusal()) {
        Some(refused) if !is_success(&response) => Err(refused.into()),
        _ => Ok(response),
    }
}

/// Why a request of another member is not served.
pub struct Rejection {
    pub failure: Failure,
    /// The value of [`REFUSAL_HEADER`], from which the first node learns that its caller is refused.
    pub detail: Option<String>,
}

impl From<Refused> for Rejection {
    fn from(Refused { detail, failure }: Refused) -> Self {
        Self { failure, detail: Some(BASE64.encode(detail)) }
    }
}

/// Proposes a command. The leader checks only the first one of a request, so that a change of several steps
/// is not left half done.
///
/// # Errors
/// 401 or 403 if the caller has lost the right, or 503.
pub async fn propose(api: &Api, proposal: Proposal) -> Result<(u64, Outcome), Failure> {
    // A kept response belongs to work that is done already.
    let behalf = present().filter(|behalf| {
        !matches!(proposal.command, Command::KeepResponse(_)) && !behalf.has_proposed.load(Ordering::Relaxed)
    });
    if let Some(refused) = behalf.as_ref().and_then(|behalf| behalf.refusal()) {
        return Err(refused.failure);
    }
    let mut basis = behalf.as_ref().and_then(|behalf| behalf.grant.basis());
    loop {
        let result = api.consensus.propose_on(&proposal, basis.take()).await;
        let Some(behalf) = &behalf else { return Ok(result?) };
        match result {
            Err(ProposeError::Revoked) => return Err(behalf.refuse(Refused::revoked())),
            // This node has the leader's policies now. The next attempt has no basis, so it is the last one.
            Err(ProposeError::Outdated) => {
                if let Some(Err(refused)) = behalf.grant.claim().map(|claim| Grant::confirm(api, claim)) {
                    return Err(behalf.refuse(refused));
                }
                behalf.grant.confirm_objects().map_err(|refused| behalf.refuse(refused))?;
            }
            Err(
                error @ (ProposeError::Behind | ProposeError::NotLeader { .. } | ProposeError::FullDisk(_)),
            ) => return Err(error.into()),
            result => {
                behalf.has_proposed.store(true, Ordering::Relaxed);
                return Ok(result?);
            }
        }
    }
}
