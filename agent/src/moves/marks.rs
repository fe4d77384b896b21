//! The marks of incoming moves. A mark is written before the first part exists, and removed after the last
//! one is deleted or the move is handed over.
//!
//! ```text
//! STATE/incoming/MOVE/mark.json    the named volumes and snapshots that the move creates
//! STATE/incoming/MOVE/complete     empty; all parts are on disk
//! STATE/incoming/MOVE/arrived      empty; the move was handed over, whatever later plans say
//! STATE/incoming/MOVE/unused-N     a part of a snapshot that this host has already
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_ipc::MESSAGE_BYTES_MAX;
use blixard_vmm_api::{MoveId, VmId};

use super::part::{Place, label, snapshot_of, volume_of};
use crate::disk::new_file;
use crate::host::moves::{Fate, Mark, Marked};
use crate::host::{Core, Host, HostCheck};
use crate::named::incoming;
use crate::snapshot::{self, moved};
use crate::{copy, durable};

const MARK: &str = "mark.json";
const COMPLETE: &str = "complete";
const ARRIVED: &str = "arrived";
/// Time between two attempts to remove a mark. A thin pool deletes no volume that the node still has open.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

fn root(host: &Host) -> PathBuf {
    host.config.state.join("incoming")
}

/// The folder of a move.
pub fn folder(host: &Host, id: MoveId) -> PathBuf {
    root(host).join(id.to_string())
}

/// Whether the ledger marks all that the move creates. Such a mark is not stored, which shortens the pause
/// of a live VM by a flush.
fn is_empty(mark: &Mark) -> bool {
    mark.volumes.is_empty() && mark.snapshots.is_empty()
}

/// Stores the mark of a move.
pub fn write(host: &Host, id: MoveId, mark: &Mark) -> io::Result<()> {
    if is_empty(mark) {
        return Ok(());
    }
    durable::folder(&folder(host, id))?;
    durable::replace(&folder(host, id).join(MARK), &serde_json::to_vec(mark)?)?;
    durable::sync_folder_of(&folder(host, id))?;
    durable::sync_folder_of(&root(host))
}

/// Records that all parts of a move are on disk.
pub fn complete(host: &Host, id: MoveId, mark: &Mark) -> io::Result<()> {
    if is_empty(mark) {
        return Ok(());
    }
    let path = folder(host, id).join(COMPLETE);
    new_file(&path).and_then(|_| durable::sync_folder_of(&path))
}

/// Removes the stored mark of a move, if there is one.
fn erase(host: &Host, id: MoveId) -> io::Result<()> {
    let path = folder(host, id).join(MARK);
    match durable::remove_file(&path).and_then(|()| durable::sync_folder_of(&path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        erased => erased,
    }
}

/// Finds the marks that earlier agents left. Call this before volumes and snapshots are observed.
///
/// # Errors
/// A folder cannot be read or removed.
pub fn load(host: &Host) -> io::Result<()> {
    let entries = match fs::read_dir(root(host)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        let Some(id) = name.to_str().and_then(|name| name.parse::<MoveId>().ok()) else { continue };
        let folder = folder(host, id);
        let text = durable::read_bounded(&folder.join(MARK), MESSAGE_BYTES_MAX)?;
        // Without a valid mark its parts count as a user's data, which is the safe side.
        let Some(mark) = text.and_then(|text| serde_json::from_slice::<Mark>(&text).ok()) else {
            durable::remove_folder(&folder)?;
            continue;
        };
        let is_complete = folder.join(COMPLETE).try_exists()?;
        let fate = folder.join(ARRIVED).try_exists()?.then_some(Fate::Arrived);
        let mut core = host.core();
        for volume in &mark.volumes {
            core.named.volumes.entry(*volume).or_default();
        }
        core.snapshots.busy.extend(&mark.snapshots);
        core.moves.marks.insert(id, Marked { fate, ..Marked::new(Arc::new(mark), is_complete) });
    }
    let mut core = host.core();
    if let Some(plan) = core.plan.clone() {
        core.moves.decide_fates(&plan);
    }
    Ok(())
}

/// Records which marked moves were handed over. Call this before another plan is stored. If that plan lacks
/// their groups, the next agent would delete what guests have written since.
///
/// # Errors
/// An I/O error; the plan must not be stored.
pub fn before_plan(host: &Host) -> io::Result<()> {
    let arrived: Vec<MoveId> = {
        let core = host.core();
        core.moves.marks.iter().filter(|(_, it)| it.fate == Some(Fate::Arrived)).map(|(id, _)| *id).collect()
    };
    arrived.into_iter().try_for_each(|id| {
        let path = folder(host, id).join(ARRIVED);
        match new_file(&path).and_then(|_| durable::sync_folder_of(&path)) {
            // The mark was never stored, or is erased by now.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            recorded => recorded,
        }
    })
}

/// Starts a thread for each mark whose move has ended.
pub fn dispatch(host: &Arc<Host>, core: &mut Core) {
    let now = Instant::now();
    let moves = &mut core.moves;
    for (&id, marked) in &mut moves.marks {
        let Some(fate) = marked.fate.filter(|_| marked.retry_at.is_none_or(|at| at <= now)) else { continue };
        if !moves.busy.insert(id) {
            continue;
        }
        let (shared, mark) = (Arc::clone(host), Arc::clone(&marked.mark));
        let spawned =
            thread::Builder::new().name("move".into()).spawn(move || settle(&shared, id, &mark, fate));
        if let Err(error) = spawned {
            tracing::warn!(%id, %error, "cannot start a thread for the end of a move");
            moves.busy.remove(&id);
            marked.retry_at = Some(now + RETRY_PAUSE);
        }
    }
}

fn settle(host: &Host, id: MoveId, mark: &Mark, fate: Fate) {
    let ready = if fate == Fate::Dropped { discard(host, mark) } else { check_parts(host, mark) };
    let settled = ready.and_then(|()| {
        let erased = erase(host, id).and_then(|()| durable::remove_folder(&folder(host, id)));
        erased.map_err(|error| format!("cannot remove the mark: {error}"))
    });
    let mut core = host.core();
    core.moves.busy.remove(&id);
    if let Err(reason) = settled {
        tracing::warn!(%id, ?fate, reason, "cannot finish an incoming move");
        core.moves.marks.entry(id).and_modify(|marked| marked.retry_at = Some(Instant::now() + RETRY_PAUSE));
        host.wake.notify_one();
        return;
    }
    tracing::info!(%id, ?fate, "an incoming move has ended");
    core.moves.marks.remove(&id);
    core.named.pending.extend(&mark.volumes);
    core.all_changed();
    drop(core);
    let snapshots: Vec<VmId> = mark.snapshots.iter().copied().collect();
    snapshot::release_reserved(host, &snapshots, None);
    if !snapshots.is_empty() {
        // That check removes their copies from a thin pool.
        host.check_soon(HostCheck::Storage);
    }
    host.notify_report();
}

/// Checks that no part which the plan still needs is missing or cut off. The source deletes its copy as soon
/// as the mark is gone.
fn check_parts(host: &Host, mark: &Mark) -> Result<(), String> {
    let plan = host.core().plan.clone().unwrap_or_default();
    let snapshots = plan.vms.iter().filter_map(|vm| vm.fork).map(|fork| fork.snapshot);
    let needed: BTreeSet<VmId> =
        plan.volumes.iter().map(|volume| volume.id.untyped()).chain(snapshots).collect();
    for &(name, size_bytes) in &mark.sizes {
        if !volume_of(name).or(snapshot_of(name)).is_some_and(|of| needed.contains(&of)) {
            continue;
        }
        let found = Place::of(host, name).open(host, false).and_then(|file| copy::length(&file));
        let found = found.map_err(|error| format!("cannot open {}: {error}", label(name)))?;
        if found < size_bytes {
            return Err(format!("{} has {found} bytes and had {size_bytes}", label(name)));
        }
    }
    Ok(())
}

fn discard(host: &Host, mark: &Mark) -> Result<(), String> {
    mark.volumes.iter().try_for_each(|volume| incoming::discard(host, *volume))?;
    let discarded = mark.snapshots.iter().try_for_each(|snapshot| moved::discard_received(host, *snapshot));
    discarded.map_err(|error| format!("cannot remove a snapshot: {error}"))
}
