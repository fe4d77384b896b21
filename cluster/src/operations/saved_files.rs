//! Lets a client read single segments of the disks in a snapshot or backup. No host looks into them.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::WantedDisk;
use blixard_api::ProjectStr;
use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::endpoint;
use blixard_api::saved::SavedFiles;
use blixard_api::schedule::RUN_LABEL;
use blixard_policy::Action;
use blixard_util::remote_disk;
use blixard_workflow::snapshot::parts_of;
use tokio::sync::Semaphore;

use super::authz::Grant;
use super::backup_restores::files;
use super::backups::worker;
use super::saved_disk::{Found, Source, over_image};
use super::vms::streams::Kind;
use super::{Api, Call, Context, Failure, Operation, Replied, Reply, Session};
use crate::state::{State, VolumeRecord, VolumeRefusal};

/// Each open disk takes a thread, and that of a backup a process. A VM has up to 14 disks.
static OPEN: Semaphore = Semaphore::const_new(28);
/// The agent copies a disk that has changed in the last two seconds.
const SETTLED: Duration = Duration::from_secs(3);

fn of_snapshot(state: &State, project: &ProjectStr, snapshot: &Arc<VolumeRecord>) -> Result<Found, Failure> {
    if !snapshot.exists {
        return Err(VolumeRefusal::Empty(snapshot.name.clone()).into());
    }
    let subject = BackupSubject { kind: SubjectKind::Volume, name: snapshot.name.clone() };
    let original = snapshot.copy_of.as_ref();
    let below = original.and_then(|it| it.image.as_ref()).or(snapshot.root_image.as_ref());
    let image = below.map(|it| over_image(state, project, it.blob, &subject)).transpose()?;
    let first = (snapshot.name.clone(), image, snapshot.created_at_ms);
    let mut found =
        Found::new(subject, snapshot.labels.clone(), Source::Snapshot(Arc::clone(snapshot)), first);
    let Some(original) = original.filter(|it| it.is_vm) else { return Ok(found) };
    let mut parts: Vec<_> = parts_of(&snapshot.labels, snapshot.id).collect();
    // A snapshot does not record the paths of its volumes. A restore also takes those of today.
    if let Some(vm) = state.vm_named(project, &original.name) {
        let run = snapshot.labels.get(RUN_LABEL);
        let of_run =
            state.volumes_of(project, None).filter(|it| run.is_some() && it.labels.get(RUN_LABEL) == run);
        let of_run =
            of_run.filter_map(|it| Some((it.copy_of.as_ref().filter(|of| !of.is_vm)?, it.name.clone())));
        let is_mounted =
            |name: &str| vm.attachments.mounts.iter().any(|it| it.volume == name && it.path != "/");
        parts.extend(of_run.map(|(of, part)| (of.name.as_str(), part)).filter(|(name, _)| is_mounted(name)));
        found.mount(&vm.attachments, |volume| {
            let (_, part) = parts.iter().find(|(own, _)| *own == volume)?;
            state.volume_named(project, part).map(|_| part.clone())
        });
    } else {
        let note = "is gone, so its mounts are unknown. At their paths, this shows the files of the image.";
        found.files.notes.push(format!("The VM {} {note}", original.name));
    }
    let unplaced = parts.iter().filter(|(_, part)| !found.files.disks.contains(part));
    found.files.notes.extend(unplaced.map(|(name, part)| format!("The files of {name} are at {part}:/.")));
    Ok(found)
}

async fn find(cx: &Context) -> Result<Found, Failure> {
    let (api, project) = (&cx.api, cx.project.borrowed());
    let wrong = || Failure::field("name", "bad_format", "must be NAME@SNAPSHOT or NAME@BACKUP");
    let (name, when) = cx.name.split_once('@').ok_or_else(wrong)?;
    api.catch_up().await?;
    let snapshot = {
        let state = api.consensus.replica().state();
        let snapshot = state.volume_named(project, &cx.name).filter(|it| it.snapshot);
        snapshot.map(|it| of_snapshot(&state, project, it)).transpose()?
    };
    let found = match snapshot {
        Some(found) => found,
        None => files::find(api, project, name, when).await?,
    };
    // A policy that keeps the content of volumes in the cluster must also keep that of their copies.
    cx.caller.need_for(Action::VolumeExport, &found.subject.name, &found.labels)?;
    Ok(found)
}

impl Operation for endpoint::GetSavedFiles {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<SavedFiles> {
        Ok(Reply::new(find(cx).await?.files))
    }
}

impl Operation for endpoint::ReadSavedDisk {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Session> {
        let api = &cx.api;
        match find(cx).await?.source {
            Source::Backup { target, repository, disk } => {
                let serve = async move |stream: UnixStream| {
                    let worker = worker();
                    let served =
                        worker.serve(&target, &repository, &disk.snapshot, &disk.name, stream.into());
                    served.await.map_err(|error| error.message)
                };
                open(&cx.caller, serve).map(Reply::new)
            }
            Source::Snapshot(snapshot) => match snapshot.node.filter(|node| *node != api.consensus.node()) {
                None => snapshot_here(api, &cx.caller, &snapshot).await.map(Reply::new),
                Some(node) => {
                    let path = format!("/v1/projects/{}/volumes/{}:read", cx.project, snapshot.id);
                    let forwarded = api.forward_upgrade(node, path).await?;
                    Ok(forwarded.map(|stream| Session::new(&cx.caller, Kind::Exec, stream)))
                }
            },
        }
    }
}

/// Opens a snapshot of this node. Nothing writes to one, so it need not be copied.
pub(crate) async fn snapshot_here(
    api: &Api,
    caller: &Grant,
    snapshot: &VolumeRecord,
) -> Result<Session, Failure> {
    let age = Duration::from_millis(api.consensus.clock().now_ms().saturating_sub(snapshot.created_at_ms));
    tokio::time::sleep(SETTLED.saturating_sub(age)).await;
    let wanted = [WantedDisk { id: snapshot.id.untyped(), since: None, in_place: true }];
    let disk = api.ask_agent(move |agent| agent.capture(&wanted)).await?.disks.pop();
    let mut disk = File::from(disk.ok_or_else(|| Failure::internal("the agent has passed no disk"))?.file);
    open(caller, async move |stream| {
        let served = tokio::task::spawn_blocking(move || {
            // This also tells the size of a block device.
            let bytes = disk.seek(SeekFrom::End(0))?;
            remote_disk::serve(stream, bytes, |extent, buffer| disk.read_exact_at(buffer, extent.start))
        });
        let served = served.await.unwrap_or_else(|error| Err(error.into()));
        served.map_err(|error| format!("cannot read the snapshot ({error})"))
    })
}

/// Lets `serve` answer the client until that leaves, and passes its failure on.
fn open<F: Future<Output = Result<(), String>> + Send + 'static>(
    caller: &Grant,
    serve: impl FnOnce(UnixStream) -> F,
) -> Result<Session, Failure> {
    let place = OPEN.try_acquire().map_err(|_| {
        Failure::unavailable("the node already reads as many saved disks as it can")
            .suggest("try again when another copy has ended")
    })?;
    let sockets = || {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        io::Result::Ok((tokio::net::UnixStream::from_std(ours)?, theirs.try_clone()?, theirs))
    };
    let (ours, last, theirs) =
        sockets().map_err(|error| Failure::internal(format!("cannot create a socket: {error}")))?;
    let served = serve(theirs);
    tokio::spawn(async move {
        if let Err(reason) = served.await {
            // A client that does not read must not hold a thread of the runtime.
            last.set_nonblocking(true).and_then(|()| remote_disk::fail(last, &reason)).ok();
        }
        drop(place);
    });
    Ok(Session::new(caller, Kind::Exec, ours))
}
