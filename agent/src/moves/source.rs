//! The source of a move: describes its group, opens the parts, and passes requests on to the VMM that sends.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::moves::{Changes, FileKind, Manifest, MoveReply, PARTS_MAX, Part, PartName};
use blixard_agent_api::{ForkPlan, MovePlan, Problem, ProblemKind};
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::migration::{self, Progress};
use blixard_vmm_api::snapshot::DISK_PIECE;
use blixard_vmm_api::{MoveId, VmId, VolumeId};
use nix::sys::socket::{setsockopt, sockopt};

use super::manifest::Facts;
use super::part::{self, Place, label};
use super::{End, archive, begun, failed, live, not_now, part_of, planned};
use crate::error::{refused, sentence};
use crate::guest_text::printable;
use crate::host::{Core, Host};
use crate::named::attach;
use crate::snapshot::{self, moved};
use crate::steps::SnapshotState;
use crate::vm_disks::{self, Disk};
use crate::vmm_call::{CallError, VmmCall};
use crate::{copy, moving};

/// How long a VMM may take to reply. Before it replies to `Finish`, its disks complete their requests.
const REPLY_TIME_MAX: Duration = Duration::from_secs(60);
/// The buffer for the memory that a VMM sends. The kernel may allow less.
const SEND_BUFFER_BYTES: usize = 4 << 20;

/// What the shared state says about a group that is ready to be copied.
#[derive(Debug, Default)]
struct Found {
    facts: Facts,
    /// The snapshots from which its forks will start.
    forks: Vec<ForkPlan>,
    /// The disks to which the live VM writes.
    written: Vec<Disk>,
    /// The volumes that this host has recorded as shared.
    shared: BTreeSet<VmId>,
}

/// Lists the parts of a group.
pub fn describe(host: &Host, id: MoveId) -> Result<Manifest, Problem> {
    let (moved, mut found) = {
        let mut core = host.core();
        let moved = planned(&core, End::Source, id)?;
        if let Some(Ok(manifest)) = core.moves.manifests.get(&id) {
            return Ok(Manifest::clone(manifest));
        }
        let found = find(host, &mut core, &moved)?;
        (moved, found)
    };
    for fork in &found.forks {
        if !snapshot::flush(host, fork).map_err(|error| failed(sentence(&error)))? {
            return Err(not_now("the snapshot of a fork is being changed"));
        }
    }
    let mut parts = vec![];
    for (name, changes) in names(host, &moved, &found) {
        parts.extend(measure(host, name, changes)?);
    }
    for volume in &found.shared {
        found.facts.shared.insert(*volume, archive::geometry(host, *volume)?);
    }
    if parts.len() > PARTS_MAX {
        let text =
            format!("more than {PARTS_MAX} disks and files would move together; remove some snapshots");
        return Err(refused(ProblemKind::Invalid, text));
    }
    let facts = serde_json::to_string(&found.facts);
    let facts = facts.map_err(|error| failed(format!("cannot describe the move: {error}")))?;
    let mut core = host.core();
    planned(&core, End::Source, id)?;
    let stored = core.moves.manifests.entry(id).or_insert_with(|| Ok(Arc::new(Manifest { parts, facts })));
    stored.as_deref().cloned().map_err(Problem::clone)
}

fn find(host: &Host, core: &mut Core, moved: &MovePlan) -> Result<Found, Problem> {
    let mut found = Found::default();
    for vm in moved.vms.iter().copied() {
        let missing = || refused(ProblemKind::Invalid, format!("the plan of this host lacks the VM {vm}"));
        let plan = core.planned.get(&vm).cloned().ok_or_else(missing)?;
        if moved.live == Some(vm) {
            moving::check_sendable(host, core, vm, moved.id)?;
            found.written = written_by(core, vm);
        } else if !moving::is_at_rest(host, core, vm) {
            return Err(not_now(format!("the VM {} is not at rest yet", plan.name)));
        }
        // The files get new inode numbers, which programs such as SQLite take for a replacement.
        if core.saved(vm).and_then(|memory| memory.streamed.as_ref()).is_some_and(|it| it.has_open_files) {
            let text =
                format!("the VM {} has files of a shared volume open; resume or stop it first", plan.name);
            return Err(refused(ProblemKind::Invalid, text));
        }
        if core.named.is_locked(vm) {
            return Err(not_now(format!("the disk of the VM {} is being copied or changed", plan.name)));
        }
        found.facts.vms.insert(vm, moving::facts(core, vm));
        found.facts.unfit.extend(host.why_unfit(core, vm).map(|_| vm));
        let Some((fork, recorded)) = plan.fork.zip(core.recorded(vm).filter(|it| !it.ran)) else { continue };
        match core.snapshots.state_of(&fork) {
            SnapshotState::Busy => {
                return Err(not_now(format!("the snapshot of {} is being changed", plan.name)));
            }
            // It has failed, or it fails when it starts. Both stay so on the other host.
            SnapshotState::Absent => {}
            SnapshotState::Complete | SnapshotState::Flushed => {
                found.forks.push(fork);
                let cpu = core.saved_features(vm).flatten();
                found.facts.features.extend(cpu.map(|cpu| (fork.snapshot, cpu.clone())));
                found.facts.forks.insert(vm, recorded.suspended);
            }
        }
    }
    for id in moved.volumes.iter().chain(&moved.stored).map(|id| id.untyped()) {
        check_volume(core, id)?;
        if core.named.is_shared(id) {
            found.shared.insert(id);
        }
    }
    Ok(found)
}

/// A volume on a storage must be ready too: this host would fence the target while it takes the image over.
fn check_volume(core: &Core, id: VmId) -> Result<(), Problem> {
    let name = core.named.label(id);
    let Some(volume) = core.named.volumes.get(&id).filter(|volume| volume.plan.is_some()) else {
        return Err(refused(ProblemKind::Invalid, format!("the plan of this host lacks the volume {name}")));
    };
    if volume.lost {
        return Err(failed(format!("the volume {name} is missing; restore or remove it first")));
    }
    if let Some(reason) = volume.refusal().filter(|_| volume.usable_bytes().is_none()) {
        return Err(failed(format!("the volume {name} was never created: {reason}; remove it first")));
    }
    if volume.usable_bytes().is_none() || core.named.is_locked(id) {
        return Err(not_now(format!("the volume {name} is being created, copied or changed")));
    }
    if !volume.shared && volume.plan.as_ref().is_some_and(|plan| plan.shared) {
        let text = format!("this host has no record that the volume {name} is shared");
        return Err(failed(format!("{text}; export it, import it again, and remove it")));
    }
    Ok(())
}

fn written_by(core: &Core, vm: VmId) -> Vec<Disk> {
    core.vms.get(&vm).map(|entry| vm_disks::written(vm, entry.named_volumes())).unwrap_or_default()
}

/// The names of all parts that the group may have.
fn names(host: &Host, group: &MovePlan, found: &Found) -> Vec<(PartName, Changes)> {
    let disk = |id: VmId| {
        let is_written = found.written.iter().any(|disk| disk.volume == id);
        (PartName::Disk(id), if is_written { Changes::Tracked } else { Changes::Never })
    };
    let fixed = |of, kind| (PartName::File { of, kind }, Changes::Never);
    let volume = |&id: &VolumeId| {
        if found.shared.contains(&id.untyped()) {
            (PartName::Shared(id), Changes::Never)
        } else {
            disk(id.untyped())
        }
    };
    let mut names: Vec<_> = group.volumes.iter().map(volume).collect();
    for (&of, facts) in &found.facts.vms {
        names.extend(facts.volume_bytes.map(|_| disk(of)));
        let changes = if group.live == Some(of) { Changes::Log } else { Changes::Never };
        names.extend(
            [FileKind::ConsoleLog, FileKind::OutputLog].map(|kind| (PartName::File { of, kind }, changes)),
        );
        if facts.has_memory() {
            names.extend([fixed(of, FileKind::State), fixed(of, FileKind::Memory)]);
        }
    }
    for snapshot in found.forks.iter().map(|fork| fork.snapshot).collect::<BTreeSet<VmId>>() {
        names.extend([fixed(snapshot, FileKind::SnapshotState), fixed(snapshot, FileKind::SnapshotMemory)]);
        let mounts = std::iter::once(None).chain(moved::saved_mounts(host, snapshot).into_iter().map(Some));
        names.extend(mounts.map(|mount| (PartName::Saved { snapshot, mount }, Changes::Never)));
    }
    names
}

/// Describes a part; `None` for a log that does not exist.
fn measure(host: &Host, name: PartName, changes: Changes) -> Result<Option<Part>, Problem> {
    let place = Place::of(host, name);
    let is_log = matches!(name, PartName::File { kind: FileKind::ConsoleLog | FileKind::OutputLog, .. });
    let file = match place.open(host, false) {
        Err(error) if is_log && error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(not_read(name))?,
    };
    // A VM outside the group may still write to it, or the host may still have it mounted.
    if let (Some(id), Changes::Never) = (part::volume_of(name), changes) {
        attach::open_unchanged(host, id).map_err(|reason| not_now(format!("{}: {reason}", label(name))))?;
    }
    let size_bytes = copy::length(&file).map_err(not_read(name))?;
    let used_bytes = place.used_bytes(host, &file, size_bytes).map_err(not_read(name))?;
    Ok(Some(Part { name, size_bytes, used_bytes, changes }))
}

fn not_read(name: PartName) -> impl Fn(io::Error) -> Problem {
    move |error| failed(format!("cannot read {}: {error}", label(name)))
}

fn open(host: &Host, id: MoveId, index: u32) -> Result<(Part, File), Problem> {
    let (_, manifest) = begun(&host.core(), End::Source, id)?;
    let part = part_of(&manifest, index)?;
    Ok((part, Place::of(host, part.name).open(host, false).map_err(not_read(part.name))?))
}

/// Opens a part for reading.
pub fn read(host: &Host, id: MoveId, index: u32) -> Result<OwnedFd, Problem> {
    match open(host, id, index)? {
        (Part { name: PartName::Shared(volume), .. }, _) => archive::pack(host, id, volume),
        (_, file) => Ok(file.into()),
    }
}

/// The ranges of a part that may have data.
pub fn used(host: &Host, id: MoveId, index: u32, from: u64) -> Result<MoveReply, Problem> {
    let (part, file) = open(host, id, index)?;
    let used = if part.changes == Changes::Tracked { part::used_beside_guest } else { part::used };
    used(&file, from, part.size_bytes).map_err(not_read(part.name))
}

/// The live VM of a move that has begun. With `must_be_sendable` it is checked again.
fn sender(host: &Host, id: MoveId, must_be_sendable: bool) -> Result<VmId, Problem> {
    let mut core = host.core();
    let vm = live(&begun(&core, End::Source, id)?.0)?;
    if must_be_sendable {
        moving::check_sendable(host, &mut core, vm, id)?;
    }
    Ok(vm)
}

fn call(host: &Host, vm: VmId, request: migration::Request, passed: &[BorrowedFd]) -> Result<Reply, Problem> {
    let vmm = VmmCall::connect(&host.config.sockets_of(vm));
    let reply =
        vmm.and_then(|vmm| vmm.ask(&Request::Migrate(request), passed, Instant::now() + REPLY_TIME_MAX));
    reply.map_err(|error| failed(sentence(&error)))
}

fn confused() -> Problem {
    failed(CallError::Confused.to_string())
}

/// Has the live VM's VMM begin to send. Returns the socket from which to read that.
pub fn send(host: &Host, id: MoveId) -> Result<OwnedFd, Problem> {
    let vm = sender(host, id, true)?;
    let pair =
        UnixStream::pair().map_err(|error| failed(format!("cannot create a socket for the move: {error}")));
    let (ours, theirs) = pair?;
    if let Err(errno) = setsockopt(&theirs, sockopt::SndBuf, &SEND_BUFFER_BYTES) {
        tracing::debug!(%vm, %errno, "cannot enlarge the buffer for the VM's memory");
    }
    call(host, vm, migration::Request::Begin { id: id.untyped() }, &[theirs.as_fd()])?;
    Ok(ours.into())
}

/// Takes the ranges of a disk that the guest has written.
pub fn written(host: &Host, id: MoveId, index: u32) -> Result<MoveReply, Problem> {
    let (vm, disk, size_bytes) = {
        let core = host.core();
        let (moved, manifest) = begun(&core, End::Source, id)?;
        let (vm, part) = (live(&moved)?, part_of(&manifest, index)?);
        let disk = written_by(&core, vm).into_iter().find(|disk| PartName::Disk(disk.volume) == part.name);
        let unwritten =
            || refused(ProblemKind::Invalid, format!("the guest does not write {}", label(part.name)));
        (vm, disk.ok_or_else(unwritten)?.id, part.size_bytes)
    };
    let Reply::Written { runs } = call(host, vm, migration::Request::Written { disk }, &[])? else {
        return Err(confused());
    };
    let in_bytes = |(first, count): (u32, u32)| {
        let (begin, length) = (u64::from(first) * DISK_PIECE, u64::from(count) * DISK_PIECE);
        // Only the last piece may be cut. A write behind it would be lost, because the disk has grown.
        let fits = count > 0 && begin + length <= size_bytes.next_multiple_of(DISK_PIECE);
        fits.then(|| (begin, length.min(size_bytes - begin)))
    };
    let ranges = runs.into_iter().map(in_bytes).collect::<Option<_>>();
    let ranges = ranges.ok_or_else(|| failed("the VMM has reported a write outside its disk"))?;
    Ok(MoveReply::Ranges { ranges, next: None })
}

/// Passes a request on to the VMM that sends.
pub fn ask(host: &Host, id: MoveId, request: migration::Request) -> Result<Progress, Problem> {
    use migration::Request::{Begin, Cancel, Finish, Round, Status, Throttle, Written};
    let vm = match request {
        Round | Status | Throttle { .. } => sender(host, id, false)?,
        Finish { .. } => sender(host, id, true)?,
        // Only a plan may let a sealed VM continue.
        Begin { .. } | Written { .. } | Cancel => {
            return Err(refused(ProblemKind::Invalid, "the agent does not pass this request on to a VMM"));
        }
    };
    match call(host, vm, request, &[])? {
        Reply::Migrating(progress) => {
            Ok(Progress { failure: progress.failure.as_deref().map(printable), ..progress })
        }
        _ => Err(confused()),
    }
}
