//! Sets and renews the time to live of VMs. `background/expiry.rs` acts when it has ended.

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ONE_OFF;
use blixard_api::expiry::{Expiry, ExpiryAction, RenewVm, TTL_MS};
use blixard_api::job::JOB_LABEL;
use blixard_api::vm::{ForkVm, VmSpec, VmView};
use blixard_api::{Detail, annotations, endpoint};

use super::TRIES_MAX;
use crate::operations::error::detail;
use crate::operations::vm_admission::{Renewal, admit};
use crate::operations::{Call, Failure, Input, Operation, Replied};
use crate::state::{Refusal, VmRecord};

impl Operation for endpoint::RenewVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RenewVm>) -> Replied<VmView> {
        let api = &cx.api;
        let renewal = body.or_default()?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        // The checks depend on the present expiry.
        api.catch_up().await?;
        let mut tries = 0;
        loop {
            tries += 1;
            let vm = api.find(&cx.project, &cx.name)?;
            check_renewal(&vm, renewal)?;
            let wanted = admit(&cx.caller, &api.consensus.replica().state(), Renewal::of(&vm, renewal), ())?;
            match api.propose_admitted(key.clone(), wanted.command(if_generation)).await? {
                (_, Err(Refusal::Generation { .. })) if if_generation.is_none() && tries < TRIES_MAX => {}
                (revision, outcome) => return api.vm_answer(revision, outcome?),
            }
        }
    }
}

fn check_renewal(vm: &VmRecord, renewal: RenewVm) -> Result<(), Failure> {
    if renewal.ttl_ms.is_none() && vm.spec.expiry.is_none() {
        return Err(Failure::field("ttl_ms", "required", "is required, since the VM has no expiry"));
    }
    let wanted = renewal.applied_to(vm.spec.expiry);
    if let Some((field, code, text)) = wanted.and_then(|expiry| problem(expiry, &vm.spec)) {
        return Err(Failure::field(field, code, text));
    }
    Ok(())
}

/// Why a VM with this specification cannot have an expiry: the field, the code and the message.
fn problem(expiry: Expiry, spec: &VmSpec) -> Option<(&'static str, &'static str, &'static str)> {
    let has = |label: &str| spec.labels.contains_key(label);
    if !TTL_MS.contains(&expiry.ttl_ms) {
        Some(("ttl_ms", "out_of_range", "a second to a year is allowed"))
    } else if has(JOB_LABEL) || (has(APP_LABEL) && !has(ONE_OFF)) {
        Some(("ttl_ms", "bad_format", "applications and jobs remove their VMs themselves; leave it out"))
    } else if expiry.action == ExpiryAction::Suspend && !spec.placement.devices.is_empty() {
        Some(("action", "bad_format", "a VM with devices cannot be suspended; use remove"))
    } else {
        None
    }
}

pub(super) fn check(spec: &VmSpec, wrong: &mut impl FnMut(&str, &str, String)) {
    if let Some((field, code, text)) = spec.expiry.and_then(|expiry| problem(expiry, spec)) {
        wrong(&format!("expiry.{field}"), code, text.into());
    }
}

/// Checks what a fork does not get from its parent. It has no devices, and belongs to no application or job.
pub(super) fn check_fork(fork: &ForkVm, found: &mut Vec<Detail>) {
    if let Some((field, code, text)) = fork.expiry.and_then(|expiry| problem(expiry, &VmSpec::of_image(""))) {
        found.push(detail(format!("expiry.{field}"), code, text));
    }
    if let Some((code, text)) = fork.annotations.as_ref().and_then(annotations::problem) {
        found.push(detail("annotations", code, text));
    }
}
