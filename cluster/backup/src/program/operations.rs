//! Carries out a request with the library.

use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, SystemTime};

use blixard_backup::{Backup, BackupId, Disk, Error, Finding, NewBackup, Progress, Repository, Store};
use blixard_backup_api::protocol::{self, Operation};
use blixard_backup_api::{Damage, ErrorKind, Saved, Snapshot, Upkeep};

use crate::failure::Failure;
use crate::{Job, place};

/// Long enough for an ended call to delete its lock, and for a small prune.
const LOCK_WAIT: Duration = Duration::from_secs(3);
const RANGES_MAX: usize = 100;

pub fn run(job: &Job, files: Vec<OwnedFd>, progress: &Progress) -> Result<(), Failure> {
    let (target, name) = (&job.request.target, &job.request.repository);
    match job.request.operation {
        Operation::Unknown => return Err(Failure::other_version()),
        Operation::Prepare if !target.read_only => {
            return Ok(place::open(target, ErrorKind::Target)?.at_first.prepare(&target.key)?);
        }
        _ => {}
    }
    let root = place::open(target, ErrorKind::NotPrepared)?;
    root.at_first.check_marker(&target.key)?;
    if matches!(job.request.operation, Operation::Prepare) {
        return Ok(());
    }
    let root = job.opened.get_or_init(|| root.at_work);
    if matches!(job.request.operation, Operation::Repositories) {
        return job.caller.items(root.repositories()?);
    }
    if name.trim_matches('/').is_empty() {
        return Err(Error::Invalid("the request names no repository".into()).into());
    }
    in_repository(job, &root.below(name)?, files, progress)
}

fn in_repository(
    job: &Job,
    store: &Store,
    mut files: Vec<OwnedFd>,
    progress: &Progress,
) -> Result<(), Failure> {
    let (caller, key) = (&job.caller, &job.request.target.key);
    let create = || Repository::create(store, key).map(|it| it.waiting_for_locks(LOCK_WAIT));
    let open = || Repository::open(store, key).map(|it| it.waiting_for_locks(LOCK_WAIT));
    let existing = || match open() {
        Err(Error::NoRepository(_)) => Ok(None),
        other => other.map(Some),
    };
    let mut output = || files.pop().map(File::from).ok_or_else(Failure::other_version);
    match &job.request.operation {
        Operation::Save { .. } => {
            let new = new_backup(&job.request.operation, files)?;
            caller.item(saved(create()?.save(new, progress)?, progress), &[])
        }
        Operation::Series => series(job, &create()?),
        Operation::List => {
            caller.items(existing()?.map(|it| it.list()).transpose()?.into_iter().flatten().map(listed))
        }
        Operation::Describe { ids } if ids.is_empty() => Ok(()),
        Operation::Describe { ids } => open()?.describe_each(&parsed(ids)?, |description, disks| {
            let file = protocol::attach(&description).map_err(unpassed)?;
            caller.item(disks, &[file.as_fd()])
        }),
        Operation::Restore { id, disk } => {
            let file = output()?;
            open()?.restore(id.parse()?, disk, &file, progress)?;
            flush(&file, disk)
        }
        Operation::Salvage { id, disk } => {
            let file = output()?;
            let lost = open()?.salvage(id.parse()?, disk, &file, progress)?.lost;
            flush(&file, disk)?;
            caller.item(damage(disk.clone(), lost), &[])
        }
        Operation::Serve { id, disk } => Ok(open()?.serve(id.parse()?, disk, output()?)?),
        Operation::Verify { ids } => {
            let ids = parsed(ids)?;
            let findings = match existing()? {
                Some(repository) => repository.verify_and_repair(&ids, progress)?,
                None => ids.into_iter().map(|id| Finding { id, disk: None, lost: Vec::new() }).collect(),
            };
            let found = |it: Finding| (it.id.to_string(), damage(it.disk.unwrap_or_default(), it.lost));
            caller.items(findings.into_iter().map(found))
        }
        Operation::Remove { ids } => {
            let ids = parsed(ids)?;
            Ok(existing()?.map_or(Ok(()), |it| ids.into_iter().try_for_each(|id| it.remove(id)))?)
        }
        Operation::Upkeep { prune, share, shares } => {
            // The folder may be that of another program.
            let Some(repository) = existing()? else { return caller.item(Upkeep::default(), &[]) };
            let done = repository.upkeep(*prune, *share, *shares)?;
            caller.item(Upkeep { pruned: done.pruned, damaged_files: done.damaged_files }, &[])
        }
        Operation::Unlock => Ok(open()?.unlock()?),
        Operation::Prepare | Operation::Repositories | Operation::Unknown => Err(Failure::other_version()),
    }
}

/// Serves the requests that follow, until one fails or the node closes the connection.
fn series(job: &Job, repository: &Repository) -> Result<(), Failure> {
    let mut saver = repository.saver()?;
    loop {
        job.end_call(Ok(()));
        let (request, files) = job.caller.request(None)?;
        let progress = job.begin_call();
        let (done, next) = saver.save(new_backup(&request.operation, files)?, &progress)?;
        saver = next;
        job.caller.item(saved(done, &progress), &[])?;
    }
}

fn saved(done: blixard_backup::Saved, progress: &Progress) -> Saved {
    Saved { id: done.id.to_string(), added_bytes: done.added_bytes, read_bytes: progress.get().0 }
}

fn new_backup(operation: &Operation, files: Vec<OwnedFd>) -> Result<NewBackup, Failure> {
    let mut files = files.into_iter();
    let (Operation::Save { time_ms, subject, tags, disks, base }, Some(description)) =
        (operation.clone(), files.next())
    else {
        return Err(Failure::other_version());
    };
    if files.len() != disks.len() {
        return Err(Failure::other_version());
    }
    let disk =
        |((name, changed, modified), file): (_, OwnedFd)| Disk { name, file: file.into(), changed, modified };
    Ok(NewBackup {
        time: SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms),
        subject,
        tags,
        description: protocol::detach(description).map_err(unpassed)?,
        disks: disks.into_iter().zip(files).map(disk).collect(),
        base: base.map(|id| id.parse()).transpose()?,
    })
}

fn parsed(ids: &[String]) -> Result<Vec<BackupId>, Error> {
    ids.iter().map(|id| id.parse()).collect()
}

fn listed(Backup { id, time, subject, tags }: Backup) -> Snapshot {
    let since_1970 = time.map(|time| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    let time_ms = since_1970.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    Snapshot { id: id.to_string(), time_ms, subject, tags }
}

fn damage(disk: String, mut lost: Vec<Range<u64>>) -> Damage {
    let lost_bytes = lost.iter().map(|range| range.end - range.start).sum();
    lost.truncate(RANGES_MAX);
    Damage { disk, lost_bytes, lost }
}

fn flush(file: &File, name: &str) -> Result<(), Failure> {
    let failed = |error: std::io::Error| Error::Disk {
        operation: "write",
        name: name.into(),
        cause: error.to_string(),
    };
    Ok(file.sync_all().map_err(failed)?)
}

fn unpassed(error: std::io::Error) -> Failure {
    Failure::program(format!("blixard-backup cannot pass a description: {error}"))
}
