//! `update` and `rename`: change VMs that exist.

mod options;
mod patch;

use std::time::Duration;

use blixard_api::attachments::Attachments;
use blixard_api::backup::SubjectKind;
use blixard_api::endpoint;
use blixard_api::image::PullImage;
use blixard_api::update::{self, UpdatePlan};
use blixard_api::vm::{Desired, VmView};
use blixard_manifest::local::folder::Folder;
use blixard_workflow::wait::VmRef;
use clap::Args;
use serde_json::json;

pub use self::options::UpdateOptions;
use self::patch::patch;
use crate::error::CliError;
use crate::options::pull::PullWhen;
use crate::options::wait::StartWait;
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::folders::deliver_to_any;
use crate::remote::lifecycle::{LONG_GRACE, each, each_awaited, started};
use crate::remote::local_mounts::{self, Receiver};
use crate::remote::pull::{self, lacks_only_the_image};
use crate::remote::shares::agent_socket;
use crate::units;

/// How often a change is made again to a VM that others change at the same time.
const TRIES_MAX: usize = 8;

/// Options of `rename`.
#[derive(Debug, Args)]
pub struct RenameOptions {
    /// Name, id or unambiguous prefix of an id
    pub vm: String,
    /// New name, unique in the project
    pub name: String,
}

/// `update`.
pub async fn update(context: &Context, options: &UpdateOptions) -> Result<u8, CliError> {
    let image = match &options.image {
        Some(image) if options.pull == PullWhen::Always => {
            let (reference, platform) = (image.clone(), options.platform.clone());
            let pull = PullImage { reference, always: true, platform, credentials: None };
            Some(pull::download(context, pull).await?.name)
        }
        other => other.clone(),
    };
    let image = image.as_deref();
    let folders = options.settings.mounts.folders()?;
    if options.dry_run {
        let explain = async |vm: VmRef<'_>| {
            let (local, _) = attach(context, options, &folders, vm).await?;
            let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
            let patch = patch(options, image, &local, &view)?;
            let plan =
                vm.client.call(endpoint::UpdateVm.at((vm.project, vm.name)).dry_run().json(&patch)).await?;
            Ok(Some(format!("{}: {}", vm.name, show(&plan))))
        };
        return each(context, "changing", &options.vms.vms, explain).await;
    }
    let ask = async |vm: VmRef<'_>| {
        let (local, copied) = attach(context, options, &folders, vm).await?;
        if !copied.is_empty() {
            // The files come first, so that the next start needs no client. The image may not be pulled yet.
            let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
            vm.client
                .call(
                    endpoint::UpdateVm
                        .at((vm.project, vm.name))
                        .dry_run()
                        .json(&patch(options, None, &local, &view)?),
                )
                .await?;
            deliver_to_any(context, &VmView { attachments: local.clone(), ..view }, &copied).await?;
        }
        let view = match change(options, image, &local, vm).await {
            Err(CliError::Client(error))
                if lacks_only_the_image(&error) && options.pull != PullWhen::Never =>
            {
                let name = image.unwrap_or_default();
                let pulled = pull::missing(context, name, options.platform.clone()).await?;
                change(options, Some(&pulled.name), &local, vm).await?
            }
            other => other?,
        };
        let output = context.output;
        if !view.next_start.is_empty() {
            let fields = words(&view.next_start);
            output.note(&format!("{0}: at the next start: {fields} (blixard restart {0})", view.name));
        }
        if options.settings.placement.on_node_loss.is_some() && view.must_wait_with(&view.attachments) {
            output.note(&format!(
                "{}: it always waits for its node, which has its volumes or shares",
                view.name
            ));
        }
        if image.is_some() {
            output.note(&format!(
                "{}: files that were changed in the VM stay and hide those of the new image",
                view.name
            ));
        }
        Ok(view)
    };
    let wait = async |vm: VmRef<'_>, view: &VmView| {
        if options.now && view.desired == Desired::Running && view.inactive.is_none() {
            let grace = Duration::from_millis(grace_ms(options, view));
            if grace > LONG_GRACE {
                vm.wait_for_shutdown(grace).await?;
            }
            started(context, vm, StartWait::Ready, None).await?;
        }
        Ok(())
    };
    each_awaited(context, "changing", &options.vms.vms, ask, wait).await
}

/// The mounts for the folders of this computer, and the folders whose files have to be sent.
async fn attach(
    context: &Context,
    options: &UpdateOptions,
    folders: &[Folder],
    vm: VmRef<'_>,
) -> Result<(Attachments, Vec<Folder>), CliError> {
    let mut local = Attachments::default();
    if folders.is_empty() {
        return Ok((local, Vec::new()));
    }
    let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
    // Files that were copied in place are no mounts, so their paths are unknown.
    let has_data = |to: &String| {
        view.spec.awaits_files || view.attachments.copies.iter().any(|it| it.path == *to && !it.read_only)
    };
    let is_shared = |it: &&Folder| !it.asks_copy && (!it.read_only || agent_socket(context).is_some());
    if let Some(Folder { to, .. }) = folders.iter().filter(is_shared).find(|it| has_data(&it.to)) {
        return Err(CliError::Usage {
            message: format!(
                "{:?} may have its own copy at {to}, whose data a shared folder would hide",
                view.name
            ),
            suggestion: format!(
                "add :copy to send your changes; to share the folder, fetch the data with blixard cp -a \
                 {}:{to}/. FOLDER, and create a new VM",
                view.name
            ),
        });
    }
    let (mut placement, wanted) = (view.spec.placement.clone(), &options.settings.placement);
    wanted.change(&mut placement);
    let receiver = Receiver {
        placement: &placement,
        on_node_loss: wanted.on_node_loss.map(|_| placement.on_node_loss),
        node: view.node.as_ref(),
        is_brief: false,
        is_dry_run: options.dry_run,
    };
    let copied = local_mounts::attach(context, folders, &mut local, receiver).await?;
    Ok((local, copied))
}

/// Changes a VM. If another user changes it at the same time, both changes are made.
async fn change(
    options: &UpdateOptions,
    image: Option<&str>,
    local: &Attachments,
    vm: VmRef<'_>,
) -> Result<VmView, CliError> {
    let mut tries = 0;
    loop {
        tries += 1;
        let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
        let patch = patch(options, image, local, &view)?;
        let restart_grace_ms = options.now.then(|| grace_ms(options, &view));
        let how = update::UpdateOptions { restart_grace_ms, if_generation: Some(view.generation) };
        match vm.client.update_vm(vm.project, &view.id.to_string(), &patch, how).await {
            Err(error) if error.status() == Some(412) && tries < TRIES_MAX => {}
            Err(error) => return Err(error.into()),
            // A patch begins the time to live again only if it changes the expiry.
            Ok(changed) => {
                let is_same = changed.spec.expiry.is_some() && changed.spec.expiry == view.spec.expiry;
                return match options.settings.expiry.renewal().filter(|_| is_same) {
                    Some(renewal) => Ok(vm
                        .client
                        .call(endpoint::RenewVm.at((vm.project, &view.id.to_string())).json(&renewal))
                        .await?),
                    None => Ok(changed),
                };
            }
        }
    }
}

/// The time to shut down for `--now`, in milliseconds.
fn grace_ms(options: &UpdateOptions, view: &VmView) -> u64 {
    view.spec.grace_ms(options.time.or(options.settings.stop_timeout).map(units::seconds_in_ms))
}

fn show(plan: &UpdatePlan) -> String {
    match (plan.changed.as_slice(), plan.next_start.as_slice()) {
        ([], []) => "nothing changes".into(),
        (changed, []) => format!("{} at once", words(changed)),
        (_, later) => {
            let now: Vec<String> =
                plan.changed.iter().filter(|field| !later.contains(field)).cloned().collect();
            let now = if now.is_empty() { String::new() } else { format!("{} at once, ", words(&now)) };
            format!("{now}{} at the next start", words(later))
        }
    }
}

/// Names of fields for people: `spec.memory_mib` is the memory.
fn words(fields: &[String]) -> String {
    let word = |field: &String| {
        let name = field.rsplit('.').next().unwrap_or(field);
        name.trim_end_matches("_mib").replace('_', " ")
    };
    fields.iter().map(word).collect::<Vec<_>>().join(", ")
}

/// `rename`.
pub async fn rename(context: &Context, options: &RenameOptions) -> Result<u8, CliError> {
    let how = update::UpdateOptions::default();
    let patch = json!({ "name": options.name });
    let view = context.client.update_vm(&context.project, &options.vm, &patch, how).await?;
    // Some tokens may not list schedules.
    let schedules = context.client.call(endpoint::ListSchedules.at([&context.project])).await;
    for schedule in schedules.map(|page| page.items).unwrap_or_default() {
        let subject = &schedule.spec.subject;
        if subject.kind == SubjectKind::Vm && subject.name == view.name {
            context.output.note(&format!("the schedule {} now covers {subject}", schedule.name));
        }
    }
    created(context.output, &view, &view.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_says_what_changes_and_when() {
        let fields = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let plan = |changed, later| show(&UpdatePlan { changed: fields(changed), next_start: fields(later) });
        assert_eq!(plan(&[], &[]), "nothing changes");
        assert_eq!(plan(&["spec.labels"], &[]), "labels at once");
        let both = plan(&["spec.labels", "spec.memory_mib"], &["spec.memory_mib"]);
        assert_eq!(both, "labels at once, memory at the next start");
    }
}
