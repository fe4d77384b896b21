//! An agent under test, with folders of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{
    AgentClient, BlobRef, Digest, DiskPlan, Epoch, Generation, HostPlan, HostReport, Phase, ProjectName, Run,
    Start, VmPlan, VmReport,
};
use blixard_tests::patience::Patience;
use blixard_vmm_api::VmId;
use sha2::{Digest as _, Sha256};

pub struct Agent {
    pub folder: tempfile::TempDir,
    process: Option<Child>,
    pub client: AgentClient,
    pub options: Vec<String>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.kill();
        for pid in self.vmms() {
            let _ =
                nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
        }
    }
}

impl Agent {
    /// An agent whose configuration file has this text.
    pub fn with_settings(text: &str) -> Self {
        let mut agent = Self::new();
        std::fs::write(agent.path("agent.toml"), text).unwrap();
        agent.options = vec!["--config".into(), agent.path("agent.toml").display().to_string()];
        agent.restart();
        agent
    }

    pub fn new() -> Self {
        Self::in_folder(Path::new("/tmp"))
    }

    pub fn in_folder(place: &Path) -> Self {
        let folder = tempfile::Builder::new().prefix("bxa").tempdir_in(place).unwrap();
        let client = AgentClient::new(folder.path().join("run/agent.sock"));
        let mut agent = Self { folder, process: None, client, options: vec![] };
        std::fs::write(agent.path("init"), "an init").unwrap();
        agent.start();
        agent
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn start_without_waiting(&mut self) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard-agent"));
        command.arg("--state").arg(self.path("state")).arg("--run").arg(self.path("run"));
        command.arg("--init").arg(self.path("init"));
        command.arg("--vmm").arg(std::env::current_exe().unwrap()).arg("--no-cgroup").args(&self.options);
        if !self.options.iter().any(|option| option == "--templates" || option == "--config") {
            // Otherwise it would depend on timing whether a VM starts warm.
            command.args(["--templates", "0"]);
        }
        let log = File::options().append(true).create(true).open(self.path("agent.log")).unwrap();
        command
            .env("RUST_LOG", "debug")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0);
        self.process = Some(command.spawn().unwrap());
    }

    pub fn start(&mut self) {
        self.start_without_waiting();
        let mut patience = Patience::new(Duration::from_secs(20));
        while self.client.observe(0, 0, 0).is_err() {
            assert!(!patience.is_over(), "the agent does not answer:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Kills the agent with SIGKILL, so that it cannot react.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Replaces `agent.toml` and sends SIGHUP.
    pub fn reload(&self, settings: &str) {
        std::fs::write(self.path("agent.toml"), settings).unwrap();
        let pid = nix::unistd::Pid::from_raw(self.process.as_ref().unwrap().id().cast_signed());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGHUP).unwrap();
    }

    pub fn restart(&mut self) {
        self.kill();
        self.start();
    }

    /// Restarts it with changed options, and does not wait for a reply: with these options, this process may
    /// not be its node.
    pub fn restart_without_waiting(&mut self) {
        self.kill();
        std::fs::remove_file(self.path("agent.log")).unwrap();
        self.start_without_waiting();
    }

    /// Runs `blixard-agent release`. Returns its output, and whether it succeeded.
    pub fn release(&self) -> (String, bool) {
        self.run(&["release"])
    }

    /// Runs a command of `blixard-agent`. Returns its output, and whether it succeeded.
    pub fn run(&self, words: &[&str]) -> (String, bool) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard-agent"));
        command.arg("--state").arg(self.path("state")).arg("--run").arg(self.path("run"));
        let output = command.args(words).output().unwrap();
        let said = [output.stdout, output.stderr].concat();
        (String::from_utf8_lossy(&said).into_owned(), output.status.success())
    }

    /// The end of its log.
    pub fn log(&self) -> String {
        let text = std::fs::read_to_string(self.path("agent.log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(80)..].join("\n")
    }

    pub fn wait_for_log(&self, text: &str) {
        self.count_in_log(text, 1);
    }

    /// Checks how often a text is in the log. A thread of its own writes the log, so a line can follow the
    /// reply or the report that it is about.
    #[track_caller]
    pub fn assert_logged(&self, text: &str, count: usize) {
        assert_eq!(self.count_in_log(text, count), count, "{text:?}\n{}", self.log());
    }

    /// Waits until the log has a text at least so often, and returns how often it has it.
    fn count_in_log(&self, text: &str, least: usize) -> usize {
        let mut patience = Patience::new(Duration::from_secs(20));
        loop {
            let count = std::fs::read_to_string(self.path("agent.log")).unwrap().matches(text).count();
            if count >= least {
                return count;
            }
            assert!(!patience.is_over(), "{text:?} is in the log {count} times:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The VMMs of this agent. They have a volume of its state folder open.
    pub fn vmms(&self) -> Vec<i32> {
        let ours = self.path("state/volumes");
        let mut found = vec![];
        for entry in std::fs::read_dir("/proc").unwrap().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<i32>().ok()) else { continue };
            let command = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            if !command.starts_with(b"blixard-vmm\0") {
                continue;
            }
            let files = std::fs::read_dir(entry.path().join("fd")).into_iter().flatten().flatten();
            if files.flat_map(|fd| std::fs::read_link(fd.path())).any(|target| target.starts_with(&ours)) {
                found.push(pid);
            }
        }
        found
    }

    pub fn put(&self, content: &[u8]) -> BlobRef {
        let blob = blob(content);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(content).unwrap();
        self.client.put_blob(blob, &file).unwrap();
        blob
    }

    /// Waits until the report is `wanted`.
    pub fn until(&self, what: &str, wanted: impl Fn(&HostReport) -> bool) -> HostReport {
        let mut patience = Patience::new(Duration::from_secs(20));
        let (mut instance, mut revision) = (0, 0);
        loop {
            let report = self.client.observe(instance, revision, 1000).unwrap();
            if wanted(&report) {
                return report;
            }
            assert!(!patience.is_over(), "not {what}: {report:#?}\n{}", self.log());
            (instance, revision) = (report.agent_instance, report.revision);
        }
    }

    /// Waits until a VM is in this phase. A guest may be ready before the launch step is over, which records
    /// the process. An agent that dies in between finds the VMM by its cgroup, but here there is none. So
    /// this also waits for the end of that step.
    pub fn until_phase(&self, vm: VmId, phase: Phase) -> VmReport {
        let noted = |vm: &VmReport| vm.steps.last().is_none_or(|last| last.step == "launch");
        let there = |vm: &VmReport| vm.phase == phase && (phase != Phase::Running || noted(vm));
        let report = self.until(&format!("{phase:?}"), |report| of(report, vm).is_some_and(there));
        of(&report, vm).unwrap().clone()
    }
}

pub fn blob(content: &[u8]) -> BlobRef {
    let digest = Digest::from_bytes(Sha256::digest(content).into());
    BlobRef { digest, size_bytes: content.len() as u64 }
}

pub fn of(report: &HostReport, vm: VmId) -> Option<&VmReport> {
    report.vms.iter().find(|v| v.vm == vm)
}

const CONTENT: [&[u8]; 3] = [b"kernel", b"initramfs", b"image"];

pub fn vm(number: u128, name: &str) -> VmPlan {
    VmPlan {
        vm: VmId::from_parts(1_795_000_000_000, number),
        name: name.into(),
        project: ProjectName::default(),
        epoch: Epoch(1),
        run: Run::Running,
        start: Start(1),
        vcpus: 1,
        memory_mib: 128,
        kernel: blob(CONTENT[0]),
        initramfs: blob(CONTENT[1]),
        module_image: None,
        cmdline: String::new(),
        image: blob(CONTENT[2]),
        image_fs: "erofs".into(),
        volume: DiskPlan { size_bytes: 64 << 20 },
        nic: None,
        resolvers: vec![],
        workload: None,
        health: None,
        on_lease_end: OnLeaseEnd::RunOn,
        fork: None,
        has_volume: false,
        replace_grace_ms: None,
        hostname: String::new(),
        hosts: BTreeMap::new(),
        ipv4_names_only: false,
        more_nics: vec![],
        domains: None,
        stack: Default::default(),
        mounts: vec![],
        limits: Default::default(),
        growing: vec![],
        shares: vec![],
        devices: Default::default(),
        outbound: None,
        isolated: false,
        inactive: None,
        idle_suspend_ms: None,
        standby: None,
    }
}

/// A plan without VMs which says that users have removed these.
pub fn removed(generation: u64, vms: &[&VmPlan]) -> HostPlan {
    HostPlan { removed: vms.iter().map(|vm| vm.vm).collect(), ..plan(generation, &[]) }
}

pub fn plan(generation: u64, vms: &[VmPlan]) -> HostPlan {
    HostPlan { generation: Generation(generation), vms: vms.to_vec(), ..HostPlan::default() }
}

/// Gives the agent the content that [`vm`] needs.
pub fn with_content(agent: &Agent) {
    for part in CONTENT {
        agent.put(part);
    }
}

/// The files of all VMs and volumes.
pub fn files(agent: &Agent) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for folder in ["state/vm", "state/volumes", "run/vm"] {
        for entry in std::fs::read_dir(agent.path(folder)).unwrap() {
            found.insert(format!("{folder}/{}", entry.unwrap().file_name().to_str().unwrap()));
        }
    }
    found
}

/// Deletes all kept disks.
pub fn drop_kept(agent: &Agent) {
    for kept in agent.client.observe(0, 0, 0).unwrap().kept {
        agent.client.drop_volume(kept.id).unwrap();
    }
}

/// The file of a volume.
pub fn volume(agent: &Agent, id: VmId) -> PathBuf {
    agent.path(&format!("state/volumes/{id}.img"))
}

/// Writes to the beginning of a volume, as a guest does.
pub fn write(agent: &Agent, vm: VmId, text: &[u8; 3]) {
    File::options().write(true).open(volume(agent, vm)).unwrap().write_all(text).unwrap();
}

/// Reads the beginning of a volume.
pub fn read(agent: &Agent, id: VmId) -> [u8; 3] {
    let mut text = [0; 3];
    File::open(volume(agent, id)).unwrap().read_exact(&mut text).unwrap();
    text
}
