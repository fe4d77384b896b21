//! An agent without a host. It uses the real protocol on a real socket, but its VMs are only entries in a
//! table. With it, whole control planes run on any machine, and tests decide what happens to a VM and when.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_agent_api::report::Capacity;
use blixard_agent_api::request::FindingState;
use blixard_agent_api::usage::{HostUsage, Scope, VmUsage};
use blixard_agent_api::{
    BlobRef, Digest, Finding, HostPlan, HostReport, KeptVolume, NamedVolumePlan, Phase, Problem, ProblemKind,
    Reply, Request, Run, VmPlan, VmReport, VolumeReport,
};
use blixard_ipc::{Connection, IpcError, Listener, MESSAGE_BYTES_MAX};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::health::{Health, HealthState};
use blixard_vmm_api::{ExitReason, VmId};

use crate::sim_guest::{self, Received};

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
}

struct World {
    manner: Manner,
    instance: u64,
    revision: u64,
    plan: HostPlan,
    vms: BTreeMap<VmId, VmReport>,
    blobs: BTreeSet<BlobRef>,
    contents: BTreeMap<Digest, File>,
    /// Report missing content. Otherwise all content counts as present.
    wants_blobs: bool,
    capacity: Capacity,
    problems: Vec<String>,
    logs: BTreeMap<VmId, File>,
    outputs: BTreeMap<VmId, File>,
    plans: usize,
    /// How many times the usage of VMs was read.
    usages: u64,
    /// VMs whose metrics are not answered.
    hanging: BTreeSet<VmId>,
    lease: Option<u64>,
    kept: Vec<KeptVolume>,
    /// Kept volumes that were attached to VMs: volume and VM.
    attached: Vec<(VmId, VmId)>,
    /// Content of the named volumes that exist.
    volumes: BTreeMap<VmId, Vec<u8>>,
    /// Snapshots that became the disks of VMs: volume and VM.
    restored: Vec<(VmId, VmId)>,
    /// See [`SimAgent::know_new_fields`].
    knows_new_fields: bool,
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

impl World {
    fn missing(&self) -> Vec<BlobRef> {
        if !self.wants_blobs {
            return Vec::new();
        }
        let of_vms = self.plan.vms.iter().flat_map(VmPlan::blobs);
        let wanted: BTreeSet<BlobRef> = of_vms.chain(self.plan.blobs.iter().copied()).collect();
        wanted.difference(&self.blobs).copied().collect()
    }

    fn report(&self) -> HostReport {
        HostReport {
            revision: self.revision,
            agent_instance: self.instance,
            generation: self.plan.generation,
            vms: self.vms.values().cloned().collect(),
            missing: self.missing(),
            blobs: self.blobs.iter().copied().collect(),
            capacity: self.capacity,
            problems: self.problems.clone(),
            leased: self.lease.is_some(),
            keeps_volumes: self.knows_new_fields,
            has_module_images: self.knows_new_fields,
            has_name_options: self.knows_new_fields,
            has_attachments: self.knows_new_fields,
            has_saved_volumes: self.knows_new_fields,
            has_projects: self.knows_new_fields,
            has_removed_projects: self.knows_new_fields,
            has_keep: self.knows_new_fields,
            has_ipv4_names: self.knows_new_fields,
            volumes: self.plan.volumes.iter().map(|planned| self.volume_report(planned)).collect(),
            kept: self.kept.clone(),
        }
    }

    fn volume_report(&self, planned: &NamedVolumePlan) -> VolumeReport {
        let is_here = self.volumes.contains_key(&planned.id);
        VolumeReport {
            id: planned.id,
            copied_at_ms: None,
            size_bytes: if is_here { planned.size_bytes } else { 0 },
            problem: None,
            lost: false,
        }
    }

    /// Keeps the disks of the VMs that the next plan removes, if it asks for that.
    fn keep_disks(&mut self, next: &HostPlan) {
        for vm in &self.plan.vms {
            let Some(keep) = next.keep.get(&vm.vm) else { continue };
            self.kept.push(KeptVolume {
                id: VmId::from_u128(vm.vm.to_u128() ^ (1 << 64)),
                vm: vm.vm,
                name: vm.name.clone(),
                project: keep.project.clone(),
                epoch: vm.epoch,
                size_bytes: vm.volume.size_bytes,
                since_ms: next.generation.0,
                went_back: false,
                image: None,
                vm_removed: true,
                stays: keep.stays,
            });
        }
    }

    /// Creates and removes named volumes as planned. Those of an import come with their content.
    fn settle_volumes(&mut self) {
        for planned in self.plan.volumes.iter().filter(|planned| !planned.import) {
            if !self.volumes.contains_key(&planned.id) {
                let original = planned.copy_of.and_then(|of| self.volumes.get(&of));
                let content = original.cloned().unwrap_or_default();
                self.volumes.insert(planned.id, content);
            }
        }
        let planned: BTreeSet<VmId> = self.plan.volumes.iter().map(|planned| planned.id).collect();
        self.volumes.retain(|id, _| planned.contains(id));
    }

    /// Each VM that runs has used another millisecond of processor time since the usage was last read.
    fn usage(&self, scope: Scope) -> HostUsage {
        let running = self.vms.values().filter(|vm| vm.phase == Phase::Running);
        let cpu = |vm| VmUsage { after_us: 7, cpu_us: Some(self.usages * 1000), ..VmUsage::unknown(vm) };
        let usage = |vm: &VmReport| match scope {
            Scope::Cpu => cpu(vm.vm),
            Scope::All => VmUsage {
                memory_bytes: vm.memory_bytes,
                used_bytes: vm.memory_bytes.map(|bytes| bytes / 2),
                read_bytes: Some(self.usages * 4096),
                written_bytes: Some(self.usages * 8192),
                disk_bytes: Some(1 << 20),
                ..cpu(vm.vm)
            },
        };
        HostUsage { at_us: self.usages * 100_000, vms: running.map(usage).collect() }
    }

    /// Moves VMs toward the plan, as far as the manner allows.
    fn settle(&mut self) {
        self.settle_volumes();
        let missing = self.missing();
        for plan in &self.plan.vms {
            let vm = self.vms.entry(plan.vm).or_insert_with(|| VmReport::pending(plan.vm, plan.epoch));
            vm.epoch = plan.epoch;
            if self.manner == Manner::Manual {
                continue;
            }
            let waits = plan.blobs().any(|blob| missing.contains(&blob));
            match plan.run {
                Run::Running if vm.start >= plan.start => {}
                Run::Running if waits => {
                    vm.phase = Phase::Preparing;
                    vm.reason = Some("waits for content".into());
                }
                Run::Running => *vm = running(plan),
                Run::Stopped { .. } => {
                    if vm.phase == Phase::Running {
                        vm.exit = Some(ExitReason::PowerOff);
                        vm.ended_at_ms = vm.started_at_ms;
                    }
                    vm.phase = Phase::Stopped;
                    vm.guest_ready = false;
                }
            }
        }
        if self.manner == Manner::Prompt {
            let planned: BTreeSet<VmId> = self.plan.vms.iter().map(|vm| vm.vm).collect();
            self.vms.retain(|id, _| planned.contains(id));
        }
    }
}

/// A VM whose health check ends in the name of a state has that state.
fn running(plan: &VmPlan) -> VmReport {
    let state = match plan.health.as_ref().and_then(|check| check.command.args.last()).map(String::as_str) {
        Some("starting") => Some(HealthState::Starting),
        Some("healthy") => Some(HealthState::Healthy),
        Some("unhealthy") => Some(HealthState::Unhealthy),
        _ => None,
    };
    VmReport {
        health: state.map(|state| Health { state, output: String::new() }),
        start: plan.start,
        phase: Phase::Running,
        guest_ready: true,
        vmm_pid: Some(1),
        started_at_ms: Some(1_795_000_000_000),
        memory_bytes: Some(64 << 20),
        ..VmReport::pending(plan.vm, plan.epoch)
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
            knows_new_fields: true,
        };
        world.settle();
        let shared = Arc::new(Shared {
            world: Mutex::new(world),
            changed: Condvar::new(),
            ended: AtomicBool::new(false),
            received: Received::default(),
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

    /// Adds a kept volume.
    pub fn keep(&self, volume: KeptVolume) {
        self.shared.change(|world| world.kept.push(volume));
    }

    /// Kept volumes that were attached to VMs: volume and VM.
    pub fn attached(&self) -> Vec<(VmId, VmId)> {
        self.shared.world().attached.clone()
    }

    /// Snapshots that became the disks of VMs: volume and VM.
    pub fn restored(&self) -> Vec<(VmId, VmId)> {
        self.shared.world().restored.clone()
    }

    /// Sets whether the agent knows the newer fields of plans and the newer requests. An older one refuses
    /// them.
    pub fn know_new_fields(&self, known: bool) {
        self.shared.change(|world| {
            world.knows_new_fields = known;
            world.instance += 1;
        });
    }

    /// Sets the memory of the host in MiB.
    pub fn set_memory(&self, mib: u64) {
        self.shared.change(|world| world.capacity.memory_mib = mib);
    }

    /// Sets the problems of the host that the agent reports.
    pub fn set_problems(&self, problems: &[&str]) {
        self.shared.change(|world| world.problems = problems.iter().map(|text| (*text).to_owned()).collect());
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

fn answer(shared: &Shared, connection: &Connection) -> Result<(), IpcError> {
    while let Some(message) = connection.receive(MESSAGE_BYTES_MAX, None)? {
        let request: Request = message.decode()?;
        let (reply, passed) = reply(shared, request, message.descriptors);
        if shared.ended.load(Ordering::SeqCst) {
            return Ok(());
        }
        let passed: Vec<_> = passed.iter().map(AsFd::as_fd).collect();
        connection.send(&reply, &passed, Instant::now() + PATIENCE)?;
    }
    Ok(())
}

fn file_of(content: &[u8]) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    file.write_all(content)?;
    Ok(file)
}

fn refused(kind: ProblemKind, message: &str) -> (Reply, Vec<OwnedFd>) {
    (Reply::Refused(Problem { kind, message: message.into() }), Vec::new())
}

fn reply(shared: &Shared, request: Request, passed: Vec<OwnedFd>) -> (Reply, Vec<OwnedFd>) {
    let plain = |reply| (reply, Vec::new());
    match request {
        Request::Apply(plan) => {
            if plan.generation < shared.world().plan.generation {
                return refused(ProblemKind::Stale, "an older plan than the stored one");
            }
            let says_more =
                plan.cluster != 0 || plan.leased || !plan.removed.is_empty() || !plan.name_options.is_empty();
            let has_more = |vm: &VmPlan| {
                vm.has_volume || vm.module_image.is_some() || !vm.project.is_empty() || vm.ipv4_names_only
            };
            if !shared.world().knows_new_fields && (says_more || plan.vms.iter().any(has_more)) {
                return refused(ProblemKind::Invalid, "an unknown field");
            }
            shared.change(|world| {
                world.keep_disks(&plan);
                world.plan = plan;
                world.plans += 1;
            });
            plain(Reply::Report(Box::new(shared.world().report())))
        }
        Request::Observe { agent_instance, revision, wait_ms } => {
            let deadline = Instant::now() + Duration::from_millis(wait_ms);
            let mut world = shared.world();
            while world.instance == agent_instance && world.revision <= revision {
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() || shared.ended.load(Ordering::SeqCst) {
                    break;
                }
                world = ignore_poison(shared.changed.wait_timeout(world, left)).0;
            }
            plain(Reply::Report(Box::new(world.report())))
        }
        Request::Renew { until_ms, generation } => {
            if shared.world().plan.generation < generation {
                return refused(ProblemKind::NotNow, "the plan here is older");
            }
            shared.change(|world| world.lease = until_ms);
            plain(Reply::Done)
        }
        Request::PutBlob(blob) => {
            let file = passed.into_iter().next().map(File::from);
            let whole = |file: &File| file.metadata().is_ok_and(|data| data.size() == blob.size_bytes);
            let Some(file) = file.filter(whole) else {
                return refused(ProblemKind::Invalid, "the content has another length");
            };
            shared.change(|world| {
                world.blobs.insert(blob);
                world.contents.insert(blob.digest, file);
            });
            plain(Reply::Done)
        }
        // Opened again, because copies of a descriptor share their position.
        Request::OpenBlob { digest } => match shared.world().contents.get(&digest) {
            None => refused(ProblemKind::NotFound, "there is no such content here"),
            Some(file) => match File::open(format!("/proc/self/fd/{}", file.as_raw_fd())) {
                Ok(file) => (Reply::Stream, vec![file.into()]),
                Err(error) => refused(ProblemKind::Host, &error.to_string()),
            },
        },
        Request::OpenExec { vm } | Request::OpenConsole { vm } => match shared.world().vms.get(&vm) {
            None => refused(ProblemKind::NotFound, "there is no such VM here"),
            Some(vm) if !vm.guest_ready => refused(ProblemKind::NotNow, "the guest is not ready"),
            Some(_) => sim_guest::stream(Arc::clone(&shared.received), vm).map_or_else(
                |error| refused(ProblemKind::Host, &error.to_string()),
                |stream| (Reply::Stream, vec![stream]),
            ),
        },
        Request::OpenLog { vm } => match shared.world().logs.get(&vm).map(File::try_clone) {
            None => refused(ProblemKind::NotFound, "there is no such VM here"),
            Some(Err(error)) => refused(ProblemKind::Host, &error.to_string()),
            Some(Ok(log)) => (Reply::Stream, vec![log.into()]),
        },
        Request::OpenOutput { vm } => match shared.world().outputs.get(&vm).map(File::try_clone) {
            None => refused(ProblemKind::NotNow, "its output is not recorded"),
            Some(Err(error)) => refused(ProblemKind::Host, &error.to_string()),
            Some(Ok(output)) => (Reply::Stream, vec![output.into()]),
        },
        Request::Metrics { vm } => {
            while shared.world().hanging.contains(&vm) && !shared.ended.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(20));
            }
            match shared.world().vms.contains_key(&vm) {
                false => refused(ProblemKind::NotFound, "there is no such VM here"),
                true => plain(Reply::Metrics(crate::sim_samples::of_small_vm())),
            }
        }
        Request::DropVolume { id } => {
            let was_here = shared.change(|world| {
                let before = world.kept.len();
                world.kept.retain(|kept| kept.id != id);
                world.kept.len() < before
            });
            if was_here {
                plain(Reply::Done)
            } else {
                refused(ProblemKind::NotFound, "there is no such volume here")
            }
        }
        Request::AttachVolume { id, vm } => {
            shared.change(|world| {
                world.kept.retain(|kept| kept.id != id);
                world.attached.push((id, vm));
            });
            plain(Reply::Done)
        }
        Request::AssignVolume { id, project } => {
            shared.change(|world| {
                if let Some(kept) = world.kept.iter_mut().find(|kept| kept.id == id) {
                    kept.project = project;
                }
            });
            plain(Reply::Done)
        }
        Request::ExpireVolume { id } => {
            shared.change(|world| world.kept.iter_mut().for_each(|kept| kept.stays &= kept.id != id));
            plain(Reply::Done)
        }
        Request::ExportVolume { id } => match shared.world().volumes.get(&id).map(|content| file_of(content))
        {
            None => refused(ProblemKind::NotFound, "there is no such volume here"),
            Some(Err(error)) => refused(ProblemKind::Host, &error.to_string()),
            Some(Ok(file)) => (Reply::Stream, vec![file.into()]),
        },
        Request::ImportVolume { id } => {
            let mut content = Vec::new();
            let read = passed.into_iter().next().map(|disk| File::from(disk).read_to_end(&mut content));
            if !matches!(read, Some(Ok(_))) {
                return refused(ProblemKind::Invalid, "the disk cannot be read");
            }
            shared.change(|world| world.volumes.insert(id, content));
            plain(Reply::Done)
        }
        Request::RestoreVolume { id, vm } => {
            shared.change(|world| world.restored.push((id, vm)));
            plain(Reply::Done)
        }
        Request::Usage | Request::CpuUsage => {
            let scope = if matches!(request, Request::Usage) { Scope::All } else { Scope::Cpu };
            let mut world = shared.world();
            if !world.knows_new_fields {
                return refused(ProblemKind::Invalid, "an unknown request");
            }
            world.usages += 1;
            plain(Reply::Usage(world.usage(scope)))
        }
        Request::StoredPlan => plain(Reply::Plan(Box::new(shared.world().plan.clone()))),
        Request::StopAll { .. } => refused(ProblemKind::Invalid, "this agent has no host"),
        Request::Doctor => plain(Reply::Findings(vec![Finding {
            check: "simulation".into(),
            state: FindingState::Ok,
            found: "this agent has no host".into(),
            fix: None,
        }])),
    }
}
