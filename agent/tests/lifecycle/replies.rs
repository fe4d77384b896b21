//! What the node gets for requests that read something, and for requests that are wrong.

use std::fmt::Debug;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use blixard_agent_api::plan::{NamedVolumePlan, VOLUMES_MAX};
use blixard_agent_api::protocol::{self, Numbered};
use blixard_agent_api::{
    AgentError, Generation, HostPlan, Phase, ProblemKind, ProjectName, Reply, Request, VmPlan,
};
use blixard_ipc::Connection;
use blixard_netd_api::NicId;
use blixard_vmm_api::streams::StreamMode;
use blixard_vmm_api::{VmId, VolumeId};
use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::agent::{Agent, blob, plan, vm, with_content};
use super::release::{self, with_nic};
use super::vmm::samples;

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, AgentError>, kind: ProblemKind, text: &str) {
    let Err(AgentError::Refused(problem)) = &result else { panic!("not refused with {text:?}: {result:?}") };
    assert!(problem.kind == kind && problem.message.contains(text), "not {text:?}: {problem:?}");
}

/// The text of a file that must be open for reading only.
fn read_only(file: OwnedFd) -> String {
    let (mut file, mut text) = (File::from(file), String::new());
    file.read_to_string(&mut text).unwrap();
    assert!(file.write_all(b"more").is_err(), "the node can change the file");
    text
}

pub fn content() {
    let agent = Agent::new();
    let stored = agent.put(b"something");
    assert_eq!(read_only(agent.client.open_blob(stored.digest).unwrap()), "something");
    let other = blob(b"other");
    assert_refused(agent.client.open_blob(other.digest), ProblemKind::NotFound, &other.digest.to_string());

    // The node repeats a request only if the host is the cause.
    std::fs::remove_dir_all(agent.path("state/blobs")).unwrap();
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(b"other").unwrap();
    assert_refused(agent.client.put_blob(other, &file), ProblemKind::Host, "cannot create a file");
}

pub fn streams() {
    let agent = Agent::new();
    let a = VmPlan { cmdline: StreamMode::Recorded.word(), ..vm(1, "a") };
    let unknown = vm(2, "b").vm;
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Preparing);
    assert_refused(agent.client.open_console(a.vm), ProblemKind::NotNow, "it does not run");
    assert_refused(agent.client.open_log(a.vm), ProblemKind::NotNow, "it has printed nothing yet");
    assert_refused(agent.client.open_output(a.vm), ProblemKind::NotNow, "its output is not recorded");
    assert_refused(agent.client.open_output(unknown), ProblemKind::NotFound, &unknown.to_string());

    with_content(&agent);
    agent.until_phase(a.vm, Phase::Running);
    std::fs::write(agent.path(&format!("state/vm/{}/output.log", a.vm)), "hello").unwrap();
    assert_eq!(read_only(agent.client.open_output(a.vm).unwrap()), "hello");

    let socket = agent.path(&format!("run/vm/{}/console.sock", a.vm));
    let console = UnixStream::from(agent.client.open_console(a.vm).unwrap());
    assert_eq!(console.peer_addr().unwrap().as_pathname(), Some(socket.as_path()));
    let flags = OFlag::from_bits_retain(fcntl(&console, FcntlArg::F_GETFL).unwrap());
    assert!(!flags.contains(OFlag::O_NONBLOCK));
    std::fs::remove_file(socket).unwrap();
    assert_refused(agent.client.open_console(a.vm), ProblemKind::Host, "cannot connect to the VMM");
}

pub fn metrics() {
    let agent = Agent::new();
    with_content(&agent);
    let vms = [vm(1, "counted"), vm(2, "older"), vm(3, "short")];
    agent.client.apply(plan(1, &vms)).unwrap();
    let [counted, older, ended] = vms.map(|planned| planned.vm);
    agent.until_phase(counted, Phase::Running);
    assert_eq!(agent.client.metrics(counted).unwrap(), samples());
    agent.assert_logged("a VMM cannot use io_uring", 1);
    agent.until_phase(older, Phase::Running);
    assert_refused(agent.client.metrics(older), ProblemKind::Host, "the VMM does not understand");
    agent.until_phase(ended, Phase::Stopped);
    assert_refused(agent.client.metrics(ended), ProblemKind::NotNow, "it does not run");
}

pub fn findings() {
    let mut agent = Agent::new();
    // The check of this device would load its module.
    agent.options = vec!["--no-vhost-net".into()];
    agent.restart();
    with_content(&agent);
    let a = vm(1, "short");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    let of_kept_disks = || agent.client.doctor().unwrap().into_iter().find(|f| f.check == "kept disks");
    assert_eq!(of_kept_disks(), None);
    agent.client.apply(plan(2, &[])).unwrap();
    agent.until("a kept disk", |report| report.kept.len() == 1);
    let finding = of_kept_disks().unwrap();
    assert_eq!(finding.found, "disks that stay until you remove them: 1");
    assert!(finding.fix.unwrap().contains("blixard volume ls --kept"));
}

pub fn wrong_requests() {
    let agent = Agent::new();
    let a = vm(1, "a");
    // One connection serves all of them.
    let connection = Connection::connect(&agent.path("run/agent.sock")).unwrap();
    for (request, text) in [
        (Request::PutBlob(a.image), "exactly one descriptor is needed"),
        (Request::ImportVolume { id: VolumeId::from_untyped(a.vm) }, "exactly one descriptor is needed"),
        (Request::StopAll { within_ms: 3_600_001 }, "at most 3600000 milliseconds are allowed"),
    ] {
        let deadline = Instant::now() + Duration::from_secs(20);
        connection.send(&Numbered::new(&request), &[], deadline).unwrap();
        let reply = protocol::open(&connection.receive(1 << 16, Some(deadline)).unwrap().unwrap()).unwrap();
        let Some(Reply::Refused(problem)) = reply else { panic!("{request:?} is not refused") };
        assert_eq!((problem.kind, problem.message.as_str()), (ProblemKind::Invalid, text));
    }
    // After an accepted shutdown no VM would start.
    with_content(&agent);
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
}

fn volume(id: VmId) -> NamedVolumePlan {
    NamedVolumePlan {
        id: VolumeId::from_untyped(id),
        name: String::new(),
        project: ProjectName::default(),
        size_bytes: 16 << 20,
        copy_of: None,
        import: false,
        exists: false,
        saved: None,
        shared: false,
    }
}

pub fn wrong_plans() {
    let agent = Agent::new();
    let web = with_nic(vm(1, "web"), 2);
    let wrong = |text: &str, change: &dyn Fn(&mut HostPlan)| {
        let mut plan = release::plan(1, &[&web]);
        change(&mut plan);
        assert_refused(agent.client.apply(plan), ProblemKind::Invalid, text);
    };
    let other = vm(2, "other").vm;
    wrong("1024 networks are allowed", &|plan| plan.networks = vec![plan.networks[0].clone(); 1025]);
    wrong("network \"default\": listed twice", &|plan| plan.networks.push(plan.networks[0].clone()));
    wrong("the plan has no network \"default\"", &|plan| plan.networks.clear());
    wrong("nic.spec.id", &|plan| plan.vms[0].nic.as_mut().unwrap().spec.id = NicId::new(web.vm, 1));
    wrong("project: at most 255 bytes", &|plan| plan.vms[0].project = "p".repeat(256).into());
    wrong("10000 volumes are allowed", &|plan| plan.volumes = vec![volume(other); VOLUMES_MAX + 1]);
    wrong(&format!("volume {other}: listed twice"), &|plan| plan.volumes = vec![volume(other); 2]);
    wrong("a volume has the same identity", &|plan| plan.volumes = vec![volume(web.vm)]);
    let report = agent.client.observe(0, 0, 0).unwrap();
    assert_eq!((report.generation, report.vms.len()), (Generation(0), 0));
}
