//! Tests the server with this process as its node.

use std::path::Path;

use blixard_agent_api::{AgentClient, Generation, HostPlan, MovePlan, MovesPlan, VmPlan};
use blixard_vmm_api::{MoveId, VmId};

use super::*;
use crate::plan_file;
use crate::system::boottime_ms;
use crate::vm::{RunningVmm, VmmState};
use crate::vmm_watch::VmmProcess;

/// Serves this process as the node until the process ends.
fn serve(folder: &Path) -> (Arc<Server>, AgentClient) {
    let mut host = crate::host::tests::host(folder);
    host.config.node_uid = nix::unistd::geteuid().as_raw();
    let (server, socket) = (Server::new(Arc::new(host)), folder.join("agent.sock"));
    let (serving, listener) = (Arc::clone(&server), Listener::bind(&socket, 0o600).unwrap());
    std::thread::spawn(move || serving.serve(&listener));
    (server, AgentClient::new(socket))
}

#[test]
fn a_connection_above_the_limit_is_refused_until_another_one_ends() {
    let folder = tempfile::tempdir().unwrap();
    let (server, node) = serve(folder.path());
    let take = |_| Counted::take(&server.connections, CONNECTIONS_MAX).unwrap();
    let others: Vec<Counted> = (0..CONNECTIONS_MAX).map(take).collect();
    let connection = Connection::connect(&folder.path().join("agent.sock")).unwrap();
    let message = connection.receive(MESSAGE_BYTES_MAX, Some(Instant::now() + REPLY_TIME_MAX)).unwrap();
    let reply: Reply = protocol::open(&message.unwrap()).unwrap().unwrap();
    assert_eq!(reply, Reply::Refused(refused(ProblemKind::Host, "too many requests at a time")));
    drop(others);
    node.observe(0, 0, 0).unwrap();
}

#[test]
fn a_node_with_another_protocol_changes_nothing_and_its_lease_file_counts() {
    use blixard_agent_api::HeldLease;
    use serde_json::json;

    let folder = tempfile::tempdir().unwrap();
    let (server, node) = serve(folder.path());
    node.apply(HostPlan { generation: Generation(4), ..HostPlan::default() }).unwrap();
    node.renew(Some(1), Generation(4)).unwrap();
    let apply = Request::Apply(HostPlan { generation: Generation(5), ..HostPlan::default() });
    let unknown = json!({"protocol": protocol::PROTOCOL + 1, "body": "unknown"});
    let known = json!({"protocol": protocol::PROTOCOL + 1, "body": apply});
    for (request, minutes) in [json!(apply), unknown, known].iter().zip(5..) {
        let (boot, until_ms) = (server.host.boot_id.clone(), boottime_ms() + minutes * 60_000);
        HeldLease { boot, until_ms, generation: Generation(4) }.put(&server.host.config.node_lease).unwrap();
        let connection = Connection::connect(&folder.path().join("agent.sock")).unwrap();
        let (reply, _) = connection.call::<Reply>(request, &[], Instant::now() + REPLY_TIME_MAX).unwrap();
        assert!(matches!(reply, Reply::Refused(it) if it.message.contains("different versions")));
        assert_eq!(server.host.freezer.lease().unwrap().until_ms, until_ms);
    }
    assert_eq!(node.observe(0, 0, 0).unwrap().generation, Generation(4));
}

#[test]
fn a_live_handover_is_only_appended_to_the_journal_and_no_other_whole_plan_is() {
    let folder = tempfile::tempdir().unwrap();
    let (_, node) = serve(folder.path());
    let vm: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
    let vm = VmPlan { nic: None, project: "shop".into(), ..vm };
    let (id, project, live) = (MoveId::from_u128(99), vm.project.clone(), Some(vm.vm));
    let moved = MovePlan { id, project, vms: vec![vm.vm], volumes: vec![], stored: vec![], live };
    let plan =
        |number| HostPlan { generation: Generation(number), vms: vec![vm.clone()], ..HostPlan::default() };
    let moves = MovesPlan { incoming: vec![moved], ..MovesPlan::default() };
    node.apply(HostPlan { moves, ..plan(4) }).unwrap();

    let state = folder.path().join("state");
    std::fs::create_dir(state.join("plan.new")).unwrap();
    node.apply(plan(5)).unwrap();
    node.apply(plan(6)).unwrap_err();
    assert_eq!(node.observe(0, 0, 0).unwrap().generation, Generation(5));
    // The next agent would find this after a power loss.
    assert_eq!(plan_file::load(&state).unwrap().unwrap().plan, plan(5));
    std::fs::remove_dir(state.join("plan.new")).unwrap();
    node.apply(plan(6)).unwrap();
    assert_eq!(plan_file::load(&state).unwrap().unwrap().plan, plan(6));
    assert!(!crate::plan_journal::exists(&state));
}

#[test]
fn an_exec_is_refused_for_now_while_the_guest_is_not_ready() {
    let folder = tempfile::tempdir().unwrap();
    let (server, node) = serve(folder.path());
    let (vm, (_reader, writer)) = (VmId::from_u128(1), std::io::pipe().unwrap());
    let process = Arc::new(VmmProcess { pid: 0, pidfd: writer.into(), stderr: None });
    server.host.change(vm, |entry| entry.vmm = VmmState::Running(RunningVmm::new(process, None)));
    let Err(AgentError::Refused(problem)) = node.open_exec(vm) else { panic!("not refused") };
    assert_eq!(problem, refused(ProblemKind::NotNow, "its guest is not ready"));
}
