//! VMs that sleep while they are idle, with a real agent and a real netd.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use blixard_agent_api::{ForkPlan, Phase, Start, VmPlan};
use blixard_vmm_api::VmId;

use super::agent::{Agent, of, plan, vm, with_content};
use super::guest::SLEEPY;
use super::network::{start_first, with_netd};
use super::release::{self, with_nic};
use super::templates::{console, until};

const IDLE: Duration = Duration::from_millis(200);

fn sleepy(number: u128) -> VmPlan {
    VmPlan { idle_suspend_ms: u64::try_from(IDLE.as_millis()).ok(), ..vm(number, SLEEPY) }
}

fn until_asleep(agent: &Agent, vm: &VmPlan) {
    let report =
        agent.until("asleep", |it| of(it, vm.vm).is_some_and(|vm| vm.asleep && vm.vmm_pid.is_none()));
    let report = of(&report, vm.vm).unwrap();
    assert_eq!((report.phase, report.guest_ready, report.ended_at_ms), (Phase::Running, true, None));
}

fn wakes(agent: &Agent, vm: &VmPlan) -> usize {
    console(agent, vm).matches("continues").count()
}

pub fn requests() {
    let mut agent = Agent::new();
    with_content(&agent);
    let (a, b) = (sleepy(1), sleepy(2));
    agent.client.apply(plan(1, &[a.clone(), b.clone()])).unwrap();
    until_asleep(&agent, &a);
    until_asleep(&agent, &b);
    agent.restart();
    agent.client.metrics(a.vm).unwrap_err();
    agent.client.open_log(a.vm).unwrap();

    let stream = agent.client.open_exec(a.vm).unwrap();
    sleep(6 * IDLE);
    let report = agent.until_phase(a.vm, Phase::Running);
    assert!(!report.asleep && report.vmm_pid.is_some(), "its stream is open");
    drop(stream);
    until_asleep(&agent, &a);
    assert_eq!([&a, &b].map(|vm| wakes(&agent, vm)), [1, 0]);

    let fork = Some(ForkPlan { of: b.vm, start: b.start, snapshot: VmId::from_u128(9) });
    let child = VmPlan { fork, ..vm(3, "child") };
    agent.client.apply(plan(2, &[a.clone(), b.clone(), child.clone()])).unwrap();
    agent.until_phase(child.vm, Phase::Running);
    assert_eq!(console(&agent, &child), "child runs as sleepy\n");

    // Before a new start it shuts down, unless its memory does not fit the new plan.
    until_asleep(&agent, &b);
    let (a, b) = (VmPlan { start: Start(2), ..a }, VmPlan { start: Start(2), memory_mib: 160, ..b });
    agent.client.apply(plan(3, &[a.clone(), b.clone()])).unwrap();
    until("new starts", || [&a, &b].iter().all(|vm| console(&agent, vm).matches("runs").count() == 2));
    assert_eq!([&a, &b].map(|vm| wakes(&agent, vm)), [2, 1]);
}

pub fn packets() {
    with_netd(packets_in_namespace);
}

fn packets_in_namespace(program: &Path) {
    let mut agent = Agent::new();
    let netd = start_first(program, &agent);
    with_content(&agent);
    let (a, b) = (with_nic(sleepy(1), 2), with_nic(sleepy(2), 3));
    agent.client.apply(release::plan(1, &[&a, &b])).unwrap();
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    let has_got = |agent: &Agent, byte: u8| console(agent, &a).contains(&format!("frame {byte}\n"));
    until_asleep(&agent, &b);
    until_asleep(&agent, &a);

    // The packet that wakes it is not lost, and further ones keep it awake.
    let begin = Instant::now();
    socket.send_to(&[1], "10.88.0.2:9").unwrap();
    until("the first packet", || has_got(&agent, 1));
    println!("woken after {} ms", begin.elapsed().as_millis());
    // A busy machine can delay this thread for so long that the VM is really idle.
    let mut gaps = 0;
    for _ in 0..50 {
        let sent = Instant::now();
        socket.send_to(&[2], "10.88.0.2:9").unwrap();
        sleep(IDLE / 10);
        gaps += usize::from(sent.elapsed() > IDLE / 2);
    }
    assert!(wakes(&agent, &a) <= 2 + gaps, "{}", console(&agent, &a));

    let until_woken = |agent: &Agent, byte| {
        until("a packet", || socket.send_to(&[byte], "10.88.0.2:9").is_ok() && has_got(agent, byte));
        until_asleep(agent, &a);
    };
    until_asleep(&agent, &a);
    drop(netd);
    let _netd = start_first(program, &agent);
    agent.restart();
    until_woken(&agent, 3);
    // A reboot removes the TAP too.
    let tap = a.nic.as_ref().unwrap().spec.id.to_string();
    assert!(Command::new("ip").args(["link", "delete", &tap]).status().unwrap().success());
    until_woken(&agent, 4);
    assert_eq!(wakes(&agent, &b), 0);
}
