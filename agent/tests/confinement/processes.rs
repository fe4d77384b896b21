//! The processes of VMMs: launches and jails that fail, and adoption after a crash of the agent.

use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use blixard_agent::error::sentence;
use blixard_agent::jail::{self, JailCommand, Program};
use blixard_agent::launch::{self, Jail, OUTPUT_LOG, Resources};
use blixard_agent::observe::observe_host;
use blixard_agent::process;
use blixard_agent::record::ProcessId;
use blixard_agent_api::VmPlan;
use blixard_agent_api::plan::NicPlan;
use blixard_netd_api::{NicId, NicSpec};
use blixard_vmm_api::config::MacAddr;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::streams::StreamMode;

use crate::devices::with_null_kvm;
use crate::stage::{A, B, Sleeper, Stage, cannot, plan, record_launching, text};

/// A file that the kernel cannot execute.
fn no_program(stage: &Stage) -> Program {
    fs::write(stage.at("text"), "not a program\n").unwrap();
    Program::load(&stage.at("text")).unwrap()
}

fn command<'a>(program: &'a Program, root: &'a Path) -> JailCommand<'a> {
    JailCommand {
        program,
        arguments: vec![c"confinement".into(), c"--list".into()],
        cgroup: None,
        root,
        identity: 700_000,
        file_bytes_max: 1 << 20,
        pinned_bytes: 0,
        ends_with_caller: true,
        descriptors: vec![],
    }
}

/// Why the launch of a plan fails, with a program that cannot be executed and without a TAP.
fn failed_launch(stage: &Stage, plan: &VmPlan) -> String {
    let (program, run, state) = (no_program(stage), stage.at("run"), stage.at("state"));
    let file = || OwnedFd::from(tempfile::tempfile().unwrap());
    let jail = Jail { program: &program, root: &run, identity: 700_000, cgroup: None };
    let resources = Resources {
        sockets: &run,
        files: &state,
        slot: 0,
        origin: launch::Origin::Plan,
        source: vec![file(), file(), file()],
        image: file(),
        cpu: None,
        standby: None,
        working_set: None,
        volumes: vec![file()],
        module_image: None,
        swap_counter: None,
        taps: vec![],
        vhost: None,
        mtu: 1500,
        name_options: NameOptions::default(),
        file_systems: vec![],
        devices: None,
    };
    sentence(&launch::invocation(plan, resources).and_then(|vm| vm.launch(&jail)).unwrap_err())
}

#[test]
fn a_folder_is_refused_as_the_program_of_the_vmm() {
    let stage = Stage::plain();
    let folder = stage.at("run");
    assert_eq!(Program::load(&folder).unwrap_err().to_string(), cannot("read the program", &folder));
}

#[test]
fn a_jail_that_cannot_be_set_up_names_the_step_that_failed() {
    if !blixard_needs::root() {
        return;
    }
    let stage = Stage::plain();
    let (program, root) = (no_program(&stage), stage.at("run"));
    let failure = |command: JailCommand| jail::start(&command).unwrap_err().to_string();
    assert_eq!(failure(command(&program, &root)), "the jailed process could not execute the program");
    let (missing, invalid) = (stage.at("missing"), stage.at("a\0b"));
    assert_eq!(failure(command(&program, &missing)), "the jailed process could not mount an empty root");
    assert_eq!(failure(command(&program, &invalid)), "the jailed process could not mount an empty root");
    let no_cgroup = File::open(&root).unwrap();
    let outside = JailCommand { cgroup: Some(no_cgroup.as_fd()), ..command(&program, &root) };
    assert_eq!(failure(outside), "cannot start a process");
    assert_eq!(text(Path::new("/proc/thread-self/mounts")).find(root.to_str().unwrap()), None);
}

#[test]
fn a_jailed_process_starts_in_the_cgroup_of_its_vm() {
    let Some(stage) = Stage::real().filter(|_| blixard_needs::root()) else { return };
    stage.leaf(A);
    let (leaf, root) = (stage.tree.open_leaf(A).unwrap(), stage.at("run"));
    let program = Program::load(&std::env::current_exe().unwrap()).unwrap();
    let jailed =
        jail::start(&JailCommand { cgroup: Some(leaf.as_fd()), ..command(&program, &root) }).unwrap();
    // The kernel shows the cgroup of a process that has ended until it is reaped.
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", jailed.pid)).unwrap();
    process::kill(&jailed.pidfd).unwrap();
    process::reap(&jailed.pidfd).unwrap();
    assert!(cgroups.contains(&stage.tree.leaf_name(A)), "{cgroups}");
}

#[test]
fn a_launch_keeps_the_output_of_earlier_starts_and_fails_if_it_cannot_open_it() {
    if !with_null_kvm() {
        return;
    }
    let stage = Stage::plain();
    let recorded = VmPlan { cmdline: StreamMode::Recorded.word(), ..plan(A) };
    let output = stage.at("state").join(OUTPUT_LOG);
    fs::create_dir(&output).unwrap();
    let reason = failed_launch(&stage, &recorded);
    assert!(reason.starts_with("cannot open the file for the workload's output: "), "{reason}");

    fs::remove_dir(&output).unwrap();
    fs::write(&output, "earlier output").unwrap();
    let reason = failed_launch(&stage, &recorded);
    assert!(reason.starts_with("cannot start the VMM: the jailed process could not execute"), "{reason}");
    assert_eq!(text(&output), "earlier output");
}

#[test]
fn a_vm_with_a_nic_is_not_launched_without_its_tap() {
    if !with_null_kvm() {
        return;
    }
    let spec = NicSpec {
        id: NicId::new(A, 0),
        network: "default".into(),
        mac: MacAddr([2, 0, 0, 0, 0, 1]),
        addresses: vec![],
        ports: vec![],
        outbound: Default::default(),
        standby: false,
    };
    let nic = Some(NicPlan { spec, addresses: vec![], gateways: vec![] });
    let reason = failed_launch(&Stage::plain(), &VmPlan { nic, ..plan(A) });
    assert!(reason.starts_with("cannot pass the TAP to the VMM"), "{reason}");
}

#[test]
fn a_vmm_that_was_started_just_before_the_agent_died_is_found_in_its_cgroup_and_recorded() {
    let Some(stage) = Stage::real() else { return };
    let sleeper = stage.populate(A);
    stage.leaf(B);
    let (died, _) = stage.host();
    record_launching(&died, A);
    record_launching(&died, B);
    drop(died);

    let (host, recorded) = stage.host();
    observe_host(&host, recorded).unwrap();
    let adopted = [A, B].map(|vm| host.core().vms[&vm].vmm.running().map(|vmm| vmm.process.pid));
    assert_eq!(adopted, [Some(sleeper.pid()), None]);
    drop(host);

    let (_, recorded) = stage.host();
    let found = ProcessId { pid: sleeper.pid(), started: process::started(sleeper.pid()).unwrap() };
    assert_eq!([A, B].map(|vm| recorded[&vm].launch.as_ref().unwrap().process), [Some(found), None]);
}

#[test]
fn a_spare_vmm_in_the_cgroup_of_a_vm_is_adopted_only_if_it_has_got_the_vm() {
    for (then, is_frozen, is_adopted) in
        [("exit", false, false), ("exec sleep 100", false, true), ("exit", true, false)]
    {
        let Some(stage) = Stage::real() else { return };
        record_launching(&stage.host().0, A);
        // It has the name of a spare until its input ends.
        let script = format!("printf blixard-spare >/proc/$$/comm; read line; {then}");
        let mut spare = Command::new("sh").args(["-c", &script]).stdin(Stdio::piped()).spawn().unwrap();
        while fs::read_to_string(format!("/proc/{}/comm", spare.id())).unwrap() != "blixard-spare\n" {
            std::thread::yield_now();
        }
        stage.leaf(A);
        stage.tree.move_into(A, spare.id().cast_signed()).unwrap();
        stage.tree.freeze(A, is_frozen).unwrap();

        let ((host, recorded), input) = (stage.host(), spare.stdin.take());
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            drop(input);
        });
        observe_host(&host, recorded).unwrap();
        spare.kill().unwrap();
        spare.wait().unwrap();
        assert_eq!(host.core().vms[&A].vmm.is_running(), is_adopted, "{then}, frozen: {is_frozen}");
    }
}

#[test]
fn an_agent_that_cannot_list_its_cgroups_does_not_start() {
    let stage = Stage::plain();
    let (host, recorded) = stage.host();
    fs::remove_dir(stage.tree.root()).unwrap();
    let reason = observe_host(&host, recorded).unwrap_err();
    assert!(reason.starts_with(&cannot("list", stage.tree.root())), "{reason}");
}

#[test]
fn the_wait_for_a_process_ends_at_its_deadline_or_with_the_process() {
    let mut sleeper = Sleeper::start();
    let pidfd = sleeper.vmm().pidfd;
    let deadline = Instant::now() + Duration::from_millis(20);
    assert!(!process::wait_until(&pidfd, deadline));
    assert!(Instant::now() >= deadline);
    process::kill(&pidfd).unwrap();
    sleeper.until_killed();
    assert!(process::wait_until(&pidfd, deadline));
    process::kill(&pidfd).unwrap();
    let no_process = tempfile::tempfile().unwrap();
    assert_eq!(process::kill(&no_process).unwrap_err().raw_os_error(), Some(libc::EBADF));
}
