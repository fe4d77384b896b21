//! `volume`: named volumes, and disks that stayed on a node when their VM left it.

use blixard_api::endpoint;
use blixard_api::volume::{AdoptVolume, AttachVolume, CreateVolume, NamedVolume, VolumeSource};
use blixard_workflow::error::Error;
use blixard_workflow::snapshot::PARTS_LABEL;
use blixard_workflow::wait::wait_for_volume;
use clap::Subcommand;

use super::at;
use super::disk::{self, ExportOptions, ImportOptions};
use super::kept::{self, RemoveKept};
use super::moving::{self, MoveOptions};
use super::new_volume::NewVolume;
use super::volume_list::ls;
use crate::error::CliError;
use crate::options::copy::{Destination, DiskOptions};
use crate::options::moments::parse_past_moment;
use crate::output::progress::Progress;
use crate::output::results::{change_each, change_some, created, inspect_each};
use crate::remote::context::{Context, REQUESTS_AT_ONCE, new_id};
use crate::remote::copies::{self, sites::Sites};
use crate::remote::volumes::{named, note_other_image, until_there};
use crate::units::{parse_label, parse_mib, parse_standby};

/// `volume …`
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create an empty volume; `run -v NAME:/PATH` does it too
    Create {
        #[command(flatten)]
        wanted: NewVolume,
        /// Let several VMs of one node write to it at the same time
        #[arg(long)]
        shared: bool,
    },
    /// List volumes, snapshots, and disks that were kept when their VM left them
    #[command(visible_alias = "list")]
    Ls {
        /// Show only those on this node
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Show only volumes with this label
        ///
        /// Can be repeated.
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
        label: Vec<(String, String)>,
        /// Show only kept disks
        #[arg(long, conflicts_with = "label")]
        kept: bool,
        /// Include the kept disks of all projects
        #[arg(short = 'A', long, conflicts_with = "label")]
        all_projects: bool,
    },
    /// Show all details of volumes as a JSON array
    Inspect {
        /// Names or ids
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Delete volumes or kept disks with all data on them
    #[command(visible_alias = "remove")]
    Rm {
        /// Delete their snapshots too
        #[arg(long, conflicts_with = "kept")]
        snapshots: bool,
        #[command(flatten)]
        kept: RemoveKept,
        /// Names of volumes, or ids of kept disks (an unambiguous prefix is enough)
        #[arg(required_unless_present = "kept", conflicts_with_all = ["kept", "node", "older_than", "all_projects", "force"], value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Make a volume larger
    #[command(visible_alias = "resize")]
    Grow {
        /// Name or id
        volume: String,
        /// New size, for example 20G, or how much to add: +5G
        size: String,
    },
    /// Change the settings of volumes
    Update {
        /// Keep a copy on another host that lacks at most so much, such as 5s, or `off`
        ///
        /// The VMs that mount the volume are copied with it, and boot from that copy if their host is lost.
        #[arg(long, value_name = "TIME", value_parser = parse_standby)]
        standby: u64,
        /// Names or ids
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Take a snapshot of a volume
    Snapshot {
        /// Name or id
        volume: String,
        /// Name of the snapshot [default: the time]
        name: Option<String>,
    },
    /// Create a volume with the content of another one or of a snapshot
    Clone {
        /// Name of the volume or snapshot, or vm:NAME for the disk of a VM
        source: String,
        /// Name of the new volume
        name: String,
        /// Storage of the new volume, or `local` [default: that of the source]
        #[arg(long, value_name = "NAME")]
        storage: Option<String>,
        /// Node of the new volume, if the source is on a storage [default: that of the source]
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Label of the new volume
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
        label: Vec<(String, String)>,
        /// Copy the disk of a compose service without its folders and anonymous volumes
        #[arg(long)]
        disk_only: bool,
        /// Copy the newest snapshot of the source that is not after this time: 2026-01-31T14:00:00Z, or 2h
        #[arg(long, value_name = "TIME", value_parser = parse_past_moment)]
        at: Option<u64>,
    },
    /// Copy a volume or a snapshot to another cluster
    ///
    /// Repeat the command after an interruption. It never replaces a volume with other content.
    Copy {
        /// Name or id of a volume or snapshot
        volume: String,
        #[command(flatten)]
        to: Destination,
        #[command(flatten)]
        disks: DiskOptions,
    },
    /// Move a volume or the disk of a VM to another storage or node
    ///
    /// With --storage, no VM can run with it meanwhile. The cluster deletes the original when the copy is
    /// complete, also if this command is interrupted. The local disk of a VM becomes a kept disk instead.
    ///
    /// With only --node, a local volume moves together with its snapshots and the VMs that mount it, as with
    /// `blixard migrate`.
    Move(MoveOptions),
    /// Replace a volume with a copy of a snapshot; the old volume becomes a kept disk
    ///
    /// On a storage, the old volume becomes the snapshot NAME@replaced-TIME instead.
    Restore {
        /// Name or id
        volume: String,
        /// Name of the snapshot
        #[arg(value_name = "NAME", required_unless_present = "at")]
        snapshot: Option<String>,
        /// Use the newest snapshot that is not after this time: 2026-01-31T14:00:00Z, or 2h
        #[arg(long, value_name = "TIME", value_parser = parse_past_moment, conflicts_with = "snapshot")]
        at: Option<u64>,
    },
    /// Write the content of a volume or snapshot to a file or to standard output: a raw disk
    Export(ExportOptions),
    /// Create a volume from a raw disk with an ext4 file system, also compressed
    Import(ImportOptions),
    /// Attach a kept disk to a stopped VM on the same node; the VM's current disk is kept in its place
    Attach {
        /// Id, or unambiguous prefix of an id
        #[arg(value_name = "ID")]
        id: String,
        /// VM that gets the disk
        #[arg(value_name = "VM")]
        vm: String,
    },
    /// Make a kept disk a volume again, for example after the cluster was restored from a backup
    Adopt {
        /// Id, or unambiguous prefix of an id
        #[arg(value_name = "ID")]
        id: String,
        /// Name of the volume [default: the one that it had]
        name: Option<String>,
    },
}

/// `volume`.
pub async fn volume(context: &Context, command: VolumeCommand) -> Result<u8, CliError> {
    let (client, output, project) = (&context.client, context.output, &context.project);
    match command {
        VolumeCommand::Create { wanted, shared } => {
            let volume = client
                .call(
                    endpoint::CreateVolume.at([project]).json(&CreateVolume { shared, ..wanted.request()? }),
                )
                .await?;
            created(context.output, &volume, &volume.name)
        }
        VolumeCommand::Ls { node, label, kept, all_projects } => {
            ls(context, node.as_deref(), &label, kept, all_projects).await
        }
        VolumeCommand::Inspect { volumes } => {
            inspect_each(context.output, &volumes, async |name| {
                Ok(client.call(endpoint::GetVolume.at((project, &name))).await?)
            })
            .await
        }
        VolumeCommand::Rm { kept, .. } if kept.kept => kept::remove(context, &kept).await,
        VolumeCommand::Rm { snapshots, volumes, .. } => {
            // A volume cannot go before its snapshots.
            let at_once = if volumes.iter().any(|name| name.contains('@')) { 1 } else { REQUESTS_AT_ONCE };
            change_some(at_once, context.output, &volumes, async |name| {
                match client
                    .call(endpoint::DeleteVolume.at((project, &name)).flag("snapshots", snapshots).unread())
                    .await
                {
                    // Kept disks have ids and no names.
                    Err(error)
                        if error.status() == Some(404) && name.starts_with(|c: char| c.is_ascii_digit()) =>
                    {
                        client.delete_volume(project, &name).await?;
                    }
                    deleted => deleted?,
                }
                Ok(name)
            })
            .await
        }
        VolumeCommand::Grow { volume, size } => {
            let wrong =
                |message| CliError::Usage { message, suggestion: "blixard volume grow NAME 20G".into() };
            let size_mib = match size.strip_prefix('+') {
                Some(more) => {
                    let more = parse_mib(more).map_err(wrong)?;
                    client
                        .call(endpoint::GetVolume.at((project, &volume)))
                        .await?
                        .size_mib
                        .saturating_add(more)
                }
                None => parse_mib(&size).map_err(wrong)?,
            };
            let volume = client.grow_volume(project, &volume, size_mib).await?;
            created(context.output, &volume, &volume.name)
        }
        VolumeCommand::Update { standby, volumes } => {
            change_each(context.output, &volumes, async |name| {
                let volume = client.set_volume_standby(project, &name, standby).await?;
                if standby == 0 && volume.standby.is_some() {
                    output.note(&format!("{name}: it keeps its copy, which a VM or another volume needs"));
                }
                Ok(name)
            })
            .await
        }
        VolumeCommand::Snapshot { volume, name } => {
            copy(context, CreateVolume::snapshot(new_id()?, VolumeSource::Volume(volume), name)).await
        }
        VolumeCommand::Clone { source, name, storage, node, mut label, disk_only, at } => {
            label.extend(disk_only.then(|| (PARTS_LABEL.to_owned(), String::new())));
            let source = match source.strip_prefix("vm:") {
                Some(vm) => VolumeSource::Vm(vm.to_owned()),
                None => VolumeSource::Volume(source),
            };
            let source = match at {
                Some(at_ms) => VolumeSource::Volume(snapshot_at(context, &source, at_ms).await?),
                None => source,
            };
            let (copy_of, labels) = (Some(source), label.into_iter().collect());
            copy(
                context,
                CreateVolume { copy_of, storage, node, labels, ..CreateVolume::new(new_id()?, name) },
            )
            .await
        }
        VolumeCommand::Copy { volume, to, disks } => {
            let copy = copies::volume::copy(&Sites::open(context, &to).await?, &volume, &to, &disks).await?;
            created(context.output, &copy, &copy.name)
        }
        VolumeCommand::Move(options) => moving::run(context, options).await,
        VolumeCommand::Restore { volume, snapshot, at } => restore(context, &volume, snapshot, at).await,
        VolumeCommand::Export(options) => disk::export(context, options).await,
        VolumeCommand::Import(options) => disk::import(context, options).await,
        VolumeCommand::Attach { id, vm } => {
            let to = AttachVolume { vm, project: project.clone() };
            let before = client.call(endpoint::GetVm.at((project, &to.vm))).await.ok();
            client.attach_volume(&id, &to).await?;
            note_other_image(
                context,
                before.as_ref(),
                client.call(endpoint::GetVm.at((project, &to.vm))).await.ok().as_ref(),
            );
            output.line(&id)?;
            Ok(0)
        }
        VolumeCommand::Adopt { id, name } => {
            let volume = client.adopt_volume(&id, &AdoptVolume { project: project.clone(), name }).await?;
            created(context.output, &volume, &volume.name)
        }
    }
}

/// Creates a snapshot or a clone, and waits until it is there.
async fn copy(context: &Context, wanted: CreateVolume) -> Result<u8, CliError> {
    let what = if wanted.snapshot { "taking a snapshot of" } else { "copying" };
    let source = wanted.copy_of.as_ref().map_or("", VolumeSource::name);
    let progress = Progress::start(context.output, &format!("{what} {source}"));
    let copy = complete_copy(context, &wanted).await?;
    drop(progress);
    created(context.output, &copy, &copy.name)
}

/// Creates a copy, and returns it when it is complete.
pub async fn complete_copy(context: &Context, wanted: &CreateVolume) -> Result<NamedVolume, CliError> {
    let copy = context.client.call(endpoint::CreateVolume.at([&context.project]).json(wanted)).await?;
    let id = copy.id.to_string();
    let mut copy = wait_for_volume(&context.client, &context.project, &id).await;
    // A failed copy would keep its name and its quota.
    if let Err(Error::State { suggestion, .. }) = &mut copy
        && context.client.call(endpoint::DeleteVolume.at((&context.project, &id)).unread()).await.is_ok()
    {
        *suggestion = "remove the cause, and repeat the command".into();
    }
    Ok(copy?)
}

/// The name of the snapshot that `--at` selects.
async fn snapshot_at(context: &Context, of: &VolumeSource, at_ms: u64) -> Result<String, CliError> {
    let all = named(context, &[]).await?;
    let snapshot = at::of_disk(&all, of, at_ms)?;
    at::note(context, snapshot);
    Ok(snapshot.name.clone())
}

async fn restore(
    context: &Context,
    name: &str,
    snapshot: Option<String>,
    at: Option<u64>,
) -> Result<u8, CliError> {
    let volume = context.client.call(endpoint::GetVolume.at((&context.project, name))).await?.name;
    let snapshot = match at {
        Some(at_ms) => snapshot_at(context, &VolumeSource::Volume(volume.clone()), at_ms).await?,
        None => snapshot.unwrap_or_default(),
    };
    let snapshot = if snapshot.contains('@') { snapshot } else { format!("{volume}@{snapshot}") };
    let progress = Progress::start(context.output, &format!("restoring {volume}"));
    let of = Some(VolumeSource::Volume(snapshot));
    let wanted = CreateVolume { copy_of: of, replace: true, ..CreateVolume::new(new_id()?, volume) };
    let new = context.client.call(endpoint::CreateVolume.at([&context.project]).json(&wanted)).await?;
    let old = match new.storage {
        Some(_) => format!(
            "the old volume stays as a snapshot until you delete it: blixard snapshot ls {}",
            new.name
        ),
        None => "the old volume is kept: blixard volume ls --kept".to_owned(),
    };
    let new = until_there(context, &new.id.to_string()).await;
    drop(progress);
    // The old volume is replaced by now, even if the copy has failed.
    context.output.note(&old);
    let new = new?;
    created(context.output, &new, &new.name)
}
