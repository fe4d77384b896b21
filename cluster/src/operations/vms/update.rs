//! Changes VMs in place, and restarts them.

use std::sync::Arc;

use blixard_api::endpoint;
use blixard_api::endpoint::body::OrDryRun;
use blixard_api::storage::LOCAL;
use blixard_api::update::{RunningConfig, UpdatePlan};
use blixard_api::upgrade::spelling::{self, shown};
use blixard_api::vm::{StopVm, VmSpec, VmView};
use serde::Serialize;
use serde_json::{Value, json};

use super::{TRIES_MAX, image_settings, port_scopes, vm_network};
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::operations::error::detail;
use crate::operations::options::PatchVm;
use crate::operations::storages::defaults::without_disk;
use crate::operations::vm_admission::admit;
use crate::operations::{Api, Call, Failure, Input, Operation, Replied, Reply, input};
use crate::state::storage::StorageRefusal;
use crate::state::vm::running::Config;
use crate::state::vm::workload;
use crate::state::{Answer, Command, Refusal, UpdateRefusal, VmRecord, VmUpdate};

impl Operation for endpoint::UpdateVm {
    type Options = PatchVm;

    async fn run(
        cx: &Call<Self>,
        PatchVm { dry_run, restart }: PatchVm,
        body: Input<Value>,
    ) -> Replied<OrDryRun<VmView, UpdatePlan>> {
        let (api, caller, project) = (&cx.api, &cx.caller, &cx.project);
        super::check_grace(restart.and_then(|stop| stop.grace_ms))?;
        let patch: Value = serde_json::from_slice(body.bytes())
            .map_err(|error| Failure::malformed(format!("the body is not valid JSON: {error}")))?;
        if !patch.is_object() {
            return Err(Failure::malformed("the merge patch is not a JSON object"));
        }
        // What the hooks are asked depends on the present configuration of the VM.
        let mut caught_up = api.hooks.any(Event::BeforeCreate, project);
        if caught_up {
            api.catch_up().await?;
        }
        let key = cx.key(body.bytes())?;
        if let Some((revision, kept)) = api.recall(key.as_ref())? {
            return Ok(api.vm_answer(revision, kept)?.map(OrDryRun::Done));
        }
        let if_generation = cx.if_generation()?;
        let mut tries = 0;
        loop {
            tries += 1;
            let vm = api.find_newest(project, &cx.name).await?;
            let update = match api.patched(&vm, &patch) {
                Ok(update) => {
                    let restart_grace_ms = restart.map(|stop| update.spec.grace_ms(stop.grace_ms));
                    VmUpdate { restart_grace_ms, ..update }
                }
                // An image may just have been added through another node.
                Err(failure) if !caught_up && failure.body.details.iter().any(|d| d.code == "not_found") => {
                    api.catch_up().await?;
                    caught_up = true;
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            api.check_standby_of_vm(Some(&vm.spec), &update.spec, body.bytes())?;
            let update = admit(caller, &api.consensus.replica().state(), update, &*vm)?;
            let generation = Some(if_generation.unwrap_or(vm.generation));
            if dry_run {
                let state = api.consensus.replica().state();
                let changed = state.updated(vm.id, &update, generation);
                let changed = changed.map_err(|refusal| vm_network::shown_to(caller, refusal))?;
                return Ok(Reply::at(state.revision(), OrDryRun::DryRun(plan(&vm, &changed))));
            }
            api.before_update(&vm, &update, generation).await?;
            if restart.is_some() && api.hooks.any(Event::BeforeStop, project) {
                // If the state refuses the update here, it may accept it once image and kernel are prepared.
                let changed = api.consensus.replica().state().updated(vm.id, &update, generation);
                if !vm.has_ended() && changed.ok().is_none_or(|changed| changed.needs_start()) {
                    api.hooks.before(Event::BeforeStop, || Subject::vm(&vm), project).await?;
                }
            }
            if update.renew_kernel {
                api.ensure_kernel(project, &update.spec).await?;
            }
            if update.renew_kernel || update.renew_image {
                let present = vm.pins.image.digest.to_string();
                let image = if update.renew_image { &update.spec.image } else { &present };
                api.ensure_readable(project, image, update.spec.kernel.as_deref()).await?;
            }
            api.ensure_network(project, &update.spec, &update.attachments).await?;
            if restart.is_some() {
                api.share_name(project, &vm.name).await;
            }
            let kept = (update.renew_image && patch.pointer("/spec/image").is_none()).then(|| {
                image_settings::condition(&api.consensus.replica().state(), &vm, &update.spec.image)
            });
            let mut command = update.command(vm.id, generation);
            if let Some((resource, expected)) = kept.transpose()? {
                command = command.only_if(Some(expected), resource);
            }
            match api.propose_admitted(key.clone(), command).await? {
                // This node has applied the refused command, so it knows the newer VM by now.
                (_, Err(Refusal::Generation { .. })) if if_generation.is_none() && tries < TRIES_MAX => {}
                // The name refers to another image by now.
                (_, Err(Refusal::Version { .. })) if tries < TRIES_MAX => {}
                // The disk has grown meanwhile.
                (_, Err(Refusal::Update(UpdateRefusal::Shrinks { .. })))
                    if patch.pointer("/spec/disk_mib").is_none() && tries < TRIES_MAX => {}
                (revision, outcome) => {
                    let done = outcome.map_err(|refusal| vm_network::shown_to(caller, refusal))?;
                    return Ok(api.vm_answer(revision, done)?.map(OrDryRun::Done));
                }
            }
        }
    }
}

impl Operation for endpoint::RestartVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<StopVm>) -> Replied<VmView> {
        let (api, name) = (&cx.api, &cx.name);
        let StopVm { grace_ms } = body.or_default()?;
        let (key, kept) = cx.recall(body.bytes())?;
        super::check_grace(grace_ms)?;
        let request_us = api.consensus.clock().monotonic_us();
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        let name = &api.before_change(Event::BeforeStop, key.as_ref(), &cx.project, name).await?;
        api.share_name(&cx.project, name).await;
        let command = |vm: &VmRecord| Command::RestartVm {
            id: vm.id,
            grace_ms: vm.spec.grace_ms(grace_ms),
            if_generation,
        };
        let (revision, done) = api.change_vm(key, &cx.project, name, command).await?;
        if let Answer::Vm { vm, .. } = &done {
            api.local.requested(vm.id, vm.start, request_us);
        }
        api.vm_answer(revision, done)
    }
}

impl Api {
    /// The wanted configuration of a VM after a merge patch.
    pub(in crate::operations) fn patched(
        &self,
        vm: &Arc<VmRecord>,
        patch: &Value,
    ) -> Result<VmUpdate, Failure> {
        if patch.get("id").is_some() {
            return Err(Failure::field("id", "unknown", "the id of a VM never changes"));
        }
        let names = |pointer: &str| patch.pointer(pointer).is_some();
        let (renew_image, renew_kernel) = (names("/spec/image"), names("/spec/kernel"));
        let mut spec = vm.spec.as_ref().clone();
        // The name may have been removed, while other names still refer to the image of the VM.
        if self.consensus.replica().state().image_in(&vm.project, &spec.image).is_none() {
            spec.image = vm.pins.image.digest.to_string();
        }
        let spec = spelling::patch_base(&spec, patch);
        let mut wanted = json!({ "name": vm.name, "spec": spec, "attachments": vm.shown_attachments() });
        blixard_api::update::merge(&mut wanted, patch.clone());
        if let Some(members) = wanted.as_object_mut() {
            members.insert("id".into(), json!(vm.id));
        }
        let mut parsed = input::parse(wanted.to_string().as_bytes())?;
        if wanted.get("name").is_none() {
            parsed.details.push(detail("name", "required", "is required"));
        }
        let mut wanted = self.check(&vm.project, parsed)?;
        if wanted.spec.storage != vm.spec.storage {
            let [is, wanted] =
                [&vm.spec, &wanted.spec].map(|it| it.storage.as_deref().unwrap_or(LOCAL).to_owned());
            return Err(StorageRefusal::Elsewhere { subject: format!("vm:{}", vm.name), is, wanted }.into());
        }
        spelling::keep_word_order(&mut wanted.spec, &[&vm.spec, vm.config().spec], Some(patch));
        // A kernel that was found in an image starts only VMs of that image.
        let state = self.consensus.replica().state();
        let has_kernel = |image: &str| {
            state
                .image_in(&vm.project, image)
                .is_some_and(|found| state.kernel_of(found.blob.digest).is_some())
        };
        let is_other = || has_kernel(&vm.pins.image.digest.to_string()) || has_kernel(&wanted.spec.image);
        let renew_kernel = renew_kernel || (renew_image && wanted.spec.kernel.is_none() && is_other());
        let differs = wanted.spec.restart != vm.spec.restart
            || wanted.attachments.mounts != vm.shown_attachments().mounts;
        if differs && state.is_attempt(vm.id) {
            let text = format!("the VM {:?} belongs to a job, which sets its restarts and volumes", vm.name);
            return Err(Failure::conflict(text).suggest("give the job other --retries or volumes"));
        }
        super::node_loss::of_patched(&state, vm, patch, &mut wanted);
        let name = wanted.name.unwrap_or_else(|| vm.name.clone());
        let mut update = VmUpdate {
            takes_schedules: name != vm.name && state.schedules_of_vm(vm).next().is_some(),
            name,
            spec: wanted.spec,
            attachments: wanted.attachments,
            renew_image,
            renew_kernel,
            restart_grace_ms: None,
        };
        image_settings::keep(&state, vm, &mut update)?;
        image_settings::check_exposed(&state, vm, &update)?;
        Ok(update)
    }
}

/// A specification with both spellings of its options, but without the list of them.
fn spelled(spec: &VmSpec) -> VmSpec {
    VmSpec { mirrored: Vec::new(), ..shown(spec) }
}

/// Whether the images of two configurations differ in their files or their settings.
fn has_other_image(one: Config<'_>, other: Config<'_>) -> bool {
    one.pins.image != other.pins.image
        || ((one.workload, one.health) != (other.workload, other.health)
            && workload::is_same(one.spec, other.spec))
}

/// What an update changes.
fn plan(before: &VmRecord, after: &VmRecord) -> UpdatePlan {
    let mut changed = Vec::new();
    if after.name != before.name {
        changed.push("name".to_owned());
    }
    changed.extend(differences("spec", &spelled(&before.spec), &spelled(&after.spec)));
    if has_other_image(before.wanted(), after.wanted()) && after.spec.image == before.spec.image {
        changed.push("spec.image".into());
    }
    changed.extend(differences("attachments", &before.attachments, &after.attachments));
    UpdatePlan { changed, next_start: next_start(after) }
}

/// The fields that take effect at the next start.
pub fn next_start(vm: &VmRecord) -> Vec<String> {
    let running = vm.config();
    if running == vm.wanted() {
        return Vec::new();
    }
    let mut fields = differences("spec", &spelled(running.spec), &spelled(&vm.spec));
    for (differs, field) in [
        (has_other_image(running, vm.wanted()), "spec.image"),
        (running.pins.initramfs != vm.pins.initramfs, "spec.kernel"),
        (running.pins.parameters != vm.pins.parameters, "spec.kernel"),
    ] {
        if differs && !fields.iter().any(|known| known == field) {
            fields.push(field.into());
        }
    }
    fields.extend(differences("attachments", running.attachments, &vm.attachments));
    fields
}

/// What a VM runs with, if that differs from what is wanted.
pub fn running(vm: &VmRecord) -> Option<Box<RunningConfig>> {
    vm.needs_start().then(|| {
        let config = vm.config();
        Box::new(RunningConfig {
            spec: config.spec.clone(),
            attachments: without_disk(vm, port_scopes::shown(config.attachments)),
            image_digest: config.pins.image.digest.to_string(),
        })
    })
}

/// The paths of the members in which two objects differ.
fn differences(prefix: &str, from: &impl Serialize, to: &impl Serialize) -> Vec<String> {
    let (Ok(from), Ok(to)) = (serde_json::to_value(from), serde_json::to_value(to)) else {
        return Vec::new();
    };
    match blixard_api::update::difference(&from, &to) {
        Value::Object(members) => members.keys().map(|name| format!("{prefix}.{name}")).collect(),
        _ => Vec::new(),
    }
}
