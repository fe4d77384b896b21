//! What the cluster stores of an applied file.

use std::collections::BTreeMap;

use blixard_api::application::{Application, CONTENT_BYTES_MAX, KeepRevision, Revision};
use blixard_api::application_spec::{ApplicationSpec, InactiveService, SERVICE};
use blixard_api::image::ImageView;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::sizes::Sizes;
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmView;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::{Error, Kind};
use crate::plan::present::Images;
use crate::upgrade::stored_form;

/// The content of a revision.
#[derive(Debug, Serialize, Deserialize)]
struct Content {
    #[serde(default)]
    together: bool,
    #[serde(default)]
    inactive: Vec<String>,
    /// Digest of the image of each service: its name may refer to another image later.
    #[serde(default)]
    digests: BTreeMap<String, String>,
    /// A hash of the settings of each of these images, which their digests do not cover.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    settings: BTreeMap<String, String>,
    /// The services have `data_on_disk`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    records_data: bool,
    /// It is the goal of a rollback that has not ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    rollback: bool,
    /// `default_sizes` of each service and job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    default_sizes: BTreeMap<String, Sizes>,
    wanted: ApplicationSpec,
}

impl Content {
    fn of(wanted: &ApplicationSpec) -> Self {
        let sizes =
            wanted.services.iter().chain(&wanted.jobs).map(|it| (it.name.clone(), it.spec.default_sizes));
        Self {
            together: wanted.together,
            inactive: wanted.inactive.keys().cloned().collect(),
            digests: BTreeMap::new(),
            settings: BTreeMap::new(),
            records_data: !wanted.data_unknown,
            rollback: false,
            default_sizes: sizes.filter(|(_, sizes)| !sizes.is_empty()).collect(),
            wanted: stored(wanted),
        }
    }

    fn read(revision: &Revision) -> Option<Self> {
        serde_json::from_str(&revision.content).ok()
    }

    /// An empty revision stands for one that is too large, so that a rollback does not skip it.
    fn revision(&self, complete: bool) -> KeepRevision {
        let content = serde_json::to_string(self).ok().filter(|content| content.len() <= CONTENT_BYTES_MAX);
        KeepRevision { complete, content: content.unwrap_or_default() }
    }
}

/// A wanted state as a revision has it, without the fields that are stored beside it.
pub fn stored(wanted: &ApplicationSpec) -> ApplicationSpec {
    let mut wanted =
        ApplicationSpec { inactive: BTreeMap::new(), together: false, data_unknown: false, ..wanted.clone() };
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        service.spec = stored_form(&service.spec);
    }
    wanted
}

/// The revision of a rollout that is under way.
pub fn unfinished(order: &Order) -> KeepRevision {
    Content { rollback: order.goal == Goal::Rollback, ..Content::of(&order.application) }.revision(false)
}

/// The revision of a rollout that has led to these VMs.
pub fn complete(wanted: &ApplicationSpec, vms: &[VmView], images: &Images) -> KeepRevision {
    let mut content = Content::of(wanted);
    for vm in vms {
        let service = vm.spec.labels.get(SERVICE).cloned().unwrap_or_default();
        if !content.digests.contains_key(&service) {
            let image = images.with_files_of(vm).filter(|_| !vm.image_differs);
            content.settings.extend(image.map(|image| (service.clone(), settings_hash(image))));
            content.digests.insert(service, vm.image_digest.clone());
        }
    }
    content.revision(true)
}

fn settings_hash(image: &ImageView) -> String {
    blixard_util::hex::of(&Sha256::digest(serde_json::to_vec(&image.config).unwrap_or_default()))
}

/// Whether the cluster knows what was applied last, and that it was completed.
pub fn is_complete(known: &Application) -> bool {
    known.revisions.first().is_some_and(|newest| newest.complete)
}

/// Whether no client has seen the end of the last rollback. Another one then repeats it and does not undo it.
pub fn repeats_rollback(known: &Application) -> bool {
    match &known.rollout {
        Some(last) => last.goal == Goal::Rollback && !last.reported,
        None => known.revisions.first().and_then(Content::read).is_some_and(|content| content.rollback),
    }
}

/// The revision that a rollback goes to.
///
/// # Errors
/// There is none.
pub fn previous(known: &Application) -> Result<&Revision, Error> {
    let newest = first(known)?;
    if repeats_rollback(known) {
        return Ok(newest);
    }
    known
        .revisions
        .get(1)
        .ok_or_else(|| unknown(&format!("the application {:?} has no earlier revision", known.name)))
}

/// What was applied last.
///
/// # Errors
/// It is not known, or was not completed.
pub fn newest(known: &Application) -> Result<&Revision, Error> {
    let newest = Some(first(known)?).filter(|newest| newest.complete);
    newest.ok_or_else(|| unknown(&format!("the last change of {:?} was not completed", known.name)))
}

fn first(known: &Application) -> Result<&Revision, Error> {
    let nothing = || unknown(&format!("the cluster has kept nothing of an application {:?}", known.name));
    known.revisions.first().ok_or_else(nothing)
}

fn unknown(why: &str) -> Error {
    Error::State {
        message: format!("{why}, so its file is needed"),
        suggestion: "blixard apply -f FILE, with the version of the file that you want".into(),
        kind: Kind::NotFound,
    }
}

/// The wanted state of a revision with the images that it had, and warnings about those that are gone.
///
/// # Errors
/// The revision cannot be read.
pub fn restore(revision: &Revision, images: &Images) -> Result<(ApplicationSpec, Vec<String>), Error> {
    if revision.content.is_empty() {
        return Err(unknown("what was applied then was too large to be kept"));
    }
    let content = Content::read(revision)
        .ok_or_else(|| unknown("another version of blixard has applied what is kept"))?;
    let Content { together, inactive, digests, settings, records_data, default_sizes, wanted, .. } = content;
    let inactive = inactive.into_iter().map(|name| (name, InactiveService::default())).collect();
    let mut wanted = ApplicationSpec { inactive, together, data_unknown: !records_data, ..wanted };
    let mut warnings = vec![];
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        spelling::make_typed(&mut service.spec);
        service.spec.default_sizes = default_sizes.get(&service.name).copied().unwrap_or_default();
    }
    for service in &mut wanted.services {
        let image = &mut service.spec.image;
        let Some(digest) = digests.get(&service.name) else { continue };
        let has_settings = |name: &str| {
            let found = images.named(name).or_else(|| images.with_digest(name));
            let hash = found.filter(|found| found.digest == *digest).map(settings_hash);
            hash.is_some() && settings.get(&service.name).is_none_or(|wanted| hash.as_ref() == Some(wanted))
        };
        match images.reference(image, digest) {
            Some(reference) => {
                let others = images.0.iter().map(|other| other.name.as_str());
                let exact = std::iter::once(reference).chain(others).find(|name| has_settings(name));
                if exact.is_none() {
                    warnings.push(format!(
                        "{} gets the earlier files of {image}, but the cluster no longer has their earlier settings",
                        service.name
                    ));
                }
                *image = exact.unwrap_or(reference).to_owned();
            }
            None if images.named(image).is_some() => warnings.push(format!(
                "{image} refers to a newer image by now, which {} keeps: the cluster no longer has the earlier one",
                service.name
            )),
            // It is pulled again.
            None => {}
        }
    }
    Ok((wanted, warnings))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rollback_restores_the_image_that_a_name_referred_to() {
        let service = json!({ "name": "app", "vms": ["app"], "spec": { "image": "shop:latest" } });
        let content = json!({
            "together": true, "inactive": ["x"], "digests": { "app": "sha256:1" },
            "wanted": { "name": "shop", "services": [service] },
        });
        let revision = Revision { at_ms: 1, complete: true, content: content.to_string() };
        let image = |all: &[(&str, &str)]| {
            let views = all.iter().map(|(name, digest)| {
                json!({
                    "name": name, "digest": digest, "size_bytes": 1, "fs": "erofs", "created_at_ms": 1,
                    "config": {},
                })
            });
            let images = Images(serde_json::from_value(views.collect()).unwrap());
            let (wanted, warnings) = restore(&revision, &images).unwrap();
            assert!(wanted.together && wanted.data_unknown && wanted.inactive.contains_key("x"));
            (wanted.services[0].spec.image.clone(), warnings.len())
        };
        assert_eq!(image(&[("shop", "sha256:1")]), ("shop:latest".into(), 0));
        assert_eq!(image(&[("shop", "sha256:2"), ("old", "sha256:1")]), ("sha256:1".into(), 0));
        assert_eq!(image(&[("shop", "sha256:2")]), ("shop:latest".into(), 1));
        assert_eq!(image(&[]), ("shop:latest".into(), 0));
    }
}
