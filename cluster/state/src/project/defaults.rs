//! The default sizes of the cluster and of its projects.

use blixard_api::ProjectStr;
use blixard_api::project::Quota;
use blixard_api::sizes::{Defaults, Sizes};

use super::ProjectRecord;
use crate::{Answer, Outcome, State};

/// Automatic memory in MiB. PostgreSQL and a Java server run in the first size.
const MEMORY_MIB: [u32; 3] = [1024, 512, 256];
/// The largest host has room for at least so many VMs with the automatic memory.
const VMS_PER_HOST: u64 = 3;
/// Automatic size of a disk in MiB. Programs that allocate a large file in one call cannot wait for growth.
const DISK_MIB: u64 = 4096;

impl State {
    /// The default sizes of a project, or with an empty name those of the cluster, once that exists.
    pub fn defaults(&self, project: &ProjectStr) -> Option<Defaults> {
        let record = self.cluster()?;
        let (cluster, quota) = (record.defaults, self.quota(project));
        let project = self.projects.get(project).map(|record| record.defaults).unwrap_or_default();
        let host_mib = self.nodes().filter_map(|node| Some(node.offer.capacity?.memory_mib)).max();
        let built_in = if record.automatic_sizes { automatic(host_mib, quota) } else { Sizes::default() };
        let most = host_mib.map(|mib| mib / 2).into_iter().chain(quota.memory_mib).min();
        let estimate_mib_max = most.and_then(|mib| u32::try_from(mib).ok());
        Some(Defaults { cluster, project, effective: project.or(cluster).or(built_in), estimate_mib_max })
    }

    /// Whether the cluster was created to choose sizes that suit its hosts.
    pub(crate) fn has_automatic_sizes(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.automatic_sizes)
    }

    pub(crate) fn set_defaults(&mut self, project: Option<&ProjectStr>, defaults: Sizes) -> Outcome {
        if let Some(project) = project {
            return self.put_project(ProjectRecord { defaults, ..self.project_record(project) });
        }
        self.set_cluster_defaults(defaults);
        Ok(Answer::Done)
    }
}

/// The sizes that suit the memory of the largest host, and a quota.
fn automatic(host_mib: Option<u64>, quota: Quota) -> Sizes {
    let of_quota = quota.memory_mib.and_then(|mib| mib.checked_div(quota.vms.unwrap_or(1)));
    let most = host_mib.map(|mib| mib / VMS_PER_HOST).into_iter().chain(of_quota).min().unwrap_or(u64::MAX);
    let [.., least] = MEMORY_MIB;
    Sizes {
        vcpus: None,
        memory_mib: MEMORY_MIB.into_iter().find(|mib| u64::from(*mib) <= most).or(Some(least)),
        // A quota counts the empty part of a disk too.
        disk_mib: quota.disk_mib.is_none().then_some(DISK_MIB),
        standby_ms: None,
    }
}
