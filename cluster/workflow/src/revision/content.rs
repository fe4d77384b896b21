//! The content of a revision, and whether two of them are the same release.

use std::collections::BTreeMap;

use blixard_api::application::{CONTENT_BYTES_MAX, KeepRevision, Revision};
use blixard_api::application_spec::{After, ApplicationSpec, ServiceSpec, VolumeSpec};
use blixard_api::image::ImageView;
use blixard_api::sizes::Sizes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::plan::present::Images;
use crate::upgrade::stored_form;

/// The content of a revision.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Content {
    #[serde(default)]
    pub together: bool,
    #[serde(default)]
    pub inactive: Vec<String>,
    /// Digest of the image of each service and job: its name may refer to another image later.
    #[serde(default)]
    pub digests: BTreeMap<String, String>,
    /// A hash of the settings of each of these images, which their digests do not cover.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// The names of the images of jobs. A stored job has the digest in their place, because the state keeps
    /// the image that it finds there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    job_images: BTreeMap<String, String>,
    /// The services have `data_on_disk`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub records_data: bool,
    /// It is the goal of a rollback that has not ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback: bool,
    /// `default_sizes` of each service and job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub default_sizes: BTreeMap<String, Sizes>,
    pub wanted: ApplicationSpec,
}

impl Content {
    pub fn of(wanted: &ApplicationSpec) -> Self {
        let sizes = entries(wanted).map(|it| (it.name.clone(), it.spec.default_sizes));
        Self {
            together: wanted.together,
            inactive: wanted.inactive.keys().cloned().collect(),
            digests: BTreeMap::new(),
            settings: BTreeMap::new(),
            job_images: BTreeMap::new(),
            records_data: !wanted.data_unknown,
            rollback: false,
            default_sizes: sizes.filter(|(_, sizes)| !sizes.is_empty()).collect(),
            wanted: stored(wanted),
        }
    }

    pub fn read(revision: &Revision) -> Option<Self> {
        let mut content: Self = serde_json::from_str(&revision.content).ok()?;
        for job in &mut content.wanted.jobs {
            content.digests.remove(&job.name);
            if let Some(name) = content.job_images.remove(&job.name) {
                content.digests.insert(job.name.clone(), std::mem::replace(&mut job.spec.image, name));
            }
        }
        Some(content)
    }

    /// An empty revision stands for one that is too large, so that a rollback does not skip it.
    pub fn revision(mut self, complete: bool) -> KeepRevision {
        for job in &mut self.wanted.jobs {
            if let Some(digest) = self.digests.remove(&job.name) {
                self.job_images.insert(job.name.clone(), std::mem::replace(&mut job.spec.image, digest));
            }
        }
        let content = serde_json::to_string(&self).ok().filter(|content| content.len() <= CONTENT_BYTES_MAX);
        KeepRevision { complete, content: content.unwrap_or_default() }
    }

    /// Records the images that the names in these services or jobs refer to now.
    pub fn look_up(&mut self, entries: &[ServiceSpec], images: &Images) {
        for ServiceSpec { name, spec, .. } in entries {
            self.digests.remove(name);
            self.settings.remove(name);
            if let Some(image) = images.named(&spec.image).or_else(|| images.with_digest(&spec.image)) {
                self.digests.insert(name.clone(), image.digest.clone());
                self.settings.insert(name.clone(), settings_hash(image));
            }
        }
    }

    /// The service or job with this name.
    pub fn entry(&self, name: &str) -> Option<&ServiceSpec> {
        entries(&self.wanted).find(|entry| entry.name == name)
    }

    /// Whether it only repeats an earlier content, or a part of it, perhaps with other numbers of replicas.
    pub fn repeats(&self, earlier: &Self) -> bool {
        let (new, old) = (&self.wanted, &earlier.wanted);
        let had = |it: &VolumeSpec| {
            old.volumes.iter().any(|was| was.name == it.name && was.size_mib == it.size_mib)
        };
        let is_same = |entry: &ServiceSpec| {
            earlier.entry(&entry.name).is_some_and(|before| {
                configuration(entry) == configuration(before) && self.has_image_of(earlier, &entry.name)
            })
        };
        (self.together, self.records_data, new.quota) == (earlier.together, earlier.records_data, old.quota)
            && new.networks.iter().all(|network| old.networks.contains(network))
            && new.volumes.iter().all(had)
            && entries(new).all(is_same)
            && entries(old).all(|it| self.inactive.contains(&it.name) || self.entry(&it.name).is_some())
    }

    /// Whether nothing shows that a service or job has another image than in the other content.
    pub fn has_image_of(&self, other: &Self, name: &str) -> bool {
        let agree = |one: &BTreeMap<String, String>, two: &BTreeMap<String, String>| {
            one.get(name).zip(two.get(name)).is_none_or(|(one, two)| one == two)
        };
        let [own, others] = [self, other].map(|it| it.entry(name).map(|entry| &entry.spec.image));
        // A rollback names an image by its digest.
        let is_named = own == others || own == other.digests.get(name) || others == self.digests.get(name);
        is_named && agree(&self.digests, &other.digests) && agree(&self.settings, &other.settings)
    }

    /// Takes a service or job from another content, with the networks and volumes that it needs.
    pub fn adopt(&mut self, other: &Self, name: &str) {
        let Some(entry) = other.entry(name) else { return };
        self.inactive.retain(|known| known != name);
        self.records_data &= other.records_data;
        copy_value(&mut self.digests, &other.digests, name);
        copy_value(&mut self.settings, &other.settings, name);
        copy_value(&mut self.default_sizes, &other.default_sizes, name);
        let ApplicationSpec { services, jobs, networks, volumes, .. } = &mut self.wanted;
        for nic in entry.attachments.nics(&entry.spec) {
            if networks.iter().all(|known| known.name != nic.network) {
                networks.extend(other.wanted.networks.iter().find(|it| it.name == nic.network).cloned());
            }
        }
        for mount in &entry.attachments.mounts {
            if volumes.iter().all(|known| known.name != mount.volume) {
                volumes.extend(other.wanted.volumes.iter().find(|it| it.name == mount.volume).cloned());
            }
        }
        services.retain(|known| known.name != name);
        jobs.retain(|known| known.name != name);
        if other.wanted.service(name).is_some() {
            services.push(entry.clone());
            sort_by_dependencies(services);
        } else {
            jobs.push(entry.clone());
        }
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

pub(super) fn settings_hash(image: &ImageView) -> String {
    blixard_util::hex::of(&Sha256::digest(serde_json::to_vec(&image.config).unwrap_or_default()))
}

fn entries(wanted: &ApplicationSpec) -> impl Iterator<Item = &ServiceSpec> {
    wanted.services.iter().chain(&wanted.jobs)
}

/// An entry without its image, its number of replicas, and the dependencies that `--no-deps` leaves out.
fn configuration(entry: &ServiceSpec) -> ServiceSpec {
    let mut entry = ServiceSpec { after: vec![], ..entry.clone() };
    entry.spec.image.clear();
    if entry.series.is_some() {
        entry.vms.clear();
    }
    entry
}

fn copy_value<T: Clone>(to: &mut BTreeMap<String, T>, from: &BTreeMap<String, T>, name: &str) {
    to.remove(name);
    to.extend(from.get(name).map(|value| (name.to_owned(), value.clone())));
}

/// Puts each service after those that it depends on. Services of different releases may wait for each other,
/// and then the first one does not wait.
fn sort_by_dependencies(services: &mut Vec<ServiceSpec>) {
    let mut rest = std::mem::take(services);
    while !rest.is_empty() {
        let is_later = |after: &After, rest: &[ServiceSpec]| rest.iter().any(|it| it.name == after.service);
        let free = rest.iter().position(|it| !it.after.iter().any(|after| is_later(after, &rest)));
        let mut next = rest.remove(free.unwrap_or(0));
        next.after.retain(|after| !is_later(after, &rest));
        services.push(next);
    }
}
