//! The folders, cgroups and processes of one test.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use blixard_agent::cgroup::CgroupTree;
use blixard_agent::config::{Config, Settings};
use blixard_agent::host::Host;
use blixard_agent::process;
use blixard_agent::record::{Record, Recorded};
use blixard_agent::vmm_watch::VmmProcess;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{Start, VmPlan};
use blixard_tests::patience::Patience;
use blixard_vmm_api::VmId;
use tempfile::TempDir;

pub const A: VmId = VmId::from_u128(1);
pub const B: VmId = VmId::from_u128(2);
pub const C: VmId = VmId::from_u128(3);

/// The folders and cgroups of a host.
pub struct Stage {
    pub tree: CgroupTree,
    folder: TempDir,
    cgroup: TempDir,
}

impl Stage {
    /// Its cgroups are ordinary folders, whose files show what the kernel would be told.
    pub fn plain() -> Self {
        Self::with(tempfile::tempdir().unwrap())
    }

    /// Its cgroups are those of the kernel, without controllers.
    pub fn real() -> Option<Self> {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = mounts.lines().find_map(|line| {
            let words: Vec<&str> = line.split(' ').collect();
            (words[2] == "cgroup2").then_some(words[1])
        });
        let made = mount.and_then(|mount| tempfile::Builder::new().prefix("blixard-").tempdir_in(mount).ok());
        let stage = made.map(Self::with).filter(|stage| stage.tree.root().join("cgroup.kill").exists());
        if stage.is_none() {
            blixard_needs::missing("root and cgroup v2 with cgroup.kill");
        }
        stage
    }

    fn with(cgroup: TempDir) -> Self {
        let folder = tempfile::Builder::new().prefix("bxc").tempdir_in("/tmp").unwrap();
        for name in ["run", "state"] {
            fs::create_dir(folder.path().join(name)).unwrap();
        }
        Self { tree: CgroupTree::of_others(cgroup.path()), folder, cgroup }
    }

    pub fn at(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn config(&self) -> Config {
        let settings = Settings {
            state: Some(self.at("state")),
            run: Some(self.at("run")),
            node_lease: Some(self.at("node.json")),
            vmm: Some(self.at("no-vmm")),
            ..Settings::default()
        };
        Config::new(settings, None).unwrap()
    }

    /// The state of an agent that starts, and what its ledger says.
    pub fn host(&self) -> (Host, BTreeMap<VmId, Recorded>) {
        Host::open(self.config(), Ok(Some(self.tree.clone()))).unwrap()
    }

    /// Creates the leaf of a VM, without limits.
    pub fn leaf(&self, vm: VmId) -> PathBuf {
        let leaf = self.tree.leaf(vm);
        fs::create_dir(&leaf).unwrap();
        leaf
    }

    /// Creates the leaf of a VM with a process in it.
    pub fn populate(&self, vm: VmId) -> Sleeper {
        let sleeper = Sleeper::start();
        fs::write(self.leaf(vm).join("cgroup.procs"), sleeper.pid().to_string()).unwrap();
        sleeper
    }

    /// Whether the leaf of a VM has this value in `cgroup.freeze`.
    pub fn was_told(&self, vm: VmId, value: &str) -> bool {
        fs::read_to_string(self.tree.leaf(vm).join("cgroup.freeze")).is_ok_and(|text| text.trim() == value)
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        remove_cgroups(self.cgroup.path());
    }
}

/// `TempDir` cannot remove a cgroup, because it first tries to delete the files in it.
fn remove_cgroups(path: &Path) {
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        remove_cgroups(&entry.path());
    }
    let _ = fs::remove_dir(path);
}

/// A process that stands for a VMM.
pub struct Sleeper(Child);

impl Sleeper {
    pub fn start() -> Self {
        Self(Command::new("sleep").arg("1000").spawn().unwrap())
    }

    pub fn pid(&self) -> i32 {
        i32::try_from(self.0.id()).unwrap()
    }

    pub fn vmm(&self) -> VmmProcess {
        VmmProcess { pid: self.pid(), pidfd: process::open(self.pid()).unwrap(), stderr: None }
    }

    pub fn is_alive(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }

    pub fn until_killed(&mut self) {
        until("the process has ended", || !self.is_alive());
        assert_eq!(self.0.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The plan of a VM that is frozen when the lease ends.
pub fn plan(vm: VmId) -> VmPlan {
    let plan: VmPlan = serde_json::from_str(include_str!("../plan.json")).unwrap();
    VmPlan { vm, on_lease_end: OnLeaseEnd::Freeze, ..plan }
}

/// Records what an agent does before it starts the first VMM of a VM.
pub fn record_launching(host: &Host, vm: VmId) {
    host.record(Record::Begin { vm, start: Start(1), at_ms: 1, plan: None }).unwrap();
    host.record(Record::Launching { vm, start: Start(1), boot: host.boot_id.clone(), writes: vec![] })
        .unwrap();
}

pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let mut patience = Patience::new(Duration::from_secs(20));
    while !holds() {
        assert!(!patience.is_over(), "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

/// The message of an operation that failed on a file.
pub fn cannot(operation: &str, path: &Path) -> String {
    format!("cannot {operation} {}", path.display())
}
