//! Decides from which backup each VM and volume of an imported state returns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::labels::BUILDER_LABEL;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::Desired;
use blixard_api::{BackupId, ProjectName, ProjectStr, VmId, VolumeId};

use super::Imported;
use crate::backup::{BackupRecord, Part};
use crate::{NewVolume, State, VmRecord};

/// A VM or volume of the imported state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// Its project.
    pub project: ProjectName,
    /// Its id in the imported state.
    pub id: VmId,
    /// Its kind and the name under which it returns, which is that in its backup.
    pub subject: BackupSubject,
    /// It is a VM that ran.
    pub runs: bool,
    /// Its backup, if it has one.
    pub backup: Option<BackupId>,
    /// Why that backup is not restored, or why the VM is not started.
    pub problem: Option<String>,
    /// It or a volume of it has no backup of its own, and gets that of an earlier one with its name.
    pub has_earlier_data: bool,
    /// It is a volume that is taken over from its storage. No backup takes its place if that fails.
    pub is_adopted: bool,
    /// The volumes that must be back before this VM. Its own backup would bring other data under their names.
    needs: Vec<String>,
}

impl Wanted {
    /// A volume for which this VM has to wait.
    pub fn awaited_volume(&self, state: &State) -> Option<&str> {
        self.needs.iter().map(String::as_str).find(|name| state.volume_named(&self.project, name).is_none())
    }

    /// Whether this cluster has a VM or volume with its name.
    pub fn is_in(&self, state: &State) -> bool {
        match self.subject.kind {
            SubjectKind::Vm => state.vm_named(&self.project, &self.subject.name).is_some(),
            _ => state.volume_named(&self.project, &self.subject.name).is_some(),
        }
    }
}

/// The VMs and volumes of an imported state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// All of them.
    pub wanted: Vec<Wanted>,
    /// The backups in the order of their restores, each with its positions in `wanted`.
    pub steps: Vec<(BackupId, Vec<usize>)>,
    /// The targets that cannot be read, and why. `TARGET/PROJECT` is a repository that cannot be read whole.
    pub unreadable: BTreeMap<String, String>,
}

/// Whether it ran, or was about to be started again.
fn ran(vm: &VmRecord) -> bool {
    let returns = vm.observed.interrupted || vm.spec.restart.when == RestartWhen::Always;
    vm.desired == Desired::Running && vm.inactive.is_none() && (!vm.has_ended() || returns)
}

type Found<'a> = (&'a BackupRecord, &'a Part);

fn instant(part: &Part) -> Option<u64> {
    part.saved.as_ref().map(|saved| saved.at_ms)
}

fn is_usable(old: &State, backup: &BackupRecord, part: &Part, at_ms: Option<u64>) -> bool {
    // A manifest does not tell what a check has found.
    let is_damaged = old.backup(backup.id).is_some_and(|it| it.damage.is_some());
    !is_damaged && instant(part).is_some_and(|instant| at_ms.is_none_or(|at_ms| instant <= at_ms))
}

/// Whether the imported cluster has restored this VM or volume from this backup.
fn was_restored(old: &State, backup: &BackupRecord, subject: &BackupSubject) -> bool {
    old.backup_restores_of(&backup.project).any(|it| it.backup == backup.id && it.restored.contains(subject))
}

/// By their names, the newest backups of VMs and volumes that the imported state no longer has. Further
/// clusters in the target may use the same names for other data.
fn namesakes<'a>(
    old: &State,
    new: &'a State,
    project: &ProjectStr,
    at_ms: Option<u64>,
) -> BTreeMap<BackupSubject, Found<'a>> {
    let mut newest = BTreeMap::<_, Found<'a>>::new();
    let source = new.import().map(|import| &import.source.cluster);
    for backup in new.backups_of(project, None).filter(|it| it.has_data() && it.damage.is_none()) {
        let is_of_old =
            backup.cluster.as_ref() == source || old.backup(backup.id).is_some_and(|it| it.is_own());
        for part in backup.parts.iter().filter(|part| !part.removed && is_usable(old, backup, part, at_ms)) {
            let volumes = part.disks.iter().filter_map(|disk| {
                Some((disk.id, BackupSubject { kind: SubjectKind::Volume, name: disk.volume.clone()? }))
            });
            for (id, subject) in volumes.chain([(part.id, part.subject.clone())]) {
                let exists = old.vm(id).is_some() || old.volume(VolumeId::from_untyped(id)).is_some();
                let is_newer = newest.get(&subject).is_none_or(|(_, known)| instant(known) < instant(part));
                if !exists && is_newer && (is_of_old || was_restored(old, backup, &subject)) {
                    newest.insert(subject, (backup.as_ref(), part));
                }
            }
        }
    }
    newest
}

impl Plan {
    /// `old` is the imported state. `new` lists the backups of all targets except the unreadable ones.
    pub fn new(old: &State, new: &State, at_ms: Option<u64>, unreadable: BTreeMap<String, String>) -> Self {
        let mut plan = Self { unreadable, ..Self::default() };
        for project in old.projects() {
            let wanted = plan.of_project(old, new, project, at_ms);
            plan.wanted.extend(wanted);
        }
        // A VM brings the volumes that are missing, so a newer backup of one of them must come first.
        let mut steps = BTreeMap::<_, Vec<usize>>::new();
        for (position, wanted) in plan.wanted.iter().enumerate().filter(|(_, it)| it.problem.is_none()) {
            if let Some(backup) = wanted.backup.and_then(|id| new.backup(id)) {
                steps.entry(Reverse((backup.created_at_ms, backup.id))).or_default().push(position);
            }
        }
        plan.steps = steps.into_iter().map(|(Reverse((_, id)), positions)| (id, positions)).collect();
        plan
    }

    fn of_project(&self, old: &State, new: &State, project: &ProjectStr, at_ms: Option<u64>) -> Vec<Wanted> {
        let whole = BackupSubject { kind: SubjectKind::Project, name: String::new() };
        let members = old.backup_members(project, &whole).unwrap_or_default();
        let volumes = members.volumes.iter().map(|it| (SubjectKind::Volume, &it.name, it.id.untyped(), None));
        let vms = members.vms.iter().filter(|vm| !vm.spec.labels.contains_key(BUILDER_LABEL));
        let vms = vms.map(|vm| (SubjectKind::Vm, &vm.name, vm.id, Some(*vm)));
        let own: Vec<_> = volumes.chain(vms).collect();
        let mut names: BTreeSet<_> = own.iter().map(|(kind, name, ..)| (*kind, (*name).clone())).collect();
        let namesakes = namesakes(old, new, project, at_ms);
        let (mut all, mut volumes) = (Vec::<Wanted>::new(), BTreeMap::<&String, usize>::new());
        for (kind, name, id, vm) in own {
            let subject = BackupSubject { kind, name: name.clone() };
            let disk = vm.map_or_else(|| old.volume(VolumeId::from_untyped(id)), |vm| old.own_disk(vm));
            let has_newer_data = new.adopts_volumes() && disk.is_some_and(|disk| old.survives(disk, new));
            // An earlier attempt may have restored it.
            let is_adopted = has_newer_data
                && vm.is_none()
                && new.volume_named(project, name).is_none_or(|now| now.id.untyped() == id);
            let of_id = self.newest(old, new, (project, id), at_ms).filter(|_| !is_adopted);
            let found = of_id.or_else(|| namesakes.get(&subject).copied().filter(|_| !is_adopted));
            // A restore gives new ids, so a backup that was restored under this name is its own.
            let has_earlier_data =
                of_id.is_none() && found.is_some_and(|(backup, _)| !was_restored(old, backup, &subject));
            let mut wanted = Wanted {
                project: project.into(),
                id,
                runs: vm.is_some_and(|vm| ran(vm)) && !has_newer_data,
                is_adopted,
                backup: found.map(|(backup, _)| backup.id),
                problem: None,
                has_earlier_data,
                needs: Vec::new(),
                subject,
            };
            if let Some((backup, part)) = of_id {
                let ids = old.ids_in_backups(project, id);
                let disk = part
                    .disks
                    .iter()
                    .find(|disk| ids.contains(&disk.id))
                    .and_then(|disk| disk.volume.as_ref());
                let earlier = disk.unwrap_or(&part.subject.name);
                if self.is_unreadable(backup, new) {
                    wanted.problem = Some(format!("its newest backup in {:?} cannot be read", backup.target));
                } else if earlier == name || names.insert((kind, earlier.clone())) {
                    wanted.subject.name.clone_from(earlier);
                } else {
                    wanted.problem = Some(format!("its backup calls it {earlier}, and that name is taken"));
                }
            }
            if let Some((vm, (_, part))) = vm.zip(found) {
                let mounted = vm.attachments.mounts.iter().map(|mount| &mount.volume);
                let used = mounted.chain(part.disks.iter().filter_map(|disk| disk.volume.as_ref()));
                for volume in used.filter_map(|name| all.get(*volumes.get(name)?)) {
                    wanted.has_earlier_data |= volume.has_earlier_data;
                    if volume.backup != wanted.backup || volume.problem.is_some() {
                        wanted.needs.push(volume.subject.name.clone());
                    }
                }
            }
            if vm.is_none() {
                volumes.insert(name, all.len());
            }
            wanted.runs &= !wanted.has_earlier_data;
            all.push(wanted);
        }
        all
    }

    /// Whether a backup that the imported state lists may be intact, and cannot be used now.
    fn is_unreadable(&self, backup: &BackupRecord, new: &State) -> bool {
        let is_doubtful = self.unreadable.contains_key(&format!("{}/{}", backup.target, backup.project));
        self.unreadable.contains_key(&backup.target)
            || (is_doubtful && new.backup(backup.id).is_none_or(|it| it.damage.is_some()))
    }

    /// The newest backup of a VM or volume. One that cannot be read counts, so that no older one silently
    /// takes its place.
    fn newest<'a>(
        &self,
        old: &'a State,
        new: &'a State,
        (project, id): (&'a ProjectStr, VmId),
        at_ms: Option<u64>,
    ) -> Option<Found<'a>> {
        let mut listed =
            old.ids_in_backups(project, id).into_iter().flat_map(|id| new.parts_with_id(project, id));
        let listed = listed.find(|(backup, part)| is_usable(old, backup, part, at_ms));
        let mut known = old.saved_parts(project, id);
        let known = known.find(|(it, part)| is_usable(old, it, part, at_ms) && self.is_unreadable(it, new));
        let newest = known.into_iter().chain(listed).max_by_key(|(_, part)| instant(part));
        newest.map(|(backup, part)| (backup.as_ref(), part))
    }

    /// The volumes without a backup that no VM had used. They are created again without data.
    pub fn unused_volumes(
        &self,
        old: &State,
        new: &State,
        mut new_id: impl FnMut() -> VolumeId,
    ) -> Vec<Imported> {
        let missing = self.wanted.iter().filter(|it| it.backup.is_none() && !it.is_in(new));
        let volumes = missing.filter_map(|wanted| old.volume(VolumeId::from_untyped(wanted.id)));
        let unused =
            volumes.filter(|it| !it.exists && it.node.is_none() && !it.import && it.copy_of.is_none());
        let chosen = new.import().and_then(|import| import.choices.storage.as_deref());
        let again = unused.map(|volume| NewVolume {
            // The old cluster may have used it since, and the id names its image.
            id: if new.adopts_volumes() { volume.id } else { new_id() },
            project: volume.project.clone(),
            name: volume.name.clone(),
            size_mib: Some(volume.size_mib),
            node: None,
            labels: volume.labels.clone(),
            copy_of: None,
            snapshot: false,
            import: false,
            shared: volume.shared,
            kept: false,
            grows: false,
            replace: false,
            storage: Some(chosen.filter(|_| !volume.shared).unwrap_or(volume.storage_name()).to_owned()),
            standby_ms: volume.standby.map(|bound| bound.ms),
        });
        again.map(|volume| Imported::Volume(Box::new(volume))).collect()
    }
}
