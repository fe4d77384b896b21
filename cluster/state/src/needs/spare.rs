//! The images that `apply --rollback` and `job run` would use. No data depends on them, so a user can remove
//! them by naming them. A prune does not.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::BlobRef;
use blixard_api::ProjectStr;
use blixard_api::image::COMMON;
use serde::Deserialize;

use crate::{ProjectRecord, State};

/// A second rollback undoes the first one, so no command reaches older revisions.
const REACHABLE_REVISIONS: usize = 2;

/// The part of a revision that names images. `blixard_workflow::revision` writes it.
#[derive(Deserialize)]
struct Content {
    #[serde(default)]
    digests: BTreeMap<String, String>,
    wanted: Wanted,
}

#[derive(Deserialize)]
struct Wanted {
    services: Vec<ComposeService>,
    #[serde(default)]
    jobs: Vec<ComposeService>,
}

#[derive(Deserialize)]
struct ComposeService {
    name: String,
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    image: String,
}

/// The digests of the images that rollbacks return to, or their names where a revision has no digest.
fn rollback_images(project: &ProjectRecord, may_match: &dyn Fn(&str) -> bool) -> BTreeSet<String> {
    let (mut counts, mut images) = (BTreeMap::<&str, usize>::new(), BTreeSet::new());
    for applied in project.applied.iter().filter(|applied| applied.revision.complete) {
        let count = counts.entry(&applied.application).or_default();
        *count += 1;
        if *count <= REACHABLE_REVISIONS
            && may_match(&applied.revision.content)
            && let Ok(Content { mut digests, wanted }) = serde_json::from_str(&applied.revision.content)
        {
            images.extend(
                wanted.services.into_iter().map(|it| digests.remove(&it.name).unwrap_or(it.spec.image)),
            );
            images.extend(wanted.jobs.into_iter().map(|job| job.spec.image));
        }
    }
    images
}

impl State {
    /// The project and the name or digest of each spare image that may belong to this owner. Revisions can
    /// be large, so only those whose text `may_match` are parsed.
    pub(super) fn spare_images(
        &self,
        owner: &ProjectStr,
        may_match: &dyn Fn(&str) -> bool,
    ) -> BTreeSet<(&ProjectStr, String)> {
        let may_use = |project: &ProjectStr| owner == COMMON || project == owner;
        let jobs = self.jobs().filter(|job| may_use(&job.project) && !job.creates_vms());
        let mut all: BTreeSet<_> = jobs.map(|job| (job.project.borrowed(), job.spec.image.clone())).collect();
        for project in self.projects.values().filter(|project| may_use(&project.name)) {
            all.extend(
                rollback_images(project, may_match).into_iter().map(|image| (project.name.borrowed(), image)),
            );
        }
        all
    }

    /// The content of [`Self::spare_images`].
    pub(super) fn spare_content(&self, owner: &ProjectStr) -> BTreeSet<BlobRef> {
        let all = self.spare_images(owner, &|_| true).into_iter();
        all.filter_map(|(project, name)| Some(self.image_called(project, &name)?.blob)).collect()
    }
}
