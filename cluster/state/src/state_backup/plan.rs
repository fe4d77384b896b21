//! Decides from which backup each VM and volume of an imported state returns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::placement::RestartWhen;
use blixard_api::vm::Desired;
use blixard_api::{BackupId, VmId, VolumeId};

use super::Imported;
use crate::backup::{BackupRecord, Part};
use crate::{NewVolume, State, VmRecord};

/// A VM or volume of the imported state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// Its project.
    pub project: String,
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
}

impl Wanted {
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
    /// The targets that cannot be read, and why.
    pub unreadable: BTreeMap<String, String>,
}

/// Whether it ran, or was about to be started again.
fn ran(vm: &VmRecord) -> bool {
    let returns = vm.observed.interrupted || vm.spec.restart.when == RestartWhen::Always;
    vm.desired == Desired::Running && (!vm.has_ended() || returns)
}

impl Plan {
    /// `old` is the imported state. `new` lists the backups of all targets except the unreadable ones.
    pub fn new(old: &State, new: &State, at_ms: Option<u64>, unreadable: BTreeMap<String, String>) -> Self {
        let mut plan = Self { unreadable, ..Self::default() };
        let all = BackupSubject { kind: SubjectKind::Project, name: String::new() };
        for project in old.projects() {
            let members = old.backup_members(project, &all).unwrap_or_default();
            let volumes =
                members.volumes.iter().map(|it| (SubjectKind::Volume, &it.name, it.id.untyped(), false));
            let vms = members.vms.iter().map(|vm| (SubjectKind::Vm, &vm.name, vm.id, ran(vm)));
            let own: Vec<_> = volumes.chain(vms).collect();
            let mut names: BTreeSet<_> =
                own.iter().map(|(kind, name, ..)| (*kind, (*name).clone())).collect();
            for (kind, name, id, runs) in own {
                let subject = BackupSubject { kind, name: name.clone() };
                let mut wanted =
                    Wanted { project: project.into(), id, subject, runs, backup: None, problem: None };
                if let Some((backup, part)) = plan.newest(old, new, (project, id), at_ms) {
                    let disk =
                        part.disks.iter().find(|disk| disk.id == id).and_then(|disk| disk.volume.as_ref());
                    let earlier = disk.unwrap_or(&part.subject.name);
                    wanted.backup = Some(backup.id);
                    if plan.unreadable.contains_key(&backup.target) {
                        wanted.problem = Some(format!("the target {:?} cannot be read", backup.target));
                    } else if earlier == name || names.insert((kind, earlier.clone())) {
                        wanted.subject.name.clone_from(earlier);
                    } else {
                        wanted.problem =
                            Some(format!("its backup calls it {earlier}, and that name is taken"));
                    }
                }
                plan.wanted.push(wanted);
            }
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

    /// The newest backup of a VM or volume. One in an unreadable target counts, so that no older one silently
    /// takes its place.
    fn newest<'a>(
        &self,
        old: &'a State,
        new: &'a State,
        (project, id): (&'a str, VmId),
        at_ms: Option<u64>,
    ) -> Option<(&'a BackupRecord, &'a Part)> {
        let time = |part: &Part| part.saved.as_ref().map_or(u64::MAX, |saved| saved.at_ms);
        let is_in_time = |part: &Part| at_ms.is_none_or(|at_ms| time(part) <= at_ms);
        // A manifest does not tell what a check has found.
        let is_damaged = |backup: &BackupRecord| old.backup(backup.id).is_some_and(|it| it.damage.is_some());
        let listed = new.saved_parts(project, id).find(|(it, part)| is_in_time(part) && !is_damaged(it));
        let mut known = old.saved_parts(project, id);
        let known = known.find(|(it, part)| is_in_time(part) && self.unreadable.contains_key(&it.target));
        let newest = known.into_iter().chain(listed).max_by_key(|(_, part)| time(part));
        newest.map(|(backup, part)| (backup.as_ref(), part))
    }

    /// The volumes without a backup that no VM had used. They are created again without data.
    pub fn unused_volumes(&self, old: &State, new: &State) -> Vec<Imported> {
        let missing = self.wanted.iter().filter(|it| it.backup.is_none() && !it.is_in(new));
        let volumes = missing.filter_map(|wanted| old.volume(VolumeId::from_untyped(wanted.id)));
        let unused =
            volumes.filter(|it| !it.exists && it.node.is_none() && !it.import && it.copy_of.is_none());
        let again = unused.map(|volume| NewVolume {
            id: volume.id,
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
            replace: false,
        });
        again.map(|volume| Imported::Volume(Box::new(volume))).collect()
    }
}
