//! Projects: how much their VMs use together, and how much they may use.

mod defaults;
mod images;
pub(crate) mod outbound;

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::outbound::Rule;
use blixard_api::project::{Quota, Usage};
use blixard_api::sizes::Sizes;
use blixard_api::vm::VmSpec;
use blixard_api::{ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

use crate::application::Applied;
use crate::changes::Item;
use crate::table::{Record, owns, private_index};
use crate::{Answer, Outcome, Refusal, State};

owns!(ProjectRecord);

private_index! {
    /// What the VMs of each project use together.
    Usages(BTreeMap<ProjectName, Usage>);
}

/// Maximum number of projects with quotas or applications.
const PROJECTS_MAX: usize = 10_000;

/// A project with a quota or with applications.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord {
    /// Name.
    pub name: ProjectName,
    /// How much its VMs may use together.
    pub quota: Quota,
    /// How many MiB its images may have together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images_mib: Option<u64>,
    /// What was applied of its applications, the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub applied: Vec<Applied>,
    /// The default sizes that are set for it.
    #[serde(default, skip_serializing_if = "Sizes::is_empty")]
    pub defaults: Sizes,
    /// Where its VMs may connect. Absent: anywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outbound: Option<Vec<Rule>>,
    /// Its default storage, which may be `local`. Absent: that of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
}

impl ProjectRecord {
    pub(crate) fn has_limits(&self) -> bool {
        self.quota != Quota::default()
            || self.images_mib.is_some()
            || !self.defaults.is_empty()
            || self.outbound.is_some()
            || self.storage.is_some()
    }
}

impl Record for ProjectRecord {
    type Key = ProjectName;

    fn key(&self) -> ProjectName {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, state: &State) -> Vec<Item> {
        let quota = self.has_limits().then(|| Item::Quota(self.name.clone(), self.quota, self.images_mib));
        state.application_items(self).chain(quota).collect()
    }
}

/// What a VM uses of its project's quota, as long as its record exists.
pub(crate) fn usage(spec: &VmSpec) -> Usage {
    Usage {
        vms: 1,
        vcpus: u64::from(spec.vcpus),
        memory_mib: u64::from(spec.memory_mib),
        disk_mib: spec.disk_mib,
    }
}

impl State {
    /// How much the VMs of a project may use together.
    pub fn quota(&self, project: &ProjectStr) -> Quota {
        self.projects.get(project).map(|record| record.quota).unwrap_or_default()
    }

    /// How much the VMs of a project use together.
    pub fn usage(&self, project: &ProjectStr) -> Usage {
        self.usage.get(project).copied().unwrap_or_default()
    }

    /// Names of projects that have VMs, disks, images or limits, in order.
    pub fn projects(&self) -> Vec<&ProjectStr> {
        let limited = self.projects.values().filter(|record| record.has_limits());
        let owners = self.images().map(|image| &image.project).filter(|owner| !owner.is_empty());
        let names: std::collections::BTreeSet<&ProjectStr> = limited
            .map(|record| &record.name)
            .chain(self.usage.keys())
            .chain(self.kept.projects())
            .chain(self.service_index.projects())
            .chain(owners)
            .map(ProjectName::borrowed)
            .collect();
        names.into_iter().collect()
    }

    /// The projects that have anything in them.
    pub fn projects_in_use(&self) -> std::collections::BTreeSet<&ProjectStr> {
        let names = (self.projects.keys().chain(self.policies.keys()))
            .chain(self.volumes.values().map(|volume| &volume.project))
            .chain(self.secrets.keys().chain(self.schedules.keys()).map(|(project, _)| project))
            .chain(self.jobs().map(|job| &job.project))
            .chain(self.backups().map(|backup| &backup.project));
        let names = names.map(ProjectName::borrowed).chain(self.networks().map(|network| network.project()));
        names
            .chain(self.projects())
            .filter(|name| !name.is_empty() && *name != crate::secret::OF_NOTIFIERS)
            .collect()
    }

    /// Checks whether the project's quota allows another VM with this spec.
    ///
    /// # Errors
    /// [`Refusal::OverQuota`].
    pub fn check_quota(&self, project: &ProjectStr, spec: &VmSpec) -> Result<(), Refusal> {
        self.check_usage(project, usage(spec))
    }

    /// Checks whether the project's quota allows this in addition.
    pub(crate) fn check_usage(&self, project: &ProjectStr, more: Usage) -> Result<(), Refusal> {
        self.check_without_kept(project, more)?;
        self.check_beside_kept(project, more.disk_mib)
    }

    /// The part of [`Self::check_usage`] that ignores kept disks.
    pub(crate) fn check_without_kept(&self, project: &ProjectStr, more: Usage) -> Result<(), Refusal> {
        let together = self.usage(project).plus(more);
        match self.quota(project).passed_by(&together) {
            Some(excess) => Err(Refusal::OverQuota {
                project: project.to_owned(),
                what: excess.what.to_owned(),
                limit: excess.limit,
                total: excess.total,
            }),
            None => Ok(()),
        }
    }

    /// Sets a quota. One below the current use is refused, so that only kept disks can exceed a quota.
    pub(crate) fn set_quota(&mut self, project: &ProjectStr, quota: &Quota) -> Outcome {
        if let Some(excess) = quota.passed_by(&self.usage(project)) {
            return Err(Refusal::QuotaBelowUse {
                project: project.to_owned(),
                what: excess.what.to_owned(),
                limit: excess.limit,
                total: excess.total,
            });
        }
        self.put_project(ProjectRecord { quota: *quota, ..self.project_record(project) })
    }

    /// A copy of the record of a project, or an empty one.
    pub(crate) fn project_record(&self, project: &ProjectStr) -> ProjectRecord {
        let known = self.projects.get(project).map(|record| record.as_ref().clone());
        known.unwrap_or_else(|| ProjectRecord { name: project.to_owned(), ..ProjectRecord::default() })
    }

    /// Stores the record of a project, or removes it if there is nothing to remember.
    pub(crate) fn put_project(&mut self, record: ProjectRecord) -> Outcome {
        if !record.has_limits() && record.applied.is_empty() {
            self.projects.remove(&record.name);
        } else if self.projects.len() >= PROJECTS_MAX && !self.projects.contains_key(&record.name) {
            return Err(Refusal::TooManyProjects(PROJECTS_MAX));
        } else {
            self.projects.put(record);
        }
        Ok(Answer::Done)
    }

    /// Adds what a VM uses to the total of its project, or subtracts it.
    pub(crate) fn count_usage(
        &mut self,
        project: &ProjectStr,
        spec: &VmSpec,
        count: impl Fn(Usage, Usage) -> Usage,
    ) {
        self.count_use(project, usage(spec), count);
    }

    /// Adds to the total of a project, or subtracts from it.
    pub(crate) fn count_use(
        &mut self,
        project: &ProjectStr,
        used: Usage,
        count: impl Fn(Usage, Usage) -> Usage,
    ) {
        let together = count(self.usage(project), used);
        if together == Usage::default() {
            self.usage.0.remove(project);
        } else {
            self.usage.0.insert(project.to_owned(), together);
        }
    }

    /// Adds a project of another cluster, unless it already uses more here than its quota allows.
    pub(crate) fn import_project(&mut self, record: &ProjectRecord) {
        if record.quota.passed_by(&self.usage(&record.name)).is_none() {
            self.projects.put(record.clone());
        }
    }
}

#[cfg(test)]
mod tests;
