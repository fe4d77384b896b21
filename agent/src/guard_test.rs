//! Tests the guard on a host whose cgroups are ordinary folders.

use blixard_agent_api::{Generation, HeldLease};
use tempfile::TempDir;

use super::*;
use crate::config::Settings;
use crate::durable;

/// A host whose cgroups are ordinary folders. Their files show what the kernel would be told.
struct Stage {
    folder: TempDir,
}

impl Stage {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        for name in ["run", "state", "cgroup"] {
            std::fs::create_dir(folder.path().join(name)).unwrap();
        }
        Self { folder }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn guard(&self) -> Result<Guard, GuardError> {
        let (run, state) = (Some(self.at("run")), Some(self.at("state")));
        let settings = Settings { run, state, node_lease: Some(self.at("node.json")), ..Settings::default() };
        let config = Config::new(settings, None).unwrap();
        Guard::new(&config, CgroupTree::of_others(&self.at("cgroup")), "b".into())
    }

    fn lease(&self, until_ms: u64) {
        let lease = Lease { boot: "b".into(), until_ms };
        durable::put(&self.at("run/lease.json"), &serde_json::to_vec(&lease).unwrap()).unwrap();
    }

    /// Adds a VM. Returns its id and the file that says whether it must freeze.
    fn vm(&self, number: u8) -> (VmId, PathBuf) {
        let vm = VmId::from_parts(1_795_000_000_000, number.into());
        let leaf = self.at("cgroup").join(format!("vm-{vm}"));
        std::fs::create_dir(&leaf).unwrap();
        (vm, leaf.join("cgroup.freeze"))
    }

    /// Records a lease of the node for ten minutes, valid with this plan. Returns its end.
    fn held(&self, boot: &str, generation: u64) -> u64 {
        let until_ms = system::boottime_ms() + 600_000;
        let held = HeldLease { boot: boot.into(), until_ms, generation: Generation(generation) };
        held.put(&self.at("node.json")).unwrap();
        until_ms
    }

    fn run_on(&self, vms: &[VmId]) {
        let terms = Terms { generation: Generation(7), run_on: vms.iter().copied().collect() };
        terms.publish(&self.at("run")).unwrap();
    }
}

fn told(file: &Path) -> Option<String> {
    std::fs::read_to_string(file).ok()
}

#[test]
fn at_the_end_of_the_lease_all_are_frozen_but_those_that_run_on() {
    let stage = Stage::new();
    let ((_, moves_file), (stays, stays_file)) = (stage.vm(1), stage.vm(2));
    stage.run_on(&[stays]);
    let mut guard = stage.guard().unwrap();
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange, "a host without leases");
    let until = system::boottime_ms() + 600_000;
    stage.lease(until);
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseEnd(until));
    assert_eq!(told(&moves_file), None);
    stage.lease(1);
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
    assert_eq!(told(&moves_file).as_deref(), Some("1"));
    assert_eq!(told(&stays_file), None);
}

#[test]
fn what_the_agent_thaws_afterwards_stays_so_until_the_next_lease_ends() {
    let stage = Stage::new();
    let (_, file) = stage.vm(1);
    stage.run_on(&[]);
    let mut guard = stage.guard().unwrap();
    stage.lease(1);
    guard.check().unwrap();
    std::fs::write(&file, "0").unwrap();
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
    assert_eq!(told(&file).as_deref(), Some("0"), "the same lease ends once");
    stage.lease(2);
    guard.check().unwrap();
    assert_eq!(told(&file).as_deref(), Some("1"));
}

#[test]
fn what_the_node_still_has_a_lease_for_runs_on_while_the_agent_is_dead() {
    let stage = Stage::new();
    let (_, file) = stage.vm(1);
    stage.run_on(&[]);
    let mut guard = stage.guard().unwrap();
    stage.lease(1);
    let until = stage.held("b", 7);
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseEnd(until));
    assert_eq!(told(&file), None);
    for (boot, generation) in [("another", 7), ("b", 8)] {
        stage.lease(2 + generation);
        stage.held(boot, generation);
        assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange, "about boot {boot} and plan {generation}");
        assert_eq!(told(&file).as_deref(), Some("1"));
        std::fs::remove_file(&file).unwrap();
    }
}

#[test]
fn the_terms_follow_each_change_of_the_plan_and_ignore_an_unfinished_one() {
    use blixard_agent_api::plan::OnLeaseEnd::{Freeze, RunOn};
    use blixard_agent_api::{HostPlan, PlanChange, VmPlan};

    let (stage, [a, b, c]) = (Stage::new(), [1, 2, 3].map(VmId::from_u128));
    let run = stage.at("run");
    stage.run_on(&[a, b]);
    let model: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
    let mut terms = Terms::read(&run).unwrap();
    // Enough changes to fill the file more than once.
    for number in 8..10_000 {
        let on_lease_end = if number % 2 == 0 { Freeze } else { RunOn };
        let vms = vec![VmPlan { vm: c, on_lease_end, ..model.clone() }];
        let plan = HostPlan { generation: Generation(number), vms, ..HostPlan::default() };
        let change = PlanChange { base: terms.generation, plan, dropped: [a].into() };
        terms = terms.after(&change);
        terms.publish_change(&run, &change).unwrap();
        assert!(number % 1000 > 9 || Terms::read(&run).unwrap() == terms);
    }
    let text = [std::fs::read(run.join("terms.json")).unwrap(), b"{\"generation\":1".into()].concat();
    std::fs::write(run.join("terms.json"), text).unwrap();
    assert_eq!(Terms::read(&run).unwrap(), Terms { generation: Generation(9999), run_on: [b, c].into() });
}

#[test]
fn without_terms_that_can_be_read_everything_is_frozen() {
    let stage = Stage::new();
    let (_, file) = stage.vm(1);
    std::fs::write(stage.at("run/terms.json"), b"{\"run_on\": [").unwrap();
    stage.lease(1);
    stage.guard().unwrap().check().unwrap();
    assert_eq!(told(&file).as_deref(), Some("1"));
}

#[test]
fn a_vm_that_cannot_be_frozen_is_tried_again_and_one_that_is_gone_is_not() {
    let stage = Stage::new();
    let (_, file) = stage.vm(1);
    std::fs::create_dir(&file).unwrap();
    stage.lease(1);
    let mut guard = stage.guard().unwrap();
    assert_eq!(guard.check().unwrap(), WaitFor::Retry);
    std::fs::remove_dir_all(file.parent().unwrap()).unwrap();
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
}

#[test]
fn neither_a_state_folder_that_hangs_nor_an_agent_that_stopped_while_it_renewed_keeps_vms_running() {
    let stage = Stage::new();
    let (_, file) = stage.vm(1);
    // Opening this file blocks forever, as on a disk that hangs.
    nix::unistd::mkfifo(&stage.at("state/plan.json"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let _held_by_the_agent = lease_lock::take(&stage.at("run")).unwrap();
    let mut guard = stage.guard().unwrap();
    stage.lease(1);
    let (tell, done) = std::sync::mpsc::channel();
    std::thread::spawn(move || tell.send(guard.check().unwrap()).unwrap());
    assert_eq!(done.recv_timeout(Duration::from_secs(5)), Ok(WaitFor::LeaseChange));
    assert_eq!(told(&file).as_deref(), Some("1"));
}

#[test]
fn there_is_one_guard_and_others_can_tell() {
    let stage = Stage::new();
    assert!(!is_running(&stage.at("run")).unwrap());
    let guard = stage.guard().unwrap();
    assert!(is_running(&stage.at("run")).unwrap());
    assert!(matches!(stage.guard(), Err(GuardError::Another { .. })));
    drop(guard);
    assert!(!is_running(&stage.at("run")).unwrap());
}

#[test]
fn a_guard_that_runs_freezes_when_the_lease_ends_and_after_another_one_ends() {
    let stage = Stage::new();
    let (_, file) = stage.vm(1);
    stage.run_on(&[]);
    let guard = stage.guard().unwrap();
    let (ready, is_ready) = std::sync::mpsc::channel();
    // Ends with the test's process: it waits for leases forever.
    std::thread::spawn(move || guard.run(|| ready.send(()).unwrap()).unwrap_err());
    is_ready.recv().unwrap();
    let watch = Inotify::init(InitFlags::IN_CLOEXEC).unwrap();
    watch.add_watch(file.parent().unwrap(), AddWatchFlags::IN_CLOSE_WRITE).unwrap();
    for _ in 0..2 {
        let until = system::boottime_ms() + 50;
        stage.lease(until);
        watch.read_events().unwrap();
        assert!(system::boottime_ms() >= until, "not before its end");
        assert_eq!(told(&file).as_deref(), Some("1"));
    }
}
