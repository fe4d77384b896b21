//! Decides where a VM gets each path of this computer from: a share, the volume of a folder, or a copy on its
//! own disk. A volume that exists comes first, because it has the data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use blixard_api::application_spec::{CopiedFiles, FILES, ONE_OFF};
use blixard_api::attachments::DiskCopy;
use blixard_api::share::ShareMount;

use super::files::{content_digest, short_digest};
use super::folder_volumes::{FolderVolumes, absolute};
use crate::error::ManifestError;
use crate::local::folder::Folder;
use crate::wanted::{ComposeService, FileDetails};

/// A service with more volumes gets one for all its new folders. A VM can have 13, and the rest is for later.
const VOLUMES_MAX: usize = 9;

/// Finds the share or offer for a path, for this entry of a service.
pub type Shares<'a> = &'a dyn Fn(&Path, &CopiedFiles) -> Option<ShareMount>;

/// The entries that a service writes to, with their absolute paths.
pub fn written<'a>(service: &'a ComposeService, base: &Path) -> Vec<(PathBuf, &'a CopiedFiles)> {
    let written = service.each_file().filter(|(files, details)| !files.read_only && !details.is_copy);
    written.map(|(files, _)| (absolute(&files.from, base), files)).collect()
}

/// Adds volumes for the writable paths that have none, except for those that are meant to be shared.
pub fn add_volumes(
    volumes: &mut FolderVolumes,
    services: &[&ComposeService],
    base: &Path,
    is_shared: &dyn Fn(&ComposeService, &Path, &CopiedFiles) -> bool,
) {
    let (mut single, mut common) = (BTreeMap::<PathBuf, &CopiedFiles>::new(), vec![]);
    for service in services {
        let mut new = written(service, base);
        let has: BTreeSet<_> = new.iter().filter_map(|(path, _)| volumes.around(path)).collect();
        new.retain(|(path, files)| volumes.around(path).is_none() && !is_shared(service, path, files));
        if has.len() + new.len() + service.attachments.disks().len() <= VOLUMES_MAX {
            single.extend(new);
            continue;
        }
        // Paths that start from different folders do not move together with the project.
        let mut groups: BTreeMap<Option<char>, (PathBuf, &CopiedFiles)> = BTreeMap::new();
        for (path, files) in new {
            let (above, _) = groups.entry(files.from.chars().next()).or_insert((path.clone(), files));
            while !path.starts_with(&*above) && above.pop() {}
        }
        common.extend(groups.into_values());
    }
    // A service that reads a folder, such as a backup, also mounts each volume inside it.
    for service in services {
        let (mut count, mut parents) =
            (written(service, base).len() + service.attachments.disks().len(), vec![]);
        for (files, _) in service.each_file().filter(|(files, details)| files.read_only && !details.is_copy) {
            let path = absolute(&files.from, base);
            let new = single.range(path.clone()..).take_while(|(inner, _)| inner.starts_with(&path)).count();
            count += new + volumes.inside(&path, &files.to).len();
            if new > 0 && !is_shared(service, &path, files) {
                parents.push((path, files));
            }
        }
        single.extend(parents.into_iter().filter(|_| count > VOLUMES_MAX));
    }
    // A folder comes before those in it, so they get its volume.
    for (path, files) in single.into_iter().chain(common) {
        if volumes.around(&path).is_none() {
            volumes.add(&path, &files.from);
        }
    }
}

/// Turns the `files` of a compose service into mounts. Those remain that the client has to deliver.
///
/// # Errors
/// A file cannot be read.
pub fn arrange(
    service: &mut ComposeService,
    volumes: &FolderVolumes,
    base: &Path,
    shares: Shares<'_>,
) -> Result<(), ManifestError> {
    let entries: Vec<_> =
        service.each_file().map(|(files, details)| (files.clone(), details.clone())).collect();
    let mut inner = vec![];
    for (files, details) in &entries {
        let path = absolute(&files.from, base);
        if let Some(mut mount) = volumes.mount(&path, &files.to, files.read_only).filter(|_| !details.is_copy)
        {
            mount.digest = digest(service, &files.to)?;
            // Docker fills a volume from the image, also if it is an empty folder of the host.
            if details.volume.as_ref().is_some_and(|volume| !volume.no_copy) && is_empty(&path) {
                (mount.no_copy, mount.digest) = (false, None);
            }
            service.attachments.mounts.push(mount);
        } else if let Some(share) = shares(&path, files) {
            service.attachments.shares.push(share);
        } else {
            copy(service, &files.to, true, details)?;
        }
        let is_hidden = |to: &String| {
            let between = Path::new(to).ancestors().take_while(|path| *path != Path::new(&files.to));
            between.filter_map(Path::to_str).any(|path| service.mounts_at(path))
        };
        let shown =
            volumes.inside(&path, &files.to).into_iter().filter(|(_, to)| !details.is_copy && !is_hidden(to));
        inner.extend(shown.map(|(path, to)| (path, to, files.read_only)));
    }
    for (path, to, read_only) in inner {
        let Some(mut mount) = volumes.mount(&path, &to, read_only) else { continue };
        let from = path.to_string_lossy().into_owned();
        service.folders.push(Folder::optional(&from, &to, read_only)?);
        mount.digest = digest(service, &to)?;
        service.attachments.mounts.push(mount);
        service.files.push(CopiedFiles { from, to, read_only });
    }
    // The VM of `compose run` should leave no volume behind.
    service.fresh_root = !service.spec.labels.contains_key(ONE_OFF);
    service.data_on_disk = None;
    label_deliveries(service);
    Ok(())
}

/// The same for a VM of our own format, which has all copies on its disk, and for a job.
///
/// # Errors
/// A file cannot be read.
pub fn arrange_on_disk(
    service: &mut ComposeService,
    base: &Path,
    shares: Shares<'_>,
) -> Result<(), ManifestError> {
    if service.files.is_empty() {
        return Ok(());
    }
    for files in service.files.clone() {
        match shares(&absolute(&files.from, base), &files) {
            Some(share) => service.attachments.shares.push(share),
            None => copy(service, &files.to, files.read_only, &FileDetails::default())?,
        }
    }
    label_deliveries(service);
    // VMs with their files on their disks have this digest, and are up to date with it.
    let digest = content_digest(service)?;
    service.spec.labels.insert(FILES.into(), digest);
    Ok(())
}

fn copy(
    service: &mut ComposeService,
    to: &str,
    read_only: bool,
    details: &FileDetails,
) -> Result<(), ManifestError> {
    let (FileDetails { uid, gid, mode, .. }, digest) = (details, digest(service, to)?);
    let copy = DiskCopy { path: to.into(), read_only, digest, uid: *uid, gid: *gid, mode: *mode };
    service.attachments.copies.push(copy);
    Ok(())
}

/// The digest of what a service gets at `to`. A path that is missing has none.
pub fn digest(service: &ComposeService, to: &str) -> Result<Option<String>, ManifestError> {
    service.folders.iter().find(|folder| folder.to == to).map_or(Ok(None), Folder::digest)
}

/// Whether a path is missing or an empty folder.
pub fn is_empty(path: &Path) -> bool {
    !path.exists() || std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

/// Leaves only the `files` that a new VM waits for, and labels the service with their digests.
pub fn label_deliveries(service: &mut ComposeService) {
    let attachments = &service.base.attachments;
    let mounts = attachments.mounts.iter().map(|mount| (&mount.path, &mount.digest));
    let all = mounts.chain(attachments.copies.iter().map(|copy| (&copy.path, &copy.digest)));
    let awaited: BTreeMap<&String, &String> = all.filter_map(|(to, it)| Some((to, it.as_ref()?))).collect();
    service.base.files.retain(|files| awaited.contains_key(&files.to));
    service.folders.retain(|folder| awaited.contains_key(&folder.to));
    let labels = &mut service.base.spec.labels;
    labels.remove(FILES);
    labels.extend((!awaited.is_empty()).then(|| (FILES.to_owned(), short_digest(&awaited))));
}
