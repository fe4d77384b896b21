//! The leader restores another cluster into this one: its records, then its VMs and volumes, then what
//! creates VMs. Each step adds only what is missing, so a new leader begins again at the first one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::backup::SubjectKind;
use blixard_api::backup_restore::{OnExisting, RestoreBackup};
use blixard_api::state_backup::{RestoreCounts, RunningRestore};
use blixard_api::{BackupId, ProjectStr, VmId, VolumeId, endpoint};
use http::StatusCode;
use tokio::time::{Instant, sleep};

use super::LOOK_PAUSE;
use crate::operations::authz::Sender;
use crate::operations::{Conditions, Failure, Input, Shared};
use crate::state::application::rollout::Author;
use crate::state::state_backup::{Import, ImportChange, Imported, Plan};
use crate::state::{NodeStatus, State};

/// Time between two looks at an import or a restore that is under way.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);
/// For how long a failure that may pass is repeated while no VM or volume returns.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long the nodes may take to check a storage.
const STORAGE_CHECK_TIME: Duration = Duration::from_secs(60);
/// Most VMs and volumes in one restore. A failure wastes the downloads of all of them.
const SUBJECTS_AT_ONCE: usize = 100;

/// Advances the import while this node leads. It never returns.
pub(super) async fn run(api: &Shared) {
    let running =
        || api.consensus.replica().state().running_import().cloned().filter(|_| api.consensus.leads());
    let mut failing_since = None;
    loop {
        api.consensus.clock().beat(LOOK_PAUSE).await;
        let Some(import) = running() else {
            failing_since = None;
            continue;
        };
        let replaced = async {
            while running().is_some_and(|now| now.attempt == import.attempt) {
                sleep(FOLLOW_PAUSE).await;
            }
        };
        let work = Work { api, import: Arc::clone(&import) };
        let result = tokio::select! {
            result = Box::pin(work.restore()) => result,
            () = replaced => continue,
        };
        let Err(failure) = result else { continue };
        tracing::warn!("cannot restore the cluster: {}", failure.body.message);
        let done = running().map_or(0, |now| now.progress.done);
        let (since, _) = *failing_since.insert(
            failing_since.filter(|(_, before)| *before == done).unwrap_or_else(|| (Instant::now(), done)),
        );
        if !is_transient(&failure) || since.elapsed() > PATIENCE {
            work.change(ImportChange::End(Err(failure.reason()))).await.ok();
        }
    }
}

/// Whether it comes from an election, a rate limit or a lock, and not from the backup.
fn is_transient(failure: &Failure) -> bool {
    [StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS].contains(&failure.status)
        || failure.is_outcome_unknown()
}

/// The reason for a failure that concerns only one VM or volume.
fn own_problem<T>(result: Result<T, Failure>) -> Result<Option<String>, Failure> {
    match result {
        Ok(_) => Ok(None),
        Err(failure) if is_transient(&failure) => Err(failure),
        Err(failure) => Ok(Some(failure.reason())),
    }
}

struct Work<'a> {
    api: &'a Shared,
    import: Arc<Import>,
}

impl Work<'_> {
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.api.consensus.replica().state())
    }

    async fn change(&self, change: ImportChange) -> Result<(), Failure> {
        self.api.propose(None, change.of(self.import.attempt)).await.map(drop)
    }

    async fn add(&self, records: Vec<Imported>) -> Result<(), Failure> {
        for batch in Imported::batches(records) {
            self.change(ImportChange::Add(batch)).await?;
        }
        Ok(())
    }

    fn sender(&self) -> Result<Sender, Failure> {
        let request_id = format!("restore-{}", self.import.attempt);
        Sender::of(self.api, &Author { request_id, ..Author::default() })
    }

    async fn restore(&self) -> Result<(), Failure> {
        self.api.catch_up().await?;
        let old = self.api.imported_state(&self.import.source).await?;
        if !self.import.has_records {
            self.add(old.records_before_vms()).await?;
            self.change(ImportChange::Advance(RestoreCounts::default())).await?;
        }
        if let Some(running) = &self.import.progress.running {
            self.until_ended(running).await;
        }
        let unreadable = self.list_targets().await?;
        self.api.import_content(&old, self.import.attempt).await;
        self.until_storages_checked().await;
        self.add(self.read(|new| old.adoptions(new, false))).await?;
        let mut plan = self.read(|new| Plan::new(&old, new, self.import.source.at_ms, unreadable));
        let new_id = || VolumeId::from_parts(self.api.consensus.clock().now_ms(), rand::random());
        self.add(self.read(|new| plan.unused_volumes(&old, new, new_id))).await?;
        let mut counts = self.count(&plan);
        let steps = plan.steps.clone();
        for (backup, positions) in &steps {
            for some in positions.chunks(SUBJECTS_AT_ONCE) {
                self.restore_some(&mut plan, &mut counts, *backup, some).await?;
            }
        }
        // One VM can fail the restore of many, and a VM may have waited for a volume.
        for kind in [SubjectKind::Volume, SubjectKind::Vm] {
            for (backup, position) in
                steps.iter().flat_map(|(id, all)| all.iter().map(move |it| (*id, *it))).collect::<Vec<_>>()
            {
                if plan.wanted.get(position).is_some_and(|wanted| wanted.subject.kind == kind) {
                    self.restore_some(&mut plan, &mut counts, backup, &[position]).await?;
                }
            }
        }
        self.add(self.read(|new| old.adoptions(new, true))).await?;
        self.add(old.records_after_vms()).await?;
        self.change(ImportChange::Advance(self.count(&plan))).await?;
        let report = self.read(|new| plan.report(&old, new));
        for it in &report {
            tracing::warn!(
                kind = it.kind,
                project = it.project.as_deref().map(ProjectStr::as_str),
                name = it.name,
                "after the restore: {}",
                it.found
            );
        }
        self.change(ImportChange::End(Ok(Plan::bounded(report)))).await
    }

    /// Waits until the nodes have said which storages they can use. The report names what fails without that.
    async fn until_storages_checked(&self) {
        let missing = |new: &State| {
            let mut nodes = new.nodes().filter(|node| node.offer.status == NodeStatus::Up);
            let is_silent =
                nodes.any(|node| new.storages().any(|it| !node.offer.storages.contains_key(&it.name)));
            is_silent.then(String::new)
        };
        self.api.wait_until(STORAGE_CHECK_TIME, missing).await.ok();
    }

    /// Lists the backups in all targets. Returns those that cannot be read, and why.
    async fn list_targets(&self) -> Result<BTreeMap<String, String>, Failure> {
        let names: Vec<String> = self.read(|new| new.backup_targets().map(|it| it.name.clone()).collect());
        let mut unreadable = BTreeMap::new();
        for name in names {
            match self.api.list_backup_target(&name).await {
                Ok(found) => {
                    let problems = found.problems.join("; ");
                    unreadable.extend(
                        found.doubtful.iter().map(|project| (format!("{name}/{project}"), problems.clone())),
                    );
                }
                Err(failure) if name == self.import.source.target || is_transient(&failure) => {
                    return Err(failure);
                }
                Err(failure) => drop(unreadable.insert(name, failure.reason())),
            }
        }
        Ok(unreadable)
    }

    fn count(&self, plan: &Plan) -> RestoreCounts {
        let done = self.read(|new| plan.wanted.iter().filter(|wanted| wanted.is_in(new)).count());
        RestoreCounts { done: done as u64, total: plan.wanted.len() as u64, running: None }
    }

    /// Restores those of these VMs and volumes that are missing, and starts the VMs that ran. If the import
    /// holds them, it leaves that to the finish.
    async fn restore_some(
        &self,
        plan: &mut Plan,
        counts: &mut RestoreCounts,
        backup: BackupId,
        positions: &[usize],
    ) -> Result<(), Failure> {
        let missing = |plan: &Plan| -> Vec<_> {
            let wanted = positions.iter().filter_map(|position| plan.wanted.get(*position));
            self.read(|new| {
                wanted.filter(|it| !it.is_in(new) && it.awaited_volume(new).is_none()).cloned().collect()
            })
        };
        let (before, mut problem) = (missing(plan), None);
        if let Some(first) = before.first() {
            let id = VmId::from_parts(self.api.consensus.clock().now_ms(), rand::random());
            let running = RunningRestore { project: first.project.clone(), id };
            self.change(ImportChange::Advance(RestoreCounts {
                running: Some(running.clone()),
                ..counts.clone()
            }))
            .await?;
            let request = RestoreBackup {
                existing: OnExisting::Keep,
                only: before.iter().map(|wanted| wanted.subject.clone()).collect(),
                no_start: true,
                unshare: self.import.choices.unshare,
                storage: self.import.choices.storage.clone(),
                ..RestoreBackup::new(id, backup.to_string())
            };
            let (path, body) = ([running.project.borrowed()], Input::of(&request)?);
            let begun = self.api.call(
                self.sender()?,
                endpoint::CreateBackupRestore,
                path,
                (),
                body,
                Conditions::default(),
            );
            problem = match own_problem(begun.await)? {
                None => self.until_ended(&running).await,
                refused => refused,
            };
            counts.done += self.read(|new| before.iter().filter(|it| it.is_in(new)).count()) as u64;
        }
        let mut waiting = Vec::new();
        for position in positions {
            let Some(wanted) = plan.wanted.get_mut(*position) else { continue };
            let is_new = |new: &State| {
                new.vm_named(&wanted.project, &wanted.subject.name).is_some_and(|vm| vm.start == 0)
            };
            if !self.read(|new| wanted.is_in(new)) {
                let awaited = self.read(|new| wanted.awaited_volume(new).map(str::to_owned));
                let waits = awaited.map(|name| format!("it needs the volume {name}, which is not back"));
                wanted.problem = waits.or_else(|| problem.clone());
            } else if wanted.subject.kind == SubjectKind::Volume {
                // It keeps its problem if the backup of a VM has brought it instead.
                wanted.problem.take_if(|_| before.iter().any(|it| it.id == wanted.id));
            } else if wanted.runs && self.import.choices.holds {
                wanted.problem = None;
                waiting.extend(self.read(|new| {
                    let vm = new.vm_named(&wanted.project, &wanted.subject.name)?;
                    (vm.start == 0 && !new.import()?.waiting.contains(&vm.id)).then_some(vm.id)
                }));
            } else if wanted.runs && self.read(is_new) {
                let (path, body) =
                    ((wanted.project.borrowed(), wanted.subject.name.as_str()), Input::from_json(Vec::new()));
                let started =
                    self.api.call(self.sender()?, endpoint::StartVm, path, (), body, Conditions::default());
                wanted.problem = own_problem(started.await)?;
            }
        }
        if waiting.is_empty() { Ok(()) } else { self.change(ImportChange::Wait(waiting)).await }
    }

    /// Waits for the end of a restore, and returns its problems.
    async fn until_ended(&self, running: &RunningRestore) -> Option<String> {
        loop {
            let record = self.read(|new| new.backup_restore(&running.project, running.id).cloned())?;
            if !record.is_active() {
                return Some(record.problems.join("; ")).filter(|text| !text.is_empty());
            }
            sleep(FOLLOW_PAUSE).await;
        }
    }
}
