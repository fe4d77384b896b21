//! The target of a move: creates blank parts under their real names, and opens them for the node.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use blixard_agent_api::moves::{Changes, Manifest, Part, PartName};
use blixard_agent_api::{HostPlan, MovePlan, Problem, ProblemKind};
use blixard_vmm_api::{MoveId, VmId};

use super::manifest::{self, Facts};
use super::part::{Place, is_disk, label, snapshot_of, volume_of};
use super::{End, archive, begun, failed, live, marks, not_now, part_of, planned, restarted};
use crate::disk::{DiskError, Space, new_file};
use crate::error::{refused, sentence};
use crate::host::moves::{Mark, Marked};
use crate::host::snapshots::Complete;
use crate::host::{Core, Host};
use crate::named::incoming;
use crate::volume_steps::Role;
use crate::{copy, copy_files, durable, moving, snapshot};

fn invalid(reason: impl std::fmt::Display) -> Problem {
    refused(ProblemKind::Invalid, format!("the manifest of the move is wrong: {reason}"))
}

/// Creates the parts of a manifest, and lets the live VM's VMM start.
pub fn prepare(host: &Host, id: MoveId, manifest: Manifest) -> Result<(), Problem> {
    let facts = Facts::of(&manifest).map_err(invalid)?;
    let (moved, plan, earlier) = {
        let core = host.core();
        (
            planned(&core, End::Target, id)?,
            core.plan.clone().unwrap_or_default(),
            core.moves.manifests.get(&id).cloned(),
        )
    };
    match earlier.transpose()? {
        Some(earlier) if *earlier != manifest => return Err(invalid("it differs from the first one")),
        Some(_) => {}
        None => {
            manifest::check(&plan, &moved, &manifest, &facts).map_err(invalid)?;
            check_processor(host, &plan, &facts)?;
            check_room(host, id, &manifest.parts)?;
            // Otherwise the content can arrive while the parts are copied.
            if moved.live.is_some() {
                check_content(host, &moved)?;
            }
            let mark = reserve(&mut host.core(), &moved, &manifest)?;
            let created = create(host, id, &mark, &manifest.parts, &facts);
            release(host, &moved, created.clone().map(|()| Arc::new(manifest)));
            created?;
        }
    }
    let (live, others): (Vec<_>, Vec<_>) = facts.vms.iter().partition(|(vm, _)| moved.live == Some(**vm));
    others.into_iter().chain(live).try_for_each(|(vm, facts)| moving::prepare(host, *vm, id, facts))
}

/// Refuses saved memory that could continue on the source, but not here. A live VM's receiver checks its own.
fn check_processor(host: &Host, plan: &HostPlan, facts: &Facts) -> Result<(), Problem> {
    for vm in plan.vms.iter().filter(|vm| !facts.unfit.contains(&vm.vm)) {
        let Some(own) = facts.vms.get(&vm.vm) else { continue };
        let (needed, way_out) = match vm.fork.filter(|_| facts.forks.contains_key(&vm.vm)) {
            Some(fork) => (facts.features.get(&fork.snapshot), "rm"),
            None => (own.features(), "kill"),
        };
        if let Some(why) = host.misfit(needed) {
            let name = &vm.name;
            let text = format!(
                "the saved memory of {name} does not fit its processor, which {why}; choose another node, \
                 or discard that memory with `blixard {way_out} {name}`"
            );
            return Err(refused(ProblemKind::UnfitProcessor, text));
        }
    }
    Ok(())
}

/// Refuses parts that would take the space that must stay free. Without it the host deletes kept disks.
fn check_room(host: &Host, id: MoveId, parts: &[Part]) -> Result<(), Problem> {
    // A part that is made of a standby copy has that room already.
    let present = |part: &Part| {
        let PartName::Disk(disk) = part.name else { return None };
        let copy = Place::Volume(copy_files::offered(host, id, disk, part.size_bytes)?);
        copy.used_bytes(host, &copy.open(host, false).ok()?, part.size_bytes).ok()
    };
    let bytes = |of_disks: bool| {
        let chosen = parts.iter().filter(|part| is_disk(part.name) == of_disks);
        chosen
            .map(|part| part.used_bytes.saturating_sub(present(part).unwrap_or(0)))
            .fold(0, u64::saturating_add)
    };
    let (disks, files) = (bytes(true), bytes(false));
    let (for_volumes, for_files) = (host.disks.space(), Space::of(&host.config.state));
    // Without a thin pool both are usually on one file system.
    let on_volumes = if host.config.pool.is_some() { disks } else { disks.saturating_add(files) };
    for (what, needed, space) in [("volumes", on_volumes, for_volumes), ("memory and logs", files, for_files)]
    {
        let room = space.free_bytes.saturating_sub(space.reserve_bytes());
        if needed > room {
            let (needed, room) = (needed.div_ceil(1 << 20), room >> 20);
            let text =
                format!("the move needs {needed} MiB, and the target has room for {room} MiB of {what}");
            return Err(refused(
                ProblemKind::NoRoom,
                format!("{text}; free space there, or choose another node"),
            ));
        }
    }
    Ok(())
}

/// The source may be the only other host with the image of a VM, and may leave the cluster after the move.
fn check_content(host: &Host, moved: &MovePlan) -> Result<(), Problem> {
    let core = host.core();
    let mut plans = moved.vms.iter().filter_map(|vm| core.planned.get(vm));
    match plans.find(|plan| !host.store.has_content_of(plan)) {
        Some(plan) => Err(not_now(format!("the VM {} waits for its image or kernel", plan.name))),
        None => Ok(()),
    }
}

/// Reserves all that a move creates, once nothing else on this host has one of its ids.
fn reserve(core: &mut Core, moved: &MovePlan, manifest: &Manifest) -> Result<Arc<Mark>, Problem> {
    let id = moved.id;
    if planned(core, End::Target, id)? != *moved
        || core.moves.busy.contains(&id)
        || core.moves.manifests.contains_key(&id)
    {
        return Err(not_now("the move is being prepared"));
    }
    // The parts of an earlier agent do not read as zeros, and a VMM may have them open.
    if core.moves.marks.contains_key(&id) {
        return Err(restarted());
    }
    for vm in moved.vms.iter().copied() {
        // The node must not write the blocks of a shared volume with the same id.
        let is_shared = core.named.volumes.get(&vm).is_some_and(|volume| volume.shared);
        if !moving::is_admitted(core, vm, id) || core.named.is_locked(vm) || is_shared {
            return Err(not_now(format!("the host is not ready for the VM {vm} yet")));
        }
        if core
            .vms
            .get(&vm)
            .is_some_and(|entry| entry.observed.volume_bytes.is_some() || entry.vmm.is_running())
        {
            return Err(restarted());
        }
    }
    for volume in moved.volumes.iter().map(|id| id.untyped()) {
        let is_free =
            core.named.volumes.get(&volume).is_some_and(|it| !it.recorded && it.size_bytes.is_none());
        let is_used = core.named.is_locked(volume) || core.recorded(volume).is_some();
        if !is_free || is_used || core.moves.role(volume) != Role::Incoming {
            return Err(not_now(format!(
                "an earlier disk of the volume {} is still here",
                core.named.label(volume)
            )));
        }
    }
    let mut snapshots = BTreeSet::new();
    for snapshot in manifest.parts.iter().filter_map(|part| snapshot_of(part.name)) {
        let found = core.snapshots.complete.get(&snapshot);
        if core.snapshots.busy.contains(&snapshot) || found.is_some_and(|it| !it.flushed || it.given_up) {
            return Err(not_now(format!("the snapshot {snapshot} is being received or changed")));
        }
        snapshots.extend(found.is_none().then_some(snapshot));
    }
    core.snapshots.busy.extend(&snapshots);
    core.snapshots.complete.extend(snapshots.iter().map(|id| (*id, Complete::new(true))));
    core.named.locked.extend(&moved.vms);
    let vms = moved.vms.iter().copied().collect();
    let volumes: BTreeSet<VmId> = moved.volumes.iter().map(|id| id.untyped()).collect();
    let is_marked = |part: &&Part| {
        volume_of(part.name).is_some_and(|disk| volumes.contains(&disk))
            || snapshot_of(part.name).is_some_and(|snapshot| snapshots.contains(&snapshot))
    };
    let sizes = manifest.parts.iter().filter(is_marked).map(|part| (part.name, part.size_bytes)).collect();
    let mark = Arc::new(Mark { project: moved.project.clone(), vms, volumes, snapshots, sizes });
    core.moves.busy.insert(id);
    core.moves.marks.insert(id, Marked::new(Arc::clone(&mark), false));
    core.count_change();
    Ok(mark)
}

/// Ends the reservation. A failure is final, because some parts may exist.
fn release(host: &Host, moved: &MovePlan, result: Result<Arc<Manifest>, Problem>) {
    {
        let mut core = host.core();
        core.moves.busy.remove(&moved.id);
        if planned(&core, End::Target, moved.id).is_ok() {
            core.moves.manifests.insert(moved.id, result);
        }
    }
    host.unlock_volumes(&moved.vms);
}

/// Where the node writes a part. Other forks may use a snapshot that is here already, so that stays as it is.
fn place(host: &Host, id: MoveId, mark: &Mark, index: usize, name: PartName) -> Place {
    if snapshot_of(name).is_some_and(|snapshot| !mark.snapshots.contains(&snapshot)) {
        return Place::File(marks::folder(host, id).join(format!("unused-{index}")));
    }
    Place::of(host, name)
}

fn create(host: &Host, id: MoveId, mark: &Mark, parts: &[Part], facts: &Facts) -> Result<(), Problem> {
    marks::write(host, id, mark).map_err(|error| not_created("the mark of the move", &error))?;
    let mut folders = BTreeSet::new();
    for (index, &Part { name, size_bytes, .. }) in parts.iter().enumerate() {
        let (of_file, of_volume) =
            (|error| not_created(&label(name), &error), |error| no_volume(name, &error));
        let create_disk = |disk| {
            let is_copy =
                name == PartName::Disk(disk) && copy_files::give_to_move(host, id, disk, size_bytes)?;
            if is_copy { Ok(()) } else { incoming::create_blank(host, disk, size_bytes) }
        };
        match place(host, id, mark, index, name) {
            Place::Volume(vm) if mark.vms.contains(&vm) => {
                // From now on the removal of the VM looks for its disk.
                host.change_known(vm, |entry| entry.observed.storage = true);
                create_disk(vm).map_err(of_volume)?;
            }
            Place::Volume(volume) => {
                create_disk(volume).map_err(of_volume)?;
                let recorded = match (name, facts.shared.get(&volume)) {
                    (PartName::Shared(_), Some(like)) => {
                        incoming::make_shared(host, volume, size_bytes, *like)
                    }
                    (PartName::Shared(_), None) => {
                        Err(format!("the manifest does not describe {}", label(name)))
                    }
                    _ => incoming::record(host, volume, size_bytes),
                };
                recorded.map_err(failed)?;
            }
            Place::Saved(saved) => {
                durable::folder_for_data(&saved.folder).map_err(of_file)?;
                host.disks.create_saved(&saved, size_bytes).map_err(of_volume)?;
                folders.insert(saved.folder);
            }
            Place::File(path) => {
                let folder = path.parent().unwrap_or(&path).to_owned();
                let file = durable::folder_for_data(&folder).and_then(|()| new_file(&path));
                file.and_then(|file| file.set_len(size_bytes)).map_err(of_file)?;
                folders.insert(folder);
            }
        }
    }
    for (id, cpu) in facts.features.iter().filter(|(id, _)| mark.snapshots.contains(id)) {
        let noted = snapshot::moved::set_features(host, *id, cpu);
        noted.map_err(|error| not_created("a file of a snapshot", &error))?;
    }
    // This is done now, because `Complete` comes while a live VM is paused.
    let flush = |folder: &std::path::PathBuf| {
        File::open(folder)?.sync_all().and_then(|()| durable::sync_folder_of(folder))
    };
    folders.iter().try_for_each(flush).map_err(|error| not_created("the folders of the move", &error))
}

fn not_created(what: &str, error: &io::Error) -> Problem {
    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    refused(
        if is_full { ProblemKind::NoRoom } else { ProblemKind::Host },
        format!("cannot create {what}: {error}"),
    )
}

fn no_volume(name: PartName, error: &DiskError) -> Problem {
    let kind =
        if matches!(error, DiskError::NoSpace { .. }) { ProblemKind::NoRoom } else { ProblemKind::Host };
    refused(kind, format!("cannot create {}: {}", label(name), sentence(error)))
}

/// A move whose parts this run of the agent has created, and whether it is complete.
fn prepared(core: &Core, id: MoveId) -> Result<(MovePlan, Arc<Manifest>, Arc<Mark>, bool), Problem> {
    let (moved, manifest) = begun(core, End::Target, id)?;
    let marked = core.moves.marks.get(&id).filter(|marked| marked.fate.is_none()).ok_or_else(restarted)?;
    Ok((moved, manifest, Arc::clone(&marked.mark), marked.complete))
}

/// Opens a part for reading and writing.
pub fn write(host: &Host, id: MoveId, index: u32) -> Result<OwnedFd, Problem> {
    let (_, manifest, mark, is_complete) = prepared(&host.core(), id)?;
    let name = part_of(&manifest, index)?.name;
    if is_complete {
        return Err(refused(ProblemKind::Invalid, "the move is complete, so its parts cannot be written"));
    }
    if let PartName::Shared(volume) = name {
        return archive::unpack(host, id, volume);
    }
    let opened = place(host, id, &mark, index as usize, name).open(host, true);
    let file = opened.map_err(|error| failed(format!("cannot open {}: {error}", label(name))))?;
    // If the move has ended meanwhile, this may be another disk with the same id, even a shared one.
    prepared(&host.core(), id).map(|_| file.into())
}

/// The archive of the files that a shared volume has received.
pub fn read_back(host: &Host, id: MoveId, index: u32) -> Result<OwnedFd, Problem> {
    let (_, manifest, ..) = prepared(&host.core(), id)?;
    match part_of(&manifest, index)?.name {
        PartName::Shared(volume) => archive::pack(host, id, volume),
        name => Err(refused(ProblemKind::Invalid, format!("{} is not a shared volume", label(name)))),
    }
}

/// The socket on which the live VM's VMM receives.
pub fn receive(host: &Host, id: MoveId) -> Result<OwnedFd, Problem> {
    let (moved, ..) = prepared(&host.core(), id)?;
    moving::take_stream(host, live(&moved)?, id)
}

/// Records that all parts are on disk. Only then a plan can hand them over.
pub fn complete(host: &Host, id: MoveId) -> Result<(), Problem> {
    let (moved, manifest, mark, is_complete) = prepared(&host.core(), id)?;
    if is_complete {
        return Ok(());
    }
    check_content(host, &moved)?;
    for (index, part) in manifest.parts.iter().enumerate().filter(|(_, part)| part.changes != Changes::Log) {
        let wrong = |error| failed(format!("cannot complete {}: {error}", label(part.name)));
        let file = place(host, id, &mark, index, part.name).open(host, false).map_err(wrong)?;
        let size_bytes = copy::length(&file).map_err(wrong)?;
        if size_bytes != part.size_bytes {
            return Err(failed(format!(
                "{} has {size_bytes} bytes instead of {}",
                label(part.name),
                part.size_bytes
            )));
        }
        // The node has flushed what it wrote, which may be nothing. A second flush would lengthen a pause.
        if moved.live.is_none() {
            file.sync_all().map_err(wrong)?;
        }
    }
    for (vm, _) in Facts::of(&manifest).map_err(invalid)?.forks.into_iter().filter(|(_, owns)| *owns) {
        let fork = host.core().planned.get(&vm).and_then(|plan| plan.fork);
        let owned = fork.map_or(Ok(()), |fork| snapshot::set_owner(host, fork.snapshot, vm, 0));
        owned.map_err(|error| failed(format!("cannot note the owner of a snapshot: {error}")))?;
    }
    marks::complete(host, id, &mark)
        .map_err(|error| failed(format!("cannot record that the move is complete: {error}")))?;
    let mut core = host.core();
    let marked = core.moves.marks.get_mut(&id).filter(|marked| marked.fate.is_none());
    marked.map(|marked| marked.complete = true).ok_or_else(|| failed("the move has ended"))
}
