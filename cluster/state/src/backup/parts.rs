//! What belongs to the subject of a backup, and how it is divided into parts.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::application::APP_LABEL;
use blixard_api::backup::{BackupSubject, BytesDone, SubjectKind};
use blixard_api::job::JOB_LABEL;
use blixard_api::vm::Desired;
use blixard_api::{ProjectStr, VmId};

use super::{BackupRefusal, Part, PartDisk};
use crate::{NodeId, State, VmRecord, VolumeRecord};

const STAGED: &str = "a temporary part of a restore";

/// The VMs and named volumes of a subject, each in order of name.
#[derive(Debug, Clone, Default)]
pub struct Members<'a> {
    /// The VMs.
    pub vms: Vec<&'a Arc<VmRecord>>,
    /// The volumes, also those without data.
    pub volumes: Vec<&'a Arc<VolumeRecord>>,
}

/// What a VM is, if backups leave it out.
fn left_out(vm: &VmRecord) -> Option<&'static str> {
    if vm.spec.labels.contains_key(JOB_LABEL) {
        Some("the VM of a job")
    } else if vm.fork.is_some() && vm.start == 0 {
        Some("a snapshot with memory")
    } else {
        None
    }
}

fn new_part(kind: SubjectKind, name: &str, id: VmId, node: NodeId, disks: Vec<PartDisk>) -> Part {
    let subject = BackupSubject { kind, name: name.to_owned() };
    Part {
        subject,
        id,
        node,
        disks,
        progress: BytesDone::default(),
        saved: None,
        problem: None,
        removed: false,
    }
}

impl VolumeRecord {
    /// Whether it has data, or is getting some. Any other volume that does not exist yet is empty.
    pub(crate) fn has_content(&self) -> bool {
        self.exists || self.import || self.copy_of.is_some()
    }
}

impl State {
    /// What belongs to a subject now. Snapshots, the VMs of jobs and unfinished restores never do. The own
    /// disk of a VM is not among the volumes.
    ///
    /// # Errors
    /// The subject does not exist, or is one of those.
    pub fn backup_members(
        &self,
        project: &ProjectStr,
        subject: &BackupSubject,
    ) -> Result<Members<'_>, BackupRefusal> {
        let name = subject.name.as_str();
        let missing = || BackupRefusal::NoSubject(subject.clone());
        let refuse = |what: &str| BackupRefusal::LeftOut { subject: subject.clone(), what: what.into() };
        let all_vms = self.vms_of(project, None).filter(|vm| vm.desired != Desired::Gone);
        let all_vms = all_vms.filter(|vm| left_out(vm).is_none() && !self.is_staged(project, vm.id));
        let all_volumes = self.volumes_of(project, None).filter(|it| !it.snapshot && it.expires_at_ms == 0);
        let all_volumes = all_volumes.filter(|volume| !self.is_staged(project, volume.id.untyped()));
        let is_of_app =
            |labels: &BTreeMap<String, String>| labels.get(APP_LABEL).is_some_and(|it| it == name);
        let (vms, mut volumes): (Vec<_>, Vec<_>) = match subject.kind {
            SubjectKind::Vm => {
                let vm = self.vm_named(project, name).filter(|vm| vm.desired != Desired::Gone);
                let vm = vm.ok_or_else(missing)?;
                let staged = self.is_staged(project, vm.id).then_some(STAGED);
                left_out(vm).or(staged).map_or(Ok((vec![vm], vec![])), |what| Err(refuse(what)))?
            }
            SubjectKind::Volume => match self.volume_named(project, name).ok_or_else(missing)? {
                volume if volume.snapshot => return Err(refuse("a snapshot")),
                volume if self.is_staged(project, volume.id.untyped()) => return Err(refuse(STAGED)),
                volume if self.owner_of_disk(volume).is_some() => return Err(missing()),
                volume => (vec![], vec![volume]),
            },
            SubjectKind::Application => (
                all_vms.filter(|vm| is_of_app(&vm.spec.labels)).collect(),
                all_volumes.filter(|volume| is_of_app(&volume.labels)).collect(),
            ),
            SubjectKind::Project => (all_vms.collect(), all_volumes.collect()),
            SubjectKind::Unknown(_) => return Err(missing()),
        };
        if subject.kind == SubjectKind::Application && vms.is_empty() && volumes.is_empty() {
            return Err(missing());
        }
        let mounts = vms.iter().flat_map(|vm| &vm.attachments.mounts);
        volumes.extend(mounts.filter_map(|mount| self.volume_named(project, &mount.volume)));
        volumes.retain(|volume| self.owner_of_disk(volume).is_none());
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        volumes.dedup_by_key(|volume| volume.id);
        Ok(Members { vms, volumes })
    }

    /// Divides a subject into parts. A volume joins the VM that writes to it, so that both are from one
    /// instant.
    pub(super) fn parts_of(
        &self,
        project: &ProjectStr,
        subject: &BackupSubject,
    ) -> Result<Vec<Part>, BackupRefusal> {
        let Members { vms, volumes } = self.backup_members(project, subject)?;
        let mut parts: Vec<Part> = vms.iter().map(|vm| self.part_of_vm(vm)).collect();
        let positions: BTreeMap<VmId, usize> = parts.iter().map(|part| part.id).zip(0..).collect();
        for volume in volumes {
            let Some(node) = volume.node.filter(|_| volume.has_content()) else { continue };
            let disk = PartDisk { id: volume.id.untyped(), volume: Some(volume.name.clone()) };
            let problem =
                (!volume.exists).then(|| format!("the copy or import of {:?} is not complete", volume.name));
            let of_writer = self.writer_of(volume).and_then(|vm| parts.get_mut(*positions.get(&vm.id)?));
            let can_join = |part: &&mut Part| {
                let disks = [part.disks.as_slice(), std::slice::from_ref(&disk)].concat();
                self.meeting_node(project, &disks, part.node).is_some()
            };
            if let Some(part) = of_writer.filter(can_join) {
                part.disks.push(disk);
                part.problem = part.problem.take().or(problem);
            } else {
                let part = new_part(SubjectKind::Volume, &volume.name, disk.id, node, vec![disk]);
                parts.push(Part { problem, ..part });
            }
        }
        if parts.is_empty() {
            return Err(BackupRefusal::Empty(subject.clone()));
        }
        Ok(parts)
    }

    /// A VM with its own disk.
    fn part_of_vm(&self, vm: &VmRecord) -> Part {
        let own = self.own_disk(vm).filter(|volume| volume.has_content());
        let has_local = vm.has_volume && vm.unlisted_since == 0 && vm.root_volume().is_none();
        let id = own.map(|volume| volume.id.untyped()).or(has_local.then_some(vm.id));
        let disks = id.map(|id| PartDisk { id, volume: None }).into_iter().collect();
        let problem =
            own.filter(|it| !it.exists).map(|_| "the restore of its disk is not complete".to_owned());
        Part { problem, ..new_part(SubjectKind::Vm, &vm.name, vm.id, vm.node, disks) }
    }

    /// The VM that writes to a volume now, or else one that would. A shared volume has no single writer.
    fn writer_of(&self, volume: &VolumeRecord) -> Option<&Arc<VmRecord>> {
        let writes = |vm: &&Arc<VmRecord>| {
            let mut mounts = vm.attachments.mounts.iter();
            (Some(vm.node) == volume.node || volume.storage.is_some())
                && mounts.any(|mount| mount.volume == volume.name && mount.writes())
        };
        let writers = self.users_of(&volume.project, &volume.name).filter(writes);
        writers.filter(|_| !volume.shared).max_by_key(|vm| vm.holds_volumes())
    }
}
