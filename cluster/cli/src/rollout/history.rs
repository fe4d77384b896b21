//! What was applied before. The cluster keeps it, so that `apply --rollback` works on any computer.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use blixard_api::application::{CONTENT_BYTES_MAX, KeepRevision, Revision};
use blixard_api::client::ClientError;
use serde::{Deserialize, Serialize};

use super::load::find_files;
use super::plan::short;
use super::wanted::{APP, SERVICE, Service, Wanted};
use crate::Context;
use crate::error::{CliError, code};

/// What is kept of a file.
#[derive(Debug, Serialize, Deserialize)]
struct Kept {
    /// See [`Wanted::together`].
    #[serde(default)]
    together: bool,
    /// See [`Wanted::inactive`].
    #[serde(default)]
    inactive: Vec<String>,
    /// Digest of the image of each service: its name may refer to another image later.
    #[serde(default)]
    digests: BTreeMap<String, String>,
    /// The services have [`Service::data_on_disk`]. Older versions drop both when they store a revision.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    records_data: bool,
    /// The wanted state.
    wanted: Wanted,
}

/// Stores what is being applied as the newest revision. Until it is complete, a rollback uses the revision
/// before it.
///
/// # Errors
/// The node does not answer.
pub async fn keep(context: &Context, wanted: &Wanted, complete: bool) -> Result<(), CliError> {
    let (client, project, name) = (&context.client, context.project.as_str(), wanted.name.as_str());
    let mut digests = BTreeMap::new();
    if complete {
        for vm in client.list_vms(project, &[format!("{APP}={name}")]).await?.items {
            let service = vm.spec.labels.get(SERVICE).cloned().unwrap_or_default();
            digests.entry(service).or_insert(vm.image_digest);
        }
    }
    let (together, inactive) = (wanted.together, wanted.inactive.clone());
    let records_data = !wanted.is_data_unknown;
    let kept = Kept { together, inactive, digests, records_data, wanted: wanted.clone() };
    let content = serde_json::to_string(&kept)
        .map_err(|error| CliError::local("cannot encode what is applied", error.into()))?;
    // An empty revision stands for one that is too large, so that a rollback does not skip it.
    let content = Some(content).filter(|content| content.len() <= CONTENT_BYTES_MAX).unwrap_or_default();
    match client.keep_revision(project, name, &KeepRevision { complete, content }).await {
        // The next `apply` keeps it.
        Err(error @ ClientError::Refused(_)) if error.retryable() => Ok(()),
        // A cluster with a lower feature level keeps nothing. What it may have is older than it seems.
        Err(ClientError::Refused(_)) => {
            let _refused = client.forget_application(project, name).await;
            Ok(())
        }
        other => Ok(other?),
    }
}

/// Whether the cluster knows what was applied last, and that it was completed. `scale` needs that.
///
/// # Errors
/// The node does not answer.
pub async fn is_kept(context: &Context, name: &str) -> Result<bool, CliError> {
    match context.client.application(&context.project, name).await {
        // An older node keeps nothing.
        Err(ClientError::Refused(_)) => Ok(true),
        known => Ok(known?.revisions.first().is_some_and(|newest| newest.complete)),
    }
}

/// What was applied before the present state. Files of this computer are looked up from `base`.
///
/// # Errors
/// It is not known.
pub async fn before(context: &Context, name: &str, base: &Path) -> Result<Wanted, CliError> {
    let known = context.client.application(&context.project, name).await?;
    match (known.revisions.get(1), known.revisions.first()) {
        (Some(revision), _) => restore(context, revision, base).await,
        (None, Some(_)) => Err(unknown(&format!("the application {name:?} has no earlier revision"))),
        (None, None) => Err(unknown(&format!("the cluster has kept nothing of an application {name:?}"))),
    }
}

/// What was applied last. Files of this computer are looked up from `base`.
///
/// # Errors
/// It is not known, or was not completed.
pub async fn newest(context: &Context, name: &str, base: &Path) -> Result<Wanted, CliError> {
    let known = context.client.application(&context.project, name).await?;
    match known.revisions.first() {
        Some(revision) if revision.complete => restore(context, revision, base).await,
        Some(_) => Err(unknown(&format!("the last change of {name:?} was not completed"))),
        None => Err(unknown(&format!("the cluster has kept nothing of an application {name:?}"))),
    }
}

fn unknown(why: &str) -> CliError {
    CliError::Vm {
        message: format!("{why}, so its file is needed"),
        suggestion: "blixard apply -f FILE, with the version of the file that you want".into(),
        code: code::NOT_FOUND,
    }
}

async fn restore(context: &Context, revision: &Revision, base: &Path) -> Result<Wanted, CliError> {
    if revision.content.is_empty() {
        return Err(unknown("what was applied then was too large to be kept"));
    }
    let kept: Kept = serde_json::from_str(&revision.content)
        .map_err(|_| unknown("another version of blixard has applied what is kept"))?;
    let images = context.client.list_images().await?.items;
    let images = images.into_iter().map(|image| (image.name, image.digest)).collect();
    let mut wanted = restored(kept, &images);
    wanted.services.iter_mut().for_each(|service| find_again(service, base));
    Ok(wanted)
}

/// Finds the files that a service was applied with. Others of the same name do not count: this may be another
/// folder. VMs that exist have their copies.
fn find_again(service: &mut Service, base: &Path) {
    let labels = service.spec.labels.clone();
    let is_found = find_files(service, base).is_ok();
    if !is_found || service.spec.labels != labels {
        service.spec.labels = labels;
        service.folders.clear();
    }
}

/// The wanted state with the images that it had.
fn restored(kept: Kept, images: &HashMap<String, String>) -> Wanted {
    let Kept { together, inactive, digests, records_data, mut wanted } = kept;
    wanted.is_data_unknown = !records_data;
    (wanted.together, wanted.inactive) = (together, inactive);
    for service in &mut wanted.services {
        let image = &mut service.spec.image;
        let Some(digest) = digests.get(&service.name) else { continue };
        match images.get(&short(image)) {
            Some(now) if now == digest => {}
            _ if images.values().any(|known| known == digest) => image.clone_from(digest),
            Some(_) => wanted.warnings.push(format!(
                "{image} refers to a newer image by now, which {} keeps: the cluster no longer has the earlier one",
                service.name
            )),
            // It is pulled again.
            None => {}
        }
    }
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::own;
    use crate::apply::tree::yaml;

    #[test]
    fn only_the_files_that_were_applied_are_copied_into_new_vms() {
        let folder = tempfile::tempdir().unwrap();
        let write = |text: &str| std::fs::write(folder.path().join("site.conf"), text).unwrap();
        let text = "name: shop\nvms: {web: {image: nginx, volumes: ['./site.conf:/etc/site.conf']}}";
        let mut service = own::read(&yaml(text).unwrap(), None, &|_| None).unwrap().services.remove(0);
        write("one");
        find_files(&mut service, folder.path()).unwrap();
        service.folders.clear();
        let found = |service: &Service| {
            let mut again = service.clone();
            find_again(&mut again, folder.path());
            assert_eq!(again.spec.labels, service.spec.labels);
            again.folders.len()
        };
        assert_eq!(found(&service), 1);
        write("two");
        assert_eq!(found(&service), 0);
        std::fs::remove_file(folder.path().join("site.conf")).unwrap();
        assert_eq!(found(&service), 0);
    }

    #[test]
    fn a_rollback_restores_the_image_that_a_name_referred_to() {
        let text =
            "name: shop\nvms:\n  app: {image: 'shop:latest', volumes: ['./a:/a']}\n  db: {image: postgres}";
        let wanted = own::read(&yaml(text).unwrap(), None, &|_| None).unwrap();
        let kept = |digest: &str| {
            let digests = [("app".to_owned(), digest.to_owned())].into();
            let kept = Kept {
                together: true,
                inactive: vec!["x".into()],
                digests,
                records_data: true,
                wanted: wanted.clone(),
            };
            serde_json::from_str(&serde_json::to_string(&kept).unwrap()).unwrap()
        };
        let images = |all: &[(&str, &str)]| {
            all.iter().map(|(name, digest)| ((*name).to_owned(), (*digest).to_owned())).collect()
        };
        let image = |digest: &str, all: &[(&str, &str)]| {
            let restored = restored(kept(digest), &images(all));
            assert!(restored.together && restored.inactive == ["x"]);
            let app = restored.services.iter().find(|service| service.name == "app").unwrap();
            (app.spec.image.clone(), restored.warnings.len())
        };
        assert_eq!(image("sha256:1", &[("shop", "sha256:1")]), ("shop:latest".into(), 0));
        assert_eq!(image("sha256:1", &[("shop", "sha256:2"), ("old", "sha256:1")]), ("sha256:1".into(), 0));
        assert_eq!(image("sha256:1", &[("shop", "sha256:2")]), ("shop:latest".into(), 1));
        assert_eq!(image("sha256:1", &[]), ("shop:latest".into(), 0));
    }
}
