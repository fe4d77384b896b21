//! What an import has not brought back as it was, with the next step for each.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::backup::{SubjectKind, UNKNOWN_CLUSTER};
use blixard_api::restore::Difference;
use blixard_api::vm::Desired;
use blixard_api::{ProjectStr, VolumeId};

use super::{Plan, Wanted, shortened};
use crate::recovery::{FORGET_MISSING, difference, program};
use crate::{State, VmRecord};

/// Most differences that the state stores.
const DIFFERENCES_MAX: usize = 2_000;
const NO_BACKUP: &str = "no usable backup has it";

impl Plan {
    /// Compares the imported state with this cluster, once everything was tried. What is missing comes first.
    pub fn report(&self, old: &State, new: &State) -> Vec<Difference> {
        let mut all: Vec<Difference> = self.wanted.iter().filter_map(|it| it.difference(old, new)).collect();
        for (name, reason) in &self.unreadable {
            let found = format!("it may have newer backups that cannot be read: {}", shortened(reason));
            let step = "repair it, and repeat the restore of the cluster".to_owned();
            all.push(difference(("backup-target", None, name), &found, &step, None));
        }
        all.extend(old.surviving_differences(new));
        all.extend(self.unknown(old, new));
        all.extend(automatic_work(old, new));
        all.extend(users_of_lost_storages(new));
        all.extend(left_out(old, new));
        all.sort_by_key(|difference| difference.needs.is_none());
        all
    }

    /// Cuts a report to what the state can store.
    pub fn bounded(mut report: Vec<Difference>) -> Vec<Difference> {
        let rest = report.split_off(report.len().min(DIFFERENCES_MAX));
        if let Some(first) = rest.first() {
            let found = format!("{} further differences are not listed", rest.len());
            let step = "read them in the log of the leader: journalctl -u blixard-node";
            report.push(difference(("list", None, "differences"), &found, step, first.needs.as_deref()));
        }
        report
    }

    /// The VMs and volumes in backups that are newer than the imported state, and that it does not know.
    fn unknown(&self, old: &State, new: &State) -> Vec<Difference> {
        let Some(source) = new.import().map(|import| &import.source) else { return Vec::new() };
        let ids: BTreeSet<_> = self.wanted.iter().map(|wanted| wanted.id).collect();
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        let newer = new.backups().filter(|it| it.has_data() && old.backup(it.id).is_none());
        let newer = newer.filter(|it| it.created_at_ms >= source.state_at_ms && source.at_ms.is_none());
        let newer = newer
            .filter(|it| it.cluster.as_ref().is_none_or(|id| *id == source.cluster || id == UNKNOWN_CLUSTER));
        for backup in newer.collect::<Vec<_>>().into_iter().rev() {
            for part in backup.parts.iter().filter(|it| !ids.contains(&it.id) && seen.insert(it.id)) {
                let named =
                    (kind(part.subject.kind), Some(backup.project.borrowed()), part.subject.name.as_str());
                let text = "a backup has it, but it is newer than the restored state or from another cluster";
                let step = restore_command(&backup.project, backup.id, &part.subject);
                found.push(difference(named, text, &step, None));
            }
        }
        found
    }
}

fn kind(kind: SubjectKind) -> &'static str {
    if kind == SubjectKind::Vm { "vm" } else { "volume" }
}

fn restore_command(
    project: &ProjectStr,
    backup: impl std::fmt::Display,
    subject: impl std::fmt::Display,
) -> String {
    format!("{} backup restore {backup} --only {subject}", program(Some(project)))
}

impl Wanted {
    fn difference(&self, old: &State, new: &State) -> Option<Difference> {
        let (project, name) = (self.project.borrowed(), self.subject.name.as_str());
        let (named, blixard) = ((kind(self.subject.kind), Some(project), name), program(Some(project)));
        let note = |found: &str, step: String| Some(difference(named, found, &step, None));
        let missing = |found: &str, step: String| Some(difference(named, found, &step, Some(FORGET_MISSING)));
        let problem = self.problem.as_deref().map(shortened);
        let old_volume = old.volume(VolumeId::from_untyped(self.id));
        match (self.is_in(new), self.backup) {
            (true, _) if self.is_adopted => None,
            (false, _) if self.is_adopted => missing(
                "it could not be taken over from its storage",
                "repeat the restore of the cluster".into(),
            ),
            (false, Some(backup)) => missing(
                &format!("it was not restored: {}", problem.as_deref().unwrap_or("it has been removed")),
                format!(
                    "repeat the restore of the cluster, or: {}",
                    restore_command(project, backup, &self.subject)
                ),
            ),
            (false, None) => missing("it has no backup", "create it again".into()),
            (true, None) if old_volume.is_some_and(|volume| volume.exists) => note(
                "it has no backup, and the volume that has its name now has other data",
                format!("check it: {blixard} volume inspect {name}"),
            ),
            (true, Some(backup)) if self.has_earlier_data => {
                let what = if old_volume.is_some() {
                    "it has"
                } else {
                    "it was not started, because it or one of its volumes has"
                };
                let found =
                    format!("{what} no backup of its own, and got the data of an earlier one with that name");
                note(&found, format!("check what it has: {blixard} backup inspect {backup}"))
            }
            (true, Some(backup)) if old_volume.is_some() => note(
                &format!(
                    "it has older data from the backup of a VM, because its own has failed: {}",
                    problem?
                ),
                format!("{} --replace", restore_command(project, backup, &self.subject)),
            ),
            (true, _) => {
                let (before, now) = (old.vm(self.id)?, new.vm_named(project, name)?);
                if let Some(problem) = problem.filter(|_| self.runs && now.desired != Desired::Running) {
                    return note(
                        &format!("it was not started: {problem}"),
                        format!("{blixard} start {name}"),
                    );
                }
                let changes = changes(before, now);
                let found =
                    format!("it is as in its backup, and these were changed since: {}", changes.join(", "));
                note(&found, format!("change them again: {blixard} update {name}"))
                    .filter(|_| !changes.is_empty())
            }
        }
    }
}

/// What the restored VM has from its backup, and had no longer in the imported state.
fn changes(before: &VmRecord, now: &VmRecord) -> Vec<String> {
    let (old, new) = (&before.spec, &now.spec);
    let mounts = |vm: &VmRecord| -> Vec<_> {
        vm.shown_attachments()
            .mounts
            .iter()
            .map(|it| (it.volume.clone(), it.path.clone(), it.read_only))
            .collect()
    };
    let ports = |vm: &VmRecord| -> Vec<_> { vm.attachments.ports.iter().map(ToString::to_string).collect() };
    let networks = |vm: &VmRecord| -> Vec<_> { vm.nics().map(|nic| nic.network.clone()).collect() };
    let name = format!("its name (to {})", before.name);
    let all = [
        (before.name != now.name, name.as_str()),
        (before.pins.image != now.pins.image, "image"),
        (old.command != new.command || old.entrypoint != new.entrypoint, "command"),
        (old.env != new.env, "environment"),
        (old.vcpus != new.vcpus || old.memory_mib != new.memory_mib, "sizes"),
        (old.labels != new.labels, "labels"),
        (old.expiry.map(|it| it.action) != new.expiry.map(|it| it.action), "--ttl"),
        (old.auto_remove != new.auto_remove, "--rm"),
        (mounts(before) != mounts(now), "volumes"),
        (ports(before) != ports(now), "ports"),
        (networks(before) != networks(now), "networks"),
        (before.attachments.secrets != now.attachments.secrets, "secrets"),
    ];
    all.into_iter().filter(|(differs, _)| *differs).map(|(_, what)| what.to_owned()).collect()
}

/// The jobs and applications that do not continue as they were.
fn automatic_work(old: &State, new: &State) -> Vec<Difference> {
    let mut all = Vec::new();
    for job in old.jobs() {
        let (named, blixard) =
            (("job", Some(job.project.borrowed()), job.name.as_str()), program(Some(&job.project)));
        for run in job.active() {
            let found = format!("run {} may have taken place, and counts as failed", run.run.number);
            all.push(difference(
                named,
                &found,
                &format!("if it has not: {blixard} job run {}", job.name),
                None,
            ));
        }
        if !job.paused && new.job_named(&job.project, &job.name).is_some_and(|now| now.paused) {
            let found = "it was paused, because a volume that it mounts was missing";
            all.push(difference(named, found, &format!("{blixard} job resume {}", job.name), None));
        }
    }
    let maintained = old.rollouts().filter(|it| it.baseline.is_some() || it.ended_at_ms.is_none());
    for record in maintained.filter(|it| new.rollout(&it.project, it.name()).is_none()) {
        let found = "some of its VMs are missing or were being changed, so lost replicas are not replaced";
        let step = format!("{} apply -f FILE", program(Some(&record.project)));
        all.push(difference(("application", Some(&record.project), record.name()), found, &step, None));
    }
    all
}

/// The defaults and jobs that would create VMs on a storage which no node can use.
fn users_of_lost_storages(new: &State) -> Vec<Difference> {
    let mut all = Vec::new();
    for storage in
        new.storages().map(|it| it.name.as_str()).filter(|name| new.node_for_storage(name).is_err())
    {
        let mut add = |named: (&str, Option<&ProjectStr>, &str), what: &str, step: String| {
            all.push(difference(
                named,
                &format!("{what} the storage {storage}, which no node can use"),
                &step,
                None,
            ));
        };
        if new.stated_storage(None) == Some(storage) {
            let step = "blixard defaults set --cluster --storage local".to_owned();
            add(("storage", None, storage), "the default of the cluster is", step);
        }
        for project in new.projects.values().filter(|it| it.storage.as_deref() == Some(storage)) {
            let step = format!("{} defaults set --storage local", program(Some(&project.name)));
            add(("project", None, &project.name), "its default is", step);
        }
        for job in new.jobs() {
            let mut names =
                job.attachments.mounts.iter().map(|mount| &mount.storage).chain([&job.spec.storage]);
            if names.any(|name| name.as_deref() == Some(storage)) {
                add(
                    ("job", Some(&job.project), &job.name),
                    "it needs",
                    "create it again with another storage".into(),
                );
            }
        }
    }
    all
}

/// What no backup contains.
fn left_out(old: &State, new: &State) -> Vec<Difference> {
    let mut all = Vec::new();
    for image in old.images() {
        let found = match new.namesake_of(image) {
            Some(now) if now.blob == image.blob => continue,
            Some(_) => "its name refers to other content now",
            None => NO_BACKUP,
        };
        let project = Some(image.project.borrowed()).filter(|project| !project.is_empty());
        all.push(difference(("image", project, &image.name), found, "pull, import or build it again", None));
    }
    for kernel in old.kernels().filter(|kernel| new.kernel(&kernel.name).is_none()) {
        all.push(difference(("kernel", None, &kernel.name), NO_BACKUP, "import it again", None));
    }
    for token in old
        .api_tokens()
        .filter(|it| new.api_tokens.get(&it.name).is_some_and(|now| now.digest() != it.digest()))
    {
        let found = "this cluster had a token with its name, which stays";
        all.push(difference(("token", None, &token.name), found, "create another one for its holder", None));
    }
    let of_volumes = old
        .volumes
        .values()
        .filter(|it| it.snapshot && it.removed_since == 0 && new.volume(it.id).is_none())
        .map(|it| &it.project);
    let of_memory = old.vms().filter(|vm| vm.fork.is_some() && vm.start == 0).map(|vm| &vm.project);
    let snapshots = of_volumes.chain(of_memory).map(|project| (project, "snapshots"));
    let mut counts = BTreeMap::<_, usize>::new();
    for key in snapshots.chain(old.kept.values().map(|kept| (&kept.project, "kept disks"))) {
        *counts.entry(key).or_default() += 1;
    }
    for ((project, what), count) in counts {
        let found = format!("its {what} ({count}) did not return, because backups do not contain them");
        all.push(difference(("project", None, project), &found, "tell its users", None));
    }
    all
}

impl State {
    /// What the import has left for the operator. A VM or volume that is back by now is not listed.
    pub fn import_differences(&self) -> Vec<Difference> {
        let Some(import) = self.import() else { return Vec::new() };
        let named = ("restore", None, import.source.cluster.as_str());
        let is_back = |it: &&Difference| {
            let project = it.project.as_deref().unwrap_or_default();
            it.needs.is_some()
                && ((it.kind == "vm" && self.vm_named(project, &it.name).is_some())
                    || (it.kind == "volume" && self.volume_named(project, &it.name).is_some()))
        };
        let repeat = "repeat `blixard cluster restore from`";
        match &import.outcome {
            None => {
                let (done, total) = (import.progress.done, import.progress.total);
                let found = format!("it is under way; {done} of {total} VMs and volumes are back");
                vec![difference(named, &found, "wait for its end", None)]
            }
            Some(Err(reason)) => {
                vec![difference(named, &format!("it has failed: {reason}"), repeat, Some(FORGET_MISSING))]
            }
            Some(Ok(report)) => {
                let count = self.waiting_for_finish().count();
                let found =
                    format!("the VMs that ran ({count}) are not started, because they could run twice");
                let step = "once the old hosts are off: blixard cluster restore finish";
                let waiting = (count > 0).then(|| difference(named, &found, step, None));
                report.iter().filter(|it| !is_back(it)).cloned().chain(waiting).collect()
            }
        }
    }
}
