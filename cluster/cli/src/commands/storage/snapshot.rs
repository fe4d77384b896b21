//! `snapshot` and `restore`: keep the disk and the volumes of a VM, or its memory too, and go back to them.

use std::collections::HashSet;

use blixard_api::attachments::Mount;
use blixard_api::endpoint;
use blixard_api::moment;
use blixard_api::removal::{CheckSteps, VmAction, VmStep};
use blixard_api::storage::vm_of_disk;
use blixard_api::vm::{ReasonCode, StopVm, VmView};
use blixard_api::volume::{CreateVolume, NamedVolume, RestoreSnapshot, VolumeSource};
use blixard_workflow::snapshot::written_volumes;
use clap::{Args, Subcommand};

use super::memory::{self, MemorySnapshots};
use super::volume_list::snapshots;
use super::{at, parts};
use crate::error::{CliError, code};
use crate::exit::ended;
use crate::options::moments::parse_past_moment;
use crate::output::progress::Progress;
use crate::output::results::{change_each, created};
use crate::remote::context::{Context, new_id};
use crate::remote::volumes::{named, note_other_image};

/// `snapshot VM [NAME]`, or another command.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct SnapshotOptions {
    #[command(subcommand)]
    command: Option<SnapshotCommand>,
    #[command(flatten)]
    take: TakeOptions,
}

/// Options of a new snapshot.
#[derive(Debug, Args)]
pub struct TakeOptions {
    /// Save memory and processes too: the VM later continues from there instead of booting
    ///
    /// Such a snapshot is called VM-NAME instead of VM@NAME.
    #[arg(long)]
    memory: bool,
    /// Leave out the volumes
    #[arg(long, conflicts_with = "memory")]
    disk_only: bool,
    /// Name, id or unambiguous prefix of an id
    #[arg(required = true, value_name = "VM")]
    vm: Option<String>,
    /// Name of the snapshot [default: the time]
    #[arg(value_name = "NAME")]
    name: Option<String>,
}

/// `snapshot …`
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// List snapshots of VMs and volumes
    #[command(visible_alias = "list")]
    Ls {
        /// Show only those of this VM or volume
        #[arg(value_name = "VM")]
        of: Option<String>,
    },
    /// Delete snapshots
    #[command(visible_alias = "remove")]
    Rm {
        /// Names as `snapshot ls` shows them: VM@NAME
        #[arg(required = true, value_name = "SNAPSHOT")]
        snapshots: Vec<String>,
    },
}

/// Options of `restore`.
#[derive(Debug, Args)]
pub struct RestoreOptions {
    /// Stop the VM first, and start it again afterwards
    #[arg(long)]
    stop: bool,
    /// Leave the volumes as they are
    #[arg(long)]
    disk_only: bool,
    /// Use the newest snapshot that is not after this time: 2026-01-31T14:00:00Z, or 2h
    ///
    /// The disk and the volumes come from one run of a schedule.
    #[arg(long, value_name = "TIME", value_parser = parse_past_moment, conflicts_with = "snapshot")]
    at: Option<u64>,
    /// Name, id or unambiguous prefix of an id
    vm: String,
    /// Name of the snapshot
    #[arg(value_name = "NAME", required_unless_present = "at")]
    snapshot: Option<String>,
}

/// `snapshot`.
pub async fn snapshot(context: &Context, options: SnapshotOptions) -> Result<u8, CliError> {
    match options.command {
        None => take(context, options.take).await,
        Some(SnapshotCommand::Ls { of }) => {
            let mut all = named(context, &[]).await?;
            let is_wanted = |volume: &NamedVolume| {
                volume.snapshot && of.as_deref().is_none_or(|name| is_of(volume, name))
            };
            let inner: HashSet<String> = all.iter().flat_map(parts::of).map(|(_, part)| part).collect();
            all.retain(|volume| is_wanted(volume) && !inner.contains(&volume.name));
            let with_memory = MemorySnapshots::load(context).await?.list().filter(is_wanted).collect();
            snapshots(context, all, with_memory)?;
            Ok(0)
        }
        Some(SnapshotCommand::Rm { snapshots }) => {
            let with_memory = tokio::sync::OnceCell::new();
            change_each(context.output, &snapshots, async |name| {
                let found = match context.client.call(endpoint::GetVolume.at((&context.project, &name))).await
                {
                    Err(error) if error.status() == Some(404) => {
                        // One with memory is a VM.
                        let all = with_memory.get_or_try_init(|| MemorySnapshots::load(context)).await?;
                        let id = all.named(&name).ok_or(error)?.id.to_string();
                        context.client.call(endpoint::DeleteVm.at((&context.project, &id))).await?;
                        return Ok(name);
                    }
                    found => found?,
                };
                if !found.snapshot {
                    return Err(CliError::Usage {
                        message: format!("{name} is a volume, not a snapshot"),
                        suggestion: format!("blixard volume rm {name}"),
                    });
                }
                context.client.call(endpoint::DeleteVolume.at((&context.project, &name)).unread()).await?;
                Ok(name)
            })
            .await
        }
    }
}

async fn take(context: &Context, options: TakeOptions) -> Result<u8, CliError> {
    let TakeOptions { memory, disk_only, vm, name } = options;
    let view = context.client.call(endpoint::GetVm.at((&context.project, &vm.unwrap_or_default()))).await?;
    if memory {
        return memory::take(context, &view, name).await;
    }
    let progress = Progress::start(context.output, &format!("taking a snapshot of {}", view.name));
    let disk = CreateVolume::snapshot(new_id()?, VolumeSource::Vm(view.id.to_string()), name);
    let taken = parts::take(context, &view, disk, disk_only).await?;
    drop(progress);
    let is_part = |volume: &String| disk_only || parts::of(&taken).any(|(own, _)| own == volume);
    if let Some(others) = left_out(&view, is_part) {
        context.output.note(&format!(
            "this snapshot leaves out volumes that are unused, or that other VMs use too ({others})"
        ));
    }
    created(context.output, &taken, &taken.name)
}

/// The names of these volumes for a message; `None` if there are none.
fn names<'a>(mounts: impl Iterator<Item = &'a Mount>) -> Option<String> {
    let names: Vec<&str> = mounts.map(|mount| mount.volume.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// The volumes to which a VM writes, and which are no part of a snapshot.
fn left_out(vm: &VmView, is_part: impl Fn(&String) -> bool) -> Option<String> {
    let written = written_volumes(&vm.attachments);
    names(vm.attachments.mounts.iter().filter(|it| written.contains(&it.volume) && !is_part(&it.volume)))
}

/// Whether this is a snapshot of the VM or volume with this name.
fn is_of(snapshot: &NamedVolume, name: &str) -> bool {
    let before = snapshot.name.split_once('@').map(|(source, _)| source);
    snapshot.copy_of.as_ref().is_some_and(|of| of.name() == name) || before == Some(name)
}

/// The snapshot that `restore VM NAME` means: of this VM, or with its whole name.
fn find<'a>(all: &'a [NamedVolume], vm: &VmView, name: &str) -> Option<&'a NamedVolume> {
    let of_vm = |snapshot: &&NamedVolume| {
        let own = snapshot.name.split_once('@').map(|(_, own)| own);
        let is_vm = snapshot.copy_of.as_ref().is_some_and(|of| matches!(of, VolumeSource::Vm(_)));
        is_vm && own == Some(name) && is_of(snapshot, &vm.name)
    };
    let whole = |snapshot: &&NamedVolume| snapshot.name == name;
    let snapshots = || all.iter().filter(|volume| volume.snapshot);
    // The disk of a removed VM stays as a volume if it was on a storage.
    let old_disk = || all.iter().find(|volume| volume.name == name && vm_of_disk(name).is_some());
    snapshots().find(whole).or_else(|| snapshots().find(of_vm)).or_else(old_disk)
}

/// The snapshot of a VM's disk or the one with its memory, and the volumes to restore with their snapshots.
type Selected<'a> = ((Option<&'a NamedVolume>, Option<&'a VmView>), Vec<(String, String)>);

fn select_by_time<'a>(
    context: &Context,
    view: &'a VmView,
    all: &'a [NamedVolume],
    at_ms: u64,
    disk_only: bool,
) -> Result<Selected<'a>, CliError> {
    let disks = at::of_vm(all, view, at_ms, disk_only)?;
    for snapshot in disks.own.into_iter().chain(disks.volumes.iter().map(|(_, snapshot)| *snapshot)) {
        at::note(context, snapshot);
    }
    let volumes = disks.volumes.iter().map(|(name, snapshot)| ((*name).to_owned(), snapshot.name.clone()));
    Ok(((disks.own, None), volumes.collect()))
}

async fn select_by_name<'a>(
    context: &Context,
    view: &VmView,
    (all, memories): (&'a [NamedVolume], &'a MemorySnapshots),
    snapshot: &str,
    disk_only: bool,
) -> Result<Selected<'a>, CliError> {
    let name = &view.name;
    let found = (find(all, view, snapshot), memories.of(view, snapshot));
    if let (Some(disk), Some(memory)) = found {
        return Err(CliError::Usage {
            message: format!("{name} has two snapshots {snapshot:?}, one of them with memory"),
            suggestion: format!(
                "blixard restore {name} {0}; blixard restore {name} {1}",
                disk.name, memory.name
            ),
        });
    }
    if found == (None, None) {
        return Err(CliError::Vm {
            message: format!("there is no snapshot {snapshot:?} of the VM {name:?}"),
            suggestion: format!("blixard snapshot ls {name}"),
            code: code::NOT_FOUND,
        });
    }
    let included = match found.0 {
        Some(disk) if !disk_only => parts::plan(context, view, disk, all).await?,
        None if disk_only => {
            return Err(CliError::Usage {
                message: format!("the snapshot {snapshot:?} has memory, which needs its volumes"),
                suggestion: "leave out --disk-only".into(),
            });
        }
        _ => vec![],
    };
    Ok((found, included))
}

/// `restore`.
pub async fn restore(context: &Context, options: &RestoreOptions) -> Result<u8, CliError> {
    let vm = context.vm(&options.vm);
    let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
    let (name, all) = (&view.name, named(context, &[]).await?);
    let memories = MemorySnapshots::load(context).await?;
    let snapshot = options.snapshot.as_deref().unwrap_or_default();
    let (found, included) = match options.at {
        Some(at_ms) => select_by_time(context, &view, &all, at_ms, options.disk_only)?,
        None => select_by_name(context, &view, (&all, &memories), snapshot, options.disk_only).await?,
    };
    at::check_unused(&all, &view, &included)?;
    let progress = Progress::start(context.output, &format!("restoring {name}"));
    let runs = !ended(&view);
    if let Some(unknown) = &view.unknown {
        return Err(CliError::Vm {
            message: format!("the VM {name:?} cannot be stopped for a restore, because {}", unknown.reason),
            suggestion: format!("wait for {}; see blixard node ls", unknown.waits_for),
            code: code::CONFLICT,
        });
    }
    if runs && view.spec.auto_remove.is_some() {
        return Err(CliError::Vm {
            message: format!("the VM {name:?} has --rm, so the stop before a restore would remove it"),
            suggestion: format!("blixard update --keep {name}"),
            code: code::CONFLICT,
        });
    }
    if runs && !options.stop {
        let flag = if options.disk_only { " --disk-only" } else { "" };
        let which = options.at.map_or_else(|| snapshot.to_owned(), |ms| format!("--at {}", moment::show(ms)));
        return Err(CliError::Vm {
            message: format!("the VM {name:?} is not stopped"),
            suggestion: format!("blixard restore --stop {name} {which}{flag}"),
            code: code::CONFLICT,
        });
    }
    if runs {
        check_room_to_start(context, &view).await?;
    }
    let hold = at::Hold::of(context, &view, &all, &included);
    hold.take().await?;
    if runs {
        if let Some(snapshot) = found.1 {
            memory::check_processor(&view, snapshot)?;
            memory::check_volumes(&view, snapshot, &all)?;
        }
        // A guest that cannot continue cannot shut down either.
        let stop = StopVm { grace_ms: view.has_reason(ReasonCode::UnfitProcessor).then_some(0) };
        vm.client.call(endpoint::StopVm.at((vm.project, vm.name)).json(&stop)).await?;
        vm.wait(&["stopped", "failed"], None).await?;
    }
    let id = view.id.to_string();
    let held = if runs { hold.take().await } else { Ok(()) };
    let restored = match found {
        _ if held.is_err() => held,
        (Some(disk), _) => {
            let disk_only = (options.disk_only && parts::is_partial(disk, &all))
                || !written_volumes(&view.attachments).is_empty();
            let body = RestoreSnapshot { vm: id.clone(), disk_only };
            vm.client.restore_snapshot(vm.project, &disk.name, &body).await
        }
        (None, Some(memory)) => vm.client.restore_vm(vm.project, &id, &memory.id.to_string()).await.map(drop),
        (None, None) => Ok(()),
    };
    if restored.is_ok() {
        let note =
            format!("{name} is partly restored, so it stays stopped: repeat the command, and start it");
        parts::restore(context, &included).await.inspect_err(|_| context.output.note(&note))?;
    }
    hold.release(&restored).await;
    // With its memory it already runs again. After an error it continues as it was.
    let continues = found.1.is_some() && restored.is_ok();
    let started = if runs && !continues {
        vm.client.call(endpoint::StartVm.at((vm.project, vm.name))).await.map(drop)
    } else {
        Ok(())
    };
    restored.and(started)?;
    let now = if continues {
        Some(vm.wait_ready(None, &progress).await?)
    } else {
        vm.client.call(endpoint::GetVm.at((vm.project, &id))).await.ok()
    };
    drop(progress);
    note_other_image(context, Some(&view), now.as_ref());
    if found.0.is_some() && view.spec.storage.is_some() {
        context.output.note(&format!(
            "the previous disk of {name} stays as a snapshot until you delete it: blixard snapshot ls {name}"
        ));
    } else if found.0.is_some() && view.disk_is_volume {
        context.output.note(&format!("the previous disk of {name} is kept: blixard volume ls --kept"));
    } else if found != (None, None) {
        context.output.note(&format!(
        "the previous disk of {name} is kept: blixard volume ls shows it, and blixard volume attach ID {name} brings it back"
    ));
    }
    let replaced = || all.iter().filter(|volume| included.iter().any(|(name, _)| *name == volume.name));
    if replaced().any(|volume| volume.storage.is_none()) {
        context.output.note("its previous volumes are kept: blixard volume ls --kept");
    }
    if replaced().any(|volume| volume.storage.is_some()) {
        context.output.note("its previous volumes on storages stay as snapshots: blixard snapshot ls");
    }
    let volumes = match found.1 {
        Some(snapshot) => names(snapshot.saved_volumes.iter()).map(|names| {
            format!(
                "its previous volumes ({names}) are kept too: blixard volume adopt ID NAME brings one back"
            )
        }),
        None => left_out(&view, |volume| included.iter().any(|(own, _)| own == volume)).map(|names| {
            format!("its volumes ({names}) were not restored: blixard volume restore VOLUME SNAPSHOT")
        }),
    };
    if let Some(text) = volumes {
        context.output.note(&text);
    }
    context.output.line(name)?;
    Ok(0)
}

/// Fails if a VM could not start again after a stop, for example because its host's disk is full.
async fn check_room_to_start(context: &Context, vm: &VmView) -> Result<(), CliError> {
    let step = |action| VmStep { action, id: vm.id, config: serde_json::Map::new(), beside: None };
    let steps =
        CheckSteps { steps: vec![step(VmAction::Stop), step(VmAction::Start)], ..CheckSteps::default() };
    match context.client.call(endpoint::CheckVmSteps.at([&vm.project]).json(&steps)).await {
        Err(error) if error.refusal().is_some_and(|refusal| refusal.status == 507) => Err(error.into()),
        // The check needs a right that a restore does not.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(name: &str, of: VolumeSource) -> NamedVolume {
        serde_json::from_value(serde_json::json!({
            "id": "01ARZ3NDEKTSV4RRFFQ69G5FAV", "project": "default", "name": name, "size_mib": 1,
            "generation": 1, "created_at_ms": 0, "exists": true, "snapshot": true, "copy_of": of
        }))
        .unwrap()
    }

    #[test]
    fn a_snapshot_is_found_by_name_after_its_vm_was_renamed() {
        let all = [
            snapshot("web@a", VolumeSource::Volume("web".into())),
            snapshot("old@a", VolumeSource::Vm("web".into())),
            snapshot("db@b", VolumeSource::Vm("db".into())),
        ];
        let vm: VmView = serde_json::from_value(serde_json::json!({
            "id": "01ARZ3NDEKTSV4RRFFQ69G5FAV", "name": "web", "project": "default", "spec": { "image": "a" },
            "generation": 1, "created_at_ms": 0, "desired": "running", "phase": "running", "epoch": 1,
            "start": 1, "image_digest": "", "addresses": []
        }))
        .unwrap();
        let found = |name| find(&all, &vm, name).map(|snapshot| snapshot.name.as_str());
        assert_eq!(found("a"), Some("old@a"));
        assert_eq!(found("db@b"), Some("db@b"), "the whole name means any snapshot");
        assert_eq!(found("b"), None);
        assert!(is_of(&all[1], "old") && is_of(&all[1], "web") && !is_of(&all[2], "web"));
    }
}
