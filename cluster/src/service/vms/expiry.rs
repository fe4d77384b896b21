//! Sets and renews the time to live of VMs. `background/expiry.rs` acts when it has ended.

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ONE_OFF;
use blixard_api::expiry::{Expiry, ExpiryAction, RenewVm, TTL_MS};
use blixard_api::job::JOB_LABEL;
use blixard_api::vm::{ForkVm, VmSpec, VmView};
use blixard_api::{Detail, annotations, endpoint};
use blixard_policy::Action;

use super::update::TRIES_MAX;
use crate::service::error::detail;
use crate::service::{Call, Context, Failure, Input, Operation, Replied};
use crate::state::{Command, Refusal, VmRecord, VmUpdate};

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
            check_renewal(cx, &vm, renewal)?;
            let command =
                Command::RenewVm { id: vm.id, renewal, if_generation: if_generation.or(Some(vm.generation)) };
            match api.propose_raw(key.clone(), command).await? {
                (_, Err(Refusal::Generation { .. })) if if_generation.is_none() && tries < TRIES_MAX => {}
                (revision, outcome) => return api.vm_answer(revision, outcome?),
            }
        }
    }
}

fn check_renewal(cx: &Context, vm: &VmRecord, renewal: RenewVm) -> Result<(), Failure> {
    if renewal.ttl_ms.is_none() && vm.spec.expiry.is_none() {
        return Err(Failure::field("ttl_ms", "required", "is required, since the VM has no expiry"));
    }
    let wanted = renewal.applied_to(vm.spec.expiry);
    if let Some((field, code, text)) = wanted.and_then(|expiry| problem(expiry, &vm.spec)) {
        return Err(Failure::field(field, code, text));
    }
    permit(cx, &vm.name, &vm.spec, wanted.filter(|it| is_stricter(*it, vm)))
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

/// Checks that the caller may do to a VM what this expiry does.
pub(super) fn permit(cx: &Context, name: &str, spec: &VmSpec, expiry: Option<Expiry>) -> Result<(), Failure> {
    let Some(expiry) = expiry else { return Ok(()) };
    let action = if expiry.action == ExpiryAction::Suspend { Action::VmStop } else { Action::VmDelete };
    cx.caller.need_for(action, name, &spec.labels)
}

/// The same for a fork of `parent`.
pub(super) fn permit_fork(
    cx: &Context,
    name: &str,
    parent: &VmRecord,
    expiry: Expiry,
) -> Result<(), Failure> {
    permit(cx, name, &super::spec_of_fork(&parent.spec), Some(expiry))
}

/// The same for an update. It may also remove a name or a label that protects the VM.
pub(super) fn permit_update(cx: &Context, vm: &VmRecord, update: &VmUpdate) -> Result<(), Failure> {
    let stricter = update.spec.expiry.filter(|it| is_stricter(*it, vm));
    permit(cx, &vm.name, &vm.spec, stricter)?;
    permit(cx, &update.name, &update.spec, stricter)
}

/// Whether an expiry does something else to a VM than its present one, or does it sooner.
fn is_stricter(wanted: Expiry, vm: &VmRecord) -> bool {
    vm.spec.expiry.is_none_or(|present| wanted.action != present.action || wanted.ttl_ms < present.ttl_ms)
}
