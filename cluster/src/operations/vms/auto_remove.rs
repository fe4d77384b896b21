//! What requests have to do with `spec.auto_remove`. `background/auto_remove.rs` removes the VMs.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ONE_OFF;
use blixard_api::job::JOB_LABEL;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::VmSpec;

use crate::operations::Api;
use crate::raft::replica::{Changed, HISTORY_MAX};
use crate::state::{Command, Proposal, VmChange, VmRecord};

/// Shortest and longest delay in milliseconds.
const DELAY_MS: std::ops::RangeInclusive<u64> = 1000..=24 * 60 * 60 * 1000;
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
