//! What keeps agent, guard and the other commands from starting, and what does not.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent::lease_file::MARKER;
use blixard_agent_api::request::FindingState;
use blixard_agent_api::{Problem, ProblemKind, Reply, Request};
use blixard_ipc::Listener;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};

use crate::doctor::{assert_found, examine, has};
use crate::host::{AGENT, Host, Process};

#[test]
fn checking_the_settings_lists_all_problems_and_creates_nothing() {
    let host = Host::new();
    let valid = host.run(&["--no-cgroup", "--check-config"]);
    assert!(valid.status.success() && valid.output.ends_with("the settings are valid\n"), "{valid:?}");
    let wrong = host.run(&["--no-cgroup", "--check-config", "--pool", "vdb", "--uid-base", "5"]);
    assert_eq!(wrong.status.code(), Some(2), "{wrong:?}");
    assert!(wrong.log.contains("\n  pool = ") && wrong.log.contains("\n  uid_base = "), "{wrong:?}");
    assert_eq!(fs::read_dir(host.path("")).unwrap().count(), 0);
}

#[test]
fn an_option_of_the_wrong_type_is_listed_with_the_other_problems() {
    let wrong = Host::new().run(&["--check-config", "--uid-count", "many", "--pool", "vdb"]);
    assert_eq!(wrong.status.code(), Some(2), "{wrong:?}");
    assert!(wrong.log.contains("\n  uid_count = \"many\"") && wrong.log.contains("\n  pool = "), "{wrong:?}");
}

#[test]
fn the_agent_tells_another_user_that_it_needs_root() {
    let host = Host::new();
    // That user may be unable to enter the folder of the program.
    let program = File::open(AGENT).unwrap();
    let mut command = host.command_of(&format!("/proc/self/fd/{}", program.as_raw_fd()), &["--no-cgroup"]);
    if geteuid().is_root() {
        command.uid(65_534).gid(65_534);
    }
    Process::start(&mut command).wait().assert_failed("the agent must run as root");
}

#[test]
fn a_second_agent_leaves_the_folders_and_the_cgroup_to_the_first() {
    if !blixard_needs::root() {
        return;
    }
    let (first, second) = (Host::new(), Host::new());
    first.write("cgroup/cgroup.controllers", "cpu memory pids\n");
    let cgroup = first.path("cgroup");
    let (_agent, client) = first.serve(&["--cgroup", &cgroup]);
    let before = client.observe(0, 0, 0).unwrap();
    assert!(!before.problems.iter().any(|problem| problem.contains("cgroup")), "{before:?}");
    first.run(&["--no-cgroup"]).assert_failed(&format!("another agent is using {}", first.path("state")));
    second.run(&["--cgroup", &cgroup]).assert_failed(&format!("another agent has its VMs in {cgroup}: stop"));
    assert!(!Path::new(&second.path("run/agent.sock")).exists());
    assert_eq!(client.observe(0, 0, 0).unwrap().agent_instance, before.agent_instance);
}

#[test]
fn an_agent_waits_for_a_lock_that_a_child_of_the_previous_one_still_holds() {
    if !blixard_needs::root() {
        return;
    }
    let host = Host::new();
    host.write("state/lock", "");
    let lock = std::fs::File::open(host.path("state/lock")).unwrap();
    lock.lock().unwrap();
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(500));
        drop(lock);
    });
    let (_agent, client) = host.serve(&["--no-cgroup"]);
    assert!(client.observe(0, 0, 0).is_ok());
}

#[test]
fn an_agent_without_cgroups_vmm_and_reserve_serves_and_says_what_it_lacks() {
    if !blixard_needs::root() {
        return;
    }
    let host = Host::new();
    fs::create_dir_all(host.path("state/blixard.reserve")).unwrap();
    let cgroup = host.path("cgroup");
    let (agent, client) = host.serve(&["--cgroup", &cgroup]);
    agent.wait_for_log("cannot keep a reserve of disk space");
    let problems = client.observe(0, 0, 0).unwrap().problems;
    for reason in [
        format!("VMs cannot start: {cgroup} is not in a cgroup v2 hierarchy"),
        format!("VMs cannot start: cannot read the program {}", host.path("vmm")),
        format!("VMs cannot boot: cannot read {}, the init of guests", host.path("init")),
    ] {
        assert!(problems.iter().any(|problem| problem.starts_with(&reason)), "{problems:?}");
    }
}

#[test]
fn the_guard_runs_once_reloads_at_a_hangup_and_is_missed_by_doctor_on_a_host_with_leases() {
    let host = Host::new();
    let cgroup = host.path("cgroup");
    let file = host.path("guard.toml");
    host.write("guard.toml", "");
    let words = ["--config", &file, "--cgroup", &cgroup, "guard"];
    let doctor = || examine(&host, &["--no-vhost-net", "--cgroup", &cgroup]);
    assert!(!has(&doctor(), "lease guard"));
    host.write(&format!("state/{MARKER}"), "");
    assert_found(&doctor(), "lease guard", FindingState::Warning, "does not run", "blixard-guard.service");

    let systemd = UnixDatagram::bind(host.path("notify")).unwrap();
    let mut guard = Process::start(host.command(&words).env("NOTIFY_SOCKET", host.path("notify")));
    guard.wait_for_log("watching the lease");
    systemd.set_nonblocking(true).unwrap();
    let mut message = [0; 64];
    let length = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1\n");

    host.write("guard.toml", "log.burst = 7");
    kill(Pid::from_raw(guard.child.id().cast_signed()), Signal::SIGHUP).unwrap();
    guard.wait_for_log("the settings are reloaded changed=\"log.burst\"");
    host.run(&words).assert_failed("another guard is already watching");
    assert_found(&doctor(), "lease guard", FindingState::Ok, "runs", "");
    guard.child.kill().unwrap();
    assert_eq!(guard.wait().status.signal(), Some(libc::SIGKILL));
}

#[test]
fn misplaced_options_and_a_misspelled_command_are_listed_with_all_other_problems() {
    let words = ["--within", "5", "--log-level", "loud", "gaurd", "doctor", "--templates", "1"];
    let output = Host::new().command(&words).stderr(std::process::Stdio::piped()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    for line in [
        "--within: is in the wrong place; allowed: after `shutdown`",
        "such as guard",
        "--templates: is in the wrong place; allowed: before the command",
        "log.level = \"loud\"",
    ] {
        assert!(output.status.code() == Some(2) && text.contains(line), "{text}");
    }
}

#[test]
fn a_guard_that_cannot_watch_ends_with_the_reason() {
    let host = Host::new();
    host.run(&["guard"]).assert_failed("the guard needs --cgroup");
    let (cgroup, run) = (host.path("cgroup"), host.path("run"));
    host.write("run", "");
    host.run(&["--cgroup", &cgroup, "guard"]).assert_failed(&format!("cannot create {run}"));
    fs::remove_file(&run).unwrap();
    fs::create_dir_all(host.path("run/lease.lock")).unwrap();
    host.run(&["--cgroup", &cgroup, "guard"]).assert_failed(&format!("cannot open or lock {run}/lease.lock"));
}

#[test]
fn release_tells_a_wrong_folder_from_an_unused_agent() {
    let host = Host::new();
    let state = host.path("state");
    host.run(&["release"]).assert_failed(&format!("there is no state folder {state}"));
    fs::create_dir(&state).unwrap();
    let ended = host.run(&["release"]);
    assert!(ended.status.success() && ended.output.contains("nothing to release"), "{ended:?}");
}

#[test]
fn a_shutdown_asks_a_restarted_agent_again_and_fails_if_vms_still_run() {
    let host = Host::new();
    fs::create_dir(host.path("run")).unwrap();
    let agent = Listener::bind(Path::new(&host.path("run/agent.sock")), 0o600).unwrap();
    thread::spawn(move || {
        drop(agent.accept().unwrap());
        let connection = agent.accept().unwrap();
        let request: Request = connection.receive(1 << 16, None).unwrap().unwrap().decode().unwrap();
        assert!(matches!(request, Request::StopAll { within_ms: 7000 }));
        let problem = Problem { kind: ProblemKind::Host, message: "2 VMs still run".into() };
        connection.send(&Reply::Refused(problem), &[], Instant::now() + Duration::from_secs(10)).unwrap();
    });
    let ended = host.run(&["shutdown", "--within", "7"]);
    ended.assert_failed("VMs are not stopped in good order: the agent refused: 2 VMs still run");
}
