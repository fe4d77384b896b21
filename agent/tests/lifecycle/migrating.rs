//! VMs that move between two real agents with their memory.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};

use blixard_agent::system::boottime_ms;
use blixard_agent_api::moves::MoveRequest;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{
    Generation, HostPlan, Inactive, MovePlan, MovesPlan, Phase, ProjectName, Start, VmPlan,
};
use blixard_netd_api::{PortSpec, Protocol};
use blixard_vmm_api::MoveId;
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::migration::{self, Stage};

use super::agent::{Agent, of, plan, read, vm, volume, with_content, write};
use super::guest::SLEEPY;
use super::moving_pair::{Group, Pair, Step};
use super::network::{run, start_first, with_netd};
use super::release::{self, with_nic};
use super::resting::{inactive, is_paused, status};
use super::templates::{console, until};

/// A running VM with data on its disk.
fn pair(vm: &VmPlan) -> Pair {
    let mut pair = Pair::new();
    pair.group.vms.push(vm.clone());
    pair.source.run(&pair.group);
    pair.source.agent.until_phase(vm.vm, Phase::Running);
    write(&pair.source.agent, vm.vm, b"one");
    pair.group.vms[0].has_volume = true;
    pair
}

/// Plans a live move, and returns the streams of the sender and the receiver.
fn begin(pair: &mut Pair) -> (File, File) {
    begin_with(pair, &pair.group.moved(), HostPlan::default())
}

/// The same with this group and this rest of the plan for the target.
fn begin_with(pair: &mut Pair, moved: &Group, rest: HostPlan) -> (File, File) {
    pair.id = MoveId::from_u128(pair.id.to_u128() + 1);
    let (id, vm) = (pair.id, pair.group.vms[0].vm);
    let moves = vec![MovePlan {
        id,
        project: ProjectName::default(),
        vms: vec![vm],
        volumes: vec![],
        stored: vec![],
        live: Some(vm),
    }];
    let outgoing = MovesPlan { outgoing: moves.clone(), ..MovesPlan::default() };
    pair.source.plan(&pair.group, HostPlan { moves: outgoing, ..HostPlan::default() });
    pair.target
        .plan(moved, HostPlan { moves: MovesPlan { incoming: moves, ..MovesPlan::default() }, ..rest });
    pair.take(Step::Describe).unwrap();
    pair.take(Step::Prepare).unwrap();
    let to = pair.target.ask(id, &MoveRequest::Receive).unwrap().1.unwrap();
    (pair.source.ask(id, &MoveRequest::Send).unwrap().1.unwrap(), to)
}

/// Carries out a live move until only the handover is missing.
fn load(pair: &mut Pair) {
    let streams = begin(pair);
    finish(pair, streams);
}

fn finish(pair: &mut Pair, (from, mut to): (File, File)) {
    pair.source.ask(pair.id, &MoveRequest::Vmm(migration::Request::Finish { checksum: false })).unwrap();
    pair.take(Step::Copy).unwrap();
    let mut memory = String::new();
    BufReader::new(from).read_line(&mut memory).unwrap();
    to.write_all(memory.as_bytes()).unwrap();
    assert!(is_paused(&pair.target.agent, pair.group.vms[0].vm));
    pair.take(Step::Complete).unwrap();
}

fn kill(pid: i32) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).unwrap();
}

pub fn there_and_back() {
    let a = vm(1, "caching");
    let mut pair = pair(&a);
    let began = pair.source.agent.until_phase(a.vm, Phase::Running).started_at_ms;
    for round in 1..=2 {
        load(&mut pair);
        if round == 2 {
            pair.source.agent.restart();
            pair.target.agent.restart();
            pair.target.agent.until("marked", |report| report.arriving == [pair.id]);
        }
        assert!(is_paused(&pair.source.agent, a.vm) && is_paused(&pair.target.agent, a.vm));
        pair.take(Step::HandOver).unwrap();
        pair.take(Step::Arrive).unwrap();
        assert!(!is_paused(&pair.target.agent, a.vm));
        let report = pair.target.agent.until_phase(a.vm, Phase::Running);
        assert_eq!((report.start, report.started_at_ms), (Start(1), began));
        until("the end of the source's VMM", || pair.source.agent.vmms().is_empty());
        assert_eq!(&read(&pair.source.agent, a.vm), b"one", "the source has not flushed");
        assert_eq!(&read(&pair.target.agent, a.vm), b"one");
        pair.take(Step::Clean).unwrap();
        pair.source.until_empty();
        let log = format!("caching runs\n{}", "caching continues\n".repeat(round));
        assert_eq!(console(&pair.target.agent, &a), log);
        pair.turn();
    }
}

pub fn cancelled() {
    let a = vm(1, "a");
    let mut pair = pair(&a);
    let pid = pair.source.agent.vmms();
    let streams = begin(&mut pair);
    pair.fail();
    until("the cancellation", || status(&pair.source.agent, a.vm).migration.is_none());
    pair.target.until_empty();
    drop(streams);

    load(&mut pair);
    pair.source.agent.restart();
    assert_eq!(pair.source.agent.until_phase(a.vm, Phase::Running).reason, None);
    assert_eq!(status(&pair.source.agent, a.vm).migration.unwrap().stage, Stage::Sealed);
    pair.fail();
    until("the guest to run", || !is_paused(&pair.source.agent, a.vm));
    pair.target.until_empty();
    assert_eq!((pair.source.agent.vmms(), pair.target.agent.vmms()), (pid, vec![]));
}

pub fn receiver_ends() {
    let a = vm(1, "a");
    let mut pair = pair(&a);
    drop(begin(&mut pair));
    let has_ended = |why: &String| why.contains("the stream has ended");
    pair.target.agent.until("ended", |it| of(it, a.vm).unwrap().reason.iter().any(has_ended));
    assert!(has_ended(&pair.target.ask(pair.id, &MoveRequest::Receive).unwrap_err().message));
    pair.target.agent.restart();
    assert_eq!(pair.target.agent.until_phase(a.vm, Phase::Preparing).ended_at_ms, None);

    // The next move follows without a plan in between.
    load(&mut pair);
    let [receiver] = pair.target.agent.vmms().try_into().unwrap();
    kill(receiver);
    pair.target.agent.until("ended", |report| of(report, a.vm).unwrap().vmm_pid.is_none());
    pair.after(Step::Complete).unwrap();
    let report = pair.target.agent.until_phase(a.vm, Phase::Failed);
    assert_eq!((report.start, report.interrupted), (Start(1), true));
    pair.turn();
    pair.group.vms[0].start = Start(2);
    pair.source.run(&pair.group);
    pair.source.agent.until_phase(a.vm, Phase::Running);
    assert_eq!(console(&pair.source.agent, &a).matches("runs").count(), 2);
    assert_eq!(&read(&pair.source.agent, a.vm), b"one");
}

pub fn waits() {
    let a = VmPlan { on_lease_end: OnLeaseEnd::Freeze, ..vm(1, "a") };
    let mut pair = pair(&a);
    pair.group.vms[0].inactive = Some(Inactive::Paused);
    load(&mut pair);
    pair.after(Step::Complete).unwrap();
    pair.target.agent.until_phase(a.vm, Phase::Paused);
    pair.source.until_empty();
    pair.turn();
    pair.group.vms[0].inactive = None;
    pair.source.run(&pair.group);
    pair.source.agent.until_phase(a.vm, Phase::Running);

    // Without a lease, the VM may have been placed a third time.
    load(&mut pair);
    pair.target.agent.client.renew(Some(boottime_ms()), Generation(0)).unwrap();
    pair.take(Step::HandOver).unwrap();
    until("the end of the source's VMM", || pair.source.agent.vmms().is_empty());
    assert_eq!(pair.target.agent.client.observe(0, 0, 0).unwrap().arriving, [pair.id]);
    pair.target.agent.client.renew(Some(boottime_ms() + 60_000), Generation(0)).unwrap();
    pair.take(Step::Arrive).unwrap();
    assert!(!is_paused(&pair.target.agent, a.vm));
}

pub fn resting() {
    let a = VmPlan { idle_suspend_ms: Some(100), ..vm(1, SLEEPY) };
    let mut pair = pair(&a);
    pair.source.agent.until("asleep", |report| of(report, a.vm).unwrap().asleep);
    load(&mut pair);
    pair.after(Step::Complete).unwrap();
    pair.source.until_empty();
    pair.turn();

    pair.group.vms[0] = inactive(Inactive::Suspended, &pair.group.vms[0]);
    pair.source.run(&pair.group);
    pair.source.agent.until_phase(a.vm, Phase::Suspended);
    pair.up_to(Step::Clean);
    pair.target.agent.until_phase(a.vm, Phase::Suspended);
    pair.source.until_empty();
    pair.turn();
    (pair.group.vms[0].inactive, pair.group.vms[0].idle_suspend_ms) = (None, None);
    pair.source.run(&pair.group);
    pair.source.agent.client.open_exec(a.vm).unwrap();
    assert_eq!(console(&pair.source.agent, &a), format!("sleepy runs\n{}", "sleepy continues\n".repeat(3)));
    assert!(volume(&pair.source.agent, a.vm).exists());
}

pub fn ports() {
    with_netd(|program| {
        let mut pair = pair(&vm(1, "a"));
        // Only the target has a network, because both hosts are in one namespace.
        let _netd = start_first(program, &pair.target.agent);
        let (mut moved, networks) = (pair.group.moved(), release::plan(0, &[]));
        moved.vms[0] = with_nic(moved.vms[0].clone(), 2);
        let port = PortSpec { protocol: Protocol::Tcp, address: None, host: 8080, nic: 80, count: 1 };
        moved.vms[0].nic.as_mut().unwrap().spec.ports = vec![port];
        let is_published = || run("nft list table inet blixard").contains("8080");
        let streams = begin_with(&mut pair, &moved, networks.clone());
        finish(&mut pair, streams);
        pair.target.agent.restart();
        std::thread::sleep(std::time::Duration::from_millis(300));
        assert!(!is_published());
        pair.target.plan(&moved, networks);
        pair.take(Step::Arrive).unwrap();
        assert!(is_published() && !is_paused(&pair.target.agent, moved.vms[0].vm));
    });
}

pub fn baseline() {
    let agent = Agent::new();
    with_content(&agent);
    let reported = agent.client.observe(0, 0, 0).unwrap().cpu.unwrap();
    assert_eq!(reported.vendor, "StandIn");
    let (a, cpu) = (vm(1, "featured"), Some(Baseline { name: Some("common".into()), ..reported }));
    agent.client.apply(HostPlan { cpu, ..plan(1, std::slice::from_ref(&a)) }).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    assert_eq!(console(&agent, &a), "featured runs\ncommon");
}
