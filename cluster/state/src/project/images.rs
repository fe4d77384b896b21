//! Limits of the images of a project.

use std::collections::BTreeSet;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::ProjectStr;
use blixard_api::image::COMMON;

use super::ProjectRecord;
use crate::{ImageRecord, Outcome, Refusal, State};

/// Most images of one project.
const IMAGES_MAX: usize = 200;
/// Most images of all projects together. A plan names the content of each, and has 1 MiB for all content.
const ALL_IMAGES_MAX: usize = 3000;
const MIB: u64 = 1 << 20;

/// Content with several names counts once. Copies as ext4 do not count, because the cluster makes them.
fn bytes(content: impl Iterator<Item = BlobRef>) -> u64 {
    content.collect::<BTreeSet<_>>().iter().map(|blob| blob.size_bytes).fold(0, u64::saturating_add)
}

impl State {
    /// How many MiB the images of a project may have together.
    pub fn image_quota(&self, project: &ProjectStr) -> Option<u64> {
        self.projects.get(project)?.images_mib
    }

    /// A project whose disks are limited must not fill the hosts with images instead.
    fn image_limit(&self, project: &ProjectStr) -> Option<u64> {
        self.image_quota(project).or(self.quota(project).disk_mib)
    }

    /// How many MiB the images of a project have together.
    pub fn image_usage(&self, project: &ProjectStr) -> u64 {
        bytes(self.images_of(project).map(|image| image.blob)).div_ceil(MIB)
    }

    /// The most bytes that the quota leaves for a new image with this name, if there is a quota.
    ///
    /// # Errors
    /// The project cannot get another image.
    pub fn room_for_image(&self, project: &ProjectStr, name: &str) -> Result<Option<u64>, Refusal> {
        let replaced = self.image_of(project, name).map(|image| image.blob);
        self.check_image_count(project, usize::from(replaced.is_none()))?;
        let others = self.images_of(project).map(|image| image.blob).filter(|blob| Some(*blob) != replaced);
        Ok(self.image_limit(project).map(|mib| mib.saturating_mul(MIB).saturating_sub(bytes(others))))
    }

    /// Checks whether its owner may store an image. `kept` is what stays of the one that it replaces.
    pub(crate) fn check_image_quota(
        &self,
        image: &ImageRecord,
        kept: Option<&ImageRecord>,
    ) -> Result<(), Refusal> {
        let project = &image.project;
        // An image that is kept under that digest would replace the record, whose content would not count.
        if project != COMMON && image.name.parse().is_ok_and(|named: Digest| named != image.blob.digest) {
            return Err(Refusal::DigestAsName(image.name.clone()));
        }
        let is_new = self.images_of(project).all(|other| other.name != image.name);
        self.check_image_count(project, usize::from(is_new || kept.is_some()))?;
        let Some(limit) = self.image_limit(project) else { return Ok(()) };
        let others = self.images_of(project).filter(|other| other.name != image.name).map(|other| other.blob);
        let total = bytes(others.chain([image.blob]).chain(kept.map(|kept| kept.blob))).div_ceil(MIB);
        if total > limit {
            return Err(Refusal::OverImageQuota { project: project.clone(), limit, total });
        }
        Ok(())
    }

    fn check_image_count(&self, project: &ProjectStr, more: usize) -> Result<(), Refusal> {
        if project == COMMON {
            return Ok(());
        }
        if self.images_of(project).count() + more > IMAGES_MAX {
            return Err(Refusal::TooManyImages { of: format!("project {project:?}"), limit: IMAGES_MAX });
        }
        if self.images().filter(|image| image.project != COMMON).count() + more > ALL_IMAGES_MAX {
            return Err(Refusal::TooManyImages { of: "all projects together".into(), limit: ALL_IMAGES_MAX });
        }
        Ok(())
    }

    pub(crate) fn set_image_quota(&mut self, project: &ProjectStr, images_mib: Option<u64>) -> Outcome {
        let total = self.image_usage(project);
        if let Some(limit) = images_mib.filter(|limit| total > *limit) {
            let (project, what) = (project.to_owned(), "MiB of images".to_owned());
            return Err(Refusal::QuotaBelowUse { project, what, limit, total });
        }
        self.put_project(ProjectRecord { images_mib, ..self.project_record(project) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, blob, create, image};
    use crate::{Command, image_key};

    fn put(project: &str, name: &str, content: u8) -> Command {
        let blob = BlobRef { size_bytes: MIB, ..blob(content) };
        Command::PutImage(Box::new(ImageRecord { project: project.into(), blob, ..image(name) }))
    }

    #[test]
    fn a_replaced_image_counts_while_a_vm_of_its_project_uses_it() {
        let mut cluster = Cluster::new(16);
        cluster.run(Command::SetImageQuota { project: "default".into(), mib: Some(1) }).unwrap();
        cluster.run(put("default", "img", 7)).unwrap();
        cluster.run(put("default", "img", 8)).unwrap();
        assert_eq!(cluster.vm(create(1, "a")).pins.image.digest, blob(8).digest);
        let refused = cluster.run(put("default", "img", 9));
        assert!(matches!(refused, Err(Refusal::OverImageQuota { total: 2, .. })), "{refused:?}");
        cluster.run(put("other", "img", 8)).unwrap();
        cluster.run(put("other", "img", 9)).unwrap();
        assert_eq!(cluster.state.image_usage("other".into()), 1);
    }

    #[test]
    fn a_project_with_the_most_images_leaves_room_for_others() {
        let mut cluster = Cluster::new(16);
        for number in 0..IMAGES_MAX {
            cluster.run(put("a", &format!("n{number}"), 7)).unwrap();
        }
        let tag = Command::TagImage { image: image_key("a".into(), "n0"), name: "more".into() };
        assert!(matches!(cluster.run(tag), Err(Refusal::TooManyImages { .. })));
        for project in ["a", "a-b", COMMON] {
            cluster.run(put(project, "n0", 8)).unwrap();
        }
    }
}
