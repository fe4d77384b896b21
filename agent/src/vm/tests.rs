//! Tests the state and the report of one VM.

use blixard_agent_api::Phase;
use blixard_vmm_api::health::HealthState;

use super::*;
use crate::record::Launch;
use crate::store::Store;

fn vmm() -> RunningVmm {
    let (_reader, writer) = std::io::pipe().unwrap();
    RunningVmm::new(Arc::new(VmmProcess { pid: 1, pidfd: writer.into(), stderr: None }), None)
}

fn status() -> Status {
    serde_json::from_str(r#"{"vm":"01ARZ3NDEKTSV4RRFFQ69G5FAV","phase":"running"}"#).unwrap()
}

#[test]
fn a_vm_that_waits_for_a_worker_is_preparing_unless_it_cannot_be_admitted() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let plan: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
    let plan = VmPlan { run: Run::Running, ..plan };
    let reported = |vm: &mut Vm| {
        vm.update_report(plan.vm, Some(&plan), None, &store);
        vm.reported_phase().unwrap()
    };
    let mut vm = Vm::default();
    assert_eq!(reported(&mut vm), Phase::Pending);
    vm.busy = true;
    assert_eq!(reported(&mut vm), Phase::Preparing);
    vm.failed(Failure::refused_by_host("all user ids for VMs are taken"));
    assert_eq!(reported(&mut vm), Phase::Pending);
}

#[test]
fn only_the_progress_of_a_start_within_its_phase_may_be_reported_later() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let plan: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
    let plan = VmPlan { run: Run::Running, ..plan };
    let mut vm = Vm::default();
    let mut after = |change: &dyn Fn(&mut Vm)| {
        change(&mut vm);
        vm.update_report(plan.vm, Some(&plan), None, &store)
    };
    let step = |vm: &mut Vm| vm.start.times.push(StepTime { step: "a".into(), begin_us: 1, end_us: 2 });
    let recorded = Recorded { epoch: plan.epoch, ..Recorded::default() };
    assert_eq!(after(&|vm| vm.recorded = Some(recorded.clone())), Change::Urgent);
    assert_eq!(after(&|_| ()), Change::None);
    assert_eq!(after(&|vm| vm.recorded.as_mut().unwrap().begun = Some((plan.start, 5))), Change::Progress);
    assert_eq!(after(&step), Change::Progress);
    assert_eq!(after(&|vm| vm.note_queued(true, 0)), Change::Urgent, "the reason has changed");

    let launch = Launch { start: plan.start, boot: String::new(), process: None, writes: vec![] };
    let launched = |vm: &mut Vm| {
        vm.recorded.as_mut().unwrap().launch = Some(launch.clone());
        vm.vmm = VmmState::Running(vmm());
    };
    assert_eq!(after(&launched), Change::Urgent);
    assert_eq!(after(&step), Change::Progress);
    let ready = Some(Status { guest_ready: true, ..status() });
    assert_eq!(after(&|vm| vm.vmm.running_mut().unwrap().status.clone_from(&ready)), Change::Urgent);
    assert_eq!(after(&step), Change::Urgent, "clients read the times as soon as the VM runs");
}

#[test]
fn time_in_the_start_queue_does_not_count_against_a_failing_step() {
    let is_given_up = |queued_us| {
        let since = Instant::now().checked_sub(GIVE_UP + Duration::from_secs(1)).unwrap();
        let failing = Failing { since, ..Failing::again(None, Failure::new("no network", false)) };
        let mut vm = Vm { failing: Some(failing), ..Vm::default() };
        vm.note_queued(true, 0);
        vm.note_queued(false, queued_us);
        vm.failed(Failure::new("netd is restarting", false))
    };
    assert_eq!([0, 30_000_000].map(is_given_up), [true, false]);
}

#[test]
fn the_time_in_which_another_program_works_counts_only_against_the_longer_limit() {
    use Cause::{Slow, Temporary};
    let given_up_at = |attempts: &[(u64, Cause)]| {
        let mut vm = Vm::default();
        attempts.iter().position(|(pause, cause)| {
            if let Some(failing) = &mut vm.failing {
                failing.since -= Duration::from_secs(*pause);
            }
            vm.failed(Failure { reason: String::new(), cause: *cause, refused: false })
        })
    };
    assert_eq!(given_up_at(&[(0, Slow), (100, Slow), (10, Temporary), (21, Temporary)]), Some(3));
    assert_eq!(given_up_at(&[(0, Slow), (280, Slow), (21, Slow)]), Some(2));
}

#[test]
fn a_vm_whose_vmm_ends_before_its_guest_is_ready_is_still_starting() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let plan: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
    let plan = VmPlan { run: Run::Running, ..plan };
    for (guest_ready, phase) in [(false, Phase::Starting), (true, Phase::Stopping)] {
        let process = Some(crate::record::UNSEEN_PROCESS);
        let launch = Some(Launch { start: plan.start, boot: String::new(), process, writes: vec![] });
        let recorded = Some(Recorded { epoch: plan.epoch, launch, ..Recorded::default() });
        let running = RunningVmm { status: Some(Status { guest_ready, ..status() }), ..vmm() };
        let process = Arc::clone(&running.process);
        let mut vm = Vm { vmm: VmmState::Running(running), recorded, ..Vm::default() };
        vm.update_report(plan.vm, Some(&plan), None, &store);
        vm.vmm.set_exited(&process, "exit code 1".into());
        vm.update_report(plan.vm, Some(&plan), None, &store);
        assert_eq!(vm.reported_phase(), Some(phase));
    }
}

#[test]
fn a_guest_whose_health_flutters_changes_the_report_once_a_second() {
    let mut vm = Vm { vmm: VmmState::Running(vmm()), ..Vm::default() };
    let begin = Instant::now();
    let mut changes = 0;
    for ms in 0..3000_u64 {
        let state = if ms % 2 == 0 { HealthState::Healthy } else { HealthState::Unhealthy };
        let health = Some(Health { state, output: String::new() });
        vm.vmm.running_mut().unwrap().status = Some(Status { health: health.clone(), ..status() });
        let before = vm.volatile.health.clone();
        let now = begin + Duration::from_millis(ms);
        let later = vm.update_volatile(now);
        assert_eq!(
            later.is_none(),
            vm.volatile.health == health,
            "a value that is not reported yet has a time"
        );
        assert!(later.is_none_or(|at| at > now && at <= now + STATUS_PAUSE));
        changes += usize::from(vm.volatile.health != before);
    }
    assert!((2..=4).contains(&changes), "{changes}");
    vm.vmm = VmmState::Absent;
    assert_eq!(
        (vm.update_volatile(begin), vm.volatile.health.clone()),
        (None, None),
        "a VM that does not run has no health"
    );
    vm.vmm = VmmState::Running(vmm());
    let health = Some(Health::starting());
    vm.vmm.running_mut().unwrap().status = Some(Status { health: health.clone(), ..status() });
    assert_eq!((vm.update_volatile(begin), vm.volatile.health), (None, health), "of the next start");
}

#[test]
fn a_vm_that_freezes_while_it_stops_has_no_time_left_once_its_host_shuts_down() {
    let now = Instant::now();
    let stop = StopRequest::Graceful { deadline: now + Duration::from_secs(90) };
    let running = RunningVmm { stop: Some(stop), ..vmm() };
    let until = now + Duration::from_secs(60);
    let mut vm = Vm { vmm: VmmState::Running(running), ends_by: Some(until), ..Vm::default() };
    assert_eq!(vm.stop_progress(now), StopProgress::Asked);
    assert_eq!(vm.stop_progress(until), StopProgress::Overdue, "the host's time is over");
    vm.vmm.running_mut().unwrap().frozen = Some(true);
    assert_eq!(vm.stop_progress(now), StopProgress::Overdue);
    vm.ends_by = None;
    assert_eq!(vm.stop_progress(now), StopProgress::Asked, "its lease may be renewed");
}

#[test]
fn a_vmm_that_has_ended_keeps_what_is_recorded_about_it() {
    let running = RunningVmm { status: Some(Status { guest_ready: true, ..status() }), ..vmm() };
    let process = Arc::clone(&running.process);
    let mut state = VmmState::Running(running);
    state.set_exited(&vmm().process, "another process".into());
    assert!(state.is_running());
    state.set_exited(&process, "exit code 1".into());
    // The worker that kills a VMM may notice this later than the thread that waits for its end.
    state.set_killed();
    let VmmState::Exited(ExitedVmm { outcome, status, killed }) = state else { panic!("{state:?}") };
    assert_eq!((outcome.as_str(), killed), ("exit code 1", true));
    assert!(status.unwrap().guest_ready);
}
