//! Reads the descriptions that a restore needs of its backup.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::backup_restore::RestoreBackup;
use blixard_backup_api::{Described, Error, ErrorKind, Target};

use super::format::Description;
use crate::operations::authz::HostUser;
use crate::operations::backups::manifest::Manifest;
use crate::operations::backups::worker;
use crate::operations::{Api, Context, Failure};
use crate::state::backup::{BackupRecord, Part, PartDisk};
use crate::state::backup_restore::StoredDisk;

/// Seconds after which a locked repository is tried again.
const LOCKED_PAUSE_S: u32 = 5;

pub(super) fn named(kind: SubjectKind, name: &str) -> BackupSubject {
    BackupSubject { kind, name: name.to_owned() }
}

fn owner(part: &Part, disk: &PartDisk) -> BackupSubject {
    disk.volume.as_ref().map_or_else(|| part.subject.clone(), |name| named(SubjectKind::Volume, name))
}

/// The VM and the volumes of a part.
pub(super) fn subjects(part: &Part) -> impl Iterator<Item = BackupSubject> {
    part.disks.iter().map(|disk| owner(part, disk)).chain([part.subject.clone()])
}

/// What a request restores of a backup.
pub(super) fn scope(request: &RestoreBackup, backup: &BackupSubject) -> Vec<BackupSubject> {
    if request.only.is_empty() {
        vec![request.backup.parse().unwrap_or_else(|_| backup.clone())]
    } else {
        request.only.clone()
    }
}

/// A failure of the program that reads backups.
pub(crate) fn failure(error: Error) -> Failure {
    match error.kind {
        ErrorKind::Locked => Failure::unavailable(error.message).retry_after(LOCKED_PAUSE_S),
        ErrorKind::Program => Failure::unavailable(error.message),
        ErrorKind::Damaged => {
            Failure::from(error).suggest("restore another backup, or the rest with --salvage")
        }
        _ => error.into(),
    }
}

/// What a backup has of a scope.
pub(super) struct Contents {
    pub target: Target,
    pub repository: String,
    pub scope: Vec<BackupSubject>,
    pub description: Description,
    /// The disks of VMs and volumes.
    pub disks: BTreeMap<BackupSubject, StoredDisk>,
    /// A snapshot for the name of each image and kernel.
    pub blobs: BTreeMap<String, String>,
    /// What cannot be restored, and why. The subject of the backup stands for its manifest.
    pub lost: BTreeMap<BackupSubject, String>,
    /// What the caller does not get.
    pub notes: Vec<String>,
}

impl Contents {
    pub(super) async fn load(
        cx: &Context,
        backup: &BackupRecord,
        request: &RestoreBackup,
    ) -> Result<Self, Failure> {
        let mut contents = Self::as_saved(&cx.api, backup, request).await?;
        contents.leave_out_folders(cx.caller.user());
        Ok(contents)
    }

    /// The same with the folders of all users.
    pub(super) async fn as_saved(
        api: &Api,
        backup: &BackupRecord,
        request: &RestoreBackup,
    ) -> Result<Self, Failure> {
        let mut contents = Self {
            target: api.open_backup_target(&backup.target).await?,
            repository: backup.repository(),
            scope: scope(request, &backup.subject),
            description: Description::default(),
            disks: BTreeMap::new(),
            blobs: BTreeMap::new(),
            lost: BTreeMap::new(),
            notes: Vec::new(),
        };
        let wanted: BTreeSet<BackupSubject> = contents.scope.iter().cloned().collect();
        let takes_all = wanted.iter().any(|it| !matches!(it.kind, SubjectKind::Vm | SubjectKind::Volume));
        let parts = backup.parts.iter().filter(|part| !part.removed);
        let (first, mut others): (Vec<&Part>, Vec<&Part>) =
            parts.partition(|part| takes_all || subjects(part).any(|it| wanted.contains(&it)));
        let found: BTreeSet<BackupSubject> = first.iter().flat_map(|part| subjects(part)).collect();
        let manifest = backup.manifest.as_ref().filter(|_| !wanted.is_subset(&found));
        contents.read(backup, &first, manifest, request.salvage).await?;
        // The volumes that these VMs only read are in other parts.
        let vms = wanted.iter().filter(|it| it.kind == SubjectKind::Vm);
        let vms = vms.filter_map(|subject| contents.description.vms.get(&subject.name));
        let mounted: BTreeSet<BackupSubject> = vms
            .flat_map(|vm| &vm.attachments.mounts)
            .map(|it| named(SubjectKind::Volume, &it.volume))
            .collect();
        others.retain(|part| subjects(part).any(|it| mounted.contains(&it)));
        contents.read(backup, &others, None, request.salvage).await?;
        Ok(contents)
    }

    /// The folder of another user or of a lost host must not keep the disks and volumes from coming back.
    fn leave_out_folders(&mut self, user: &HostUser) {
        for (name, vm) in &mut self.description.vms {
            for mount in vm.attachments.shares.extract_if(.., |mount| !user.may_use(mount)) {
                vm.ran = false;
                self.notes.push(format!(
                    "{name} is not started, and lacks the folder at {}; its owner must mount it again",
                    mount.path
                ));
            }
        }
        self.description.jobs.retain(|name, job| {
            let may = job.attachments.shares.iter().all(|mount| user.may_use(mount));
            self.notes.extend((!may).then(|| format!("the job {name} is left out; it has a user's folder")));
            may
        });
    }

    async fn read(
        &mut self,
        backup: &BackupRecord,
        parts: &[&Part],
        manifest: Option<&String>,
        salvage: bool,
    ) -> Result<(), Failure> {
        let saved = parts.iter().filter_map(|part| part.saved.as_ref()).map(|saved| saved.snapshot.clone());
        let ids: Vec<String> = saved.chain(manifest.cloned()).collect();
        let mut found = self.describe(ids, salvage).await?;
        for part in parts {
            let snapshot = part.saved.as_ref().and_then(|saved| found.remove_entry(&saved.snapshot));
            match snapshot {
                Some((id, Ok(described))) => self.add_part(part, &id, described)?,
                Some((_, Err(reason))) => self.lost.extend(subjects(part).map(|it| (it, reason.clone()))),
                None => {
                    let reason =
                        format!("its backup has failed: {}", part.problem.as_deref().unwrap_or("unknown"));
                    self.lost.extend(subjects(part).map(|it| (it, reason.clone())));
                }
            }
        }
        match manifest.and_then(|id| found.remove_entry(id)) {
            Some((id, Ok(Described { description, disks }))) => {
                self.description.add(Description::read(Ok(Manifest::parse(&description)?.content))?);
                self.blobs.extend(disks.into_iter().map(|name| (name, id.clone())));
            }
            Some((_, Err(reason)))
                if !matches!(backup.subject.kind, SubjectKind::Vm | SubjectKind::Volume) =>
            {
                let reason = format!("its services, jobs and revisions are lost: {reason}");
                self.lost.insert(backup.subject.clone(), reason);
            }
            _ => {}
        }
        Ok(())
    }

    fn add_part(&mut self, part: &Part, id: &str, described: Described) -> Result<(), Failure> {
        let mut description = Description::read(serde_json::from_slice(&described.description))?;
        description.vms.values_mut().for_each(|vm| vm.id = Some(part.id));
        for disk in &part.disks {
            self.disks.insert(owner(part, disk), StoredDisk { snapshot: id.to_owned(), name: disk.name() });
            // Only this description has the size and the image of the time of the disk.
            if let Some(name) = &disk.volume {
                self.description.volumes.remove(name);
            }
        }
        self.description.add(description);
        self.blobs.extend(described.disks.into_iter().map(|name| (name, id.to_owned())));
        Ok(())
    }

    /// What these snapshots have. With `salvage`, a damaged one has the reason instead.
    async fn describe(
        &self,
        ids: Vec<String>,
        salvage: bool,
    ) -> Result<BTreeMap<String, Result<Described, String>>, Failure> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let is_lost =
            |error: &Error| salvage && matches!(error.kind, ErrorKind::Damaged | ErrorKind::NoSnapshot);
        match worker().describe(&self.target, &self.repository, &ids).await {
            Ok(all) => return Ok(ids.into_iter().zip(all.into_iter().map(Ok)).collect()),
            Err(error) if is_lost(&error) => {}
            Err(error) => return Err(failure(error)),
        }
        let mut found = BTreeMap::new();
        for id in ids {
            match worker().describe(&self.target, &self.repository, std::slice::from_ref(&id)).await {
                Ok(mut one) => found.extend(one.pop().map(|described| (id, Ok(described)))),
                Err(error) if is_lost(&error) => drop(found.insert(id, Err(error.message))),
                Err(error) => return Err(failure(error)),
            }
        }
        Ok(found)
    }
}
