//! One cgroup v2 leaf per VM, below a root that only the agent uses.
//!
//! cgroups-rs writes `cpu.max`, `cpu.weight`, `memory.max` and `pids.max`. Its controllers get the path of
//! the leaf, because its own tree would enable every controller from the top of the hierarchy down and
//! assumes `/sys/fs/cgroup`. What it does not support (`memory.high`, `memory.oom.group`, `cgroup.kill`,
//! `cgroup.events`) is written and read as plain files.

mod freezing;
mod limits;

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use cgroups_rs::fs::MaxValue;
use cgroups_rs::fs::cpu::CpuController;
use cgroups_rs::fs::memory::MemController;
use cgroups_rs::fs::pid::PidController;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

pub use limits::Limits;
use limits::PERIOD_US;

/// Controllers that must be available.
pub const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// The controller that shares disks, which is optional.
const IO: &str = "io";
/// Files with a leaf's share of the disks, and the largest value of each. The second one belongs to the BFQ
/// scheduler. Each exists only if the kernel supports it.
const IO_WEIGHTS: [(&str, u64); 2] = [("io.weight", 10_000), ("io.bfq.weight", 1000)];
/// Prefix of a leaf's name.
const PREFIX: &str = "vm-";
/// The same for the guest of a template.
const TEMPLATE_PREFIX: &str = "template-";
/// The leaf of all spare VMMs.
const SPARES: &str = "spares";
/// Longest wait for a leaf to become empty after its processes were killed.
const EMPTY_TIME_MAX: Duration = Duration::from_secs(5);

/// Why an operation on a cgroup failed.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// There is no cgroup v2 here.
    #[error("{path} is not in a cgroup v2 hierarchy")]
    NotV2 {
        /// The configured root.
        path: PathBuf,
    },
    /// A controller is missing.
    #[error("{path} has no controller {controller}: it was not delegated")]
    NoController {
        /// The configured root.
        path: PathBuf,
        /// Name of the controller.
        controller: &'static str,
    },
    /// A file of a cgroup cannot be read or written.
    #[error("cannot {operation} {path}")]
    File {
        /// The operation that failed.
        operation: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A limit was refused.
    #[error("cannot set {limit} of {path}")]
    Limit {
        /// Name of the file.
        limit: &'static str,
        /// The leaf.
        path: PathBuf,
        /// The error of cgroups-rs.
        #[source]
        source: cgroups_rs::fs::error::Error,
    },
    /// A leaf does not reach a state in time.
    #[error("{path} did not report {event:?} in time")]
    Populated {
        /// The leaf.
        path: PathBuf,
        /// The state that was waited for.
        event: String,
    },
}

/// The tree below the agent's root.
#[derive(Debug, Clone)]
pub struct CgroupTree {
    root: PathBuf,
    prefix: &'static str,
    /// The memory of guests may be in the host's swap space.
    swap: bool,
    has_limits: bool,
}

fn file_error(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> CgroupError {
    move |source| CgroupError::File { operation, path: path.into(), source }
}

fn write(path: &Path, text: &str) -> Result<(), CgroupError> {
    fs::write(path, text).map_err(file_error("write", path))
}

/// Creates a cgroup, unless it exists.
fn create_folder(path: &Path) -> Result<(), CgroupError> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(file_error("create", path)(error)),
        _ => Ok(()),
    }
}

fn words(path: &Path) -> Result<Vec<String>, CgroupError> {
    let text = fs::read_to_string(path).map_err(file_error("read", path))?;
    Ok(text.split_ascii_whitespace().map(Into::into).collect())
}

/// The cgroup of this process, below the place where cgroup v2 is mounted by convention.
///
/// # Errors
/// There is no cgroup v2.
pub fn own() -> Result<PathBuf, CgroupError> {
    let own = Path::new("/proc/self/cgroup");
    let text = fs::read_to_string(own).map_err(file_error("read", own))?;
    let path = text.lines().find_map(|line| line.strip_prefix("0::/"));
    let path = path.ok_or(CgroupError::NotV2 { path: "/proc/self/cgroup".into() })?;
    Ok(Path::new("/sys/fs/cgroup").join(path))
}

impl CgroupTree {
    /// Prepares `root` for leaves: creates it and enables the controllers for its children. If this process
    /// is in `root`, it moves to a leaf of its own, because a cgroup that enables controllers for its
    /// children must not have processes itself.
    ///
    /// # Errors
    /// See [`CgroupError`].
    pub fn open(root: &Path) -> Result<Self, CgroupError> {
        match fs::create_dir(root) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(file_error("create", root)(error));
            }
            Err(_) => {}
            // It is new, and its parent may not have enabled the controllers for it. The check below finds
            // what is refused.
            Ok(()) => {
                let parent = root.parent().unwrap_or(root).join("cgroup.subtree_control");
                for controller in CONTROLLERS.into_iter().chain([IO]) {
                    let _ = write(&parent, &format!("+{controller}"));
                }
            }
        }
        let offered = root.join("cgroup.controllers");
        if !offered.exists() {
            return Err(CgroupError::NotV2 { path: root.into() });
        }
        let offered = words(&offered)?;
        let missing = CONTROLLERS.into_iter().find(|c| !offered.iter().any(|o| o == c));
        if let Some(controller) = missing {
            return Err(CgroupError::NoController { path: root.into(), controller });
        }
        if own().is_ok_and(|own| own == root) {
            let leaf = root.join("agent");
            create_folder(&leaf)?;
            write(&leaf.join("cgroup.procs"), "0")?;
        }
        for controller in CONTROLLERS {
            write(&root.join("cgroup.subtree_control"), &format!("+{controller}"))?;
        }
        if offered.iter().any(|o| o == IO) {
            // VMs run without it, too, and a kernel may refuse it.
            let _ = write(&root.join("cgroup.subtree_control"), &format!("+{IO}"));
        }
        Ok(Self::of_others(root))
    }

    /// Prepares `root` for leaves without limits, which need no controller. The kernel still freezes and
    /// kills their processes, and counts their processor time.
    ///
    /// # Errors
    /// See [`CgroupError`].
    pub fn open_without_limits(root: &Path) -> Result<Self, CgroupError> {
        create_folder(root)?;
        if !root.join("cgroup.controllers").exists() {
            return Err(CgroupError::NotV2 { path: root.into() });
        }
        Ok(Self { has_limits: false, ..Self::of_others(root) })
    }

    /// Sets whether the memory of guests may be in the host's swap space.
    #[must_use]
    pub fn with_swap(self, swap: bool) -> Self {
        Self { swap, ..self }
    }

    /// The tree below a root that another process prepares.
    pub fn of_others(root: &Path) -> Self {
        Self { root: root.into(), prefix: PREFIX, swap: false, has_limits: true }
    }

    /// The same tree with leaves for the guests of templates, which are not listed as VMs.
    #[must_use]
    pub fn for_templates(&self) -> Self {
        Self { prefix: TEMPLATE_PREFIX, ..self.clone() }
    }

    /// The folder of a VM's leaf.
    pub fn leaf(&self, vm: VmId) -> PathBuf {
        self.root.join(self.leaf_name(vm))
    }

    /// The name of that folder.
    pub fn leaf_name(&self, vm: VmId) -> String {
        format!("{}{vm}", self.prefix)
    }

    /// VMs that have a leaf.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn list(&self) -> Result<Vec<VmId>, CgroupError> {
        let wrong = file_error("list", &self.root);
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.root).map_err(&wrong)? {
            let name = entry.map_err(&wrong)?.file_name();
            let vm: Option<VmId> =
                name.to_str().and_then(|n| n.strip_prefix(self.prefix)).and_then(|n| n.parse().ok());
            found.extend(vm);
        }
        Ok(found)
    }

    /// Creates the leaf of a VM with these limits. An existing leaf gets the new limits.
    /// Only this sets the limit of swap, because a running VMM relies on it: see [`Self::swap_counter`].
    ///
    /// # Errors
    /// See [`CgroupError`].
    pub fn create(&self, vm: VmId, limits: &Limits) -> Result<(), CgroupError> {
        create_folder(&self.leaf(vm))?;
        if self.has_limits {
            self.limit_swap(&self.leaf(vm))?;
        }
        self.limit(vm, limits)
    }

    /// Sets the limits of a VM's leaf.
    ///
    /// # Errors
    /// See [`CgroupError`]; the leaf may no longer exist.
    pub fn limit(&self, vm: VmId, limits: &Limits) -> Result<(), CgroupError> {
        if !self.has_limits {
            return Ok(());
        }
        let path = self.leaf(vm);
        let wrong = |limit| {
            let path = path.clone();
            move |source| CgroupError::Limit { limit, path, source }
        };
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let cpu = CpuController::new(path.clone(), self.root.clone(), true);
        cpu.set_cfs_quota_and_period(Some(number(limits.cpu_quota_us)), Some(PERIOD_US))
            .map_err(wrong("cpu.max"))?;
        cpu.set_shares(limits.weight).map_err(wrong("cpu.weight"))?;
        let memory = MemController::new(path.clone(), self.root.clone(), true);
        memory.set_limit(number(limits.memory_max)).map_err(wrong("memory.max"))?;
        write(&path.join("memory.high"), &limits.memory_high.to_string())?;
        for (file, most) in IO_WEIGHTS {
            let file = path.join(file);
            if file.exists() {
                write(&file, &limits.weight.min(most).to_string())?;
            }
        }
        // When memory runs out, the kernel must kill everything in the leaf: a VMM does not work without
        // one of its threads.
        write(&path.join("memory.oom.group"), "1")?;
        let pids = PidController::new(path.clone(), self.root.clone(), true);
        pids.set_pid_max(MaxValue::Value(i64::from(limits.pids))).map_err(wrong("pids.max"))
    }

    fn limit_swap(&self, leaf: &Path) -> Result<(), CgroupError> {
        // Does not exist if the kernel does not count swap space.
        let file = leaf.join("memory.swap.max");
        if file.exists() { write(&file, if self.swap { "max" } else { "0" }) } else { Ok(()) }
    }

    /// Opens the counter of a VM's pages in swap, if its leaf may have none. Otherwise a page could go there
    /// and back between two readings.
    pub fn swap_counter(&self, vm: VmId) -> Option<OwnedFd> {
        let leaf = self.leaf(vm);
        words(&leaf.join("memory.swap.max")).ok().filter(|limit| limit == &["0"])?;
        File::open(leaf.join("memory.swap.current")).ok().map(Into::into)
    }

    /// Creates and opens the leaf of spare VMMs. Their pages stay charged to it after they have moved to the
    /// leaves of VMs. So it has no memory limit, and it is never removed: its limit on swap must stay.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn open_for_spares(&self) -> Result<OwnedFd, CgroupError> {
        let path = self.root.join(SPARES);
        create_folder(&path)?;
        if self.has_limits {
            self.limit_swap(&path)?;
            // A tenth of a vCPU's weight, so that running VMs come first.
            write(&path.join("cpu.weight"), "10")?;
        }
        File::open(&path).map(Into::into).map_err(file_error("open", &path))
    }

    /// Moves a process into the leaf of spare VMMs.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn move_to_spares(&self, pid: i32) -> Result<(), CgroupError> {
        write(&self.root.join(SPARES).join("cgroup.procs"), &pid.to_string())
    }

    /// Moves a process with all its threads into a VM's leaf.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn move_into(&self, vm: VmId, pid: i32) -> Result<(), CgroupError> {
        write(&self.leaf(vm).join("cgroup.procs"), &pid.to_string())
    }

    /// Opens the leaf, to start a process in it.
    ///
    /// # Errors
    /// See [`CgroupError::File`].
    pub fn open_leaf(&self, vm: VmId) -> Result<OwnedFd, CgroupError> {
        let path = self.leaf(vm);
        File::open(&path).map(Into::into).map_err(file_error("open", &path))
    }

    /// The cgroup that the leaves are in.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Processes in the leaf; none when there is no leaf.
    pub fn processes(&self, vm: VmId) -> Vec<i32> {
        let found = words(&self.leaf(vm).join("cgroup.procs")).unwrap_or_default();
        found.iter().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Memory charged to the VM in bytes.
    pub fn memory_bytes(&self, vm: VmId) -> Option<u64> {
        words(&self.leaf(vm).join("memory.current")).ok()?.first()?.parse().ok()
    }

    /// Whether a process of the VM was killed because of the memory limit.
    pub fn ended_by_memory(&self, vm: VmId) -> bool {
        let found = words(&self.leaf(vm).join("memory.events")).unwrap_or_default();
        found.as_chunks().0.iter().any(|[key, count]| key == "oom_kill" && count != "0")
    }

    /// Kills all processes in the leaf.
    ///
    /// # Errors
    /// See [`CgroupError::File`]. A missing leaf is not an error.
    pub fn kill(&self, vm: VmId) -> Result<(), CgroupError> {
        let path = self.leaf(vm);
        if path.exists() { write(&path.join("cgroup.kill"), "1") } else { Ok(()) }
    }

    /// Removes the leaf and kills what is still in it. A missing leaf is not an error.
    ///
    /// # Errors
    /// [`CgroupError::Populated`] when a process does not end in time, and otherwise [`CgroupError::File`].
    pub fn remove(&self, vm: VmId) -> Result<(), CgroupError> {
        let path = self.leaf(vm);
        let mut removed = fs::remove_dir(&path);
        // Only one more attempt: a leaf in which another program has created a cgroup stays busy.
        if removed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
            self.kill(vm)?;
            wait_until_empty(&path, Instant::now() + EMPTY_TIME_MAX)?;
            removed = fs::remove_dir(&path);
        }
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("remove", &path)(error)),
            _ => Ok(()),
        }
    }
}

/// Waits for `populated 0` in `cgroup.events`. The file becomes readable out of band with each change (kernel
/// documentation, admin-guide/cgroup-v2.rst, "\[Un\]populated Notification").
fn wait_until_empty(leaf: &Path, deadline: Instant) -> Result<(), CgroupError> {
    wait_for_event(leaf, "populated 0", deadline)
}

fn wait_for_event(leaf: &Path, event: &str, deadline: Instant) -> Result<(), CgroupError> {
    let path = leaf.join("cgroup.events");
    let wrong = file_error("watch", &path);
    let mut file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(wrong(error)),
    };
    loop {
        let mut text = String::new();
        file.rewind().map_err(&wrong)?;
        if file.read_to_string(&mut text).is_err() || text.lines().any(|line| line == event) {
            return Ok(());
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(CgroupError::Populated { path: leaf.into(), event: event.into() });
        }
        let ms = u16::try_from(left.as_millis()).unwrap_or(u16::MAX).saturating_add(1);
        let mut fds = [PollFd::new(file.as_fd(), PollFlags::POLLPRI)];
        match poll(&mut fds, PollTimeout::from(ms)) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(wrong(errno.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::limits::MIB;
    use super::*;

    /// A leaf with these files and those that every kernel has. Needs no cgroup v2: ordinary files show what
    /// is written.
    fn leaf(folder: &Path, vm: VmId, files: &[&str]) -> PathBuf {
        let leaf = folder.join(format!("{PREFIX}{vm}"));
        fs::create_dir(&leaf).unwrap();
        for file in ["cpu.weight", "memory.max", "pids.max"].iter().chain(files) {
            fs::write(leaf.join(file), "max").unwrap();
        }
        fs::write(leaf.join("cpu.max"), "max 100000").unwrap();
        leaf
    }

    #[test]
    fn a_vm_gets_its_share_of_the_disks_where_the_kernel_can_share_them() {
        let folder = tempfile::tempdir().unwrap();
        let (vm, without) = (VmId::from_u128(1), VmId::from_u128(2));
        let tree = CgroupTree::of_others(folder.path());
        let there = leaf(folder.path(), vm, &["io.weight", "io.bfq.weight"]);
        tree.limit(vm, &Limits::of(20, 128)).unwrap();
        let written =
            ["io.weight", "io.bfq.weight"].map(|file| fs::read_to_string(there.join(file)).unwrap());
        assert_eq!(written, ["2000", "1000"]);
        let there = leaf(folder.path(), without, &[]);
        tree.limit(without, &Limits::of(20, 128)).unwrap();
        assert!(!there.join("io.weight").exists());
    }

    #[test]
    fn memory_of_a_guest_is_not_swapped_out_unless_the_operator_wants_it() {
        let folder = tempfile::tempdir().unwrap();
        let vm = VmId::from_u128(1);
        let leaf = leaf(folder.path(), vm, &["memory.swap.max", "memory.swap.current"]);
        let tree = CgroupTree::of_others(folder.path());
        for (swap, written) in [(false, "0"), (true, "max")] {
            tree.clone().with_swap(swap).create(vm, &Limits::of(1, 128)).unwrap();
            // A restarted agent with the other setting leaves a running VM as it is.
            tree.clone().with_swap(!swap).limit(vm, &Limits::of(1, 128)).unwrap();
            assert_eq!(fs::read_to_string(leaf.join("memory.swap.max")).unwrap(), written);
            assert_eq!(tree.swap_counter(vm).is_some(), !swap);
        }
    }

    proptest! {
        #[test]
        fn limits_leave_room_for_the_guest_and_stay_in_the_kernels_ranges(vcpus in 1u8..=32, memory_mib in 16u32..=1 << 20) {
            let limits = Limits::of(vcpus, memory_mib);
            let guest = u64::from(memory_mib) * MIB;
            prop_assert!(limits.memory_high >= guest + 32 * MIB);
            prop_assert!(limits.memory_high < limits.memory_max);
            prop_assert!((1..=10_000).contains(&limits.weight));
            prop_assert!(limits.cpu_quota_us > u64::from(vcpus) * PERIOD_US);
        }
    }
}
