//! What requests have to do with `spec.auto_remove`. `background/auto_remove.rs` removes the VMs.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ONE_OFF;
use blixard_api::job::JOB_LABEL;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::VmSpec;
use blixard_policy::Action;

use crate::raft::ProposeError;
use crate::raft::replica::{Changed, HISTORY_MAX};
use crate::service::compat::Client;
use crate::service::error::detail;
use crate::service::{Api, Context, Failure};
use crate::state::level::AUTO_REMOVE_LEVEL;
use crate::state::{Command, Proposal, VmChange, VmRecord, VmUpdate};

/// Shortest and longest delay in milliseconds.
const DELAY_MS: std::ops::RangeInclusive<u64> = 1000..=24 * 60 * 60 * 1000;
/// Time for a restore between a stop and a start, in milliseconds.
const RESTORE_MS: u64 = 600_000;
/// How often a hold is renewed within one delay, so that some renewals may fail.
const RENEWALS: u64 = 4;

pub(super) fn check(spec: &VmSpec, wrong: &mut impl FnMut(&str, &str, String)) {
    let Some(wanted) = spec.auto_remove else { return };
    if !DELAY_MS.contains(&wanted.delay_ms) {
        wrong("auto_remove.delay_ms", "out_of_range", "a second to a day is allowed".into());
    }
    let has = |label: &str| spec.labels.contains_key(label);
    if spec.restart.when != RestartWhen::Never {
        let text = "a VM that is removed at its end cannot have a restart policy; use --rm or --restart";
        wrong("auto_remove", "bad_format", text.into());
    } else if has(JOB_LABEL) || (has(APP_LABEL) && !has(ONE_OFF)) {
        let text = "applications and jobs remove their VMs themselves; leave it out";
        wrong("auto_remove", "bad_format", text.into());
    }
}

/// Checks that cluster and caller may give a VM this name and specification.
pub(super) fn permit(cx: &Context, name: &str, spec: &VmSpec) -> Result<(), Failure> {
    if spec.auto_remove.is_none() {
        return Ok(());
    }
    // The proposal would be refused too. But clients need the field, to repeat the request without it.
    let has = cx.api.feature_level();
    if has < AUTO_REMOVE_LEVEL {
        let mut failure = Failure::from(ProposeError::Level { needs: AUTO_REMOVE_LEVEL, has });
        failure.body.details.push(detail(
            "spec.auto_remove",
            "unknown",
            "the cluster does not support it yet",
        ));
        return Err(failure);
    }
    cx.caller.need_for(Action::VmDelete, name, &spec.labels)
}

/// The same for an update that sets the field. It may also remove a name or a label that protects the VM.
pub(super) fn permit_update(cx: &Context, vm: &VmRecord, update: &VmUpdate) -> Result<(), Failure> {
    if update.spec.auto_remove.is_none() || update.spec.auto_remove == vm.spec.auto_remove {
        return Ok(());
    }
    cx.caller.need_for(Action::VmDelete, &vm.name, &vm.spec.labels)?;
    permit(cx, &update.name, &update.spec)
}

/// Lengthens the delay of a VM before the command line of 0.1.0 stops it. That may be the first step of its
/// `restore --stop`, which does not expect a stop to remove the VM.
pub(super) async fn leave_time_to_restore(cx: &Context, name: &str) -> Result<(), Failure> {
    let vm = cx.api.find_newest(&cx.project, name).await?;
    if vm.spec.auto_remove.is_none_or(|removal| removal.delay_ms >= RESTORE_MS) {
        return Ok(());
    }
    let patch = serde_json::json!({ "spec": { "auto_remove": { "delay_ms": RESTORE_MS } } });
    let update = Box::new(cx.api.patched(&vm, &patch, Client::Current)?);
    cx.api
        .propose(None, Command::UpdateVm { id: vm.id, update, if_generation: Some(vm.generation) })
        .await
        .map(drop)
}

/// Delays the automatic removal of a VM until this future is dropped.
pub(super) async fn hold(api: &Api, id: VmId) -> ! {
    loop {
        let vm = api.consensus.replica().state().vm(id).cloned();
        if let Some(vm) = vm.as_ref().filter(|vm| vm.ending().is_some()) {
            let command = Command::Vm { id, epoch: vm.epoch, change: VmChange::Hold };
            let proposal = Proposal { now_ms: api.consensus.clock().now_ms(), key: None, by: None, command };
            if let Err(error) = api.consensus.propose(proposal).await {
                tracing::debug!(vm = %id, "cannot delay the removal of a VM: {error}");
            }
        }
        let delay_ms = vm.and_then(|vm| vm.spec.auto_remove).unwrap_or_default().delay_ms;
        tokio::time::sleep(Duration::from_millis(delay_ms / RENEWALS)).await;
    }
}

/// The record with which a VM that is gone has waited for its automatic removal, after a revision. A node
/// that was behind applies end and removal at once, and its clients still need the exit code.
pub(super) fn last_record(api: &Api, id: VmId, after: u64) -> Option<Arc<VmRecord>> {
    let changes = api.consensus.replica().changes_after(after, HISTORY_MAX).ok()?;
    changes.into_iter().rev().find_map(|change| match change.what {
        Changed::Vm(vm) if vm.id == id && vm.ending().is_some() => Some(vm),
        _ => None,
    })
}
