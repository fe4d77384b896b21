//! A running VM and its network, with a real netd in a network namespace.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use blixard_agent_api::{LimitsPlan, Phase, VmPlan};
use blixard_netd_api::{NetdClient, PortSpec, Protocol};
use blixard_vmm_api::rate::{Bucket, RateLimit};
use blixard_vmm_api::stats::Value;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::agent::{Agent, vm, with_content};
use super::release::{plan, with_nic};
use super::templates::until;
use super::vmm::{SeenLimits, samples};

/// Much shorter than the minute between the agent's own checks.
const REPAIR_TIME_MAX: Duration = Duration::from_secs(20);

pub struct Netd(Child);

impl Drop for Netd {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The output of a command; empty if it fails.
pub fn run(command: &str) -> String {
    let mut words = command.split(' ');
    let output = Command::new(words.next().unwrap()).args(words).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a case in a network namespace of its own, with the path of netd's program.
pub fn with_netd(case: fn(&Path)) {
    let netd = Path::new(env!("CARGO_BIN_EXE_blixard-agent")).with_file_name("blixard-netd");
    if !netd.exists() {
        blixard_needs::missing("blixard-netd (cargo build -p blixard-netd)");
        return;
    }
    // Only this thread and the processes that it starts are in the new namespace.
    let alone = move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        case(&netd);
    };
    std::thread::spawn(alone).join().unwrap();
}

pub fn limited() {
    with_netd(|program| {
        let agent = Agent::new();
        let _netd = start(program, &agent);
        with_content(&agent);
        let limits = LimitsPlan { disk_bps: Some(1 << 20), disk_iops: None, nic_bps: Some(125_000) };
        let vm = VmPlan { limits, ..with_nic(vm(1, "limited"), 2) };
        agent.client.apply(plan(1, &[&vm])).unwrap();
        agent.until_phase(vm.vm, Phase::Running);
        let mut log = String::new();
        File::from(agent.client.open_log(vm.vm).unwrap()).read_to_string(&mut log).unwrap();
        let (disks, receive, send): SeenLimits = serde_json::from_str(log.lines().nth(1).unwrap()).unwrap();
        let limit = |size| {
            let bucket = Bucket { size, burst: 0, refill_ms: 1000 };
            RateLimit { bytes: Some(bucket), operations: None }
        };
        assert_eq!(disks, [limit(1 << 20); 2], "those of the image and of the VM");
        assert_eq!((receive, send), (Some(limit(125_000)), Some(limit(125_000))));
    });
}

pub fn damaged() {
    with_netd(damaged_in_namespace);
}

fn start(program: &Path, agent: &Agent) -> Netd {
    Netd(Command::new(program).arg("--socket").arg(agent.path("run/netd.sock")).spawn().unwrap())
}

fn damaged_in_namespace(program: &Path) {
    let agent = Agent::new();
    let _netd = start(program, &agent);
    with_content(&agent);
    let web = with_nic(vm(1, "web"), 2);
    let tap = web.nic.as_ref().unwrap().spec.id.to_string();
    agent.client.apply(plan(1, &[&web])).unwrap();
    agent.until_phase(web.vm, Phase::Running);
    let group = |interface: &str| {
        let links = run("ip -o link show up");
        let link = links.lines().find(|line| line.contains(interface));
        link.and_then(|line| line.split_once(" group ")?.1.split(' ').next().map(str::to_owned))
    };
    let is_whole = || {
        group(&tap).is_some_and(|own| Some(own) == group("bx-default"))
            && run("ip route show").contains(&tap)
            && run("nft list tables").contains("inet blixard")
    };
    assert!(is_whole());
    let mut published = web.clone();
    let port = PortSpec { protocol: Protocol::Tcp, address: None, host: 8080, nic: 80, count: 1 };
    published.nic.as_mut().unwrap().spec.ports = vec![port];
    agent.client.apply(plan(2, &[&published])).unwrap();
    let begin = Instant::now();
    while !run("nft list table inet blixard").contains("8080") {
        assert!(begin.elapsed() < REPAIR_TIME_MAX, "not published for a running VM\n{}", agent.log());
        std::thread::sleep(Duration::from_millis(5));
    }
    for damage in [
        "nft flush ruleset".to_owned(),
        "ip link delete bx-default".to_owned(),
        format!("ip link set {tap} group 0"),
        format!("ip link set {tap} down"),
    ] {
        run(&damage);
        let begin = Instant::now();
        while !is_whole() {
            assert!(begin.elapsed() < REPAIR_TIME_MAX, "not repaired: {damage}\n{}", agent.log());
            std::thread::sleep(Duration::from_millis(5));
        }
        println!("repaired after {} ms: {damage}", begin.elapsed().as_millis());
    }
}

pub fn removed_during_update() {
    with_netd(|program| {
        let agent = Agent::new();
        let netd = start_first(program, &agent);
        with_content(&agent);
        let mut vms: Vec<VmPlan> = (2..10).map(|number| with_nic(vm(number.into(), "web"), number)).collect();
        agent.client.apply(plan(1, &Vec::from_iter(&vms))).unwrap();
        for vm in &vms {
            agent.until_phase(vm.vm, Phase::Running);
        }
        for (host, vm) in (8080..).zip(&mut vms) {
            let port = PortSpec { protocol: Protocol::Tcp, address: None, host, nic: 80, count: 1 };
            vm.nic.as_mut().unwrap().spec.ports = vec![port];
        }
        let signal = |signal| kill(Pid::from_raw(netd.0.id().cast_signed()), signal).unwrap();
        signal(Signal::SIGSTOP);
        agent.client.apply(plan(2, &Vec::from_iter(&vms))).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        agent.client.apply(plan(3, &[])).unwrap();
        std::thread::sleep(Duration::from_millis(500));
        signal(Signal::SIGCONT);
        agent.until("no VM", |report| report.vms.is_empty());
        std::thread::sleep(Duration::from_millis(500));
        until("the removal of all TAPs", || !run("ip -o link").contains("bxv"));
    });
}

pub fn port_taken() {
    with_netd(|program| {
        let agent = Agent::new();
        let _netd = start_first(program, &agent);
        with_content(&agent);
        let [first, second] = [2_u8, 3].map(|number| {
            let mut web = with_nic(vm(number.into(), "web"), number);
            let port = PortSpec { protocol: Protocol::Tcp, address: None, host: 8080, nic: 80, count: 1 };
            web.nic.as_mut().unwrap().spec.ports = vec![port];
            web
        });
        agent.client.apply(plan(1, &[&first])).unwrap();
        let running = agent.until_phase(first.vm, Phase::Running);
        agent.client.apply(plan(2, &[&first, &second])).unwrap();
        let failed = agent.until_phase(second.vm, Phase::Failed);
        assert!(failed.refused, "another host may have the port");
        assert!(failed.reason.as_ref().unwrap().contains("8080"), "{failed:?}");
        assert_eq!(agent.vmms(), [running.vmm_pid.unwrap()]);
    });
}

pub fn late_netd() {
    with_netd(|program| {
        let agent = Agent::new();
        with_content(&agent);
        let web = with_nic(vm(1, "counted"), 2);
        agent.client.apply(plan(1, &[&web])).unwrap();
        let names_netd = |text: &String| text.starts_with("netd cannot be reached");
        agent.until("waiting for netd", |report| {
            report.problems.iter().any(names_netd)
                && report.netd_unreachable.as_ref().is_some_and(names_netd)
                && report.vms.iter().flat_map(|vm| &vm.reason).any(names_netd)
        });
        let _netd = start(program, &agent);
        agent.until_phase(web.vm, Phase::Running);
        agent.until("without the problem", |report| !report.problems.iter().any(names_netd));

        // The VMM says that the kernel passes the frames, and no guest has sent one to the TAP.
        let mut at_tap = samples();
        at_tap[0].value = Value::Count(0);
        assert_eq!(agent.client.metrics(web.vm).unwrap(), at_tap);
    });
}

pub fn lost() {
    with_netd(|program| {
        let mut agent = Agent::new();
        let _netd = start_first(program, &agent);
        // An agent checks the networks when it first reaches netd. That check must come before the removal.
        agent.restart();
        let web = with_nic(vm(1, "web"), 2);
        agent.client.apply(plan(1, &[&web])).unwrap();
        let netd = client(&agent);
        until("the network", || netd.list().unwrap().networks == ["default"]);
        // netd does not report its own changes as damage.
        netd.remove_network("default").unwrap();
        with_content(&agent);
        agent.until_phase(web.vm, Phase::Running);
        assert_eq!(netd.list().unwrap().networks, ["default"]);
    });
}

fn client(agent: &Agent) -> NetdClient {
    NetdClient::new(agent.path("run/netd.sock"))
}

/// Starts netd and waits until it replies.
pub fn start_first(program: &Path, agent: &Agent) -> Netd {
    let netd = start(program, agent);
    until("netd", || client(agent).list().is_ok());
    netd
}
