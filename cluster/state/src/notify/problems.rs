//! Says which problems exist. A summary has only our own words and checked names, because it goes into
//! headers. Other text is in the detail.

use std::collections::BTreeMap;

use blixard_api::anomaly::AnomalyKind;
use blixard_api::backup::BackupPhase;
use blixard_api::job::{JobRun, RunPhase};
use blixard_api::notify::{Problem, ProblemKind};
use blixard_api::vm::{Desired, Phase};
use blixard_api::{ProjectStr, VolumeId};

use crate::backup::{BackupRecord, shortened};
use crate::standby::{StandbyRecord, StandbyState};
use crate::{JobRecord, NodeRecord, NodeStatus, Silence, State, VmRecord};

/// For how long a problem must last that often passes by itself, in milliseconds. A restart of a node makes
/// it suspected, and each start of a VM puts its copy behind.
const PATIENCE_MS: u64 = 60_000;

/// A problem that exists now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The problem.
    pub problem: Problem,
    /// For how long it must last before a person is told, in milliseconds.
    pub patience_ms: u64,
}

fn found(
    kind: ProblemKind,
    (project, subject): (Option<&ProjectStr>, String),
    summary: String,
    detail: &str,
) -> Found {
    let (project, detail) = (project.map(ProjectStr::to_owned), shortened(detail));
    Found { problem: Problem { kind, project, subject, summary, detail }, patience_ms: 0 }
}

fn about_vm(vm: &VmRecord) -> (Option<&ProjectStr>, String) {
    (Some(vm.project.borrowed()), format!("vm:{}", vm.name))
}

/// The problem of a VM that leaves a lost node.
pub(super) fn failover(state: &State, before: &VmRecord, vm: &VmRecord) -> Problem {
    let (from, to) = (state.node_name(before.node), state.node_name(vm.node));
    let data = if vm.failover().is_some() {
        "from its standby copy"
    } else if before.is_portable() {
        "with its data on a storage"
    } else {
        "with an empty disk"
    };
    let summary = format!("VM {}/{} fails over from node {from}", vm.project, vm.name);
    let place = if vm.has_node() { format!("node {to}") } else { "another node".to_owned() };
    found(ProblemKind::Failover, about_vm(vm), summary, &format!("It starts on {place} {data}.")).problem
}

impl JobRecord {
    /// Its newest ended run, if that has failed.
    pub fn failed_run(&self) -> Option<&JobRun> {
        let newest = self.runs.iter().map(|run| &run.run).rfind(|run| run.phase.has_ended());
        newest.filter(|run| run.phase == RunPhase::Failed)
    }
}

impl BackupRecord {
    /// Whether a user has requested it, and it has failed. The failures of a schedule are in its record.
    pub fn has_failed_on_request(&self) -> bool {
        self.schedule.is_none() && matches!(self.phase, BackupPhase::Failed | BackupPhase::Incomplete)
    }
}

impl State {
    /// The problems that a person should know of, at this Unix time in milliseconds.
    pub fn problems(&self, now_ms: u64) -> Vec<Found> {
        let mut all = Vec::new();
        for node in self.nodes() {
            all.extend(lost_host(node, now_ms));
            all.extend(self.disk_problems(node));
        }
        all.extend(self.unfinished_failovers());
        all.extend(self.standbys().filter_map(|copy| self.copy_behind(copy)));
        all.extend(self.backup_problems());
        all.extend(self.jobs().filter_map(|job| {
            let (run, about) =
                (job.failed_run()?, (Some(job.project.borrowed()), format!("job:{}", job.name)));
            let summary = format!("Job {}/{} has failed", job.project, job.name);
            let reason = run.reason.clone().or(run.exit_code.map(|code| format!("exit code {code}")));
            let detail = format!("Run {}: {}", run.number, reason.as_deref().unwrap_or("no reason is known"));
            Some(found(ProblemKind::JobFailed, about, summary, &detail))
        }));
        all
    }

    /// For each subject its newest ended backup, if a user has requested that and it has failed.
    pub fn failed_backups(&self) -> Vec<&BackupRecord> {
        let failed = self.backups().filter(|it| it.is_own() && it.has_failed_on_request());
        let mut newest: BTreeMap<_, &BackupRecord> =
            failed.map(|it| ((&it.project, &it.subject), it.as_ref())).collect();
        if !newest.is_empty() {
            let ended =
                self.backups().filter(|it| it.is_own() && (it.has_data() || it.has_failed_on_request()));
            for backup in ended {
                let known = newest.get_mut(&(&backup.project, &backup.subject));
                if let Some(known) = known.filter(|known| known.created_at_ms <= backup.created_at_ms) {
                    *known = backup.as_ref();
                }
            }
        }
        newest.into_values().filter(|backup| backup.has_failed_on_request()).collect()
    }

    fn copy_behind(&self, copy: &StandbyRecord) -> Option<Found> {
        if copy.state != StandbyState::Behind {
            return None;
        }
        // A group keeps this subject while its VMs start and stop.
        let vm = copy.members.first().and_then(|member| self.vm(member.id)).map(|vm| ("vm", &vm.name));
        let volume = || self.volume(VolumeId::from_untyped(copy.disks.first()?.disk));
        let (kind, name) = vm.or_else(|| Some(("volume", &volume()?.name)))?;
        let summary = format!("The standby copy of {}/{name} is behind", copy.project);
        let reason = copy.obstacle.as_ref().or(copy.reason.as_ref()).map_or("", String::as_str);
        let about = (Some(copy.project.borrowed()), format!("{kind}:{name}"));
        Some(Found { patience_ms: PATIENCE_MS, ..found(ProblemKind::CopyBehind, about, summary, reason) })
    }

    fn disk_problems(&self, node: &NodeRecord) -> Vec<Found> {
        let about = || (None, format!("node:{}", node.name));
        let mut all = Vec::from_iter(node.full_disk().map(|_| {
            let summary = format!("The disk of node {} is full", node.name);
            let detail = "Nothing starts there. Remove VMs, volumes or snapshots, or make the disk larger.";
            found(ProblemKind::DiskFull, about(), summary, detail)
        }));
        for anomaly in node.offer.anomalies.iter().filter(|it| it.kind == AnomalyKind::DiskFilling) {
            let (about, owner) = match anomaly.vm.map(|id| self.vm(id)) {
                None => (about(), format!("node {}", node.name)),
                Some(Some(vm)) if vm.node == node.id => {
                    (about_vm(vm), format!("VM {}/{}", vm.project, vm.name))
                }
                Some(_) => continue,
            };
            let summary = format!("The disk of {owner} will soon be full");
            all.push(found(ProblemKind::DiskFilling, about, summary, &anomaly.message));
        }
        all
    }

    fn unfinished_failovers(&self) -> impl Iterator<Item = Found> {
        let is_awaited = |problem: &&Problem| {
            let name = problem.subject.strip_prefix("vm:").filter(|_| problem.kind == ProblemKind::Failover);
            let vm =
                problem.project.as_ref().zip(name).and_then(|(project, name)| self.vm_named(project, name));
            vm.is_some_and(|vm| {
                let is_early =
                    matches!(vm.observed.phase, Phase::Pending | Phase::Preparing | Phase::Starting);
                vm.desired == Desired::Running
                    && (is_early || vm.observed.start < vm.start || vm.observed.phase == Phase::Failed)
            })
        };
        let open = self.open_incidents().map(|incident| &incident.problem).filter(is_awaited);
        open.map(|problem| Found { problem: problem.clone(), patience_ms: 0 })
    }

    fn backup_problems(&self) -> Vec<Found> {
        let mut all = Vec::new();
        for BackupRecord { project, subject, problem, .. } in self.failed_backups() {
            let summary = format!("The backup of {subject} in the project {project} has failed");
            let (about, detail) = ((Some(project.borrowed()), subject.to_string()), problem.as_deref());
            all.push(found(ProblemKind::BackupFailed, about, summary, detail.unwrap_or_default()));
        }
        for schedule in self.schedules() {
            let Some(detail) = &schedule.history.problem else { continue };
            let about = (Some(schedule.project.borrowed()), format!("schedule:{}", schedule.name));
            let summary = format!("A run of the schedule {}/{} has failed", schedule.project, schedule.name);
            all.push(found(ProblemKind::ScheduleFailed, about, summary, detail));
        }
        for backup in self.backups().filter(|backup| backup.has_data()) {
            let Some(detail) = &backup.damage else { continue };
            let about = (Some(backup.project.borrowed()), format!("backup:{}", backup.id));
            let summary = format!("The backup {} in the project {} is damaged", backup.id, backup.project);
            all.push(found(ProblemKind::BackupDamaged, about, summary, detail));
        }
        for target in self.backup_targets() {
            let Some(detail) = &target.problem else { continue };
            let summary = format!("The check of the backup target {} has failed", target.name);
            all.push(found(
                ProblemKind::TargetFailed,
                (None, format!("target:{}", target.name)),
                summary,
                detail,
            ));
        }
        all
    }
}

fn lost_host(node: &NodeRecord, now_ms: u64) -> Option<Found> {
    let (name, offer) = (&node.name, &node.offer);
    let is_down = offer.status == NodeStatus::Down;
    // An announced reboot is no news until it takes too long.
    let silence = node.silence().filter(|_| is_down || offer.expected_by_ms <= now_ms)?;
    let detail = match offer.agent.as_ref().filter(|_| silence == Silence::Agent) {
        Some(trouble) => format!("Its agent does not answer: {}", trouble.reason),
        None => format!("See what it had: blixard node losses {name}"),
    };
    let summary = format!("The host of node {name} does not answer");
    let lost = found(ProblemKind::HostLost, (None, format!("node:{name}")), summary, &detail);
    Some(Found { patience_ms: if is_down { 0 } else { PATIENCE_MS }, ..lost })
}
