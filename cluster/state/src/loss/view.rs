//! Says what each VM and volume of a node comes back from if its host is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::loss::Fallback;
use blixard_api::vm::Desired;
use blixard_api::{BackupId, ProjectName, ProjectStr, StandbyId, VmId};

use crate::standby::StandbyState;
use crate::vm::disk::Cause;
use crate::{NodeId, NodeStatus, State, VmRecord, VolumeRecord};

/// A standby copy that has all its disks at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsableCopy {
    /// Its id.
    pub id: StandbyId,
    /// The node that has it.
    pub node: NodeId,
    /// It is used only with a person's word.
    pub is_behind: bool,
    /// Its node answers.
    pub is_reachable: bool,
}

/// The newest usable backup of a VM or a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastBackup {
    /// The backup.
    pub id: BackupId,
    /// The instant of its data, in milliseconds of Unix time.
    pub at_ms: u64,
    /// The id that the VM or volume had then.
    pub of: VmId,
}

/// A VM or a volume, and what is left of it without its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exposed {
    /// Its id.
    pub id: VmId,
    /// Its project.
    pub project: ProjectName,
    /// Its kind and name.
    pub subject: BackupSubject,
    /// What it comes back from.
    pub fallback: Fallback,
    /// That needs no person's word.
    pub automatic: bool,
    /// Its usable standby copy.
    pub copy: Option<UsableCopy>,
    /// Its backup.
    pub backup: Option<LastBackup>,
    /// What else a person should know.
    pub note: Option<&'static str>,
}

impl Exposed {
    /// Its kind, project and name, for messages.
    pub fn shown(&self) -> String {
        let kind = if self.subject.kind == SubjectKind::Vm { "VM" } else { "volume" };
        format!("the {kind} {}/{}", self.project, self.subject.name)
    }

    /// Whether only a user can decide what happens to it.
    pub(super) fn needs_decision(&self) -> bool {
        matches!(self.fallback, Fallback::Nothing | Fallback::Backup)
    }
}

/// A restore finds backups by name, so these are by project, kind and name.
type Backups<'a> = BTreeMap<(&'a ProjectStr, SubjectKind, &'a str), LastBackup>;

impl State {
    /// The VMs and then the volumes of a node, each in order of project and name.
    pub fn exposed_on(&self, node: NodeId) -> Vec<Exposed> {
        let vms: Vec<_> = self.vms_on(node).filter(|vm| !self.ends_with_node(vm)).collect();
        let is_shown = |it: &&Arc<VolumeRecord>| {
            it.is_listed()
                && self.owner_of_disk(it).is_none()
                && !self.is_staged(&it.project, it.id.untyped())
        };
        let volumes: Vec<_> = self.volumes_on(node).filter(is_shown).collect();
        let projects = vms.iter().map(|it| &it.project).chain(volumes.iter().map(|it| &it.project));
        let backups = self.last_backups(projects.map(ProjectName::borrowed).collect());
        let mut all: Vec<_> = vms.iter().map(|vm| self.exposed_vm(vm, &backups)).collect();
        all.extend(volumes.iter().map(|volume| self.exposed_volume(volume, &backups)));
        all.sort_by_cached_key(|it| (it.subject.kind, it.project.clone(), it.subject.name.clone()));
        all
    }

    /// Whether a VM is being removed, or belongs to a job or a restore, which deal with its loss.
    pub(super) fn ends_with_node(&self, vm: &VmRecord) -> bool {
        vm.desired == Desired::Gone || self.runs_once(vm) || self.is_staged(&vm.project, vm.id)
    }

    /// The usable copy of a VM or a volume. A removal that has failed to promote it does not wait for it.
    fn usable_copy(&self, id: VmId) -> Option<UsableCopy> {
        let record = self.standby_of(id).filter(|record| record.is_usable())?;
        let node = self.node(record.node?).filter(|node| !node.offer.vouched)?;
        let (is_behind, is_reachable) =
            (record.state == StandbyState::Behind, node.offer.status == NodeStatus::Up);
        let was_tried = self.removals.get(&record.source).is_some_and(|it| it.promoted.contains(&record.id));
        (!(is_behind && was_tried)).then_some(UsableCopy {
            id: record.id,
            node: node.id,
            is_behind,
            is_reachable,
        })
    }

    fn last_backups<'a>(&'a self, projects: BTreeSet<&'a ProjectStr>) -> Backups<'a> {
        let mut newest = Backups::new();
        for project in projects {
            let usable = self.backups_of(project, None).filter(|it| it.is_own() && it.has_data());
            for backup in usable.filter(|backup| backup.damage.is_none()) {
                for (part, saved) in backup.parts.iter().filter_map(|it| Some((it, it.saved.as_ref()?))) {
                    let volumes = part.disks.iter();
                    let volumes =
                        volumes.filter_map(|it| Some((SubjectKind::Volume, it.volume.as_ref()?, it.id)));
                    let vm = (part.subject.kind == SubjectKind::Vm).then_some((
                        SubjectKind::Vm,
                        &part.subject.name,
                        part.id,
                    ));
                    for (kind, name, of) in volumes.chain(vm) {
                        let last = LastBackup { id: backup.id, at_ms: saved.at_ms, of };
                        let known = newest.entry((project, kind, name.as_str())).or_insert(last);
                        if known.at_ms < last.at_ms {
                            *known = last;
                        }
                    }
                }
            }
        }
        newest
    }

    /// How a VM comes back without a copy or a backup, if it can, and whether that is automatic.
    pub(super) fn survival(&self, vm: &VmRecord) -> Option<(Fallback, bool)> {
        let may_go = !vm.has_node() || self.check_own_ties(vm, Cause::NodeLost).is_ok();
        let automatic = may_go && vm.desired == Desired::Running;
        let is_blank = vm.is_unstarted() && !vm.has_volume && !vm.has_local_data();
        if vm.is_portable() {
            Some((Fallback::Storage, automatic))
        } else {
            (self.standby_of(vm.id).is_none() && (may_go || is_blank)).then_some((Fallback::Empty, automatic))
        }
    }

    fn exposed_vm(&self, vm: &VmRecord, backups: &Backups<'_>) -> Exposed {
        let copy = self.usable_copy(vm.id);
        let mut exposed = exposed(vm.id, (&vm.project, SubjectKind::Vm, &vm.name), copy, backups);
        exposed.automatic &= vm.desired == Desired::Running;
        if let Some((fallback, automatic)) = self.survival(vm) {
            return Exposed { fallback, automatic, note: None, ..exposed };
        }
        if copy.is_none() && self.standby_of(vm.id).is_some() {
            exposed.note = Some("its standby copy is not usable");
        }
        if !vm.attachments.shares.is_empty() {
            exposed.note = Some("no backup has the folders of its host");
        }
        exposed
    }

    fn exposed_volume(&self, volume: &VolumeRecord, backups: &Backups<'_>) -> Exposed {
        let copy = self.usable_copy(volume.id.untyped());
        let name = (volume.project.borrowed(), SubjectKind::Volume, volume.name.as_str());
        let mut exposed = exposed(volume.id.untyped(), name, copy, backups);
        let mut users = self.users_of(&volume.project, &volume.name).filter(|it| it.desired != Desired::Gone);
        let survival = match volume.storage {
            Some(_) => Some((Fallback::Storage, true)),
            // Only the anonymous volume of a disposable VM lets its VM leave.
            None => users.find_map(|vm| self.survival(vm)),
        };
        if let Some((fallback, automatic)) = survival {
            return Exposed { fallback, automatic, note: None, ..exposed };
        }
        if exposed.backup.is_some_and(|backup| volume.former_ids.contains(&backup.of)) {
            exposed.note = None;
        }
        if volume.shared && exposed.fallback == Fallback::Backup {
            exposed.note = Some("it comes back as a volume that is not shared");
        }
        exposed
    }
}

fn exposed(
    id: VmId,
    (project, kind, name): (&ProjectStr, SubjectKind, &str),
    copy: Option<UsableCopy>,
    backups: &Backups<'_>,
) -> Exposed {
    let backup = backups.get(&(project, kind, name)).copied();
    let (fallback, note) = match (copy, backup) {
        (Some(copy), _) if !copy.is_reachable => {
            (Fallback::Copy, Some("the node of the copy does not answer"))
        }
        (Some(copy), _) => (Fallback::Copy, copy.is_behind.then_some("the copy is behind")),
        (None, Some(backup)) => (
            Fallback::Backup,
            (backup.of != id).then_some("the backup is from before it was restored or created"),
        ),
        (None, None) => (Fallback::Nothing, None),
    };
    let (subject, automatic) = (
        BackupSubject { kind, name: name.to_owned() },
        copy.is_some_and(|it| !it.is_behind && it.is_reachable),
    );
    Exposed { id, project: project.to_owned(), subject, fallback, automatic, copy, backup, note }
}
