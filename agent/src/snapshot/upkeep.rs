//! Finds the snapshots at the start of the agent, and removes those that are not needed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;
use std::time::Instant;

use blixard_vmm_api::VmId;

use super::pool_copies::discard;
use super::{MEMORY, boot_folder, flushed_folder, orphans, pool_copies, remove, set_owner, wake_forks};
use crate::durable;
use crate::error::sentence;
use crate::host::snapshots::{Complete, Fate, Snapshots};
use crate::host::{Core, Host};

/// Largest size in bytes of the file that says since when a VM has not been planned.
const SINCE_BYTES_MAX: usize = 64;

/// Finds the snapshots that an earlier agent left, and removes unfinished ones. Returns the VMs that it was
/// copying when it died.
///
/// # Errors
/// The folder cannot be created or read.
pub fn load(host: &Host) -> io::Result<BTreeSet<VmId>> {
    let folders = [boot_folder(host), flushed_folder(host)];
    for own in &folders {
        durable::folder(own)?;
    }
    for boot in fs::read_dir(host.config.state.join("snapshots"))? {
        let path = boot?.path();
        if !folders.contains(&path) {
            for entry in fs::read_dir(&path)? {
                remove_leftover(host, &entry?)?;
            }
            durable::remove_folder(&path)?;
        }
    }
    let (mut complete, mut interrupted) = (BTreeMap::new(), BTreeSet::new());
    for (own, kept) in folders.iter().zip([false, true]) {
        for entry in fs::read_dir(own)? {
            let entry = entry?;
            let name = entry.file_name().into_string().unwrap_or_default();
            if let Ok(id) = name.parse() {
                let suspended = owners(&entry.path())?;
                let given_up = !suspended.is_empty() && !entry.path().join(MEMORY).try_exists()?;
                let cpu = super::features::read(&entry.path());
                complete.insert(id, Complete { suspended, given_up, cpu, ..Complete::new(kept) });
                continue;
            }
            if name.ends_with(pool_copies::MARK) {
                continue;
            }
            interrupted.extend(name.split('.').nth(1).and_then(|of| of.parse::<VmId>().ok()));
            remove_leftover(host, &entry)?;
        }
    }
    let ids: Vec<VmId> = complete.keys().copied().collect();
    host.core().snapshots.complete = complete;
    // The first plan may adopt one of these disks.
    ids.into_iter().for_each(|id| orphans::list_again(host, id));
    pool_copies::find_unknown(host).map_err(|error| io::Error::other(sentence(&error)))?;
    pool_copies::clean(host);
    Ok(interrupted)
}

/// Removes a folder that is unfinished or from an earlier boot. Its name begins with its identity.
fn remove_leftover(host: &Host, entry: &fs::DirEntry) -> io::Result<()> {
    let name = entry.file_name();
    match name.to_str().and_then(|name| name.split('.').next()?.parse::<VmId>().ok()) {
        Some(id) => discard(host, id, &entry.path()),
        None if entry.file_type()?.is_dir() => durable::remove_folder(&entry.path()),
        None => durable::remove_file(&entry.path()),
    }
}

/// The suspended VMs that continue from the snapshot in this folder.
fn owners(folder: &Path) -> io::Result<BTreeMap<VmId, u64>> {
    let mut owners = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if let Some(vm) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            let text = durable::read_bounded(&entry.path(), SINCE_BYTES_MAX)?.unwrap_or_default();
            owners.insert(vm, String::from_utf8_lossy(&text).parse().unwrap_or(0));
        }
    }
    Ok(owners)
}

/// Removes snapshots that no VM names, and those that no fork has needed for a while. Running forks have the
/// memory open and keep it. The disks of a suspended VM that no user removed are listed.
pub fn clean(host: &Host) {
    let now = Instant::now();
    let (due, unnoted) = {
        let mut core = host.core();
        if core.plan.is_none() {
            return;
        }
        // For each snapshot that is named: whether a fork still needs it.
        let mut named: BTreeMap<VmId, bool> = BTreeMap::new();
        for (vm, plan) in &core.planned {
            let waits = core
                .vms
                .get(vm)
                .and_then(|entry| entry.recorded.as_ref())
                .is_none_or(|recorded| !recorded.ran);
            if let Some(fork) = plan.fork {
                *named.entry(fork.snapshot).or_default() |= waits;
            }
        }
        let suspended = core.planned.iter().filter_map(|(vm, plan)| {
            let recorded = core.vms.get(vm)?.recorded.as_ref()?;
            (recorded.suspended && !recorded.ran).then_some((plan.fork?.snapshot, *vm))
        });
        let suspended: Vec<(VmId, VmId)> = suspended.collect();
        let Core { snapshots: Snapshots { complete, busy, .. }, vms, .. } = &mut *core;
        let has_run = |vm: VmId| vms.get(&vm)?.recorded.as_ref().map(|recorded| recorded.ran);
        let unnoted = |(id, vm): &(VmId, VmId)| {
            complete.get(id).is_some_and(|complete| complete.flushed && !complete.suspended.contains_key(vm))
        };
        let unnoted: Vec<(VmId, VmId)> = suspended.into_iter().filter(unnoted).collect();
        let mut due: Vec<(VmId, Fate)> = vec![];
        // Skip snapshots that a worker is busy with.
        for (id, complete) in complete.iter_mut().filter(|(id, _)| !busy.contains(id)) {
            let fate = complete.check(named.get(id).copied(), now, has_run);
            let is_due = match fate {
                Fate::Needed => !complete.listed.is_empty(),
                Fate::Undecided => false,
                Fate::Forgotten(_) => complete.listed.is_empty(),
                Fate::Ends(_) => true,
            };
            due.extend(is_due.then_some((*id, fate)));
        }
        busy.extend(due.iter().map(|(id, _)| *id));
        (due, unnoted)
    };
    // The first release has kept snapshots without noting their owners.
    for (id, vm) in unnoted {
        if let Err(error) = set_owner(host, id, vm, 0) {
            tracing::warn!(snapshot = %id, %vm, %error, "cannot note the owner of a snapshot");
        }
    }
    for (id, fate) in &due {
        match fate {
            Fate::Ends(owners) => remove(host, *id, owners),
            Fate::Forgotten(owners) => {
                if let Err(error) = orphans::list(host, *id, owners) {
                    tracing::warn!(snapshot = %id, error = sentence(&error), "cannot list the disks of a snapshot");
                }
            }
            Fate::Needed | Fate::Undecided => orphans::unlist(host, *id),
        }
        host.core().snapshots.busy.remove(id);
    }
    if !due.is_empty() {
        wake_forks(host, &mut host.core());
    }
    pool_copies::clean(host);
}
