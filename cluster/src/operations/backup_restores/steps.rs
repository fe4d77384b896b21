//! The steps that the leader takes in the name of the author of a restore. Each can be repeated.

use std::sync::Arc;

use blixard_agent_api::BlobRef;
use blixard_api::endpoint::{self, Endpoint};
use blixard_api::vm::{Desired, StartVm};
use blixard_backup_api::{ErrorKind, Progress, Target};
use futures::future::BoxFuture;
use tempfile::NamedTempFile;

use super::contents::{Contents, failure};
use super::describe::blob_name;
use super::draft::{Draft, Rehearsal, shown};
use crate::errors::chain;
use crate::images::Import;
use crate::images::blobs::hashed;
use crate::operations::authz::{Asked, Sender};
use crate::operations::backups::worker;
use crate::operations::call::authorized;
use crate::operations::vm_admission::Admitted;
use crate::operations::{Api, Conditions, Context, Failure, Input, Shared, conditions};
use crate::state::backup_restore::{BackupRestoreRecord, BackupRestoreRefusal, RestoreChange, RestoreItem};
use crate::state::{Command, Expected, Refusal, Resource, State, image_key};

type Step = BoxFuture<'static, Result<(), Failure>>;

fn sender(api: &Api, record: &BackupRestoreRecord) -> Result<Sender, Failure> {
    Sender::of(api, &record.author).map_err(|_| {
        Failure::unauthenticated("the token that began the restore is revoked or has expired")
            .suggest("restore the backup again with a valid token")
    })
}

/// Runs a step with the rights and the audit lines of the request that has begun the restore.
async fn as_author(
    api: &Shared,
    record: &BackupRestoreRecord,
    step: impl FnOnce(Context) -> Step + Send + 'static,
) -> Result<(), Failure> {
    let asked = Asked::new(endpoint::CreateBackupRestore::DECLARATION, &record.project, "");
    authorized(Arc::clone(api), sender(api, record)?, asked, Conditions::default(), step).await
}

async fn load(cx: &Context, record: &BackupRestoreRecord) -> Result<Contents, Failure> {
    let backup = cx.api.consensus.replica().state().backup(record.backup).cloned();
    let backup = backup.ok_or(BackupRestoreRefusal::NoData)?;
    Contents::load(cx, &backup, &record.request).await
}

async fn propose(api: &Api, command: Command) -> Result<(), Failure> {
    propose_admitted(api, Admitted::plain(command)?).await
}

async fn propose_admitted(api: &Api, command: Admitted<Command>) -> Result<(), Failure> {
    match api.propose_admitted(None, command).await?.1 {
        Ok(_) => Ok(()),
        // Another request has just taken the name of an image or a kernel.
        Err(refusal @ Refusal::Version { .. }) => Err(Failure::from(refusal).retryable()),
        Err(refusal) => Err(shown(refusal)),
    }
}

/// Stores the images and kernels that the cluster lacks, and creates the staged VMs and volumes.
pub(crate) async fn prepare(
    api: &Shared,
    record: &Arc<BackupRestoreRecord>,
    progress: &Progress,
) -> Result<(), Failure> {
    let (own, progress) = (Arc::clone(record), progress.clone());
    as_author(api, record, move |cx| Box::pin(async move { stage(&cx, &own, &progress).await })).await
}

async fn stage(cx: &Context, record: &BackupRestoreRecord, progress: &Progress) -> Result<(), Failure> {
    let api = &cx.api;
    let contents = load(cx, record).await?;
    // It keeps the content from being swept until records name it.
    let mut import = api.importer.begin();
    // Downloads take long, so the state is read again after them.
    let preparation = loop {
        api.catch_up().await?;
        let preparation = {
            let state = api.consensus.replica().state();
            Draft { cx, state: &state, record, contents: &contents }.preparation()?
        };
        let mut has_all = true;
        for blob in &preparation.blobs {
            if !api.transfers.has_content(blob.digest, api.importer.blobs()).await {
                import = download(api, &contents, *blob, import, progress).await?;
                has_all = false;
            }
        }
        if has_all {
            break preparation;
        }
    };
    for command in preparation.commands() {
        api.check_image_limit(&command, ()).await?;
        let resource = match &command {
            Command::PutImage(image) => Some(Resource::Image(image_key(&image.project, &image.name))),
            Command::PutKernel(kernel) => Some(Resource::Kernel(kernel.name.clone())),
            _ => None,
        };
        let command = match resource {
            Some(resource) => conditions::only_if(Some(Expected::Version(0)), resource, command),
            None => command,
        };
        propose(api, command).await?;
    }
    propose(api, RestoreChange::Stage(preparation.stage).of(record)).await?;
    drop(import);
    Ok(())
}

async fn download(
    api: &Api,
    contents: &Contents,
    blob: BlobRef,
    import: Import,
    progress: &Progress,
) -> Result<Import, Failure> {
    let lacks = || Failure::conflict(format!("the backup lacks the image or kernel {}", blob.digest));
    let snapshot = contents.blobs.get(&blob_name(blob)).ok_or_else(lacks)?;
    download_blob(api, (&contents.target, &contents.repository, snapshot), blob, import, progress).await
}

/// Stores an image or a kernel of a snapshot on this node. `import` keeps it from being swept.
pub(crate) async fn download_blob(
    api: &Api,
    (target, repository, snapshot): (&Target, &str, &str),
    blob: BlobRef,
    mut import: Import,
    progress: &Progress,
) -> Result<Import, Failure> {
    let (name, digest) = (blob_name(blob), blob.digest);
    let not_stored =
        move |reason: String| Failure::no_capacity(format!("cannot store the content {digest}: {reason}"));
    api.importer.check_space(blob.size_bytes).await.map_err(|error| not_stored(chain(&error)))?;
    let file =
        NamedTempFile::new_in(api.importer.blobs().spool()).map_err(|error| not_stored(chain(&error)))?;
    let restored = worker().restore(target, repository, snapshot, &name, file.as_file(), progress).await;
    restored.map_err(|error| {
        let is_damaged = error.kind == ErrorKind::Damaged;
        let advice = "pull or import that image or kernel, or restore only volumes with --only";
        if is_damaged { failure(error).suggest(advice) } else { failure(error) }
    })?;
    let kept = tokio::task::spawn_blocking(move || {
        let found = file.reopen().and_then(|file| hashed(file, |_| Ok(())));
        if found.map_err(|error| not_stored(chain(&error)))? != digest {
            return Err(Failure::conflict(format!(
                "the content {digest} was damaged before it was backed up"
            )));
        }
        import.keep(digest, file).map_err(|error| not_stored(chain(&error)))?;
        Ok(import)
    });
    kept.await.map_err(|error| Failure::internal(format!("cannot store the content {digest}: {error}")))?
}

/// Creates the missing networks and secrets, and puts the staged VMs and volumes in place.
pub(crate) async fn swap(api: &Shared, record: &Arc<BackupRestoreRecord>) -> Result<(), Failure> {
    let own = Arc::clone(record);
    as_author(api, record, move |cx| Box::pin(async move { put_in_place(&cx, &own).await })).await
}

async fn put_in_place(cx: &Context, record: &BackupRestoreRecord) -> Result<(), Failure> {
    let api = &cx.api;
    let contents = load(cx, record).await?;
    api.catch_up().await?;
    // A copy, because no lock may be held while hooks and other nodes are asked.
    let state = State::clone(&api.consensus.replica().state());
    let draft = Draft { cx, state: &state, record, contents: &contents };
    let mut swap = draft.swap()?;
    // A job that existed at the time of the request may have been removed since.
    super::begin::ask_hooks(&draft, &swap).await?;
    for restored in &swap.jobs {
        let spec = &restored.job.spec;
        api.ensure_kernel(&record.project, spec).await?;
        api.ensure_readable(&record.project, &spec.image, spec.kernel.as_deref()).await?;
    }
    let has_secrets = !draft.secrets(&swap)?.is_empty();
    let key = if has_secrets { Some(api.key_for_sealing().await?) } else { None };
    let mut rehearsal = Rehearsal::new(&state, api.consensus.clock().now_ms());
    draft.surround(&mut swap, key.as_ref(), &mut rehearsal).await?;
    let (swap, before) = (swap.command(record), std::mem::take(&mut rehearsal.commands));
    // Networks and secrets are created only if the swap will succeed.
    if !before.is_empty() {
        rehearsal.add(Command::clone(&swap))?;
    }
    for command in before {
        propose(api, command).await?;
    }
    propose_admitted(api, swap).await
}

/// Creates the services and starts the VMs. Returns what was refused.
pub(crate) async fn finish(api: &Shared, record: &BackupRestoreRecord) -> Result<Vec<String>, Failure> {
    let (project, mut problems) = (record.project.borrowed(), Vec::new());
    let mut note = |what: String, result: Result<(), Failure>| match result {
        Err(failure) if failure.body.retryable => Err(failure),
        Err(failure) => {
            problems.push(format!("{what}: {}", failure.body.message));
            Ok(())
        }
        Ok(()) => Ok(()),
    };
    for service in &record.services {
        if api.consensus.replica().state().service(project, &service.name).is_some() {
            continue;
        }
        let (sender, body) = (sender(api, record)?, Input::of(service)?);
        let created =
            api.call(sender, endpoint::CreateService, [project], (), body, Conditions::default()).await;
        note(format!("cannot create the service {}", service.name), created.map(drop))?;
    }
    for item in record.items.iter().filter(|item| item.starts) {
        note(format!("the VM {} is not started", item.name), start(api, record, item).await)?;
    }
    Ok(problems)
}

async fn start(api: &Shared, record: &BackupRestoreRecord, item: &RestoreItem) -> Result<(), Failure> {
    let project = record.project.borrowed();
    let is_damaged = {
        let state = api.consensus.replica().state();
        // A user may have started or removed it meanwhile.
        let Some(vm) = state.vm(item.id).filter(|vm| vm.is_unstarted() && vm.desired == Desired::Stopped)
        else {
            return Ok(());
        };
        let volumes =
            vm.attachments.mounts.iter().filter_map(|mount| state.volume_named(project, &mount.volume));
        volumes.map(|volume| volume.id.untyped()).chain([vm.id]).any(|id| record.damaged.contains(&id))
    };
    if is_damaged {
        return Err(Failure::conflict("it has lost data"));
    }
    let (sender, id, body) = (sender(api, record)?, item.id.to_string(), Input::of(&StartVm::default())?);
    api.call(sender, endpoint::StartVm, (project, id.as_str()), (), body, Conditions::default())
        .await
        .map(drop)
}
