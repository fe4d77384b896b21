//! Fills the staged VMs and volumes of this node. Each disk is downloaded to a file without a name, so the
//! agent gets only data that is complete and checked.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{AgentError, ProblemKind};
use blixard_api::backup::BytesDone;
use blixard_api::{ProjectName, ProjectStr};
use blixard_backup_api::{Damage, Progress, Target};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep};

use super::spool::Spool;
use crate::background::backups::patiently;
use crate::operations::backup_restores::failure;
use crate::operations::backups::worker;
use crate::operations::{Api, Failure};
use crate::state::backup::repository;
use crate::state::backup_restore::{
    BackupRestoreRecord, BackupRestoreRefusal, RestoreChange, RestoreItem, StoredDisk,
};
use crate::state::{Command, State, VmChange};

/// How long the agent may take to start, to get its plan, or to end an import of an earlier run of the node.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(10 * 60);
/// Longest wait for the report about an imported volume.
const REPORT_MAX: Duration = Duration::from_secs(60);
/// Time between two requests to the agent.
const PAUSE: Duration = Duration::from_millis(100);
/// Most ranges of lost bytes that a restore names for one disk.
const RANGES_NAMED: usize = 5;

/// Lets the disks of one project take turns, so that it leaves places for the imports of others.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<ProjectName, Arc<Mutex<()>>>>);

impl Turns {
    pub(super) async fn take(&self, project: &ProjectStr) -> OwnedMutexGuard<()> {
        let mut locks = self.0.lock().await;
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        let lock = Arc::clone(locks.entry(project.to_owned()).or_default());
        drop(locks);
        lock.lock_owned().await
    }
}

pub(super) async fn all(
    api: &Api,
    turns: &Turns,
    record: &BackupRestoreRecord,
    progress: &Progress,
) -> Result<(), Failure> {
    let name = api.consensus.replica().state().backup(record.backup).map(|backup| backup.target.clone());
    let target = api.open_backup_target(&name.ok_or(BackupRestoreRefusal::NoData)?).await?;
    let here = api.consensus.node();
    let is_due = |item: &&RestoreItem| item.node == here && lacks_data(api, record, item);
    let items: Vec<&RestoreItem> = record.items.iter().filter(is_due).collect();
    for (position, item) in items.iter().enumerate() {
        let Some(disk) = &item.disk else { continue };
        let _turn = turns.take(&record.project).await;
        let _place = loop {
            if let Some(place) = api.importer.begin_disk().await {
                break place;
            }
        };
        let spool = Spool::open(api, item.storage.is_none()).await?;
        let fetched = fetch(api, record, &target, disk, &spool, progress).await;
        let (damage, file) = (fetched.map_err(|it| about(item, it))?, spool.close());
        if damage.lost_bytes > 0 {
            api.propose(None, RestoreChange::Damaged(item.id, loss(item, &damage)).of(record)).await?;
        }
        if position + 1 == items.len() {
            let (done, total) = progress.get();
            api.propose(None, RestoreChange::Progress(here, BytesDone { done, total }).of(record)).await.ok();
        }
        import(api, record, item, Arc::new(file)).await.map_err(|it| about(item, it))?;
    }
    Ok(())
}

fn about(item: &RestoreItem, mut failure: Failure) -> Failure {
    failure.body.message = format!("cannot restore {}: {}", item.subject, failure.body.message);
    failure
}

fn lacks_data(api: &Api, record: &BackupRestoreRecord, item: &RestoreItem) -> bool {
    api.consensus.replica().state().is_filled(&record.project, item) == Some(false)
}

fn loss(item: &RestoreItem, damage: &Damage) -> String {
    let ranges: Vec<_> =
        damage.lost.iter().take(RANGES_NAMED).map(|it| format!("{}..{}", it.start, it.end)).collect();
    let more = if damage.lost.len() > RANGES_NAMED { " and elsewhere" } else { "" };
    let (subject, bytes) = (item.restored_as(), damage.lost_bytes);
    format!("{subject} has zeros instead of {bytes} lost bytes, at {}{more}", ranges.join(", "))
}

async fn fetch(
    api: &Api,
    record: &BackupRestoreRecord,
    target: &Target,
    disk: &StoredDisk,
    spool: &Spool,
    progress: &Progress,
) -> Result<Damage, Failure> {
    let (repository, StoredDisk { snapshot, name }) = (&repository(&record.project), disk);
    let (to, salvage) = (&spool.writer, record.request.salvage);
    let download = patiently(move || async move {
        if salvage {
            worker().salvage(target, repository, snapshot, name, to, progress).await
        } else {
            worker()
                .restore(target, repository, snapshot, name, to, progress)
                .await
                .map(|()| Damage::default())
        }
    });
    tokio::select! {
        biased;
        full = spool.until_full(api) => Err(full),
        damage = download => damage.map_err(failure),
    }
}

async fn import(
    api: &Api,
    record: &BackupRestoreRecord,
    item: &RestoreItem,
    file: Arc<File>,
) -> Result<(), Failure> {
    let (id, volume, begun) = (item.id, item.volume(), Instant::now());
    loop {
        if !lacks_data(api, record, item) {
            return Ok(());
        }
        let file = Arc::clone(&file);
        let imported = api.ask_agent(move |agent| {
            Ok(match volume {
                Some(volume) => agent.import_volume(volume, &file),
                None => agent.import_disk(id, &file),
            })
        });
        let Err(error) = imported.await? else { break };
        let may_pass = match &error {
            AgentError::Refused(it) => {
                matches!(it.kind, ProblemKind::NotFound | ProblemKind::NotNow | ProblemKind::Busy)
            }
            AgentError::Unreachable(_) | AgentError::OtherProtocol => true,
            AgentError::Confused => false,
        };
        if !may_pass || begun.elapsed() > AGENT_WAIT_MAX {
            // Another attempt would download the disk again.
            return Err(Failure::conflict(format!(
                "node {}: {}",
                api.node_name,
                Failure::from(error).body.message
            )));
        }
        sleep((begun.elapsed() / 4).clamp(PAUSE / 10, PAUSE * 10)).await;
    }
    drop(file);
    if volume.is_none() {
        drop_earlier_copies(api, item).await;
        return api.propose(None, Command::Vm { id, epoch: 1, change: VmChange::GivenDisk }).await.map(drop);
    }
    let missing = |state: &State| {
        (state.is_filled(&record.project, item) == Some(false))
            .then(|| "its import is not reported".to_owned())
    };
    api.wait_until(REPORT_MAX, missing).await.map_err(Failure::retryable)
}

/// An import that is repeated after a restart makes a kept disk of the first copy.
async fn drop_earlier_copies(api: &Api, item: &RestoreItem) {
    let Ok(report) = api.agent.observe(0, 0, 0).await else { return };
    let copies: Vec<_> = report.kept.iter().filter(|kept| kept.vm == item.id).map(|kept| kept.id).collect();
    for id in copies {
        // Otherwise it expires.
        api.ask_agent(move |agent| agent.drop_volume(id)).await.ok();
    }
}
