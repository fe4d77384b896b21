//! `doctor --try` with a real node, whose agent runs no guests: failures, signals and leftovers.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use std::fs;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use blixard_agent_api::{KeptDisk, Phase};
use blixard_tests::kernel::fake_kernel;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::VmId;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

const BUNDLE: &str = env!("CARGO_BIN_EXE_blixard-bundle");

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Host {
    _node: Process,
    agent: SimAgent,
    folder: tempfile::TempDir,
}

fn until(mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < Duration::from_secs(120), "waited in vain");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Host {
    fn new(manner: Manner) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("blixard-init"), "a program").unwrap();
        fs::write(path("blixard-witness"), "another program").unwrap();
        fs::write(path("kernel"), fake_kernel()).unwrap();
        let drivers = "virtio_pci vmw_vsock_virtio_transport virtio_blk erofs overlay ext4 virtio_net";
        let built_in: Vec<String> = drivers.split(' ').map(|name| format!("kernel/{name}.ko\n")).collect();
        fs::create_dir(path("6.1.0-test")).unwrap();
        fs::write(path("6.1.0-test/modules.builtin"), built_in.concat()).unwrap();
        let agent = SimAgent::start(&path("agent"), manner).unwrap();
        let mut node = Command::new(BUNDLE);
        node.arg0("blixard-node").args(["--name", "one", "--log-level", "error"]);
        for (option, name) in
            [("--state", "state"), ("--agent", "agent"), ("--socket", "node"), ("--init", "blixard-init")]
        {
            node.arg(option).arg(path(name));
        }
        let host = Self { _node: Process(node.spawn().unwrap()), agent, folder };
        until(|| {
            let nodes = host.command("node ls -o json").output().unwrap().stdout;
            String::from_utf8_lossy(&nodes).contains("\"room\"")
        });
        host.run("kernel import --kernel kernel --modules 6.1.0-test --name default");
        host
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(std::path::Path::new(BUNDLE).with_file_name("blixard"));
        command.env_clear().env("BLIXARD_HOST", self.folder.path().join("node"));
        command.current_dir(&self.folder).args(words.split(' '));
        command
    }

    fn run(&self, words: &str) -> String {
        let output = self.command(words).output().unwrap();
        assert!(output.status.success(), "{words}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn objects(&self) -> String {
        ["ps -a", "volume ls", "image ls"].map(|list| self.run(&format!("{list} -o name"))).concat()
    }

    fn trial(&self) -> Process {
        Process(self.command("doctor --try -o json --bin-dir .").stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Begins a long trial, and returns when that waits for its witness.
    fn long_trial(&self, format: &str) -> Process {
        let mut command = self.command(&format!("doctor --try --long -o {format} --bin-dir ."));
        let trial = Process(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
        let own = format!("-{}-", trial.0.id());
        until(|| {
            self.agent.finish_removals();
            self.agent.plan().vms.iter().any(|vm| vm.name.contains(&own))
        });
        trial
    }

    /// The exit code, the report and the progress of a long trial.
    fn long_result(&self, mut trial: Process) -> (Option<i32>, String, String) {
        until(|| {
            self.agent.finish_removals();
            trial.0.try_wait().unwrap().is_some()
        });
        let report = std::io::read_to_string(trial.0.stdout.take().unwrap()).unwrap();
        let progress = std::io::read_to_string(trial.0.stderr.take().unwrap()).unwrap();
        (trial.0.wait().unwrap().code(), report, progress)
    }

    /// The number of VMs, volumes and images that the trial with this process id has.
    fn count_of(&self, pid: u32) -> usize {
        self.objects().lines().filter(|name| name.split('-').nth(3) == Some(&pid.to_string())).count()
    }

    /// Begins a trial, and returns when that waits for its first VM.
    fn waiting_trial(&self) -> Process {
        let trial = self.trial();
        until(|| {
            self.agent.finish_removals();
            self.count_of(trial.0.id()) == 3
        });
        trial
    }

    /// The exit code of a trial, and a line for each step.
    fn result(&self, mut trial: Process) -> (Option<i32>, String) {
        until(|| {
            self.agent.finish_removals();
            trial.0.try_wait().unwrap().is_some()
        });
        let mut text = String::new();
        trial.0.stdout.take().unwrap().read_to_string(&mut text).unwrap();
        let findings: Vec<Value> = serde_json::from_str(&text).unwrap();
        let line =
            |f: &Value| ["check", "state", "found"].map(|key| f[key].as_str().unwrap()).join(": ") + "\n";
        let steps = findings.iter().map(line).filter(|line| line.starts_with("try "));
        (trial.0.wait().unwrap().code(), steps.collect())
    }
}

#[test]
fn a_start_that_fails_is_named_with_its_cause_and_nothing_is_left() {
    let host = Host::new(Manner::Manual);
    host.run("node set one --taint gpu:no-schedule");
    let trial = host.waiting_trial();
    let plan = host.agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    host.agent.happen(plan.vms[0].vm, |vm| {
        (vm.start, vm.phase, vm.reason) = (plan.vms[0].start, Phase::Failed, Some("nft says no".into()));
    });
    let (code, steps) = host.result(trial);
    let failed = steps.lines().find(|line| line.starts_with("try cold start: bad"));
    assert!(failed.is_some_and(|line| line.contains("nft says no")), "{steps}");
    assert_eq!((code, host.objects().as_str()), (Some(1), ""), "{steps}");
}

#[test]
fn guests_that_only_report_success_do_not_pass() {
    let host = Host::new(Manner::Prompt);
    let (code, steps) = host.result(host.trial());
    for step in ["try volume: bad", "try warm start: bad", "try network: bad", "try removal: ok"] {
        assert!(steps.contains(step), "{step}: {steps}");
    }
    assert_eq!((code, host.objects().as_str()), (Some(1), ""));
}

#[test]
fn a_trial_removes_what_a_killed_one_has_left_but_nothing_of_a_running_one_or_of_a_user() {
    let host = Host::new(Manner::Manual);
    let (running, killed) = (host.waiting_trial(), host.waiting_trial());
    let killed_pid = killed.0.id();
    drop(killed);
    host.run("volume create --label blixard-trial=blixard-trial-mine blixard-trial-mine");
    let third = host.waiting_trial();
    assert_eq!(host.count_of(killed_pid), 0);
    for (trial, signal, expected) in [(third, Signal::SIGINT, 130), (running, Signal::SIGTERM, 143)] {
        assert_eq!(host.count_of(trial.0.id()), 3);
        kill(Pid::from_raw(trial.0.id().cast_signed()), signal).unwrap();
        let (code, steps) = host.result(trial);
        assert!(code == Some(expected) && steps.contains("try cold start: warning: interrupted"), "{steps}");
    }
    assert_eq!(host.objects(), "blixard-trial-mine\n");
}

/// Name and state of each step in the report of a long trial.
fn long_steps(report: &str) -> Vec<String> {
    let report: Value = serde_json::from_str(report).unwrap();
    let line = |step: &Value| ["step", "state"].map(|key| step[key].as_str().unwrap()).join(" ");
    report["steps"].as_array().unwrap().iter().map(line).collect()
}

#[test]
fn the_report_of_a_long_trial_has_the_cause_and_the_host_but_no_name_or_address() {
    let host = Host::new(Manner::Manual);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let reason = "nft says no on one to 10.9.8.7 and fd00::7 for \"the bakery\" in /home/ann";
    for format in ["table", "json"] {
        let trial = host.long_trial(format);
        let vm = host.agent.plan().vms.remove(0);
        host.agent.happen(vm.vm, |it| {
            (it.start, it.phase, it.reason) = (vm.start, Phase::Failed, Some(reason.into()));
        });
        let (code, report, progress) = host.long_result(trial);
        assert!(progress.contains("image: ok") && progress.contains(reason), "{progress}");
        for part in ["nft says no", kernel.trim(), "processor microcode", "file system", "swap", "SMT"] {
            assert!(report.contains(part), "{part}: {report}");
        }
        let (id, folder) = (vm.vm.to_string(), host.folder.path().to_str().unwrap());
        for part in [" one ", "10.9.8.7", "fd00", "bakery", "/home", "blixard-trial", &id, folder] {
            assert!(!report.contains(part), "{part}: {report}");
        }
        assert_eq!((code, host.objects().as_str()), (Some(1), ""), "{report}");
    }
}

#[test]
fn a_witness_that_says_nothing_does_not_pass() {
    let host = Host::new(Manner::Prompt);
    let output = host.command("doctor --try --long -o json --bin-dir .").output().unwrap();
    let report = String::from_utf8(output.stdout).unwrap();
    assert_eq!(long_steps(&report), ["image ok", "start bad", "removal ok"], "{report}");
    assert_eq!((output.status.code(), host.objects().as_str()), (Some(1), ""));
}

#[test]
fn an_interrupted_long_trial_reports_and_removes_its_kept_disk_but_not_that_of_a_user() {
    let host = Host::new(Manner::Manual);
    let trial = host.long_trial("json");
    let witness = host.agent.plan().vms.remove(0);
    for (number, name) in [(1, witness.name.as_str()), (2, "my-witness")] {
        host.agent.keep(KeptDisk {
            id: VmId::from_u128(number),
            vm: VmId::from_u128(number + 2),
            name: name.into(),
            project: "default".into(),
            epoch: witness.epoch,
            size_bytes: 1 << 20,
            since_ms: 0,
            went_back: true,
            image: None,
            vm_removed: false,
            diverged: false,
            shared: false,
        });
    }
    until(|| host.run("volume ls --kept").contains("my-witness"));
    kill(Pid::from_raw(trial.0.id().cast_signed()), Signal::SIGINT).unwrap();
    let (code, report, _) = host.long_result(trial);
    assert_eq!(long_steps(&report), ["image ok", "start warning", "removal ok"], "{report}");
    assert_eq!((code, host.run("ps -a -o name") + &host.run("image ls -o name")), (Some(130), String::new()));
    let kept = host.run("volume ls --kept");
    assert!(kept.contains("my-witness") && !kept.contains("blixard-trial"), "{kept}");
}
