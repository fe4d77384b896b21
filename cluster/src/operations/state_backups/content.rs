//! Stores the images and kernels of an imported state that some backup has, under their names in that state.

use std::collections::BTreeMap;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::backup::SubjectKind;
use blixard_backup_api::Progress;

use crate::images::Import;
use crate::operations::backup_restores::steps::download_blob;
use crate::operations::backups::worker;
use crate::operations::{Api, Failure};
use crate::state::backup::BackupRecord;
use crate::state::state_backup::{ImportChange, Imported};
use crate::state::{ImageRecord, State};

/// A snapshot, with the name of its target and its repository.
#[derive(Clone)]
struct Location {
    target: String,
    repository: String,
    snapshot: String,
}

impl Location {
    fn of(backup: &BackupRecord, snapshot: &str) -> Self {
        Self { target: backup.target.clone(), repository: backup.repository(), snapshot: snapshot.to_owned() }
    }
}

/// The newest snapshot with each image and kernel.
type Locations = BTreeMap<Digest, Location>;

impl Api {
    /// Adds what this cluster lacks. What cannot be stored is left to the restores of VMs, and to the report.
    pub(crate) async fn import_content(&self, old: &State, attempt: u64) {
        let locations = self.locate_content(old).await;
        let is_there = |blob: &BlobRef| locations.contains_key(&blob.digest);
        let mut wanted = Vec::new();
        {
            let new = self.consensus.replica().state();
            for image in old.images().filter(|image| new.namesake_of(image).is_none()) {
                let image = ImageRecord { ext4: image.ext4.filter(is_there), ..ImageRecord::clone(image) };
                wanted.push((Vec::from_iter(image.blobs()), Imported::Image(image.into())));
            }
            let kernels = old.kernels().filter(|kernel| new.kernel(&kernel.name).is_none());
            wanted.extend(kernels.map(|it| (it.blobs().collect(), Imported::Kernel(it.clone()))));
        }
        wanted.retain(|(blobs, _)| blobs.iter().all(is_there));
        for (blobs, record) in wanted {
            let add = async {
                // It keeps the content from being swept until the record names it.
                let _held = self.download_content(&blobs, &locations).await?;
                self.propose(None, ImportChange::Add(vec![record]).of(attempt)).await
            };
            if let Err(failure) = add.await {
                tracing::warn!("cannot restore an image or a kernel: {}", failure.body.message);
            }
        }
    }

    async fn locate_content(&self, old: &State) -> Locations {
        let (mut locations, mut manifests) = (Locations::new(), BTreeMap::new());
        for backup in
            self.consensus.replica().state().backups().filter(|it| it.has_data() && it.damage.is_none())
        {
            let parts = backup.parts.iter().filter(|part| !part.removed);
            for saved in parts.filter_map(|part| part.saved.as_ref()) {
                locations.extend(
                    saved.blobs.iter().map(|digest| (*digest, Location::of(backup, &saved.snapshot))),
                );
            }
            // Only the manifests of these have the images of jobs.
            let has_jobs = matches!(backup.subject.kind, SubjectKind::Project | SubjectKind::Application)
                && old.jobs_of(&backup.project, None).next().is_some();
            if let Some(manifest) = backup.manifest.as_ref().filter(|_| has_jobs) {
                manifests
                    .insert((backup.project.clone(), backup.subject.clone()), Location::of(backup, manifest));
            }
        }
        for location in manifests.into_values() {
            let Ok(target) = self.open_backup_target(&location.target).await else { continue };
            let described = worker()
                .describe(&target, &location.repository, std::slice::from_ref(&location.snapshot))
                .await;
            let names = described.into_iter().flatten().flat_map(|it| it.disks);
            for digest in names.filter_map(|name| name.replacen('-', ":", 1).parse::<Digest>().ok()) {
                locations.entry(digest).or_insert_with(|| location.clone());
            }
        }
        locations
    }

    async fn download_content(&self, blobs: &[BlobRef], locations: &Locations) -> Result<Import, Failure> {
        let mut import = self.importer.begin();
        for blob in blobs {
            let Some(Location { target, repository, snapshot }) = locations.get(&blob.digest) else {
                continue;
            };
            if !self.transfers.has_content(blob.digest, self.importer.blobs()).await {
                let target = self.open_backup_target(target).await?;
                import =
                    download_blob(self, (&target, repository, snapshot), *blob, import, &Progress::default())
                        .await?;
            }
        }
        Ok(import)
    }
}
