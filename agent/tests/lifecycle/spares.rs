//! Starts that take over a spare VMM, and spare disks.

use std::time::{Duration, Instant};

use blixard_agent_api::{Phase, Start, VmPlan, VmReport};
use caps::{CapSet, Capability};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::agent::{Agent, of, plan, vm, with_content};
use super::templates::{console, until, warm_up, whole_log};

/// An agent that runs the warm VM 1 in plan 2, and the process id of its spare. The agent lacks
/// `CAP_SYS_RESOURCE`, as on some restricted hosts.
fn with_spare(settings: &str) -> (Agent, i32) {
    let start = || {
        // The bounding set belongs to a thread, so the other cases keep the capability.
        caps::drop(None, CapSet::Bounding, Capability::CAP_SYS_RESOURCE).unwrap();
        Agent::with_settings(settings)
    };
    let agent = std::thread::scope(|scope| scope.spawn(start).join().unwrap());
    with_content(&agent);
    warm_up(&agent);
    assert!(!took_spare(&run(&agent, 2, &[vm(1, "a")])));
    let pid = spare(&agent, 0);
    (agent, pid)
}

/// Waits for the spare with this number, from 0, and returns its process id.
fn spare(agent: &Agent, number: usize) -> i32 {
    ready(agent, "spare VMM ready", number)
}

fn blank(agent: &Agent, number: usize) -> i32 {
    ready(agent, "blank VMM ready", number)
}

fn ready(agent: &Agent, message: &str, number: usize) -> i32 {
    let pid = || {
        let log = whole_log(agent);
        let line = log.lines().filter(|line| line.contains(message)).nth(number)?;
        line.split_once("pid")?.1.split(|c: char| !c.is_ascii_digit()).find_map(|word| word.parse().ok())
    };
    until("a spare VMM", || pid().is_some());
    pid().unwrap()
}

/// Applies a plan, and waits until its last VM runs.
fn run(agent: &Agent, generation: u64, vms: &[VmPlan]) -> VmReport {
    agent.client.apply(plan(generation, vms)).unwrap();
    let last = vms.last().unwrap();
    let is_launched =
        |vm: &VmReport| vm.start == last.start && vm.steps.iter().any(|time| time.step == "launch");
    agent.until("the launch", |report| of(report, last.vm).is_some_and(is_launched));
    agent.until_phase(last.vm, Phase::Running)
}

fn took_spare(report: &VmReport) -> bool {
    ["template", "spare"].iter().all(|step| report.steps.iter().any(|time| time.step == *step))
}

pub fn of_one_project() {
    let (agent, _) = with_spare("");
    let foreign = |number, name| VmPlan { project: "other".into(), ..vm(number, name) };
    let mut vms = vec![vm(1, "a"), foreign(2, "b")];
    assert!(!took_spare(&run(&agent, 3, &vms)));
    assert_eq!(console(&agent, &vms[1]), "b runs\n");
    until("its own template", || whole_log(&agent).matches("template made").count() == 2);
    vms.push(foreign(3, "c"));
    assert!(!took_spare(&run(&agent, 4, &vms)));
    assert_eq!(console(&agent, &vms[2]), "c runs as template\n");
    vms.push(vm(4, "d"));
    assert!(took_spare(&run(&agent, 5, &vms)));
}

/// A line of a file about a process; empty if the process is gone.
pub fn line(pid: i32, file: &str, start: &str) -> String {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    text.lines().find(|line| line.starts_with(start)).unwrap_or_default().to_owned()
}

fn until_ended(pid: i32) {
    until("the end of the spare", || line(pid, "cmdline", "").is_empty());
}

fn assert_own_users(agent: &Agent, count: usize) {
    let users = agent.vmms().into_iter().map(|pid| line(pid, "status", "Uid:"));
    assert_eq!(users.collect::<std::collections::BTreeSet<_>>().len(), count);
}

pub fn taken_over() {
    let (mut agent, pid) = with_spare("");
    let report = run(&agent, 3, &[vm(1, "a"), vm(2, "b")]);
    assert!(took_spare(&report) && report.vmm_pid == Some(pid), "{report:?}");
    assert_eq!(console(&agent, &vm(2, "b")), "b runs as template\n");
    let other = agent.until_phase(vm(1, "a").vm, Phase::Running).vmm_pid.unwrap();
    assert_eq!(line(pid, "limits", "Max file size"), line(other, "limits", "Max file size"));

    let mut vms = vec![vm(2, "b"), VmPlan { start: Start(2), ..vm(1, "a") }];
    let next = spare(&agent, 1);
    assert_eq!(run(&agent, 4, &vms).vmm_pid, Some(next), "a restart takes a spare too");
    let unused = spare(&agent, 2);
    agent.restart();
    until_ended(unused);
    assert_eq!(agent.until_phase(vms[0].vm, Phase::Running).vmm_pid, Some(pid));
    // These take all slots up to those of the spares, which the ledger must have recorded.
    vms.extend((3..22).map(|number| VmPlan { cmdline: "blixard.cold".into(), ..vm(number, "c") }));
    agent.client.apply(plan(5, &vms)).unwrap();
    vms.iter().for_each(|vm| drop(agent.until_phase(vm.vm, Phase::Running)));
    assert_own_users(&agent, vms.len());
}

pub fn failing() {
    for name in ["killed", "unread", "choosy"] {
        let (agent, pid) = with_spare("");
        if name == "killed" {
            kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
            until("the end of the spare", || line(pid, "status", "State:").contains("zombie"));
        }
        if name == "unread" {
            kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
            until("the stop of the spare", || line(pid, "status", "State:").contains("stopped"));
            agent.client.apply(plan(3, &[vm(2, name)])).unwrap();
            agent.until_phase(vm(2, name).vm, Phase::Starting);
            kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
        }
        let report = run(&agent, 3, &[vm(2, name)]);
        assert!(!took_spare(&report) && report.start == Start(1), "{report:?}");
        assert_eq!(console(&agent, &vm(2, name)), format!("{name} runs as template\n"));
        agent.wait_for_log("a spare VMM has failed");
        assert_eq!(line(pid, "status", "State:"), "", "it was not reaped");
    }
}

pub fn ended() {
    for settings in ["spare_vmms = 0", "templates = 0"] {
        let (agent, pid) = with_spare("");
        agent.reload(settings);
        until_ended(pid);
    }
}

pub fn last_user_id() {
    let (agent, pid) = with_spare("uid_count = 19");
    let vms: Vec<_> =
        (2..21).map(|number| VmPlan { cmdline: "blixard.cold".into(), ..vm(number, "c") }).collect();
    agent.client.apply(plan(3, &[])).unwrap();
    agent.until("an empty host", |report| report.vms.is_empty());
    agent.client.apply(plan(4, &vms)).unwrap();
    vms.iter().for_each(|vm| drop(agent.until_phase(vm.vm, Phase::Running)));
    until_ended(pid);
    assert_own_users(&agent, 19);
}

pub fn blanks() {
    let mut agent = Agent::new();
    with_content(&agent);
    let of_project = |number: u128| VmPlan { project: format!("p{number}").into(), ..vm(number, "a") };
    let mut vms = vec![of_project(1)];
    let mut pids = vec![run(&agent, 1, &vms).vmm_pid.unwrap()];
    for number in 0..2 {
        pids.push(blank(&agent, number));
        let files = std::fs::read_dir(format!("/proc/{}/fd", pids[number + 1])).unwrap().flatten();
        let mut files = files.flat_map(|file| std::fs::read_link(file.path()));
        assert_eq!(files.find(|file| file.starts_with(agent.path(""))), None, "it has a file of a VM");
        vms.push(VmPlan { vcpus: 2, ..of_project(number as u128 + 2) });
        assert_eq!(run(&agent, number as u64 + 2, &vms).vmm_pid, pids.last().copied());
    }
    assert_own_users(&agent, 3);
    for kind in ["mnt", "pid", "net", "ipc", "uts", "cgroup"] {
        let own = pids.iter().map(|pid| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap());
        assert_eq!(own.collect::<std::collections::BTreeSet<_>>().len(), 3, "{kind}");
    }

    let killed = blank(&agent, 2);
    kill(Pid::from_raw(killed), Signal::SIGSTOP).unwrap();
    until("the stop of the spare", || line(killed, "status", "State:").contains("stopped"));
    vms.push(vm(4, "d"));
    agent.client.apply(plan(4, &vms)).unwrap();
    agent.until_phase(vms[3].vm, Phase::Starting);
    kill(Pid::from_raw(killed), Signal::SIGKILL).unwrap();
    assert_eq!(run(&agent, 4, &vms).start, Start(1));
    assert_eq!(console(&agent, &vms[3]), "d runs\n");

    agent.restart();
    vms.push(vm(5, "e"));
    run(&agent, 5, &vms);
    until("a spare disk", || std::fs::read_dir(agent.path("state/spares")).unwrap().count() > 0);
    let unused = whole_log(&agent).rsplit_once("serving").unwrap().0.matches("blank VMM ready").count();
    let unused = blank(&agent, unused);
    agent.restart();
    until_ended(unused);
    assert_eq!(std::fs::read_dir(agent.path("state/spares")).unwrap().count(), 0);
}

pub fn memory() {
    let meminfo = tempfile::NamedTempFile::new().unwrap();
    let set_memory = |total_mib: u32, available_mib: u32| {
        let text =
            format!("MemTotal: {:9} kB\nMemAvailable: {:9} kB\n", total_mib << 10, available_mib << 10);
        std::os::unix::fs::FileExt::write_all_at(meminfo.as_file(), text.as_bytes(), 0).unwrap();
    };
    set_memory(512, 500);
    let none = None::<&str>;
    nix::mount::mount(Some(meminfo.path()), "/proc/meminfo", none, nix::mount::MsFlags::MS_BIND, none)
        .unwrap();
    let agent = Agent::new();
    with_content(&agent);
    let agent_spares = || {
        let (log, vmms) = (whole_log(&agent), agent.vmms());
        let pids = (0..log.matches("blank VMM ready").count()).map(|number| blank(&agent, number));
        pids.filter(|pid| !vmms.contains(pid) && !line(*pid, "cmdline", "").is_empty()).count()
    };
    let mut vms: Vec<_> = (1..=12).map(|number| vm(number, "a")).collect();
    agent.client.apply(plan(1, &vms)).unwrap();
    vms.iter().for_each(|vm| drop(agent.until_phase(vm.vm, Phase::Running)));
    // Each start asks for a spare, which counts as more than 2 MiB.
    until("the spares fit into 10 MiB", || (1..=4).contains(&agent_spares()));
    set_memory(100, 500);
    until("no spare fits into 2 MiB", || agent_spares() == 0);

    set_memory(512, 500);
    // The agent may not have read that yet.
    while agent_spares() == 0 {
        vms.push(vm(vms.len() as u128 + 1, "a"));
        run(&agent, vms.len() as u64, &vms);
        std::thread::sleep(Duration::from_millis(500));
        assert!(vms.len() < 100, "there is no spare again");
    }
    set_memory(512, 200);
    until("the spares have made room for VMs", || agent_spares() == 0);
}

pub fn disks() {
    let agent = Agent::with_settings("templates = 0");
    with_content(&agent);
    let cpus = agent.until("a report", |_| true).capacity.cpus;
    let mut vms: Vec<_> = (1..=cpus).map(|number| vm(number.into(), "booting")).collect();
    let begin = Instant::now();
    for (generation, last) in (1..).zip(0..vms.len()) {
        agent.client.apply(plan(generation, &vms[..=last])).unwrap();
        agent.until_phase(vms[last].vm, Phase::Starting);
    }

    // The first launches may have found a free processor, so this VM has a disk of another size.
    let mut last = vm(u128::from(cpus) + 1, "a");
    last.volume.size_bytes *= 2;
    let size_bytes = last.volume.size_bytes;
    let has_spare = || {
        let mut files = std::fs::read_dir(agent.path("state/spares")).unwrap().flatten();
        files.any(|file| file.metadata().is_ok_and(|file| file.len() == size_bytes))
    };
    // A refill that is still running would also make the new disk.
    std::thread::sleep(Duration::from_secs(1));
    vms.push(last);
    run(&agent, u64::from(cpus) + 1, &vms);
    std::thread::sleep(Duration::from_secs(2));
    // A VM may stop counting as starting after 30 s.
    assert!(!has_spare() || begin.elapsed() >= Duration::from_secs(30));
    agent.client.apply(plan(u64::from(cpus) + 2, &[])).unwrap();
    until("a spare disk", has_spare);
}
