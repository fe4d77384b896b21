//! Warm starts, and what happens when a template does not work.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use blixard_agent::disk::Space;
use blixard_agent_api::plan::KernelPlan;
use blixard_agent_api::{HostPlan, Phase, Run, Start, VmPlan};
use blixard_tests::patience::Patience;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::agent::{Agent, of, plan, removed, vm, with_content};
use super::vmm::{CRASHES_MIB, HANGS_MIB, NO_TRIAL_MIB, ONE_TRIAL_MIB, RESETS_MIB};

fn with_templates(mut agent: Agent) -> Agent {
    agent.options = vec!["--templates".into(), "2".into()];
    agent.restart();
    with_content(&agent);
    agent
}

/// Runs a first VM and waits for the template that it has asked for.
pub fn warm_up(agent: &Agent) {
    let first = vm(1000, "first");
    agent.client.apply(plan(1, std::slice::from_ref(&first))).unwrap();
    agent.until_phase(first.vm, Phase::Running);
    assert_eq!(console(agent, &first), "first runs\n");
    until("a template", || whole_log(agent).contains("template made"));
}

pub fn whole_log(agent: &Agent) -> String {
    std::fs::read_to_string(agent.path("agent.log")).unwrap()
}

pub fn until(what: &str, holds: impl Fn() -> bool) {
    let mut patience = Patience::new(Duration::from_secs(20));
    while !holds() {
        assert!(!patience.is_over(), "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Has a line for each VMM of the VM that has run.
pub fn console(agent: &Agent, vm: &VmPlan) -> String {
    std::fs::read_to_string(agent.path(&format!("state/vm/{}/console.log", vm.vm))).unwrap()
}

/// The descriptors of files without a name in the agent's state folder, by process.
fn unnamed_files(agent: &Agent) -> Vec<(String, PathBuf)> {
    let ours = agent.path("state/template.new (deleted)");
    let mut found = vec![];
    for process in std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()) {
        let command = std::fs::read_to_string(process.join("cmdline")).unwrap_or_default();
        let files = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten().map(|fd| fd.path());
        let files = files.filter(|fd| std::fs::read_link(fd).is_ok_and(|target| target == ours));
        found.extend(files.map(|fd| (command.clone(), fd)));
    }
    found
}

fn files_of_templates(agent: &Agent) -> Vec<PathBuf> {
    let of_agent = unnamed_files(agent).into_iter().filter(|(command, _)| command.contains("--state"));
    of_agent.map(|(_, fd)| fd).collect()
}

pub fn used() {
    let mut agent = with_templates(Agent::new());
    warm_up(&agent);
    let with_words = |number, name, words: &str| VmPlan { cmdline: words.into(), ..vm(number, name) };
    let warm = with_words(1, "warm", "blixard.files=awaited");
    let cold = [
        with_words(2, "cold", "blixard.cold"),
        with_words(3, "tuned", "mitigations=off"),
        VmPlan { memory_mib: 256, ..vm(4, "larger") },
    ];
    agent.client.apply(plan(2, &[std::slice::from_ref(&warm), &cold].concat())).unwrap();
    let report = agent.until_phase(warm.vm, Phase::Running);
    assert_eq!(console(&agent, &warm), "warm runs as template\n");
    assert!(report.steps.iter().any(|time| time.step == "template"), "{report:?}");
    for vm in &cold {
        let report = agent.until_phase(vm.vm, Phase::Running);
        assert_eq!(console(&agent, vm), format!("{} runs\n", vm.name));
        assert!(report.steps.iter().all(|time| time.step != "template"), "{report:?}");
    }

    let again = VmPlan { start: Start(2), ..warm.clone() };
    agent.client.apply(plan(3, std::slice::from_ref(&again))).unwrap();
    agent.until("the next start", |report| of(report, warm.vm).is_some_and(|vm| vm.start == Start(2)));
    let running = agent.until_phase(warm.vm, Phase::Running);
    assert_eq!(console(&agent, &warm), "warm runs as template\n".repeat(2));
    // The next agent may have another VMM, so it has no templates. These plans name no kernels.
    agent.restart();
    let later = vm(5, "later");
    agent.client.apply(plan(4, &[again, later.clone()])).unwrap();
    agent.until_phase(later.vm, Phase::Running);
    assert_eq!(console(&agent, &later), "later runs\n");
    assert_eq!(agent.until_phase(warm.vm, Phase::Running).vmm_pid, running.vmm_pid);
}

pub fn of_an_image() {
    let agent = Agent::with_settings("templates = 4\nspare_vmms = 0");
    with_content(&agent);
    warm_up(&agent);
    let runs = |generation: u8, vm: VmPlan| {
        agent.client.apply(plan(generation.into(), std::slice::from_ref(&vm))).unwrap();
        agent.until_phase(vm.vm, Phase::Running);
        console(&agent, &vm)
    };
    assert_eq!([2, 3].map(|number| runs(number, vm(number.into(), "a"))), ["a runs as template\n"; 2]);
    until("the template", || whole_log(&agent).contains("template of an image made"));
    assert_eq!(runs(4, vm(4, "a")), "a runs as template of image-erofs\n");
    let plain = vm(5, "a");
    assert_eq!(runs(5, VmPlan { image: plain.kernel, ..plain }), "a runs as template\n");
    assert_eq!(runs(6, VmPlan { project: "other".into(), ..vm(6, "a") }), "a runs\n");
    assert_eq!(runs(7, vm(7, "spoiled")), "spoiled runs\n");
    assert_eq!(runs(8, vm(8, "a")), "a runs as template\n");
}

pub fn made_ahead() {
    let mut agent = with_templates(Agent::new());
    let with_kernel = |generation, of: &VmPlan, vms: &[VmPlan]| {
        let kernel = KernelPlan { kernel: of.kernel, initramfs: of.initramfs, modules: None };
        let kernels = [("default".to_owned(), kernel)].into();
        HostPlan { kernels, blobs: of.blobs().collect(), ..plan(generation, vms) }
    };
    let until_made = |agent: &Agent, count| {
        until("a template", || whole_log(agent).matches("template made").count() == count);
    };
    let first = vm(1, "first");
    agent.client.apply(with_kernel(1, &first, std::slice::from_ref(&first))).unwrap();
    until("the stored shape", || agent.path("state/shapes.json").exists());
    agent.client.apply(with_kernel(2, &first, &[])).unwrap();
    until_made(&agent, 1);

    agent.restart();
    until_made(&agent, 2);
    let second = vm(2, "second");
    agent.client.apply(with_kernel(3, &second, std::slice::from_ref(&second))).unwrap();
    agent.until_phase(second.vm, Phase::Running);
    assert_eq!(console(&agent, &second), "second runs as template\n");

    // The kernel is imported again, and gets another initramfs.
    let third = VmPlan { initramfs: first.image, ..vm(3, "third") };
    assert_ne!(third.initramfs, first.initramfs);
    agent.client.apply(with_kernel(4, &third, &[])).unwrap();
    until_made(&agent, 3);
    agent.client.apply(with_kernel(5, &third, std::slice::from_ref(&third))).unwrap();
    agent.until_phase(third.vm, Phase::Running);
    assert_eq!(console(&agent, &third), "third runs as template\n");
}

pub fn working_set() {
    let agent = Agent::with_settings("templates = 3");
    with_content(&agent);
    for (round, memory_mib, set, failures_so_far) in
        [(1, 128, "whole", 0), (2, NO_TRIAL_MIB, "none ", 1), (3, ONE_TRIAL_MIB, "first", 2)]
    {
        let [first, second] = [(2 * round, "first"), (2 * round + 1, "prefetching")]
            .map(|(number, name): (u8, _)| VmPlan { memory_mib, ..vm(number.into(), name) });
        agent.client.apply(plan((2 * round).into(), &[first])).unwrap();
        until("a template", || whole_log(&agent).matches("template made").count() == usize::from(round));
        agent.client.apply(plan((2 * round + 1).into(), std::slice::from_ref(&second))).unwrap();
        agent.until_phase(second.vm, Phase::Running);
        assert_eq!(console(&agent, &second), format!("prefetching runs as template\n{set}"));
        agent.assert_logged("the trial start failed", failures_so_far);
        assert!(!agent.path("run/template").exists());
    }
}

pub fn reloaded() {
    let agent = Agent::with_settings("templates = 0");
    with_content(&agent);
    agent.reload("templates = 2");
    until("the reload", || whole_log(&agent).contains("the settings are reloaded"));
    warm_up(&agent);
    assert_eq!(files_of_templates(&agent).len(), 2, "state and memory");
    agent.reload("templates = 2\ntemplates_mib = 0");
    until("the removal of the template", || files_of_templates(&agent).is_empty());
    until("the second reload", || whole_log(&agent).matches("the settings are reloaded").count() == 2);
    assert!(!whole_log(&agent).contains("needs a restart"));
}

pub fn spoiled() {
    let agent = with_templates(Agent::new());
    warm_up(&agent);
    let (unfit, liar) = (vm(3, "unfit"), VmPlan { cmdline: "blixard.cold".into(), ..vm(4, "liar") });
    agent.client.apply(plan(2, &[unfit.clone(), liar.clone()])).unwrap();
    agent.until_phase(unfit.vm, Phase::Running);
    agent.until_phase(liar.vm, Phase::Stopped);
    assert_eq!([&unfit, &liar].map(|vm| console(&agent, vm)), ["unfit runs\n", "liar runs\n"]);
    assert!(!whole_log(&agent).contains("no template"), "others keep the template");

    let spoiled = vm(1, "spoiled");
    agent.client.apply(plan(3, std::slice::from_ref(&spoiled))).unwrap();
    assert_eq!(agent.until_phase(spoiled.vm, Phase::Running).start, Start(1));
    assert_eq!(console(&agent, &spoiled), "spoiled runs\n");
    let next = vm(2, "next");
    agent.client.apply(plan(4, &[spoiled, next.clone()])).unwrap();
    agent.until_phase(next.vm, Phase::Running);
    assert_eq!(console(&agent, &next), "next runs\n", "the template is no longer used");
}

pub fn damaged() {
    let agent = with_templates(Agent::new());
    warm_up(&agent);
    let open = |path| File::options().write(true).open(path).unwrap();
    let files: Vec<File> = files_of_templates(&agent).into_iter().map(open).collect();
    assert_eq!(files.len(), 2, "state and memory");
    let vms: Vec<VmPlan> = (1..=100).map(|number| vm(number, &format!("vm{number}"))).collect();
    agent.client.apply(plan(2, &vms[..50])).unwrap();
    agent.until_phase(vms[0].vm, Phase::Running);
    files.iter().for_each(|file| file.set_len(8192).unwrap());
    agent.client.apply(plan(3, &vms)).unwrap();
    let runs = |vm: &VmPlan| {
        agent.until_phase(vm.vm, Phase::Running);
        console(&agent, vm)
    };
    let consoles: Vec<String> = vms.iter().map(runs).collect();
    assert!(consoles.iter().all(|console| console.lines().count() == 1), "{consoles:?}");
    assert_eq!(consoles[0], "vm1 runs as template\n");
    assert!(consoles.iter().any(|console| console.ends_with(" runs\n")), "{consoles:?}");
}

/// A small file system, until this is dropped.
struct SmallDisk(PathBuf);

impl Drop for SmallDisk {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

pub fn full_disk() {
    let mut agent = Agent::new();
    agent.kill();
    let state = agent.path("state");
    mount(Some("tmpfs"), &state, Some("tmpfs"), MsFlags::empty(), Some("size=600m")).unwrap();
    let agent = with_templates(agent);
    let _disk = SmallDisk(state.clone());
    warm_up(&agent);
    let stop = VmPlan { run: Run::Stopped { grace_ms: 0 }, ..vm(1000, "first") };
    agent.client.apply(plan(2, std::slice::from_ref(&stop))).unwrap();
    agent.until_phase(stop.vm, Phase::Stopped);
    // Leave room for a VM, but not the tenth of the disk that must stay free.
    let filler = File::create(state.join("filler")).unwrap();
    let free = Space::of(&state).free_bytes;
    fallocate(&filler, FallocateFlags::empty(), 0, (free - (30 << 20)).cast_signed()).unwrap();
    // The agent checks its disk every minute, and at once when the kernels change.
    let kernel = KernelPlan { kernel: stop.kernel, initramfs: stop.initramfs, modules: None };
    let kernels = [("default".to_owned(), kernel)].into();
    agent.client.apply(HostPlan { kernels, ..removed(3, &[&stop]) }).unwrap();
    until("the removal of the template", || files_of_templates(&agent).is_empty());
    let second = vm(2, "short");
    agent.client.apply(plan(4, std::slice::from_ref(&second))).unwrap();
    agent.until_phase(second.vm, Phase::Stopped);
    assert_eq!(console(&agent, &second), "short runs\n");
    agent.assert_logged("template made", 1);
}

pub fn hangs() {
    let mut agent = with_templates(Agent::new());
    let vms = [1, 2].map(|number| VmPlan { memory_mib: HANGS_MIB, ..vm(number, "a") });
    let has_guest =
        |agent: &Agent| unnamed_files(agent).iter().any(|(command, _)| command.contains("--config-fd"));
    agent.client.apply(plan(1, &vms[..1])).unwrap();
    until("the guest of the template", || has_guest(&agent));
    agent.client.apply(plan(2, &vms)).unwrap();
    vms.iter().for_each(|vm| drop(agent.until_phase(vm.vm, Phase::Running)));
    agent.kill();
    until("the end of that guest", || !has_guest(&agent));
    assert_eq!(agent.vmms().len(), 2);
    agent.start();
}

pub fn not_made() {
    let agent = with_templates(Agent::new());
    let folder = agent.path("run/template");
    let fails = |number: u8, memory_mib, reason: &str| {
        let planned = VmPlan { memory_mib, ..vm(number.into(), "a") };
        agent.client.apply(plan(number.into(), std::slice::from_ref(&planned))).unwrap();
        agent.until_phase(planned.vm, Phase::Running);
        assert_eq!(console(&agent, &planned), "a runs\n");
        let says_why = |line: &str| line.contains("no template") && line.contains(reason);
        until(reason, || whole_log(&agent).lines().any(says_why));
        assert!(!folder.is_dir() && files_of_templates(&agent).is_empty(), "{reason}");
    };
    fails(1, RESETS_MIB, "the guest ended");
    fails(2, CRASHES_MIB, "cannot take the snapshot");
    File::create(&folder).unwrap();
    fails(3, 128, "cannot create the folder of the template");
}

pub fn decayed() {
    let agent = with_templates(Agent::new());
    warm_up(&agent);
    // A disk that fails changes neither the size nor the time of a file.
    for path in files_of_templates(&agent) {
        let file = File::options().write(true).open(path).unwrap();
        let before = file.metadata().unwrap();
        if before.len() > 0 {
            file.write_all_at(b"T", 0).unwrap();
            file.set_modified(before.modified().unwrap()).unwrap();
        }
    }
    let (crashes, next) = (vm(1, "silent"), vm(2, "next"));
    agent.client.apply(plan(2, std::slice::from_ref(&crashes))).unwrap();
    agent.until_phase(crashes.vm, Phase::Failed);
    assert_eq!(console(&agent, &crashes), "silent runs as Template\n");
    until("the removal of the template", || files_of_templates(&agent).is_empty());
    until("the reason", || whole_log(&agent).contains("the disk has damaged it"));
    agent.client.apply(plan(3, std::slice::from_ref(&next))).unwrap();
    agent.until_phase(next.vm, Phase::Running);
    assert_eq!(console(&agent, &next), "next runs\n");
}
