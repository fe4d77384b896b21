//! Records on a volume which local folder it stands for, and refuses a second volume for the same folder.
//! The name of a volume cannot show that, because it changes with the path and with the application.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use blixard_api::application::FOLDER_LABEL;
use blixard_api::application_spec::ONE_OFF;
use blixard_api::volume::NamedVolume;
use blixard_manifest::names::plain;
use blixard_manifest::storage::folder_volumes::FolderVolumes;
use blixard_manifest::storage::layout;
use blixard_manifest::wanted::Wanted;

use super::site::{Obstacle, Site};
use super::upgrade::relocation;
use crate::local::place::{Place, fingerprint};
use crate::remote::shares::shell_word;

/// The content of [`FOLDER_LABEL`].
struct Origin {
    place: Place,
    /// Identifies the services that write to the folder, and their paths for it.
    writers: String,
    /// The folder lies in that of the project.
    is_inside: bool,
    /// The name of the application tells instances of one project apart.
    is_instance: bool,
    /// It is only the common parent of the folders that services write to.
    is_parent: bool,
}

impl Origin {
    fn parse(text: &str) -> Option<Self> {
        let (flags, rest) = text.split_once(':')?;
        let (writers, place) = rest.split_once(':')?;
        let [is_inside, is_instance, is_parent] = ['i', 'n', 'p'].map(|flag| flags.contains(flag));
        Some(Self { place: Place::parse(place)?, writers: writers.into(), is_inside, is_instance, is_parent })
    }

    /// Whether the two belong to instances of one project. Each of them has its own data.
    fn is_sibling(&self, other: &Self) -> bool {
        (self.is_instance || other.is_instance)
            && ((self.is_inside && other.is_inside) || self.writers == other.writers)
    }
}

/// The writable folders of an application.
pub struct Folders<'a> {
    read: &'a Wanted,
    base: &'a Path,
    site: &'a Site,
    /// This includes those that do not exist yet.
    volumes: FolderVolumes,
    /// Each has its services, with their paths for it.
    written: BTreeMap<PathBuf, BTreeSet<String>>,
}

/// Another volume that has the data of a folder.
struct Rival<'a> {
    volume: &'a NamedVolume,
    application: &'a str,
    origin: &'a Origin,
    /// The present path of its folder.
    folder: PathBuf,
    has_moved: bool,
}

impl<'a> Folders<'a> {
    /// `read` is the application before it was `arranged`.
    pub fn new(read: &'a Wanted, arranged: &Wanted, base: &'a Path, site: &'a Site) -> Self {
        let names = arranged.volumes.iter().filter(|volume| volume.folder).map(|volume| &volume.name);
        let mut written: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
        for service in read.all_services() {
            for (path, files) in layout::written(service, base) {
                // A VM of `compose run` counts as its service.
                let name = service.spec.labels.get(ONE_OFF).unwrap_or(&service.name);
                written.entry(path).or_default().insert(format!("{name}:{}", files.to));
            }
        }
        Self { read, base, site, volumes: FolderVolumes::existing(&read.name, base, names), written }
    }

    fn origin(&self, folder: &Path) -> Origin {
        let (is_inside, writers) = (folder.starts_with(self.base), self.written.get(folder));
        let usual_name = plain(&self.base.file_name().unwrap_or_default().to_string_lossy());
        Origin {
            place: Place::of(folder),
            writers: fingerprint(&serde_json::to_vec(&writers).unwrap_or_default()),
            is_inside,
            // Files in different folders that have a `name` are different projects.
            is_instance: self.read.name != usual_name && (is_inside || self.read.recipe.has_chosen_name),
            is_parent: writers.is_none(),
        }
    }

    fn label(&self, folder: &Path) -> String {
        let Origin { place, writers, is_inside, is_instance, is_parent } = self.origin(folder);
        let flags = [(is_inside, 'i'), (is_instance, 'n'), (is_parent, 'p')];
        let flags: String = flags.into_iter().map(|(is_set, flag)| if is_set { flag } else { '-' }).collect();
        format!("{flags}:{writers}:{}", place.narrowed(self.base))
    }

    /// Labels the volumes. Those that exist keep their label, so that all computers apply the same revision.
    pub fn record(&self, arranged: &mut Wanted) {
        for volume in arranged.volumes.iter_mut().filter(|volume| volume.folder) {
            let label = match self.site.volumes.get(&volume.name) {
                Some(known) => known.labels.get(FOLDER_LABEL).cloned(),
                None => self.volumes.folder_of(&volume.name).map(|folder| self.label(folder)),
            };
            volume.labels.extend(label.map(|label| (FOLDER_LABEL.to_owned(), label)));
        }
    }

    /// Checks that no other volume has the data of a folder. Returns notes about other instances.
    pub fn check(&self, arranged: &Wanted) -> Result<Vec<String>, Obstacle> {
        let used = self.site.volumes.values().filter(|volume| volume.node.is_some() && !volume.snapshot);
        let mut known: Vec<(&NamedVolume, Origin)> =
            used.filter_map(|it| Some((it, Origin::parse(it.labels.get(FOLDER_LABEL)?)?))).collect();
        known.sort_by_key(|(volume, _)| Reverse(volume.created_at_ms));
        let mut notes = vec![];
        for path in self.needed(arranged) {
            let own = self.origin(&path);
            let volume = self.volumes.around(&path).and_then(|(_, name)| self.site.volumes.get(name));
            let rivals = known.iter().filter_map(|(other, origin)| self.rival(&own, other, origin));
            // A volume that exists is the user's choice, unless the project has had another name since.
            let is_newer = |rival: &Rival<'_>| {
                let has_returned = rival.has_moved && own.is_inside && rival.origin.is_inside;
                volume.is_none_or(|it| has_returned && it.created_at_ms < rival.volume.created_at_ms)
            };
            // The copy of another application takes nothing from a folder that is shared.
            let is_copied = self.volumes.around(&path).is_some();
            let (siblings, others): (Vec<_>, Vec<_>) = rivals
                .filter(|rival| is_copied || rival.has_moved || rival.application == self.read.name)
                .filter(is_newer)
                .partition(|rival| rival.application != self.read.name && own.is_sibling(rival.origin));
            if let Some(rival) = others.first() {
                return Err(self.obstacle(&path, rival));
            }
            notes.extend(siblings.first().filter(|_| volume.is_none()).map(|rival| {
                format!(
                    "{} does not get what the application {} has written to {}. That is on the volume {}.",
                    self.read.name,
                    rival.application,
                    path.display(),
                    rival.volume.name
                )
            }));
        }
        Ok(notes)
    }

    /// The folders that this command uses, except for those whose data is on the disk of a VM or in a share.
    fn needed(&self, arranged: &Wanted) -> Vec<PathBuf> {
        let mounts = arranged.services.iter().flat_map(|service| &service.attachments.mounts);
        let mounted: BTreeSet<&String> = mounts.map(|mount| &mount.volume).collect();
        let (mut needed, mut settled) = (BTreeSet::new(), BTreeSet::new());
        for (at, service) in self.read.all_services().enumerate() {
            for (path, files) in layout::written(service, self.base) {
                let mut vms = self.site.vms_of(service).into_iter();
                if vms.any(|vm| {
                    vm.attachments.shares.iter().any(|share| share.path == files.to)
                        || relocation::is_on_disk(self.site, service, vm, &path, &files.to)
                }) {
                    settled.insert(path);
                } else if at < self.read.services.len()
                    || self.volumes.around(&path).is_some_and(|(_, name)| mounted.contains(name))
                {
                    needed.insert(path);
                }
            }
        }
        needed.difference(&settled).cloned().collect()
    }

    fn rival<'b>(&self, own: &Origin, volume: &'b NamedVolume, origin: &'b Origin) -> Option<Rival<'b>> {
        let (folder, has_moved) = origin.place.meets(&own.place)?;
        let is_mounted = self.volumes.folder_of(&volume.name) == Some(&folder);
        // Settings often lack `:ro`, and an editor or a backup may mount the folder above all projects.
        let is_incidental = origin.is_parent
            || own.place.path.is_file()
            || folder.is_file()
            || (own.is_inside && !folder.starts_with(self.base));
        let (application, _) = volume.name.split_once('.')?;
        (!is_mounted && (has_moved || !is_incidental)).then_some(Rival {
            volume,
            application,
            origin,
            folder,
            has_moved,
        })
    }

    fn obstacle(&self, path: &Path, rival: &Rival<'_>) -> Obstacle {
        let (old, application) = (&rival.volume.name, rival.application);
        let (local, is_own) = (shell_word(&path.to_string_lossy()), application == self.read.name);
        let fetch = format!("fetch the data with blixard cp; blixard compose -p {application} down");
        let mut keep = format!("{fetch}; blixard volume rm {old}");
        let mut leave = format!("blixard volume rm {old}");
        if let Some((folder, new)) = self.volumes.around(path) {
            let label = shell_word(&format!("{FOLDER_LABEL}={}", self.label(folder)));
            let exists = self.site.volumes.contains_key(new);
            if !exists {
                leave = format!("blixard volume create {new} -l {label}");
            }
            if !rival.has_moved && !is_own {
                keep = format!("{keep}; run both applications on the node's host, without :copy");
            } else if *folder == rival.folder {
                let users = rival.volume.used_by.iter().filter(|user| user.active);
                let users: BTreeSet<String> = users.map(|it| format!("blixard stop {}; ", it.vm)).collect();
                let mut first = String::from_iter(users);
                first.extend(exists.then(|| format!("blixard compose down; blixard volume rm {new}; ")));
                keep = format!("{first}blixard volume clone {old} {new} -l {label}");
            }
        }
        let why = if rival.has_moved || is_own {
            format!("which was created for {}", rival.origin.place.path.display())
        } else {
            format!("which belongs to the application {application}")
        };
        let rename = (rival.has_moved && !is_own).then(|| format!("set `name: {application}`; or "));
        Obstacle {
            cause: format!("what was written to {local} is on the volume {old}, {why}"),
            step: format!(
                "{}to use that data: {keep}; to go on without it: {leave}",
                rename.unwrap_or_default()
            ),
        }
    }
}
