//! The first disk of a saved VM or volume, and how the others were mounted over it.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_agent_api::BlobRef;
use blixard_api::ProjectStr;
use blixard_api::attachments::Attachments;
use blixard_api::backup::BackupSubject;
use blixard_api::saved::{SavedFiles, SavedMount};
use blixard_backup_api::Target;
use blixard_vmm_api::guest::stack::stored_name;

use super::Failure;
use crate::state::backup_restore::StoredDisk;
use crate::state::{State, VolumeRecord};

/// Where the first disk is.
pub(crate) enum Source {
    Snapshot(Arc<VolumeRecord>),
    Backup { target: Box<Target>, repository: String, disk: StoredDisk },
}

/// What a name with `@` stands for.
pub(crate) struct Found {
    /// What was saved, and its labels at that time. Policies decide by them.
    pub subject: BackupSubject,
    pub labels: BTreeMap<String, String>,
    pub source: Source,
    pub files: SavedFiles,
}

impl Found {
    pub fn new(
        subject: BackupSubject,
        labels: BTreeMap<String, String>,
        source: Source,
        (disk, image, at_ms): (String, Option<String>, u64),
    ) -> Self {
        let files = SavedFiles { at_ms, image, disks: vec![disk], mounts: Vec::new(), notes: Vec::new() };
        Self { subject, labels, source, files }
    }

    /// Adds the mounts of a VM. `saved` gives the name of the saved disk of a volume.
    pub fn mount(&mut self, attachments: &Attachments, saved: impl Fn(&str) -> Option<String>) {
        let SavedFiles { disks, mounts, .. } = &mut self.files;
        for mount in attachments.mounts.iter().filter(|mount| mount.path != "/") {
            let disk = saved(&mount.volume).map(|name| {
                disks.iter().position(|known| *known == name).unwrap_or_else(|| {
                    disks.push(name);
                    disks.len() - 1
                })
            });
            let subpath = mount.subpath.clone().unwrap_or_default();
            mounts.push(SavedMount { path: mount.path.clone(), disk, subpath });
        }
        let place = |path: &String, disk, subpath| SavedMount { path: path.clone(), disk, subpath };
        let own = |path| place(path, Some(0), format!("volumes/{}", stored_name(path)));
        mounts.extend(attachments.anonymous.iter().map(own));
        mounts.extend(attachments.shares.iter().map(|share| place(&share.path, None, String::new())));
    }
}

/// The name of the image to which a disk has the changes. Without it, folders would lack files.
pub(crate) fn over_image(
    state: &State,
    project: &ProjectStr,
    blob: BlobRef,
    subject: &BackupSubject,
) -> Result<String, Failure> {
    let mut named = state.images_in(project).filter_map(|image| state.image_in(project, &image.name));
    let found = named.find(|image| image.blobs().any(|it| it == blob)).map(|image| image.name.clone());
    found.ok_or_else(|| {
        Failure::conflict(format!("the cluster no longer has the image of {subject}")).suggest(format!(
            "name one of its volumes instead, or: blixard backup restore {subject} --as NAME --no-start"
        ))
    })
}
