//! An agent without a host. It uses the real protocol on a real socket, but its VMs are only entries in a
//! table. With it, whole control planes run on any machine, and tests decide what happens to a VM and when.

mod netd;
mod requests;
mod standby;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_agent_api::report::Capacity;
use blixard_agent_api::storage::StorageState;
use blixard_agent_api::{BlobRef, HostPlan, KeptDisk, VmReport};
use blixard_ipc::{Connection, IpcError, Listener};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use blixard_vmm_api::share::{Share, Sharing};

pub use self::netd::SimNetd;
use self::requests::answer;
use self::world::World;
use crate::sim_guest::Received;

/// Longest wait of a test for something to happen.
const PATIENCE: Duration = Duration::from_secs(120);

/// How the agent treats its VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manner {
    /// VMs follow the plan at once: a VM that must run is ready, one that must stop has stopped, and one that
    /// must go is gone.
    Prompt,
    /// VMs keep the state that the test gave them. A VM that must go stays until
    /// [`SimAgent::finish_removals`].
    Manual,
}

/// How the agent takes part in moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moves {
    /// It is never ready, so a move stays under way.
    Stuck,
    /// It has no data to copy. A live move fails, because there is no VMM.
    Empty,
}

/// A running agent. Dropping it removes its socket, as if the process had died.
pub struct SimAgent {
    socket: PathBuf,
    shared: Arc<Shared>,
    server: Option<std::thread::JoinHandle<()>>,
}

struct Shared {
    world: Mutex<World>,
    changed: Condvar,
    ended: AtomicBool,
    received: Received,
    netd: Mutex<SimNetd>,
}

impl Shared {
    fn world(&self) -> MutexGuard<'_, World> {
        ignore_poison(self.world.lock())
    }

    /// Changes the world and wakes all waiting threads.
    fn change<T>(&self, change: impl FnOnce(&mut World) -> T) -> T {
        let mut world = self.world();
        let result = change(&mut world);
        world.settle();
        world.revision += 1;
        self.changed.notify_all();
        result
    }
}

impl SimAgent {
    /// Starts an agent that listens at `socket` and has 64 processors and 1 TiB of memory.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub fn start(socket: &Path, manner: Manner) -> Result<Self, IpcError> {
        Self::start_with(socket, manner, 1, HostPlan::default())
    }

    /// Starts an agent that has this plan from an earlier run.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub fn start_with(
        socket: &Path,
        manner: Manner,
        instance: u64,
        plan: HostPlan,
    ) -> Result<Self, IpcError> {
        let listener = Listener::bind(socket, 0o600)?;
        let capacity =
            Capacity { cpus: 64, memory_mib: 1 << 20, disk_bytes: 1 << 40, disk_free_bytes: 1 << 39 };
        let mut world = World {
            manner,
            instance,
            revision: 1,
            plan,
            vms: BTreeMap::new(),
            blobs: BTreeSet::new(),
            contents: BTreeMap::new(),
            wants_blobs: false,
            capacity,
            problems: Vec::new(),
            devices: Default::default(),
            unusable_devices: Default::default(),
            sharing: Sharing::default(),
            logs: BTreeMap::new(),
            outputs: BTreeMap::new(),
            plans: 0,
            usages: 0,
            hanging: BTreeSet::new(),
            lease: None,
            kept: Vec::new(),
            attached: Vec::new(),
            volumes: BTreeMap::new(),
            restored: Vec::new(),
            has_other_protocol: false,
            refuses_usage: false,
            pools: BTreeMap::new(),
            copy_problem: None,
            moves: None,
            suspension_problem: None,
            missed_imports: 0,
            standbys: standby::Standbys::default(),
        };
        world.settle();
        let shared = Arc::new(Shared {
            world: Mutex::new(world),
            changed: Condvar::new(),
            ended: AtomicBool::new(false),
            received: Received::default(),
            netd: Mutex::default(),
        });
        let server = Arc::clone(&shared);
        let server = std::thread::spawn(move || {
            while let Ok(connection) = listener.accept() {
                if server.ended.load(Ordering::SeqCst) {
                    return;
                }
                let shared = Arc::clone(&server);
                // If a reply cannot be sent, no client waits for it.
                std::thread::spawn(move || answer(&shared, &connection).ok());
            }
        });
        Ok(Self { socket: socket.to_owned(), shared, server: Some(server) })
    }

    /// The last plan that was received.
    pub fn plan(&self) -> HostPlan {
        self.shared.world().plan.clone()
    }

    /// Reads or changes what the host's netd has.
    pub fn netd<T>(&self, with: impl FnOnce(&mut SimNetd) -> T) -> T {
        let mut netd = ignore_poison(self.shared.netd.lock());
        with(&mut netd)
    }

    /// How many plans were received.
    pub fn plans_received(&self) -> usize {
        self.shared.world().plans
    }

    /// Reports missing content from now on.
    pub fn want_blobs(&self) {
        self.shared.change(|world| world.wants_blobs = true);
    }

    /// The content that was received.
    pub fn blobs(&self) -> Vec<BlobRef> {
        self.shared.world().blobs.iter().copied().collect()
    }

    /// End of the lease for VMs that may be started elsewhere, in milliseconds of CLOCK_BOOTTIME; `None`
    /// without leases.
    pub fn lease(&self) -> Option<u64> {
        self.shared.world().lease
    }

    /// Adds a kept disk.
    pub fn keep(&self, volume: KeptDisk) {
        self.shared.change(|world| world.kept.push(volume));
    }

    /// Kept disks that were attached to VMs: volume and VM.
    pub fn attached(&self) -> Vec<(VmId, VmId)> {
        self.shared.world().attached.clone()
    }

    /// Snapshots that became the disks of VMs: volume and VM.
    pub fn restored(&self) -> Vec<(VmId, VmId)> {
        self.shared.world().restored.clone()
    }

    /// Restarts the agent as one whose messages have no protocol number, or as one of this version.
    pub fn set_other_protocol(&self, is_other: bool) {
        self.shared.change(|world| {
            world.has_other_protocol = is_other;
            world.instance += 1;
        });
    }

    /// Refuses to read what VMs use from now on, like an agent without cgroups.
    pub fn refuse_usage(&self) {
        self.shared.change(|world| world.refuses_usage = true);
    }

    /// Sets the memory of the host in MiB.
    pub fn set_memory(&self, mib: u64) {
        self.shared.change(|world| world.capacity.memory_mib = mib);
    }

    /// Sets how many PCI devices of a kind the host offers.
    pub fn offer_devices(&self, kind: &str, count: u32) {
        self.shared.change(|world| world.devices.insert(kind.to_owned(), count));
    }

    /// Lets the host offer one share to a project.
    pub fn offer_share(&self, name: &str, project: &str) {
        let (name, path, projects) = (name.to_owned(), format!("/srv/{name}"), vec![project.to_owned()]);
        let shares = vec![Share { name, path, uid: 1000, gid: 1000, projects, read_only: false }];
        self.shared.change(|world| world.sharing = Sharing { has_virtiofsd: true, shares });
    }

    /// Sets why no VM can get a further device of a kind, or that there is no such device.
    pub fn set_unusable_device(&self, kind: &str, cause: Option<&str>) {
        self.shared.change(|world| match cause {
            Some(cause) => world.unusable_devices.insert(kind.to_owned(), cause.to_owned()),
            None => world.unusable_devices.remove(kind),
        });
    }

    /// Sets the problems of the host that the agent reports.
    pub fn set_problems(&self, problems: &[&str]) {
        self.shared.change(|world| world.problems = problems.iter().map(|text| (*text).to_owned()).collect());
    }

    /// Sets what the agent reports about the Ceph pool with this name. Other pools are ready.
    pub fn set_pool(&self, pool: &str, state: StorageState) {
        self.shared.change(|world| world.pools.insert(pool.to_owned(), state));
    }

    /// Makes copies of volumes wait with this problem, or lets them continue.
    pub fn set_copy_problem(&self, problem: Option<&str>) {
        self.shared.change(|world| world.copy_problem = problem.map(str::to_owned));
    }

    /// Lets the agent pause and suspend VMs, and offer them for live moves, from now on.
    pub fn offer_moves(&self, moves: Moves) {
        self.shared.change(|world| world.moves = Some(moves));
    }

    /// Makes suspensions fail with this problem, or lets them succeed.
    pub fn set_suspension_problem(&self, problem: Option<&str>) {
        self.shared.change(|world| world.suspension_problem = problem.map(str::to_owned));
    }

    /// Refuses so many imports, as if the plan with their volume had not arrived yet.
    pub fn miss_imports(&self, count: u32) {
        self.shared.change(|world| world.missed_imports = count);
    }

    /// Changes how VMs are treated.
    pub fn set_manner(&self, manner: Manner) {
        self.shared.change(|world| world.manner = manner);
    }

    /// Makes requests for the metrics of this VM hang.
    pub fn hang(&self, vm: VmId) {
        self.shared.world().hanging.insert(vm);
    }

    /// Changes the report of a VM. Returns whether there is such a VM.
    pub fn happen(&self, vm: VmId, change: impl FnOnce(&mut VmReport)) -> bool {
        self.shared.change(|world| world.vms.get_mut(&vm).map(change).is_some())
    }

    /// Removes the VMs that are no longer planned.
    pub fn finish_removals(&self) {
        self.shared.change(|world| {
            let planned: BTreeSet<VmId> = world.plan.vms.iter().map(|vm| vm.vm).collect();
            world.vms.retain(|id, _| planned.contains(id));
        });
    }

    /// Sets the console log of a VM. The caller may continue to write it.
    pub fn set_log(&self, vm: VmId, log: File) {
        self.shared.change(|world| world.logs.insert(vm, log));
    }

    /// Sets the recorded output of a VM. The caller may continue to write it.
    pub fn set_output(&self, vm: VmId, output: File) {
        self.shared.change(|world| world.outputs.insert(vm, output));
    }

    /// Returns all bytes that were sent to a guest over streams.
    pub fn received(&self, vm: VmId) -> Vec<u8> {
        ignore_poison(self.shared.received.lock()).get(&vm).cloned().unwrap_or_default()
    }

    /// Waits for a plan that fits and returns it; `None` if none arrives in time.
    pub fn wait_for_plan(&self, fits: impl Fn(&HostPlan) -> bool) -> Option<HostPlan> {
        self.wait(|world| fits(&world.plan).then(|| world.plan.clone()))
    }

    /// Waits until this many pieces of content have arrived. Returns whether they did in time.
    pub fn wait_for_blobs(&self, count: usize) -> bool {
        self.wait(|world| (world.blobs.len() >= count).then_some(())).is_some()
    }

    fn wait<T>(&self, ready: impl Fn(&World) -> Option<T>) -> Option<T> {
        let deadline = Instant::now() + PATIENCE;
        let mut world = self.shared.world();
        loop {
            if let Some(found) = ready(&world) {
                return Some(found);
            }
            let left = deadline.checked_duration_since(Instant::now())?;
            world = ignore_poison(self.shared.changed.wait_timeout(world, left)).0;
        }
    }
}

impl Drop for SimAgent {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        self.shared.change(|_| ());
        // Wake the server, which then sees that it must end. If this fails, it has ended already.
        Connection::connect(&self.socket).ok();
        if let Some(server) = self.server.take() {
            server.join().ok();
        }
        std::fs::remove_file(&self.socket).ok();
    }
}
