//! Prepares the storage of an application before its rollout. Only the client can do that: it alone knows
//! the folders, and the services that do not take part. Each step can be interrupted and repeated.

mod arrange;
mod convert;
mod guest;
mod hidden;
mod local;
mod one_off;
mod origin;
mod sharing;
mod site;
mod upgrade;

use blixard_api::application::APP_LABEL;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_api::volume::NamedVolume;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::survey;

use self::site::{Site, refusal};
pub use self::upgrade::revive::before_removal;
use self::upgrade::{relocate, renamed, revive};
use super::upgrade::name;
use crate::error::CliError;
use crate::remote::context::Context;
use crate::remote::pull;

/// The application as [`prepare`] would return it, and a line for each change that this would make.
///
/// # Errors
/// The cluster cannot give the application its storage.
pub async fn preview(
    context: &Context,
    wanted: &Wanted,
    options: &RolloutOptions,
) -> Result<(Wanted, Vec<String>), CliError> {
    name::check(context, wanted).await?;
    let site = Site::ask(context, wanted).await?;
    renamed::check(wanted, &site, options).map_err(refusal)?;
    let mut arranged = arrange::arrange(context, wanted, &site, Goal::Apply, options)?;
    local::offer(context, &mut arranged.wanted, &site, true).await?;
    let volumes = arranged.to_share.iter().map(|volume| format!("~ volume {}: becomes shared", volume.name));
    let vms = arranged.relocations.iter().map(|it| format!("~ VM {}: its data moves to volumes", it.vm.name));
    let lines = volumes.chain(vms).collect();
    Ok((arranged.wanted, lines))
}

/// Gives the services their mounts, and brings existing data to where these expect it.
///
/// # Errors
/// The cluster cannot give the application its storage, or data cannot be copied.
pub async fn prepare(
    context: &Context,
    wanted: &Wanted,
    goal: Goal,
    options: &RolloutOptions,
) -> Result<Wanted, CliError> {
    if goal == Goal::Remove {
        return Ok(wanted.clone());
    }
    name::check(context, wanted).await?;
    let mut site = Site::ask(context, wanted).await?;
    renamed::check(wanted, &site, options).map_err(refusal)?;
    // Their images say which anonymous volumes they have.
    for (source, _) in wanted.services.iter().flat_map(|service| &service.volumes_from) {
        let source = wanted.all_services().find(|service| service.name == *source);
        if let Some(source) = source.filter(|source| site.images.config(&source.spec.image).is_none()) {
            pull::unless_known(context, &source.spec.image).await?;
            site.images = survey::images(&context.client, &context.project).await?;
        }
    }
    let is_own = |volume: &NamedVolume| {
        volume.labels.get(APP_LABEL) == Some(&wanted.name)
            || wanted.volumes.iter().any(|it| it.name == volume.name)
    };
    let has_tidied = convert::tidy_all(context, &site, is_own).await?;
    if revive::removed_vms(context, wanted, &site).await? || has_tidied {
        site = Site::ask(context, wanted).await?;
    }
    let mut arranged = arrange::arrange(context, wanted, &site, goal, options)?;
    local::offer(context, &mut arranged.wanted, &site, false).await?;
    sharing::note_local(context, &arranged.wanted, &site).await;
    if let Some(model) = wanted.services.first() {
        for volume in &arranged.to_share {
            convert::to_shared(context, volume, &model.spec, &site).await?;
        }
        one_off::await_restarted(context, model, &arranged.to_share).await?;
    }
    for one in &arranged.relocations {
        relocate::carry_out(context, &arranged.wanted, one).await?;
    }
    Ok(arranged.wanted)
}
