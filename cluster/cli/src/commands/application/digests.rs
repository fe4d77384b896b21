//! Gets the key for the digests of an application's configs from the cluster, and applies it.

use std::path::Path;

use blixard_api::client::random;
use blixard_manifest::storage::again::find_again;
use blixard_manifest::storage::keyed;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::survey;

use crate::error::CliError;
use crate::remote::context::Context;

pub async fn key(context: &Context, application: &str) -> Result<Option<String>, CliError> {
    let known = survey::application(&context.client, &context.project, application).await?;
    Ok(known.and_then(|known| known.digest_key))
}

/// Replaces the plain digests. Without the key, a preview takes the files as unchanged, and a rollout as new.
pub async fn protect(context: &Context, wanted: &mut Wanted, is_preview: bool) -> Result<(), CliError> {
    if !wanted.services.iter().any(|it| it.attachments.copies.iter().any(|copy| keyed::is_secret(it, copy))) {
        return Ok(());
    }
    let (key, mut vms) = (key(context, &wanted.name).await?, vec![]);
    if key.is_none() {
        let effect = if is_preview { "are not compared" } else { "count as changed" };
        context.note(&format!(
            "Warning: configs {effect}, because the cluster gave no key for their digests. That \
             needs the rights application:read and application:update"
        ));
        if is_preview {
            vms = survey::vms(&context.client, &context.project, &wanted.name).await?;
        }
    }
    let key = key.map_or_else(|| random().map(|bits| format!("once:{bits:x}")), Ok)?;
    for service in &mut wanted.services {
        let vm = vms.iter().find(|vm| service.vms.contains(&vm.name));
        let known = |path: &str| vm?.attachments.copies.iter().find(|copy| copy.path == path)?.digest.clone();
        keyed::replace(service, |path, plain| known(path).unwrap_or_else(|| keyed::digest(&key, plain)));
    }
    Ok(())
}

/// Finds the local files of an application that the cluster has stored.
pub async fn find_files(context: &Context, wanted: &mut Wanted, base: &Path) -> Result<(), CliError> {
    let has_copies = wanted.services.iter().any(|service| !service.attachments.copies.is_empty());
    let key = if has_copies { key(context, &wanted.name).await? } else { None };
    wanted.services.iter_mut().for_each(|service| find_again(service, base, key.as_deref()));
    Ok(())
}
