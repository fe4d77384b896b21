//! Tests of the leader's work for jobs.

use blixard_api::job::JobSettings;
use blixard_api::vm::Phase;

use super::*;
use crate::state::testing::{Cluster, blob, create, job_id, kernel};
use crate::state::{KernelRecord, NewJob, Observed};

fn cluster(settings: JobSettings, next_ms: Option<u64>) -> Cluster {
    let mut cluster = Cluster::new(16);
    cluster.now_ms = 0;
    let Command::CreateVm { spec, project, .. } = create(1, "x") else { panic!() };
    let (attachments, name) = (Default::default(), "work".into());
    let new =
        NewJob { id: job_id(9), project, name, spec: *spec, attachments, settings, next_ms, replace: false };
    cluster.run(Command::Job(JobCommand::Put(Box::new(new)))).unwrap();
    cluster
}

/// Lets the leader work at this moment until nothing is due. Returns the kinds of its commands.
fn work(cluster: &mut Cluster, memory: &mut Memory, ms: u64) -> Vec<&'static str> {
    let mut kinds = vec![];
    cluster.now_ms = ms;
    while kinds.len() < 50 {
        let commands = due(&cluster.state, memory, Now { unix_ms: ms, monotonic_ms: ms });
        if commands.is_empty() {
            break;
        }
        for command in commands {
            kinds.push(command.kind());
            cluster.run(command).unwrap();
        }
    }
    kinds
}

const HOUR: u64 = 3_600_000;

#[test]
fn missed_runs_are_made_up_for_once_and_not_repeated_by_a_new_leader() {
    let schedule = Some("@hourly".to_owned());
    let mut cluster = cluster(JobSettings { schedule, ..JobSettings::default() }, Some(HOUR));
    assert!(work(&mut cluster, &mut Memory::default(), HOUR - 1).is_empty());
    let late = due(&cluster.state, &mut Memory::default(), Now { unix_ms: 5 * HOUR + 1, monotonic_ms: 0 });
    assert_eq!(work(&mut cluster, &mut Memory::default(), 5 * HOUR + 1), ["plan_run", "begin_run"]);
    let job = cluster.state.job(job_id(9)).unwrap().clone();
    assert_eq!((job.next_ms, job.runs[0].run.planned_ms), (Some(6 * HOUR), HOUR));
    for command in late {
        cluster.run(command).unwrap();
    }
    assert!(work(&mut cluster, &mut Memory::default(), 5 * HOUR + 2).is_empty());
    assert_eq!((cluster.state.vm_count(), cluster.state.job(job_id(9)).unwrap().runs.len()), (1, 1));
}

#[test]
fn a_run_past_its_deadline_is_stopped_and_its_vm_removed_if_it_does_not_stop() {
    let mut cluster = cluster(JobSettings { deadline_ms: Some(HOUR), ..JobSettings::default() }, None);
    let mut memory = Memory::default();
    assert_eq!(work(&mut cluster, &mut memory, 0), ["begin_run"]);
    assert!(work(&mut cluster, &mut memory, HOUR - 1).is_empty());
    assert_eq!(work(&mut cluster, &mut memory, HOUR), ["stop_run"]);
    assert!(work(&mut cluster, &mut memory, HOUR + STOP_MS_MAX - 1).is_empty());
    assert_eq!(work(&mut cluster, &mut memory, HOUR + STOP_MS_MAX), ["delete_vm", "end_run"]);
    let run = &cluster.state.job(job_id(9)).unwrap().runs[0].run;
    assert_eq!(run.phase, RunPhase::Failed);
    assert!(run.reason.as_ref().unwrap().contains("3600 s"));
}

#[test]
fn the_leader_records_the_end_of_a_run_if_the_node_of_the_vm_does_not() {
    let mut cluster = cluster(JobSettings::default(), None);
    let mut memory = Memory::default();
    work(&mut cluster, &mut memory, 0);
    let vm = cluster.state.vm_named("default".into(), "work-1").unwrap().clone();
    let observed = Box::new(Observed { phase: Phase::Failed, ..Observed::nothing(vm.start) });
    cluster.run(Command::RecordReport { id: vm.id, node: NodeId(1), epoch: vm.epoch, observed }).unwrap();
    assert!(work(&mut cluster, &mut memory, 10).is_empty());
    assert_eq!(work(&mut cluster, &mut memory, 10 + RESULT_MS_MAX), ["end_run"]);
}

#[test]
fn a_run_that_ended_in_time_has_succeeded_even_if_that_is_recorded_after_its_deadline() {
    let mut cluster = cluster(JobSettings { deadline_ms: Some(1000), ..JobSettings::default() }, None);
    let mut memory = Memory::default();
    work(&mut cluster, &mut memory, 0);
    let vm = cluster.state.vm_named("default".into(), "work-1").unwrap().clone();
    let exit = Some(blixard_vmm_api::ExitReason::PowerOff);
    let observed = Box::new(Observed { phase: Phase::Stopped, exit, ..Observed::nothing(vm.start) });
    cluster.run(Command::RecordReport { id: vm.id, node: NodeId(1), epoch: vm.epoch, observed }).unwrap();
    assert!(work(&mut cluster, &mut memory, 1001).is_empty());
    assert_eq!(work(&mut cluster, &mut memory, 1001 + RESULT_MS_MAX), ["end_run"]);
    assert_eq!(cluster.state.job(job_id(9)).unwrap().succeeded, 1);
}

#[test]
fn a_run_without_free_capacity_gets_a_pending_vm() {
    let mut cluster = cluster(JobSettings::default(), None);
    let policy = crate::state::NodeChange::Drain { grace_ms: 0 };
    cluster.run(Command::Node { node: NodeId(1), change: policy }).unwrap();
    assert_eq!(work(&mut cluster, &mut Memory::default(), 0), ["begin_run"]);
    let vm = cluster.state.vm_named("default".into(), "work-1").unwrap();
    assert!(cluster.state.may_be_placed(vm), "{vm:?}");
}

#[test]
fn a_run_begins_after_its_image_was_converted_for_a_kernel_without_erofs() {
    let mut cluster = cluster(JobSettings::default(), None);
    let alpine = KernelRecord { lacks_erofs: true, ..kernel("default") };
    cluster.run(Command::PutKernel(Box::new(alpine))).unwrap();
    assert!(work(&mut cluster, &mut Memory::default(), 0).is_empty());
    cluster.run(Command::ConvertImage { digest: blob(1).digest, ext4: blob(9) }).unwrap();
    assert_eq!(work(&mut cluster, &mut Memory::default(), 0), ["begin_run"]);
}

#[test]
fn a_schedule_that_changes_when_a_run_is_due_adds_one_run_and_continues_with_its_own_times() {
    let settings = |schedule: &str| {
        let schedule = Some(schedule.to_owned());
        JobSettings { schedule, overlap: Overlap::Allow, ..JobSettings::default() }
    };
    for leader_is_first in [true, false] {
        let mut cluster = cluster(settings("@hourly"), Some(2 * HOUR));
        let plan = due(&cluster.state, &mut Memory::default(), Now { unix_ms: 2 * HOUR, monotonic_ms: 0 });
        // A node evaluated the new schedule just before the run was due.
        let JobRecord { id, project, name, spec, attachments, .. } =
            cluster.state.job(job_id(9)).unwrap().as_ref().clone();
        let (settings, next_ms) = (settings("0 */2 * * *"), Some(2 * HOUR));
        let new = NewJob { id, project, name, spec, attachments, settings, next_ms, replace: true };
        let mut commands = [plan, vec![Command::Job(JobCommand::Put(Box::new(new)))]];
        if !leader_is_first {
            commands.reverse();
        }
        for command in commands.into_iter().flatten() {
            cluster.run(command).unwrap();
        }
        work(&mut cluster, &mut Memory::default(), 2 * HOUR + 1);
        let job = cluster.state.job(id).unwrap();
        assert_eq!((job.runs.len(), job.next_ms), (1, Some(4 * HOUR)), "{leader_is_first}");
    }
}

#[test]
fn a_run_that_was_planned_with_other_rules_of_its_time_zone_comes_once() {
    // The right time is 03:00 UTC. The leader's check of time zones may come before the run is due, or not.
    for (planned, zones_due_ms, runs_at) in [(2, 0, 3), (4, 0, 3), (2, u64::MAX, 2), (4, u64::MAX, 4)] {
        let (schedule, timezone) = (Some("0 4 * * *".to_owned()), Some("Etc/GMT-1".to_owned()));
        let mut cluster =
            cluster(JobSettings { schedule, timezone, ..JobSettings::default() }, Some(planned * HOUR));
        let mut memory = Memory { zones_due_ms, ..Memory::default() };
        let hours = (2..6).filter(|hour| work(&mut cluster, &mut memory, hour * HOUR).contains(&"begin_run"));
        assert_eq!(hours.collect::<Vec<_>>(), [runs_at]);
        let job = cluster.state.job(job_id(9)).unwrap();
        assert_eq!((job.next_ms, job.runs.len(), job.skipped), (Some(27 * HOUR), 1, 0));
    }
}

#[test]
fn an_attempt_on_a_lost_node_ends_and_leaves_its_quota_to_the_retry() {
    let mut cluster = cluster(JobSettings { retries: 1, ..JobSettings::default() }, None);
    let quota = blixard_api::project::Quota { vms: Some(1), ..Default::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    let mut memory = Memory::default();
    work(&mut cluster, &mut memory, 0);
    cluster.run(Command::Node { node: NodeId(1), change: crate::state::NodeChange::ForceDown }).unwrap();
    assert_eq!(work(&mut cluster, &mut memory, 0), ["end_run"]);
    assert_eq!(work(&mut cluster, &mut memory, 10_000), ["begin_run"]);
    assert_eq!(work(&mut cluster, &mut memory, 11_000), ["forget_vm", "begin_run"]);
    assert!(cluster.state.vm_named("default".into(), "work-1-2").is_some());
}
