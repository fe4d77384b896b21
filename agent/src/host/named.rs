//! The list of named volumes, and what it means for the VMs that mount them. `named/` creates, changes and
//! removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use blixard_agent_api::report::ReasonKind;
use blixard_agent_api::{Epoch, HostPlan, NamedVolumePlan, ProjectName, VmPlan, VolumeReport};
use blixard_vmm_api::{VmId, VolumeId};

use super::moments::Moments;
use super::stored::Stored;
use crate::failure::Cause;
use crate::reason::Reason;
use crate::record::projects_differ;
use crate::system::unix_ms;
use crate::vm::Failing;
use crate::vm_disks;
use crate::volume_steps::{Known, Next, next};

/// The placement under which named volumes are kept. Those of VMs begin at 1.
pub const NAMED_EPOCH: Epoch = Epoch(0);
/// Maximum number of threads that carry out steps, for local volumes and again for those on storages. So a
/// storage that does not answer holds up no local volume.
const WORKERS_MAX: usize = 16;

/// The named volumes of this host.
#[derive(Debug, Default)]
pub struct Named {
    /// Those that are planned, recorded or on disk.
    pub volumes: BTreeMap<VmId, Volume>,
    /// Volumes of any kind that a thread copies or changes. No VM starts with them meanwhile.
    pub locked: BTreeSet<VmId>,
    /// Volumes that may have steps.
    pub pending: BTreeSet<VmId>,
    /// Number of threads that carry out steps for local volumes.
    local_workers: usize,
    /// The same for volumes on storages, and copies of them.
    stored_workers: usize,
    /// Copies that must be made at their moment, also those of suspended forks.
    pub moments: Moments,
}

/// A named volume.
#[derive(Debug, Default)]
pub struct Volume {
    /// Its part of the plan, if the plan lists it.
    pub plan: Option<NamedVolumePlan>,
    /// Its name; empty if it is not known.
    pub name: String,
    /// The project in its record; empty if it is not known.
    pub project: ProjectName,
    /// A record says that it was complete.
    pub recorded: bool,
    /// Its record says that only the host's kernel has written its blocks.
    pub shared: bool,
    /// Its size, if it is there.
    pub size_bytes: Option<u64>,
    /// Set while a step keeps failing.
    pub failing: Option<Failing>,
    /// It existed and is missing.
    pub lost: bool,
    /// See [`VolumeReport::copied_at_ms`].
    pub copied_at_ms: Option<u64>,
    /// Its image, if it is on a storage.
    pub stored: Stored,
}

impl Volume {
    /// What its next step follows from, except what other modules know.
    pub fn known(&self) -> Known<'_> {
        let plan = self.plan.as_ref().filter(|_| !self.is_displaced());
        // A record without a project is written again as soon as a plan names the project.
        let lacks_project = self.project.is_empty()
            && !self.stored.is_used()
            && plan.is_some_and(|plan| !plan.project.is_empty());
        Known {
            plan,
            recorded: self.recorded && !(lacks_project && self.size_bytes.is_some()),
            size_bytes: self.size_bytes,
            storage: self.stored.known(),
            ..Known::default()
        }
    }

    /// Whether a volume of another project is planned under the id of this one, which must be kept first.
    fn is_displaced(&self) -> bool {
        let is_here = self.recorded || self.size_bytes.is_some();
        is_here && self.plan.as_ref().is_some_and(|plan| projects_differ(&self.project, &plan.project))
    }

    /// Its size, if VMs can use it.
    pub fn usable_bytes(&self) -> Option<u64> {
        self.size_bytes.filter(|_| self.recorded && !self.is_displaced() && self.stored.is_current())
    }

    /// Why it cannot be created until someone repairs the host, or not at all.
    pub fn refusal(&self) -> Option<&str> {
        self.failing.as_ref().filter(|f| f.cause == Cause::Permanent).map(|f| f.reason.as_str())
    }

    fn report(&self, id: VmId) -> VolumeReport {
        let size_bytes = self.usable_bytes().unwrap_or(0);
        let problem = if let Some(image) = self.stored.found.as_ref().filter(|_| self.lost) {
            Some(format!("its image {} is missing in the Ceph pool {}", image.name(), image.pool.name))
        } else if self.lost {
            Some("it was on this host and is missing (is the agent's state folder mounted?)".into())
        } else if next(self.known()) == Next::Import {
            Some("it waits for its content".into())
        } else {
            self.failing.as_ref().map(|failing| failing.reason.clone())
        };
        let id = VolumeId::from_untyped(id);
        VolumeReport { id, size_bytes, problem, lost: self.lost, copied_at_ms: self.copied_at_ms }
    }
}

impl Named {
    /// Takes over a new plan. `strays` has the volumes without a record.
    pub fn set_plan(&mut self, plan: &HostPlan, strays: &mut BTreeMap<VmId, u64>) {
        self.moments.set_plan(&plan.copy_by, unix_ms());
        let planned: BTreeMap<VmId, &NamedVolumePlan> =
            plan.volumes.iter().map(|v| (v.id.untyped(), v)).collect();
        for id in planned.keys() {
            let volume = self.volumes.entry(*id).or_default();
            volume.size_bytes = volume.size_bytes.or_else(|| strays.remove(id));
        }
        for (id, volume) in &mut self.volumes {
            let plan = planned.get(id).copied();
            if volume.plan.as_ref() != plan || plan.is_none() {
                volume.plan = plan.cloned();
                (volume.failing, volume.lost) = (None, false);
                self.pending.insert(*id);
            }
            if let Some(plan) = plan.filter(|plan| !plan.name.is_empty()) {
                volume.name.clone_from(&plan.name);
            }
        }
    }

    /// Takes over what earlier agents left: recorded volumes with their names and projects, and the sizes of
    /// all volumes.
    pub fn observe(&mut self, recorded: Vec<(VmId, String, ProjectName)>, sizes: &BTreeMap<VmId, u64>) {
        for (id, name, project) in recorded {
            let volume = self.volumes.entry(id).or_default();
            (volume.recorded, volume.project) = (true, project);
            if volume.name.is_empty() {
                volume.name = name;
            }
        }
        for (id, volume) in &mut self.volumes {
            volume.size_bytes = sizes.get(id).copied();
            self.pending.insert(*id);
        }
    }

    /// Its part of the report.
    pub fn report(&self) -> Vec<VolumeReport> {
        let left = self.volumes.iter().filter(|(_, volume)| !volume.stored.deleted);
        left.map(|(id, volume)| volume.report(*id)).collect()
    }

    /// Whether this is the identity of a named volume.
    pub fn contains(&self, id: VmId) -> bool {
        self.volumes.contains_key(&id)
    }

    /// Whether this is a complete volume that the host may mount.
    pub fn is_shared(&self, id: VmId) -> bool {
        self.volumes
            .get(&id)
            .is_some_and(|volume| volume.shared && volume.recorded && volume.size_bytes.is_some())
    }

    /// Whether there is a named volume on disk.
    pub fn has_any(&self) -> bool {
        self.volumes.values().any(|volume| volume.recorded)
    }

    /// The name of a named volume.
    pub fn name_of(&self, id: VmId) -> Option<&String> {
        self.volumes.get(&id).map(|volume| &volume.name)
    }

    /// A named volume for messages: its name, or its identity if it has none.
    pub fn label(&self, id: VmId) -> String {
        self.name_of(id).filter(|name| !name.is_empty()).cloned().unwrap_or_else(|| id.to_string())
    }

    /// Whether a thread copies or changes this volume, which may also be the disk of a VM.
    pub fn is_locked(&self, id: VmId) -> bool {
        self.locked.contains(&id)
    }

    /// Forgets why the volumes of a VM could not be created, because the host may have been repaired since.
    pub fn retry_for(&mut self, plan: &VmPlan) {
        for mount in &plan.mounts {
            if let Some(volume) = self.volumes.get_mut(&mount.volume.untyped())
                && self.moments.missed(mount.volume.untyped()).is_none()
            {
                volume.failing.take_if(|failing| failing.cause == Cause::Permanent);
                if volume.lost && volume.stored.found.is_some() {
                    (volume.lost, volume.stored.outdated) = (false, true);
                    self.pending.insert(mount.volume.untyped());
                }
            }
        }
    }

    /// Why a VM with this plan has to wait before it can start.
    pub fn wait_of(&self, plan: &VmPlan) -> Option<Reason> {
        let shared = plan.mounts.iter().filter(|mount| mount.shared).map(|mount| mount.volume.untyped());
        vm_disks::planned(plan).iter().map(|it| it.volume).chain(shared).find_map(|id| {
            // Each attempt to reach a storage locks the volume, and must not hide why the last one failed.
            let is_away =
                self.volumes.get(&id).is_some_and(|it| it.stored.is_used() && it.stored.device.is_none());
            if self.is_locked(id) && !is_away {
                let own = id == plan.vm;
                let what = if own { "its disk".into() } else { format!("the volume {}", self.label(id)) };
                return Some(format!("{what} is being copied or changed").into());
            }
            let volume = self.volumes.get(&id).filter(|_| id != plan.vm)?;
            let name = self.label(id);
            // If it is lost or cannot be created, the start itself fails with this reason.
            let is_mapped = !volume.stored.is_used() || volume.stored.device.is_some();
            let is_usable = volume.usable_bytes().is_some() && is_mapped;
            let is_ready = volume.lost || volume.refusal().is_some() || is_usable;
            (!is_ready).then(|| match volume.report(id).problem {
                Some(why) => {
                    Reason::new(ReasonKind::VolumeProblem, format!("it waits for the volume {name}: {why}"))
                }
                None => format!("it waits for the volume {name}").into(),
            })
        })
    }

    /// Whether the steps for a volume may have to wait for a storage.
    pub fn needs_storage(&self, id: VmId) -> bool {
        let is_stored = |id: VmId| self.volumes.get(&id).is_some_and(|volume| volume.stored.is_used());
        let original = self.volumes.get(&id).and_then(|volume| volume.plan.as_ref()?.copy_of);
        is_stored(id) || original.is_some_and(is_stored)
    }

    /// The number of threads that carry out steps that need a storage, or that do not.
    pub fn workers(&mut self, needs_storage: bool) -> &mut usize {
        if needs_storage { &mut self.stored_workers } else { &mut self.local_workers }
    }

    /// Whether another thread can carry out the steps for a volume.
    pub fn has_worker_for(&self, id: VmId) -> bool {
        (if self.needs_storage(id) { self.stored_workers } else { self.local_workers }) < WORKERS_MAX
    }

    /// When a failed step must be tried again. One that was due at the last `dispatch` waits for another
    /// thread, which wakes the reconcile loop when it ends.
    pub fn deadline(&self, dispatch: Instant) -> Option<Instant> {
        let retries =
            self.pending.iter().filter_map(|id| Some(self.volumes.get(id)?.failing.as_ref()?.retry_at));
        retries.filter(|at| *at > dispatch).min()
    }
}
