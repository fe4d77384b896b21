//! What services and pool addresses share. Both lead clients outside the cluster to VMs, so both need the
//! rights and the hooks that guard the ports of those VMs.

use blixard_api::service::ServiceConfig;
use blixard_policy::Action;

use super::conditions::only_if;
use super::{Context, Failure};
use crate::state::{Command, Expected, Key, Outcome, Refusal, Resource};

/// How often a request is checked again if others change what it depends on.
const TRIES_MAX: usize = 8;

/// A service also exposes the VMs that get its labels later, so the caller must be allowed to change any.
pub(super) fn permit_selector(cx: &Context, spec: &ServiceConfig) -> Result<(), Failure> {
    cx.caller.need_for_any(Action::VmUpdate, &spec.selector).map_err(|mut failure| {
        let reason = &failure.body.message;
        failure.body.message =
            format!("this exposes every VM that has or gets the labels of the selector, and {reason}");
        failure
    })
}

/// Proposes the command that `check` returns, on the condition that the resources of `basis` are still as it
/// has seen them. Otherwise one request could add a port while another one changes the selector, and neither
/// would be checked with both.
pub(super) async fn propose_checked<F: Future<Output = Result<Command, Failure>>>(
    cx: &Context,
    key: Option<Key>,
    basis: &[Resource],
    check: impl Fn() -> F,
) -> Result<(u64, Outcome), Failure> {
    let versions = || -> Vec<u64> {
        let state = cx.api.consensus.replica().state();
        basis.iter().map(|resource| state.version(resource)).collect()
    };
    for _ in 0..TRIES_MAX {
        let seen = versions();
        let mut command = check().await?;
        for (resource, version) in basis.iter().zip(&seen) {
            command = only_if(Some(Expected::Version(*version)), resource.clone(), command);
        }
        // This node has applied a refused command, so it knows the newer versions by then.
        match cx.api.propose_raw(key.clone(), command).await? {
            (_, Err(Refusal::Generation { .. })) => {}
            (_, Err(Refusal::Version { .. })) if versions() != seen => {}
            done => return Ok(done),
        }
    }
    Err(Refusal::Changed("the service, its VMs or the addresses of the project".into()).into())
}
