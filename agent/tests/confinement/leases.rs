//! The end and the renewal of leases on a host with cgroups, also when files cannot be read or written.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread;

use blixard_agent::freezer::Freezer;
use blixard_agent::guard::{self, Guard, WaitFor};
use blixard_agent::host::Host;
use blixard_agent::lease_file::{self, Lease, ended_lease};
use blixard_agent::system::boottime_ms;
use blixard_agent::terms::Terms;
use blixard_agent::{lease, vmm_link};
use blixard_agent_api::client::LEASE_FILE;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{Generation, HeldLease, HostPlan, ProblemKind, Start, VmPlan};
use blixard_vmm_api::VmId;

use crate::stage::{A, B, C, Sleeper, Stage, cannot, plan, record_launching, text, until};

/// A host with this plan, on which the first start of each VM is being launched.
fn launching(stage: &Stage, vms: &[VmPlan]) -> Host {
    let (host, _) = stage.host();
    host.core().set_plan(HostPlan { vms: vms.to_vec(), ..HostPlan::default() });
    for plan in vms {
        record_launching(&host, plan.vm);
    }
    host
}

/// Renews the lease for five minutes.
fn renew(host: &Host) {
    lease::renew(host, Some(boottime_ms() + 300_000), Generation(0)).unwrap();
}

/// Whether the agent takes a VM for frozen.
fn frozen(host: &Host, vm: VmId) -> Option<bool> {
    host.core().vms[&vm].vmm.running().unwrap().frozen
}

/// Creates a leaf that cannot be frozen until the returned folder is removed.
fn blocked_leaf(stage: &Stage, vm: VmId) -> PathBuf {
    let obstacle = stage.leaf(vm).join("cgroup.freeze");
    fs::create_dir(&obstacle).unwrap();
    obstacle
}

/// A guard whose lease has ended.
fn guard_after_the_end(stage: &Stage) -> Guard {
    fs::write(stage.at("run").join(LEASE_FILE), serde_json::to_vec(&ended_lease("b")).unwrap()).unwrap();
    Guard::new(&stage.config(), stage.tree.clone(), "b".into()).unwrap()
}

#[test]
fn a_late_renewal_thaws_a_start_that_is_still_planned_and_kills_one_that_was_replaced() {
    let Some(stage) = Stage::real() else { return };
    let (mut planned, mut replaced, running) = (stage.populate(A), stage.populate(B), stage.populate(C));
    let host = launching(&stage, &[plan(A), VmPlan { start: Start(2), ..plan(B) }, plan(C)]);
    vmm_link::attach(&host, C, running.vmm()).unwrap();
    host.freezer.set_lease(Some(ended_lease(&host.boot_id)));
    assert_eq!(guard_after_the_end(&stage).check().unwrap(), WaitFor::LeaseChange);
    assert!([A, B, C].iter().all(|vm| stage.was_told(*vm, "1")));
    assert_eq!(frozen(&host, C), None);

    renew(&host);
    replaced.until_killed();
    assert!(stage.was_told(A, "0") && planned.is_alive());
    assert_eq!(frozen(&host, C), Some(true), "the agent learns what the guard has frozen");
}

#[test]
fn a_vm_is_reported_as_frozen_only_after_an_attempt_has_succeeded_and_a_renewal_thaws_it() {
    let stage = Stage::plain();
    let (obstacle, sleeper) = (blocked_leaf(&stage, A), Sleeper::start());
    stage.leaf(B);
    let host = Arc::new(launching(&stage, &[plan(A), plan(B)]));
    for vm in [A, B] {
        vmm_link::attach(&host, vm, sleeper.vmm()).unwrap();
    }
    host.freezer.set_lease(Some(ended_lease(&host.boot_id)));
    let leasing = Arc::clone(&host);
    // Ends with the test's process.
    thread::spawn(move || {
        lease::run(&leasing);
    });
    until("the other VM is frozen", || frozen(&host, B) == Some(true));
    assert_eq!(frozen(&host, A), None);
    fs::remove_dir(obstacle).unwrap();
    until("the VM is frozen", || frozen(&host, A) == Some(true) && stage.was_told(A, "1"));
    renew(&host);
    until("both are thawed", || {
        [A, B].iter().all(|vm| frozen(&host, *vm) == Some(false) && stage.was_told(*vm, "0"))
    });
}

#[test]
fn the_freezer_repeats_a_failed_attempt_and_thaws_nothing_without_a_lease() {
    let stage = Stage::plain();
    let (obstacle, sleeper) = (blocked_leaf(&stage, A), Sleeper::start());
    stage.leaf(B);
    let (freezer, vmm) = (Arc::new(Freezer::new(Some(stage.tree.clone()))), Arc::new(sleeper.vmm()));
    assert!(!freezer.add(A, &vmm) && !freezer.add(B, &vmm));
    freezer.set_lease(Some(ended_lease("b")));
    let running = Arc::clone(&freezer);
    // Ends with the test's process.
    thread::spawn(move || running.run().unwrap_err());
    until("the other VM is frozen", || stage.was_told(B, "1"));
    fs::remove_dir(obstacle).unwrap();
    until("the VM is frozen", || stage.was_told(A, "1"));
    assert_eq!(freezer.thaw(&plan(A), &vmm).unwrap_err(), "the lease of this host has ended");
    assert!(stage.was_told(A, "1"));
}

#[test]
fn a_lease_that_cannot_be_stored_is_refused_and_a_later_plan_does_not_end_one_that_was_stored() {
    let stage = Stage::plain();
    let (host, _) = stage.host();
    let marker = stage.at("state").join(lease_file::MARKER);
    fs::create_dir(&marker).unwrap();
    let refused = lease::renew(&host, Some(boottime_ms() + 1000), Generation(0)).unwrap_err();
    assert_eq!(refused.kind, ProblemKind::Host);
    assert!(refused.message.starts_with("cannot store the lease: "), "{}", refused.message);
    assert_eq!(host.freezer.lease(), None);

    fs::remove_dir(&marker).unwrap();
    renew(&host);
    lease::begin(&host).unwrap();
    assert!(host.freezer.lease().unwrap().until_ms > boottime_ms());
}

#[test]
fn files_that_cannot_be_read_give_no_lease_and_extend_none() {
    let stage = Stage::plain();
    fs::create_dir(stage.at("run").join(LEASE_FILE)).unwrap();
    assert_eq!(lease_file::current(&stage.at("run"), "b"), Some(ended_lease("b")));
    fs::write(stage.at("node.json"), r#"{"boot":"b","until_ms":9"#).unwrap();
    let lease = Lease { boot: "b".into(), until_ms: 5 };
    assert_eq!(lease_file::extended(lease.clone(), &stage.at("node.json"), Generation(1)), lease);
}

#[test]
fn the_guard_tries_again_if_it_cannot_list_the_vms_but_not_if_no_agent_has_run() {
    let stage = Stage::plain();
    let (mut guard, root) = (guard_after_the_end(&stage), stage.tree.root());
    fs::remove_dir(root).unwrap();
    fs::write(root, "not a folder").unwrap();
    let unlisted = guard.check().unwrap();
    fs::remove_file(root).unwrap();
    assert_eq!((unlisted, guard.check().unwrap()), (WaitFor::Retry, WaitFor::LeaseChange));
}

#[test]
fn a_running_guard_repeats_a_failed_attempt_and_ends_if_it_cannot_open_its_lock() {
    let stage = Stage::plain();
    let (obstacle, guard) = (blocked_leaf(&stage, A), guard_after_the_end(&stage));
    let (ready, is_ready) = mpsc::channel();
    let running = thread::spawn(move || guard.run(|| ready.send(()).unwrap()).unwrap_err());
    is_ready.recv().unwrap();
    fs::remove_dir(obstacle).unwrap();
    until("the VM is frozen", || stage.was_told(A, "1"));

    let (link, lock) = (stage.at("link"), stage.at("run/lease.lock"));
    std::os::unix::fs::symlink(stage.at("state"), &link).unwrap();
    fs::rename(link, &lock).unwrap();
    until("the guard has ended", || running.is_finished());
    assert_eq!(running.join().unwrap().to_string(), cannot("open or lock", &lock));
}

#[test]
fn a_run_folder_that_cannot_be_read_does_not_mean_that_no_guard_runs() {
    let stage = Stage::plain();
    fs::write(stage.at("file"), "").unwrap();
    assert_eq!(guard::is_running(&stage.at("file")).unwrap_err().raw_os_error(), Some(libc::ENOTDIR));
}

/// More VMs than are frozen one by one.
fn many() -> Vec<VmId> {
    (10..50).map(VmId::from_u128).collect()
}

#[test]
fn many_vms_are_stopped_by_one_write_and_those_that_run_on_continue_afterwards() {
    let stage = Stage::plain();
    for vm in many() {
        stage.leaf(vm);
    }
    stage.leaf(A);
    Terms { generation: Generation(1), run_on: [A].into() }.publish(&stage.at("run")).unwrap();
    // The guard waits at this leaf until the test reads the pipe.
    let pipe = stage.leaf(B).join("cgroup.freeze");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut guard = guard_after_the_end(&stage);
    let checking = thread::spawn(move || guard.check().unwrap());
    until("the root is frozen", || stage.tree.is_root_frozen());
    assert_eq!(fs::read_to_string(pipe).unwrap(), "1");
    assert_eq!(checking.join().unwrap(), WaitFor::LeaseChange);
    assert!(!stage.tree.is_root_frozen() && !stage.was_told(A, "1"));
    assert!(many().into_iter().all(|vm| stage.was_told(vm, "1")));
}

#[test]
fn a_guard_that_dies_with_the_root_frozen_leaves_only_those_frozen_that_must_not_run() {
    let Some(stage) = Stage::real() else { return };
    let host = Arc::new(launching(&stage, &[plan(A), VmPlan { on_lease_end: OnLeaseEnd::RunOn, ..plan(B) }]));
    // The cluster has placed the third one elsewhere.
    let sleepers = [A, B, C].map(|vm| (vm, stage.populate(vm)));
    for (vm, sleeper) in &sleepers {
        vmm_link::attach(&host, *vm, sleeper.vmm()).unwrap();
    }
    renew(&host);
    fs::write(stage.tree.root().join("cgroup.freeze"), "1").unwrap();
    let leasing = Arc::clone(&host);
    // Ends with the test's process.
    thread::spawn(move || {
        lease::run(&leasing);
    });
    let stands = |vm| text(&stage.tree.leaf(vm).join("cgroup.events")).contains("frozen 1");
    until("only the third is frozen", || {
        !stage.tree.is_root_frozen() && [A, B, C].map(stands) == [false, false, true]
    });
}

#[test]
fn a_guard_completes_the_work_of_an_agent_that_has_died_with_the_root_frozen() {
    let stage = Stage::plain();
    stage.leaf(A);
    Terms { generation: Generation(1), run_on: [B].into() }.publish(&stage.at("run")).unwrap();
    let mut guard = guard_after_the_end(&stage);
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
    for vm in [B, C] {
        stage.leaf(vm);
    }
    fs::write(stage.tree.root().join("cgroup.freeze"), "1").unwrap();
    assert_eq!(guard.check().unwrap(), WaitFor::LeaseChange);
    assert!(!stage.tree.is_root_frozen() && !stage.was_told(B, "1") && stage.was_told(C, "1"));
}

#[test]
fn a_launch_that_the_guard_has_frozen_stays_frozen_when_the_agent_thaws_the_root_without_a_lease() {
    let Some(stage) = Stage::real() else { return };
    let _sleeper = stage.populate(A);
    let host = Arc::new(launching(&stage, &[plan(A)]));
    host.freezer.set_lease(Some(ended_lease(&host.boot_id)));
    assert_eq!(guard_after_the_end(&stage).check().unwrap(), WaitFor::LeaseChange);
    fs::write(stage.tree.root().join("cgroup.freeze"), "1").unwrap();
    let leasing = Arc::clone(&host);
    // Ends with the test's process.
    thread::spawn(move || {
        lease::run(&leasing);
    });
    until("the root is thawed", || !stage.tree.is_root_frozen());
    thread::sleep(std::time::Duration::from_millis(300));
    assert!(stage.was_told(A, "1"));
}

#[test]
fn a_lease_that_ends_while_the_agent_extends_it_costs_no_vm_that_is_not_adopted_yet() {
    let Some(stage) = Stage::real() else { return };
    let mut sleeper = stage.populate(A);
    stage.tree.freeze(A, true).unwrap();
    let host = Arc::new(stage.host().0);
    host.core().set_plan(HostPlan { vms: vec![plan(A)], ..HostPlan::default() });
    let (boot, begin) = (host.boot_id.clone(), boottime_ms());
    HeldLease { boot: boot.clone(), until_ms: begin + 100_000, generation: Generation(0) }
        .put(&stage.at("node.json"))
        .unwrap();
    let held = blixard_agent::lease_lock::take(&stage.at("run")).unwrap();
    host.freezer.set_lease(Some(Lease { boot, until_ms: boottime_ms() + 1000 }));
    let following = Arc::clone(&host);
    thread::spawn(move || lease::follow_node(&following));
    until("the lease has ended", || host.freezer.is_over());
    drop(held);
    until("the lease is extended", || !host.freezer.is_over());
    thread::sleep(std::time::Duration::from_millis(300));
    assert!(sleeper.is_alive());
}

#[test]
fn an_agent_follows_the_lease_of_its_node_until_that_renews_it() {
    let stage = Stage::plain();
    let host = Arc::new(launching(&stage, &[plan(A)]));
    let begin = boottime_ms();
    host.freezer.set_lease(Some(Lease { boot: host.boot_id.clone(), until_ms: begin + 100_000 }));
    let following = Arc::clone(&host);
    let following = thread::spawn(move || lease::follow_node(&following));
    let hold = |ms, generation| {
        let held = HeldLease { boot: host.boot_id.clone(), until_ms: begin + ms, generation };
        held.put(&stage.at("node.json")).unwrap();
    };
    let left = || lease_file::current(&stage.at("run"), &host.boot_id).map(|lease| lease.until_ms - begin);
    for ms in [110_000, 120_000] {
        hold(ms, Generation(0));
        until("the lease is extended", || left() == Some(ms));
    }
    hold(130_000, Generation(1));
    thread::sleep(std::time::Duration::from_millis(600));
    assert_eq!(left(), Some(120_000), "that lease needs a newer plan");
    lease::renew(&host, None, Generation(0)).unwrap();
    hold(140_000, Generation(0));
    until("it has stopped following", || following.is_finished());
    assert_eq!(host.freezer.lease(), None);
}
