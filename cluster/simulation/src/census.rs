//! Records where VMs really run, which no part of the cluster knows. Checks that each VM runs on only one
//! host at a time, each of its placements on only one host ever, and each of its starts once. Also checks
//! that one VM at a time writes to a named volume, and that no named volume and no disk of a VM is deleted
//! unless a client asked for that or a move has brought it to another host, and that a guest finds all writes
//! that were flushed to its disks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_agent_api::MountPlan;
use blixard_node::state::NodeId;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use crate::trace::Trace;

#[derive(Debug, Default)]
struct Inner {
    /// The hosts on which each VM runs now, with the epoch.
    running: BTreeMap<VmId, BTreeMap<NodeId, u64>>,
    placements: BTreeMap<(VmId, u64), NodeId>,
    /// The starts that have begun.
    starts: BTreeSet<(VmId, u64)>,
    begun: u64,
    moved: u64,
    deleted: Vec<Deleted>,
    /// The VMs that have a named volume open, and whether each of them only reads.
    open: BTreeMap<VmId, BTreeMap<VmId, bool>>,
    /// How many requests of clients may have deleted a VM or a named volume.
    unwanted: BTreeMap<VmId, u64>,
    /// How many writes guests have flushed to each disk since it was empty, and how often it was empty.
    flushed: BTreeMap<VmId, (u64, u64)>,
    /// Copies of disks, each with its host, that a move has replaced by one on another host.
    replaced: BTreeSet<(VmId, NodeId)>,
}

/// A volume that an agent has deleted.
#[derive(Debug, Clone, Copy)]
pub struct Deleted {
    /// The VM of the volume.
    pub vm: VmId,
    /// The node on whose host it was.
    pub node: NodeId,
    /// Generation of the plan that ordered the deletion.
    pub generation: u64,
}

/// The census of one run. Clones are the same one.
#[derive(Debug, Clone)]
pub struct Census {
    inner: Arc<Mutex<Inner>>,
    trace: Trace,
}

impl Census {
    /// A census in which nothing runs.
    pub fn new(trace: Trace) -> Self {
        Self { inner: Arc::default(), trace }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        ignore_poison(self.inner.lock())
    }

    /// Records that a VM begins or continues to run.
    pub fn runs(&self, vm: VmId, epoch: u64, node: NodeId) {
        let inner = &mut *self.inner();
        inner.begun += 1;
        self.trace.note(format_args!("{node} runs {vm} of epoch {epoch}"));
        let hosts = inner.running.entry(vm).or_default();
        hosts.insert(node, epoch);
        if hosts.len() > 1 {
            self.trace.wrong(format_args!("{vm} runs on several nodes at once (node: epoch): {hosts:?}"));
        }
        let first = *inner.placements.entry((vm, epoch)).or_insert(node);
        if first != node {
            self.trace.wrong(format_args!("{vm} ran under epoch {epoch} on node {first} and now on {node}"));
        }
    }

    /// Records that a start of a VM has begun.
    pub fn begins(&self, vm: VmId, start: u64, node: NodeId) {
        if !self.inner().starts.insert((vm, start)) {
            self.trace.wrong(format_args!("start {start} of {vm} begins a second time, on {node}"));
        }
    }

    /// Records that the process of a VM opens these named volumes.
    pub fn opens(&self, vm: VmId, mounts: &[MountPlan]) {
        let mut inner = self.inner();
        for mount in mounts {
            let users = inner.open.entry(mount.volume.untyped()).or_default();
            users.insert(vm, mount.read_only);
            if users.len() > 1 && users.values().any(|only_reads| !only_reads) {
                let volume = mount.volume;
                self.trace.wrong(format_args!("a VM writes to volume {volume} that others use: {users:?}"));
            }
        }
    }

    /// Records that the process of a VM has ended, and has no named volume open any more.
    pub fn closes(&self, vm: VmId) {
        self.inner().open.values_mut().for_each(|users| users.retain(|user, _| *user != vm));
    }

    /// Records that a VM gets an empty disk, or that a named volume is created.
    pub fn blank(&self, disk: VmId) {
        let mut inner = self.inner();
        let (writes, blanks) = inner.flushed.entry(disk).or_default();
        (*writes, *blanks) = (0, *blanks + 1);
    }

    /// Records that a guest flushes a write to a copy of a disk, which has `written` writes.
    pub fn writes(&self, disk: VmId, written: &mut u64, node: NodeId) {
        let mut inner = self.inner();
        let (flushed, _) = inner.flushed.entry(disk).or_default();
        if *written != *flushed {
            self.trace.wrong(format_args!("{disk} has {written} of its {flushed} flushed writes on {node}"));
        }
        *written += 1;
        *flushed = *written;
    }

    /// Records that a host has taken over a disk from another one.
    pub fn arrives(&self, disk: VmId, from: NodeId, to: NodeId) {
        let mut inner = self.inner();
        inner.replaced.remove(&(disk, to));
        inner.replaced.insert((disk, from));
    }

    /// How often a VM has booted.
    pub fn boots(&self, vm: VmId) -> usize {
        self.inner().starts.range((vm, 0)..=(vm, u64::MAX)).count()
    }

    /// How often a VM has got an empty disk.
    pub fn blank_disks(&self, vm: VmId) -> u64 {
        self.inner().flushed.get(&vm).map_or(0, |(_, blanks)| *blanks)
    }

    /// How many copies of disks moves have replaced and their hosts have deleted.
    pub fn moved(&self) -> u64 {
        self.inner().moved
    }

    /// Whether a move has replaced the copy that this host deletes.
    fn was_replaced(&self, disk: VmId, node: NodeId) -> bool {
        let mut inner = self.inner();
        let was_replaced = inner.replaced.contains(&(disk, node));
        inner.moved += u64::from(was_replaced);
        was_replaced
    }

    /// Records that a client asks to delete a VM or a named volume. With `refused` it was told that it stays.
    pub fn asks_to_delete(&self, id: VmId, refused: bool) {
        let mut inner = self.inner();
        let asked = inner.unwanted.entry(id).or_default();
        *asked = if refused { asked.saturating_sub(1) } else { asked.saturating_add(1) };
    }

    /// Whether a client may have deleted this VM or named volume.
    pub fn is_unwanted(&self, id: VmId) -> bool {
        self.inner().unwanted.get(&id).is_some_and(|asked| *asked > 0)
    }

    /// Records that an agent deleted a named volume.
    pub fn deleted_named(&self, volume: VmId, node: NodeId) {
        self.trace.note(format_args!("{node} deletes volume {volume}"));
        if !self.was_replaced(volume, node) && !self.is_unwanted(volume) {
            self.trace.wrong(format_args!("{node} deletes volume {volume}, and no client asked for that"));
        }
    }

    /// Records that a VM no longer runs there: it has ended, is frozen, or has no power.
    pub fn ended(&self, vm: VmId, node: NodeId) {
        if let Some(hosts) = self.inner().running.get_mut(&vm) {
            hosts.remove(&node);
        }
    }

    /// Records that an agent deleted a VM's volume, as ordered by the plan of this generation.
    pub fn deleted(&self, vm: VmId, node: NodeId, generation: u64) {
        self.trace.note(format_args!("{node} deletes the volume of {vm}"));
        if self.was_replaced(vm, node) {
            return;
        }
        if !self.is_unwanted(vm) {
            self.trace.wrong(format_args!("{node} deletes the disk of {vm}, and no client asked for that"));
        }
        self.inner().deleted.push(Deleted { vm, node, generation });
    }

    /// Passes each deleted volume to `keep`, and forgets it if that returns false.
    pub fn judge_deleted(&self, keep: impl FnMut(&Deleted) -> bool) {
        let mut deleted = std::mem::take(&mut self.inner().deleted);
        deleted.retain(keep);
        self.inner().deleted.extend(deleted);
    }

    /// How often a VM began to run.
    pub fn begun(&self) -> u64 {
        self.inner().begun
    }
}
