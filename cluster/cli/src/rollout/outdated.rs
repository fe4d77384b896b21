//! Brings the copies of local files up to date in VMs that keep their disks.
//!
//! The files change before the rollout, as those of a bind mount would. The rollout then finds VMs that run
//! with an earlier configuration, and restarts and checks one after the other.

use blixard_api::application_spec::{FILES, ServiceSpec};
use blixard_api::endpoint;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::update::UpdateOptions;
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmView;
use blixard_manifest::local::folder::Folder;
use blixard_workflow::plan::compare::{Action, Plan, plan};
use blixard_workflow::plan::present::Present;
use blixard_workflow::plan::root::changes_program;
use serde_json::json;

use super::begin::pull_images;
use super::files::Folders;
use super::report;
use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::remote::folders::deliver_to_any;

/// Sends the files that have changed. Returns whether it has changed a VM.
///
/// # Errors
/// A VM cannot get its files. If that can be known beforehand, nothing has changed.
pub async fn send(
    context: &Context,
    order: &Order,
    present: &Present,
    folders: &Folders,
) -> Result<bool, CliError> {
    if !matches!(order.goal, Goal::Apply | Goal::Rollback) || order.options.no_recreate {
        return Ok(false);
    }
    let plan = plan(order, present)?;
    check_root_layers(order, &plan, folders)?;
    let mut work = vec![];
    for &vm in &plan.outdated {
        let Some(service) = order.application.services.iter().find(|it| it.vms.contains(&vm.name)) else {
            continue;
        };
        // Only the folders on its volumes differ, and a rollback leaves data as it is.
        if is_stacked_rollback(order, service) && service.attachments.copies == vm.attachments.copies {
            continue;
        }
        let found: &[Folder] = match folders.0.get(&vm.name) {
            Some((found, _)) => found,
            None if service.files.is_empty() => &[],
            None => return Err(missing(service)),
        };
        if let Some(why) = obstacle(order, service, vm) {
            return Err(refusal(
                format!("the local files of the VM {:?} have changed, and {why}", vm.name),
                "--recreate creates it again with a new disk, and apply --keep-files leaves its files",
            ));
        }
        let labels = json!({ FILES: service.spec.labels.get(FILES) });
        let copies = &service.attachments.copies;
        let patch = json!({ "spec": { "labels": labels }, "attachments": { "copies": copies } });
        context
            .client
            .call(endpoint::UpdateVm.at((&context.project, &vm.id.to_string())).dry_run().json(&patch))
            .await?;
        work.push((vm, service, found, patch));
    }
    if work.is_empty() {
        return Ok(false);
    }
    folders.check(&plan)?;
    pull_images(context, present, &plan).await?;
    for (vm, service, found, patch) in work {
        let with_new = VmView { attachments: service.attachments.clone(), ..vm.clone() };
        deliver_to_any(context, &with_new, found).await?;
        context
            .client
            .update_vm(&context.project, &vm.id.to_string(), &patch, UpdateOptions::default())
            .await?;
        report::action(context, "sent files to", &vm.name)?;
    }
    Ok(true)
}

/// Whether this is the rollback of a compose service whose copies are mounts.
fn is_stacked_rollback(order: &Order, service: &ServiceSpec) -> bool {
    order.goal == Goal::Rollback && order.application.together && !service.attachments.copies.is_empty()
}

/// A compose service gets a fresh root layer with another program, and only together with all its files.
fn check_root_layers(order: &Order, plan: &Plan<'_>, folders: &Folders) -> Result<(), CliError> {
    for (service, changes) in plan.services.iter().filter(|(service, _)| is_stacked_rollback(order, service))
    {
        let mut lacking = changes.iter().filter(|change| !folders.0.contains_key(change.vm));
        if lacking.any(|change| matches!(&change.action, Action::Change(_, patch) if changes_program(patch)))
        {
            return Err(missing(service));
        }
    }
    Ok(())
}

/// Why a VM cannot get the files of its service in place.
fn obstacle(order: &Order, service: &ServiceSpec, vm: &VmView) -> Option<&'static str> {
    let (wanted, has) = (&service.attachments, &vm.attachments);
    let stays_writable = |path: &String| wanted.copies.iter().any(|it| it.path == *path && !it.read_only);
    if service.copies_in_place() || spelling::typed(&vm.spec).awaits_files {
        Some("they are on its disk, and are not mounts")
    } else if order.application.together {
        Some("its root layer may have data")
    } else if wanted.shares != has.shares {
        Some("the file gives it other shares")
    } else if has.copies.iter().any(|copy| !copy.read_only && !stays_writable(&copy.path)) {
        Some("it would lose sight of what it has written to a folder")
    } else {
        None
    }
}

fn missing(service: &ServiceSpec) -> CliError {
    let files = Vec::from_iter(service.files.iter().map(|files| files.from.as_str())).join(", ");
    refusal(
        format!("{} needs its files as they were applied, and this folder lacks them: {files}", service.name),
        "restore the files; or add --keep-files, with which VMs keep their present files and root layers",
    )
}

fn refusal(cause: String, suggestion: &str) -> CliError {
    let message = format!("no VM was changed: {cause}");
    CliError::Vm { message, suggestion: suggestion.into(), code: code::CONFLICT }
}
