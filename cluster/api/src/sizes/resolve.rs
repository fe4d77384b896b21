//! Chooses the sizes that a request leaves out.

use super::{Defaults, Sizes, heap};
use crate::attachments::Attachments;
use crate::job::JOB_LABEL;
use crate::labels::{APP_LABEL, JOB_APP_LABEL};
use crate::vm::VmSpec;

/// Memory in MiB that kernel and programs need beside their shared memory.
const BESIDE_SHM_MIB: u32 = 384;

impl VmSpec {
    /// Whether the cluster enlarges the disk when it gets full.
    pub fn disk_grows(&self) -> bool {
        self.default_sizes.disk_mib.is_some()
    }

    /// Fills in the sizes that are not stated. `defaults` is absent for a cluster that cannot have any. A VM
    /// or job that exists as `known` keeps the defaults that it got.
    pub fn resolve_sizes(
        &mut self,
        attachments: &Attachments,
        defaults: Option<&Defaults>,
        known: Option<&Self>,
    ) {
        let unstated = std::mem::take(&mut self.unstated);
        let kept = known.map(|known| self.defaults_of(known)).unwrap_or_default();
        let usual = kept.or(defaults.map(|defaults| defaults.effective).unwrap_or_default());
        let taken = Sizes {
            vcpus: unstated.vcpus.map(|_| usual.vcpus.unwrap_or(self.vcpus)),
            memory_mib: unstated.memory_mib.map(|_| usual.memory_mib.unwrap_or(self.memory_mib)),
            disk_mib: unstated.disk.then(|| usual.disk_mib.unwrap_or(self.disk_mib)),
            standby_ms: None,
        };
        let most = defaults.and_then(|defaults| defaults.estimate_mib_max).unwrap_or(u32::MAX);
        // A lower limit must not take away what a VM has got.
        let most = most.max(known.map_or(0, |known| known.memory_mib));
        let least = unstated.memory_mib.map(|mib| mib.max(self.estimate_mib(attachments).min(most)));
        self.vcpus = taken.vcpus.max(unstated.vcpus).unwrap_or(self.vcpus);
        self.memory_mib = taken.memory_mib.max(least).unwrap_or(self.memory_mib);
        self.disk_mib = taken.disk_mib.unwrap_or(self.disk_mib);
        if defaults.is_some() {
            self.default_sizes = taken.or(self.default_sizes);
        }
    }

    /// Without a record of the defaults, they are the values that this specification has.
    fn defaults_of(&self, known: &Self) -> Sizes {
        if !known.default_sizes.is_empty() {
            return known.default_sizes;
        }
        let (vcpus, memory_mib, disk_mib) = (Some(self.vcpus), Some(self.memory_mib), Some(self.disk_mib));
        Sizes { vcpus, memory_mib, disk_mib, standby_ms: None }
    }

    fn estimate_mib(&self, attachments: &Attachments) -> u32 {
        let shm_mib = u32::try_from(attachments.shm_bytes.unwrap_or(0) >> 20).unwrap_or(u32::MAX);
        let beside = if shm_mib == 0 { 0 } else { BESIDE_SHM_MIB };
        heap::needed_mib(self).max(beside).saturating_add(shm_mib)
    }

    /// What gives more memory to the VM `name`, which has run out of it.
    pub fn memory_advice(&self, name: &str) -> String {
        let more = self.memory_mib.saturating_mul(2);
        self.memory_advice_at_source().unwrap_or_else(|| {
            format!("give it more: blixard update --memory {more}M {name} && blixard restart {name}")
        })
    }

    /// The same for a VM that a file or a command creates anew, so that an update would not last.
    pub fn memory_advice_at_source(&self) -> Option<String> {
        let more = self.memory_mib.saturating_mul(2);
        let has = |label: &str| self.labels.contains_key(label);
        if has(APP_LABEL) || has(JOB_APP_LABEL) {
            Some(format!(
                "give it more in its file: `mem_limit: {more}M` for compose, `memory: {more}M` for apply"
            ))
        } else if self.auto_remove.is_some() || has(JOB_LABEL) {
            Some(format!("give it more: blixard run --memory {more}M ..."))
        } else {
            None
        }
    }
}
