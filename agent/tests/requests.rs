//! Requests of the node to an agent whose VMs do not reply.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing))]

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::{Child, Command};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent::cgroup::CgroupTree;
use blixard_agent::config::{Config, Settings};
use blixard_agent::host::{Host, NextAction};
use blixard_agent::launch::{CONTROL_SOCKET, EXIT_RECORD, VSOCK_SOCKET};
use blixard_agent::observe::observe_host;
use blixard_agent::process;
use blixard_agent::record::Record;
use blixard_agent::server::Server;
use blixard_agent::steps::Step;
use blixard_agent::system::boottime_ms;
use blixard_agent::vm::{RunningVmm, VmmState};
use blixard_agent::vmm_link;
use blixard_agent::vmm_watch::VmmProcess;
use blixard_agent_api::routing::RoutingUpdate;
use blixard_agent_api::usage::Scope;
use blixard_agent_api::{AgentClient, AgentError, Generation, HostPlan, ProjectName, VmPlan};
use blixard_ipc::Listener;
use blixard_vmm_api::control::{BootTimes, Event, FromVmm, Phase, Status};
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::{ExitReason, VmId, VolumeId};
use nix::sys::socket::{
    AddressFamily, Backlog, MsgFlags, SockFlag, SockType, UnixAddr, accept, bind, listen, send, socket,
};

fn config(folder: &std::path::Path) -> Config {
    let (state, run) = (folder.join("state"), folder.join("run"));
    for folder in [&state, &run] {
        std::fs::create_dir_all(folder).unwrap();
    }
    let settings = Settings {
        state: Some(state),
        run: Some(run),
        no_cgroup: true,
        node_uid: Some(nix::unistd::getuid().as_raw()),
        ..Settings::default()
    };
    Config::new(settings, None).unwrap()
}

/// An agent that neither observes its host nor starts anything.
fn host(folder: &std::path::Path) -> Arc<Host> {
    Arc::new(Host::open(config(folder), Ok(None)).unwrap().0)
}

/// Records that an agent was about to launch the VMM of a VM.
fn record_launching(host: &Host, plan: &VmPlan) {
    let (vm, start) = (plan.vm, plan.start);
    for record in [
        Record::Admit {
            vm,
            epoch: plan.epoch,
            slot: 0,
            ran: false,
            project: ProjectName::default(),
            image: None,
            arrival: None,
            saved: None,
        },
        Record::Begin { vm, start, at_ms: 1, plan: None },
        Record::Launching { vm, start, boot: host.boot_id.clone(), writes: vec![] },
    ] {
        assert!(host.record(record).is_ok());
    }
}

/// Adds a VM whose VMM is a process that does nothing.
fn running(host: &Host, vm: VmId) -> Child {
    let child = Command::new("sleep").arg("1000").spawn().unwrap();
    let pid = child.id().cast_signed();
    let process = VmmProcess { pid, pidfd: process::open(pid).unwrap(), stderr: None };
    host.change(vm, |entry| entry.vmm = VmmState::Running(RunningVmm::new(Arc::new(process), None)));
    std::fs::create_dir_all(host.config.sockets_of(vm)).unwrap();
    child
}

/// The socket at which the VMM of a VM accepts control connections.
fn control_socket(host: &Host, vm: VmId) -> OwnedFd {
    let listener = socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None).unwrap();
    let address = UnixAddr::new(&host.config.sockets_of(vm).join(CONTROL_SOCKET)).unwrap();
    bind(listener.as_raw_fd(), &address).unwrap();
    listen(&listener, Backlog::new(1).unwrap()).unwrap();
    listener
}

#[test]
fn execs_that_no_guest_answers_keep_neither_plans_nor_reports_nor_leases_from_being_answered() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let plan: VmPlan = serde_json::from_str(include_str!("plan.json")).unwrap();
    let vm = plan.vm;
    let mut silent = running(&host, vm);
    let status = format!(r#"{{"vm":"{vm}","phase":"running","guest_ready":true}}"#);
    let status: Status = serde_json::from_str(&status).unwrap();
    host.change(vm, |entry| entry.vmm.running_mut().unwrap().status = Some(status));
    let sockets = host.config.sockets_of(vm);
    let _listener = UnixListener::bind(sockets.join(VSOCK_SOCKET)).unwrap();

    let socket = folder.path().join("agent.sock");
    let listener = Listener::bind(&socket, 0o600).unwrap();
    // Ends with the test's process.
    thread::spawn(move || Server::new(host).serve(&listener));
    let node = AgentClient::new(&socket);
    let begun = Instant::now();
    let execs: Vec<_> = (0..100)
        .map(|_| {
            let node = node.clone();
            thread::spawn(move || node.open_exec(vm).unwrap_err().to_string())
        })
        .collect();
    let mut slowest = Duration::ZERO;
    while begun.elapsed() < Duration::from_secs(2) {
        let asked = Instant::now();
        node.observe(0, 0, 0).unwrap();
        node.apply(HostPlan { generation: Generation(1), ..HostPlan::default() }).unwrap();
        node.renew(Some(boottime_ms() + 60_000), Generation(1)).unwrap();
        slowest = slowest.max(asked.elapsed());
    }
    silent.kill().unwrap();
    silent.wait().unwrap();
    // A request behind an exec would wait for 15 s, until the agent gives up on the guest.
    assert!(slowest < Duration::from_secs(8), "{slowest:?}");
    for exec in execs {
        exec.join().unwrap();
    }
}

#[test]
fn a_vmm_that_says_something_else_a_thousand_times_changes_the_report_a_few_times_a_second() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let plan: VmPlan = serde_json::from_str(include_str!("plan.json")).unwrap();
    let vm = plan.vm;
    host.core().set_plan(HostPlan { vms: vec![plan], ..HostPlan::default() });
    let mut process = running(&host, vm);
    let listener = control_socket(&host, vm);
    let hearing = Arc::clone(&host);
    // Ends with the test's process.
    thread::spawn(move || vmm_link::run(&hearing));
    vmm_link::reconnect(&host, vm);
    let agent = accept(&listener).unwrap();
    let revision = || host.report_after(0, 0, Instant::now()).revision;

    let (before, begun) = (revision(), Instant::now());
    for n in 0..1000_u64 {
        let odd = n % 2 == 1;
        let status = Status {
            vm,
            phase: if odd { Phase::Paused } else { Phase::Running },
            guest_ready: odd,
            workload: odd.then_some(WorkloadExit::Code(u8::try_from(n % 200).unwrap())),
            storage_problem: None,
            guest_problem: Some(format!("problem {n}")),
            health: None,
            times: BootTimes { guest_ready_us: Some(n), ..BootTimes::default() },
            landlock: None,
            io_uring_errno: None,
            shortage: Default::default(),
            migration: None,
            can_migrate: false,
            has_secrets: false,
            standby: None,
        };
        let told = serde_json::to_vec(&FromVmm::Event(Event::Changed(status))).unwrap();
        send(agent.as_raw_fd(), &told, MsgFlags::empty()).unwrap();
        thread::sleep(Duration::from_micros(500));
    }
    // One change for the first status, then at most one pause and one resume in each second that has begun.
    let most = 3 + 2 * (begun.elapsed().as_secs() + 1);
    let changes = revision() - before;
    process.kill().unwrap();
    process.wait().unwrap();
    assert!((2..=most).contains(&changes), "{changes} changes, {most} at most");
}

#[test]
fn an_import_beyond_the_limit_of_copies_is_refused_as_busy() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let socket = folder.path().join("agent.sock");
    let listener = Listener::bind(&socket, 0o600).unwrap();
    let serving = Arc::clone(&host);
    thread::spawn(move || Server::new(serving).serve(&listener));
    // Four imports wait for this lock.
    let state = host.core();
    let (done, answers) = std::sync::mpsc::channel();
    for number in 0..5 {
        let (node, done, file) = (AgentClient::new(&socket), done.clone(), tempfile::tempfile().unwrap());
        thread::spawn(move || done.send(node.import_volume(VolumeId::from_parts(1, number), &file)).ok());
    }
    let Ok(Err(AgentError::Refused(problem))) = answers.recv_timeout(Duration::from_secs(30)) else {
        panic!("the fifth import is not refused");
    };
    assert_eq!(problem.kind, blixard_agent_api::ProblemKind::Busy, "{}", problem.message);
    drop(state);
}

#[test]
fn leases_are_renewed_while_the_state_is_locked_and_after_a_plan_that_cannot_be_carried_out() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let socket = folder.path().join("agent.sock");
    let listener = Listener::bind(&socket, 0o600).unwrap();
    let serving = Arc::clone(&host);
    // Ends with the test's process.
    thread::spawn(move || Server::new(serving).serve(&listener));
    let node = AgentClient::new(&socket);
    let good = HostPlan { cluster: 7, generation: Generation(1), ..HostPlan::default() };
    host.core().set_plan(good.clone());
    node.renew(Some(boottime_ms() + 60_000), Generation(1)).unwrap_err();
    let mut vm: VmPlan = serde_json::from_str(include_str!("plan.json")).unwrap();
    vm.memory_mib = u32::MAX;
    let bad = HostPlan { generation: Generation(2), vms: vec![vm], ..good };
    let refused = node.apply(bad).unwrap_err();
    assert!(format!("{refused:?}").contains("memory"), "{refused:?}");
    node.renew(Some(boottime_ms() + 60_000), Generation(1)).unwrap();

    // Like a thread that writes a record to a disk that hangs.
    let state = host.core();
    let (done, renewed) = std::sync::mpsc::channel();
    thread::spawn(move || done.send(node.renew(Some(boottime_ms() + 120_000), Generation(1)).is_ok()));
    assert_eq!(renewed.recv_timeout(Duration::from_secs(30)), Ok(true));
    drop(state);
}

#[test]
fn a_connection_that_a_vmm_closes_at_once_does_not_stay_its_connection() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let vm = VmId::from_u128(1);
    let mut process = running(&host, vm);
    let listener = control_socket(&host, vm);
    let receiving = Arc::clone(&host);
    // These two end with the test's process.
    thread::spawn(move || vmm_link::run(&receiving));
    thread::spawn(move || while accept(&listener).is_ok() {});
    for _ in 0..20 {
        // Connecting and the end of the connection then compete for the state.
        let state = host.core();
        let connecting = Arc::clone(&host);
        let connected = thread::spawn(move || vmm_link::reconnect(&connecting, vm));
        thread::sleep(Duration::from_millis(20));
        drop(state);
        connected.join().unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while !host.core().vms[&vm].lacks_link() {
            assert!(Instant::now() < deadline, "the agent would never connect again");
            thread::sleep(Duration::from_millis(1));
        }
    }
    process.kill().unwrap();
    process.wait().unwrap();
}

#[test]
fn a_start_whose_process_could_not_be_recorded_is_not_repeated_when_its_vmm_ends() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let plan: VmPlan = serde_json::from_str(include_str!("plan.json")).unwrap();
    let vm = plan.vm;
    record_launching(&host, &plan);
    host.core().set_plan(HostPlan { vms: vec![plan], ..HostPlan::default() });
    // The VMM runs, but the disk was too full for `launched`.
    let mut process = running(&host, vm);
    process.kill().unwrap();
    process.wait().unwrap();
    host.change(vm, |entry| {
        let process = Arc::clone(&entry.vmm.running().unwrap().process);
        entry.vmm.set_exited(&process, "it ended".into());
    });
    assert_eq!(host.core().next_action(vm, &host), NextAction::Step(Step::RecordExit));
}

#[test]
fn a_start_that_ran_and_ended_while_there_was_no_agent_is_not_repeated() {
    let plan: VmPlan = serde_json::from_str(include_str!("plan.json")).unwrap();
    let vm = plan.vm;
    let next_action = |exit_record: &[u8]| {
        let folder = tempfile::tempdir().unwrap();
        let dies = host(folder.path());
        record_launching(&dies, &plan);
        let files = dies.config.files_of(vm);
        std::fs::create_dir_all(&files).unwrap();
        std::fs::write(files.join(EXIT_RECORD), exit_record).unwrap();
        drop(dies);
        let (next, recorded) = Host::open(config(folder.path()), Ok(None)).unwrap();
        next.core().set_plan(HostPlan { vms: vec![plan.clone()], ..HostPlan::default() });
        observe_host(&next, recorded).unwrap();
        next.core().next_action(vm, &next)
    };
    let reason = ExitReason::PowerOff;
    let ended = ExitRecord {
        vm,
        reason,
        workload: None,
        guest_problem: None,
        events: vec![],
        unassigned: false,
        out_of_memory: false,
        standby: None,
        changes: std::collections::BTreeMap::new(),
    };
    let ended = serde_json::to_vec(&ended).unwrap();
    assert_eq!(next_action(&ended), NextAction::Step(Step::RecordExit));
    assert_ne!(next_action(&[]), NextAction::Step(Step::RecordExit), "no VMM has run");
}

/// Serves an agent with these cgroups until the test's process ends.
fn serve(folder: &std::path::Path, cgroups: Option<CgroupTree>) -> AgentClient {
    let host = Arc::new(Host::open(config(folder), Ok(cgroups)).unwrap().0);
    let socket = folder.join("agent.sock");
    let listener = Listener::bind(&socket, 0o600).unwrap();
    thread::spawn(move || Server::new(host).serve(&listener));
    AgentClient::new(socket)
}

#[test]
fn a_reading_has_the_time_of_each_vm_and_only_processor_time_on_request() {
    let folder = tempfile::tempdir().unwrap();
    let tree = CgroupTree::of_others(&folder.path().join("cgroups"));
    for leaf in (1..=50).map(|number| tree.leaf(VmId::from_u128(number))) {
        std::fs::create_dir_all(&leaf).unwrap();
        std::fs::write(leaf.join("cpu.stat"), "usage_usec 5\n").unwrap();
        std::fs::write(leaf.join("memory.current"), "900\n").unwrap();
    }
    let agent = serve(folder.path(), Some(tree));
    for (scope, memory_bytes) in [(Scope::All, Some(900)), (Scope::Cpu, None)] {
        let vms = agent.usage(scope).unwrap().vms;
        assert!(vms.iter().all(|vm| (vm.cpu_us, vm.memory_bytes) == (Some(5), memory_bytes)), "{vms:?}");
        assert!(vms[49].after_us > vms[0].after_us, "{vms:?}");
    }
}

#[test]
fn an_agent_without_cgroups_refuses_a_reading_instead_of_listing_no_vms() {
    let folder = tempfile::tempdir().unwrap();
    let usage = serve(folder.path(), None).usage(Scope::All);
    assert!(matches!(usage, Err(AgentError::Refused(_))), "{usage:?}");
}

#[test]
fn a_routing_that_netd_does_not_answer_holds_up_no_lease_and_another_cluster_sends_none() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    record_launching(&host, &serde_json::from_str(include_str!("plan.json")).unwrap());
    let netd = Listener::bind(&host.config.netd, 0o600).unwrap();
    let socket = folder.path().join("agent.sock");
    let listener = Listener::bind(&socket, 0o600).unwrap();
    thread::spawn(move || Server::new(host).serve(&listener));
    let node = AgentClient::new(&socket);
    let plan = |cluster| HostPlan { cluster, generation: Generation(1), ..HostPlan::default() };
    let refusal = || match node.route(RoutingUpdate::default()) {
        Err(AgentError::Refused(problem)) => problem.message,
        other => panic!("{other:?}"),
    };
    node.apply(plan(7)).unwrap();
    thread::scope(|scope| {
        let waiting = scope.spawn(refusal);
        let silent = netd.accept().unwrap();
        node.apply(plan(7)).unwrap();
        node.renew(Some(boottime_ms() + 60_000), Generation(1)).unwrap();
        assert!(!waiting.is_finished());
        drop((silent, netd));
        assert!(waiting.join().unwrap().contains("netd cannot be reached"));
    });
    node.apply(plan(8)).unwrap_err();
    assert!(refusal().contains("no plan"));
}
