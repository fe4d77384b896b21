//! Prepares a rollout, and hands it to the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::rollout::progress::{Order, Trials};
use blixard_api::rollout::{Goal, RolloutView, StartRollout};
use blixard_workflow::plan::compare::{Action, Plan, VmChange, plan};
use blixard_workflow::plan::present::Present;
use blixard_workflow::plan::steps::{steps, with_kept_disks};
use blixard_workflow::{revision, survey};

use super::files::Folders;
use super::follow::follow;
use super::{kept, known, one_off, report};
use crate::error::CliError;
use crate::remote::context::Context;
use crate::remote::pull;

/// Carries out an order. `prune` is the option that removes VMs that are not in the file.
///
/// The cluster plans the steps itself. The plan here serves the notes, and refusals before anything changes.
pub async fn roll_out(
    context: &Context,
    order: &Order,
    present: &Present,
    folders: &Folders,
    prune: &str,
) -> Result<u8, CliError> {
    let plan = plan(order, present)?;
    if one_off::is_one_off(order) {
        pull_images(context, present, &plan).await?;
        return one_off::create(context, order, present, &plan, folders).await.map(|()| 0);
    }
    report::what_stays(context, &plan, prune);
    folders.check(&plan)?;
    let facts = survey::facts(&context.client, &context.project, order, &plan).await?;
    let steps = steps(order, present, &plan, &Trials::new(), &facts);
    let kept = with_kept_disks(&steps).join(", ");
    if order.options.volumes && !kept.is_empty() {
        context.note(&format!("Kept, because a writable ./folder is not a volume: the disks of {kept}"));
    }
    pull_images(context, present, &plan).await?;
    for disk in &facts.earlier_disks {
        kept::note_disk(context, &disk.vm_name, &disk.id.to_string());
    }
    let has_work = !steps.is_empty() || !is_recorded(order, present);
    if has_work {
        let Order { goal, application, options } = order.clone();
        let request = StartRollout { goal, application: Some(application), options };
        let name = &order.application.name;
        let rollout =
            context.client.call(endpoint::StartRollout.at((&context.project, name)).json(&request)).await?;
        follow(context, name, rollout, Some(folders)).await?;
    }
    if order.goal == Goal::Remove {
        return Ok(0);
    }
    let services = order.application.services.iter().filter(|it| order.options.selects(&it.name));
    let names: BTreeSet<&String> = services.flat_map(|service| &service.vms).collect();
    let timeout = order.options.timeout_ms.map(Duration::from_millis);
    if has_work || present.vms.iter().any(|vm| vm.unknown.is_some()) {
        known::check(context, &order.application.name, timeout, |vm| names.contains(&vm.name)).await?;
    }
    match order.goal {
        _ if !plan.is_empty() || !plan.outdated.is_empty() => {}
        Goal::Scale => context.output.note("There is nothing to change."),
        _ => context.note(&format!("{} is up to date.", order.application.name)),
    }
    report::warn_if_apart(context, &order.application, present.spreads()).await?;
    Ok(0)
}

/// Whether the cluster knows that this order was completed, as far as it can know that.
fn is_recorded(order: &Order, present: &Present) -> bool {
    let Some(known) = &present.application else { return true };
    if order.goal == Goal::Remove {
        return known.revisions.is_empty() && known.rollout.is_none();
    }
    let is_this = |last: &RolloutView| {
        let has_succeeded = last.reported && last.error.is_none() && last.repair_error.is_none();
        has_succeeded && last.goal != Goal::Remove && last.digest == order.application.digest()
    };
    revision::is_current(known, &order.application, &present.images)
        && known.rollout.as_ref().is_some_and(is_this)
}

/// Pulls the images that a plan needs and the cluster lacks. Only the client has credentials for registries.
pub(super) async fn pull_images(
    context: &Context,
    present: &Present,
    plan: &Plan<'_>,
) -> Result<(), CliError> {
    let needs_image = |change: &VmChange<'_>| match &change.action {
        Action::Create | Action::Replace(..) => true,
        Action::Change(_, patch) => patch.pointer("/spec/image").is_some(),
        Action::Start(_) => false,
    };
    let services = plan.services.iter().filter(|(_, changes)| changes.iter().any(needs_image));
    let entries = services.map(|(service, _)| service).chain(plan.jobs.put.iter().map(|(job, _)| job));
    let images: BTreeSet<&String> = entries.map(|entry| &entry.spec.image).collect();
    for image in images.into_iter().filter(|image| present.images.named(image).is_none()) {
        pull::unless_known(context, image).await?;
    }
    Ok(())
}
