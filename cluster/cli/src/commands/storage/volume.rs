//! `volume`: named volumes, and disks that stayed on a node when their VM left it.

use blixard_api::volume::{AdoptVolume, AttachVolume, CreateVolume, NamedVolume, VolumeSource, VolumeView};
use blixard_workflow::error::Error;
use blixard_workflow::plan::root::PARTS_LABEL;
use blixard_workflow::wait::wait_for_volume;
use clap::Subcommand;
use serde::Serialize;

use super::disk::{self, ExportOptions, ImportOptions};
use super::new_volume::NewVolume;
use crate::error::CliError;
use crate::output::Table;
use crate::output::progress::Progress;
use crate::output::results::{change_each, created, inspect_each, list};
use crate::remote::context::{Context, new_id};
use crate::remote::volumes::{named, note_other_image, until_there};
use crate::units::{self, now_ms, parse_label, parse_mib};

/// `volume …`
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create an empty volume; `run -v NAME:/PATH` does it too
    Create {
        #[command(flatten)]
        wanted: NewVolume,
        /// Let several VMs of one node write to it at the same time; the node needs virtiofsd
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
    },
    /// Show all details of volumes as a JSON array
    Inspect {
        /// Names or ids
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
    },
    /// Delete volumes with all data on them
    #[command(visible_alias = "remove", alias = "delete")]
    Rm {
        /// Delete their snapshots too
        #[arg(long)]
        snapshots: bool,
        /// Names of volumes, or ids of kept disks (an unambiguous prefix is enough)
        #[arg(required = true, value_name = "VOLUME")]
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
        /// Label of the new volume
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
        label: Vec<(String, String)>,
        /// Copy the disk of a compose service without its folders and anonymous volumes
        #[arg(long)]
        disk_only: bool,
    },
    /// Replace a volume with a copy of a snapshot; the old volume becomes a kept disk
    Restore {
        /// Name or id
        volume: String,
        /// Name of the snapshot
        #[arg(value_name = "NAME")]
        snapshot: String,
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
            let volume = client.create_volume(project, &CreateVolume { shared, ..wanted.request()? }).await?;
            created(context.output, &volume, &volume.name)
        }
        VolumeCommand::Ls { node, label, kept } => ls(context, node.as_deref(), &label, kept).await,
        VolumeCommand::Inspect { volumes } => {
            inspect_each(context.output, &volumes, async |name| {
                Ok(client.named_volume(project, &name).await?)
            })
            .await
        }
        VolumeCommand::Rm { snapshots, volumes } => {
            change_each(context.output, &volumes, async |name| {
                match client.delete_named_volume(project, &name, snapshots).await {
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
                    client.named_volume(project, &volume).await?.size_mib.saturating_add(more)
                }
                None => parse_mib(&size).map_err(wrong)?,
            };
            let volume = client.grow_volume(project, &volume, size_mib).await?;
            created(context.output, &volume, &volume.name)
        }
        VolumeCommand::Snapshot { volume, name } => {
            copy(context, VolumeSource::Volume(volume), name, true, vec![]).await
        }
        VolumeCommand::Clone { source, name, mut label, disk_only } => {
            label.extend(disk_only.then(|| (PARTS_LABEL.to_owned(), String::new())));
            let source = match source.strip_prefix("vm:") {
                Some(vm) => VolumeSource::Vm(vm.to_owned()),
                None => VolumeSource::Volume(source),
            };
            copy(context, source, Some(name), false, label).await
        }
        VolumeCommand::Restore { volume, snapshot } => restore(context, &volume, snapshot).await,
        VolumeCommand::Export(options) => disk::export(context, options).await,
        VolumeCommand::Import(options) => disk::import(context, options).await,
        VolumeCommand::Attach { id, vm } => {
            let to = AttachVolume { vm, project: project.clone() };
            let before = client.vm(project, &to.vm).await.ok();
            client.attach_volume(&id, &to).await?;
            note_other_image(context, before.as_ref(), client.vm(project, &to.vm).await.ok().as_ref());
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
pub async fn copy(
    context: &Context,
    of: VolumeSource,
    name: Option<String>,
    snapshot: bool,
    labels: Vec<(String, String)>,
) -> Result<u8, CliError> {
    let what = if snapshot { "taking a snapshot of" } else { "copying" };
    let progress = Progress::start(context.output, &format!("{what} {}", of.name()));
    let labels = labels.into_iter().collect();
    let wanted = CreateVolume { snapshot, labels, ..CreateVolume::snapshot(new_id()?, of, name) };
    let copy = complete_copy(context, &wanted).await?;
    drop(progress);
    created(context.output, &copy, &copy.name)
}

/// Creates a copy, and returns it when it is complete.
pub async fn complete_copy(context: &Context, wanted: &CreateVolume) -> Result<NamedVolume, CliError> {
    let copy = context.client.create_volume(&context.project, wanted).await?;
    let id = copy.id.to_string();
    let mut copy = wait_for_volume(&context.client, &context.project, &id).await;
    // A failed copy would keep its name and its quota, and an older agent would fill it with newer data.
    if let Err(Error::State { suggestion, .. }) = &mut copy
        && context.client.delete_named_volume(&context.project, &id, false).await.is_ok()
    {
        *suggestion = "remove the cause, and repeat the command".into();
    }
    Ok(copy?)
}

async fn restore(context: &Context, name: &str, snapshot: String) -> Result<u8, CliError> {
    let volume = context.client.named_volume(&context.project, name).await?.name;
    let snapshot = if snapshot.contains('@') { snapshot } else { format!("{volume}@{snapshot}") };
    let progress = Progress::start(context.output, &format!("restoring {volume}"));
    let of = Some(VolumeSource::Volume(snapshot));
    let wanted = CreateVolume { copy_of: of, replace: true, ..CreateVolume::new(new_id()?, volume) };
    let new = context.client.create_volume(&context.project, &wanted).await?;
    let new = until_there(context, &new.id.to_string()).await;
    drop(progress);
    // The old volume is a kept disk by now, even if the copy has failed.
    context.output.note("the old volume is kept for up to 7 days: blixard volume ls --kept");
    let new = new?;
    created(context.output, &new, &new.name)
}

/// An entry of the list. Kept disks have the fields that they had before there were others.
#[derive(Debug, Clone, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Listed {
    Volume(Sized),
    Snapshot(Sized),
    /// A snapshot with memory.
    Memory(Sized),
    Kept(VolumeView),
}

/// A volume with its size in the unit that all entries have.
#[derive(Debug, Clone, Serialize)]
struct Sized {
    #[serde(flatten)]
    volume: NamedVolume,
    size_bytes: u64,
}

impl Sized {
    fn of(volume: NamedVolume) -> Self {
        let size_bytes = volume.size_mib.saturating_mul(1 << 20);
        Self { volume, size_bytes }
    }
}

impl Listed {
    fn of(volume: NamedVolume) -> Self {
        if volume.snapshot { Self::Snapshot(Sized::of(volume)) } else { Self::Volume(Sized::of(volume)) }
    }

    fn name(&self) -> String {
        match self {
            Self::Volume(of) | Self::Snapshot(of) | Self::Memory(of) => of.volume.name.clone(),
            Self::Kept(kept) => kept.id.to_string(),
        }
    }
}

async fn ls(
    context: &Context,
    node: Option<&str>,
    labels: &[(String, String)],
    only_kept: bool,
) -> Result<u8, CliError> {
    let named = if only_kept { Vec::new() } else { named(context, labels).await? };
    let here = named.into_iter().filter(|volume| node.is_none() || volume.node.as_deref() == node);
    let mut all: Vec<Listed> = here.map(Listed::of).collect();
    if labels.is_empty() {
        match context.client.list_volumes(&context.project, node).await {
            Ok(kept) => {
                all.extend(kept.items.into_iter().map(Listed::Kept));
                if !kept.unanswered.is_empty() {
                    context.output.note(&format!(
                        "the list lacks the kept disks of nodes that do not respond: {}",
                        kept.unanswered.join(", ")
                    ));
                }
            }
            // Older nodes do not show kept disks to the users of a project.
            Err(error) if error.status() == Some(403) && !only_kept => {}
            Err(error) => return Err(error.into()),
        }
    }
    list(context.output, &all, Listed::name, |_| table(&all, now_ms()))?;
    Ok(0)
}

fn table(volumes: &[Listed], now_ms: u64) -> String {
    let mut table = Table::new(&["NAME", "VM", "NODE", "SIZE", "AGE", "NOTE"]);
    let age = |since_ms| units::show_age(now_ms.saturating_sub(since_ms));
    for entry in volumes {
        table.row(match entry {
            Listed::Volume(Sized { volume, size_bytes })
            | Listed::Snapshot(Sized { volume, size_bytes })
            | Listed::Memory(Sized { volume, size_bytes }) => vec![
                volume.name.clone(),
                users(volume),
                volume.node.clone().unwrap_or_default(),
                units::show_bytes(*size_bytes),
                age(volume.created_at_ms),
                if matches!(entry, Listed::Memory(_)) { note_of_memory(volume) } else { note(volume) },
            ],
            Listed::Kept(kept) => vec![
                kept.id.to_string(),
                kept.vm_name.clone(),
                kept.node.clone(),
                units::show_bytes(kept.size_bytes),
                age(kept.kept_at_ms),
                format!("kept disk: {}{}", kept.reason, if kept.stays { "; does not expire" } else { "" }),
            ],
        });
    }
    table.render()
}

/// The VMs that mount a volume, those that use it now first.
fn users(volume: &NamedVolume) -> String {
    let name =
        |active| volume.used_by.iter().filter(move |user| user.active == active).map(|user| user.vm.as_str());
    name(true).chain(name(false)).collect::<Vec<_>>().join(",")
}

fn note(volume: &NamedVolume) -> String {
    match (volume.shared, origin(volume)) {
        (false, origin) => origin,
        (true, origin) if origin.is_empty() => "shared".into(),
        (true, origin) => format!("shared; {origin}"),
    }
}

fn origin(volume: &NamedVolume) -> String {
    if let Some(problem) = &volume.problem {
        return problem.clone();
    }
    match &volume.copy_of {
        _ if volume.node.is_none() => "not used yet".into(),
        Some(VolumeSource::Unknown(source)) => format!("copy of {source}"),
        Some(VolumeSource::Vm(name)) => format!("copy of the disk of {name}"),
        Some(VolumeSource::Volume(name)) => format!("copy of {name}"),
        None if !volume.exists => "is being created".into(),
        None => String::new(),
    }
}

fn note_of_memory(snapshot: &NamedVolume) -> String {
    let of = snapshot.copy_of.as_ref().map_or("", VolumeSource::name);
    snapshot.problem.clone().unwrap_or_else(|| format!("memory and disk of {of}"))
}

/// Only the snapshots, for `snapshot ls`.
pub fn snapshots(
    context: &Context,
    of_disks: Vec<NamedVolume>,
    with_memory: Vec<NamedVolume>,
) -> Result<(), CliError> {
    let with_memory = with_memory.into_iter().map(|snapshot| Listed::Memory(Sized::of(snapshot)));
    let all: Vec<Listed> = of_disks.into_iter().map(Listed::of).chain(with_memory).collect();
    list(context.output, &all, Listed::name, |_| table(&all, now_ms()))
}

#[cfg(test)]
mod tests {
    use blixard_api::VmId;

    use super::*;

    fn volume(value: serde_json::Value) -> Listed {
        Listed::of(serde_json::from_value(value).unwrap())
    }

    #[test]
    fn the_list_has_volumes_and_kept_disks_with_the_fields_of_the_last_release() {
        let id: VmId = "01ARZ3NDEKTSV4RRFFQ69G5FAV".parse().unwrap();
        let kept = Listed::Kept(VolumeView {
            id,
            node: "n1".into(),
            vm: id,
            vm_name: "web".into(),
            project: "default".into(),
            size_bytes: 1 << 30,
            kept_at_ms: 1_000,
            reason: "its VM was started on n2".into(),
            named: false,
            stays: false,
            shared: false,
        });
        let data = volume(serde_json::json!({
            "id": id, "project": "default", "name": "data", "size_mib": 2048, "node": "n1", "generation": 1,
            "created_at_ms": 1_000, "exists": true,
            "used_by": [{ "vm": "old", "path": "/a" }, { "vm": "pg", "path": "/a", "active": true }]
        }));
        let text = table(&[data.clone(), kept.clone()], 61_000);
        assert_eq!(
            text,
            "NAME                         VM       NODE   SIZE    AGE   NOTE\n\
             data                         pg,old   n1     2 GiB   60s   -\n\
             01ARZ3NDEKTSV4RRFFQ69G5FAV   web      n1     1 GiB   60s   kept disk: its VM was started on n2\n"
        );
        let Listed::Kept(view) = kept.clone() else { panic!() };
        let stays = table(&[Listed::Kept(VolumeView { stays: true, ..view })], 61_000);
        assert!(stays.ends_with("kept disk: its VM was started on n2; does not expire\n"), "{stays}");
        let json = serde_json::to_value([&data, &kept]).unwrap();
        assert_eq!(
            (json[0]["size_bytes"].as_u64(), json[0]["kind"].as_str()),
            (Some(2 << 30), Some("volume"))
        );
        for field in ["id", "node", "vm", "vm_name", "size_bytes", "kept_at_ms", "reason"] {
            assert!(!json[1][field].is_null(), "{field}");
        }
    }
}
