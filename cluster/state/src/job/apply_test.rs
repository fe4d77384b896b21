//! Tests of commands about jobs.

use blixard_api::attachments::Attachments;
use blixard_api::job::{JobSettings, Overlap, RunPhase};
use blixard_api::vm::Phase;
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::guest::WorkloadExit;
use proptest::prelude::*;

use super::*;
use crate::testing::{Cluster, blob, create, create_with_volume, image, job_id, network};
use crate::{Command, ImageRecord, NodeId, Observed, VolumeCommand, VolumeRefusal};

/// Random commands about a few jobs, for the test of the whole state.
pub fn random() -> impl Strategy<Value = JobCommand> {
    let number = || 21_u128..23;
    let (run, attempt) = (|| 1_u64..4, || 1_u32..3);
    prop_oneof![
        2 => (number(), "[jk]", "[pq]", any::<bool>(), any::<bool>()).prop_map(|(n, name, project, once, replace)| {
            let new = job(|settings| {
                settings.keep_runs = 1;
                settings.overlap = if replace { Overlap::Replace } else { Overlap::Allow };
                settings.schedule.take_if(|_| once);
            });
            JobCommand::Put(Box::new(NewJob { id: job_id(n), name, project: project.into(), replace, ..new }))
        }),
        1 => number().prop_map(|n| JobCommand::Delete { id: job_id(n) }),
        1 => (number(), any::<bool>()).prop_map(|(n, paused)| {
            JobCommand::Pause { id: job_id(n), paused, next_ms: Some(1000) }
        }),
        2 => (number(), 1_u64..3).prop_map(|(n, hour)| {
            let (planned_ms, next_ms) = (hour * 1000, Some(3000 - hour * 1000));
            JobCommand::Plan { id: job_id(n), planned_ms, next_ms, schedule: hourly() }
        }),
        2 => number().prop_map(|n| JobCommand::Run { id: job_id(n) }),
        4 => (number(), run(), attempt(), 1_u64..3, any::<bool>()).prop_map(|(n, run, attempt, node, waits)| {
            JobCommand::Begin { id: job_id(n), run, attempt, node: NodeId(node), waits }
        }),
        1 => (number(), run()).prop_map(|(n, run)| {
            JobCommand::Stop { id: job_id(n), run, reason: "asked".into() }
        }),
        2 => (number(), run(), attempt(), prop::option::of("x")).prop_map(|(n, run, attempt, output)| {
            JobCommand::End { id: job_id(n), run, attempt, output }
        }),
    ]
}

/// A job that runs each hour, next in an hour.
pub fn job(edit: impl FnOnce(&mut JobSettings)) -> NewJob {
    let Command::CreateVm { spec, .. } = create(1, "x") else { panic!() };
    let mut settings = JobSettings { schedule: Some("@hourly".into()), ..JobSettings::default() };
    edit(&mut settings);
    NewJob {
        id: job_id(100),
        project: "default".into(),
        name: "backup".into(),
        spec: *spec,
        attachments: Default::default(),
        next_ms: settings.schedule.as_ref().map(|_| 1000),
        settings,
        replace: false,
    }
}

pub fn run(cluster: &mut Cluster, command: JobCommand) -> JobRecord {
    match cluster.run(Command::Job(command)).unwrap() {
        Answer::Job(job) => job.as_ref().clone(),
        _ => cluster.state.job(job_id(100)).unwrap().as_ref().clone(),
    }
}

pub fn put(cluster: &mut Cluster, new: NewJob) -> JobRecord {
    run(cluster, JobCommand::Put(Box::new(new)))
}

fn hourly() -> (Option<String>, Option<String>) {
    (Some("@hourly".into()), None)
}

fn plan(planned_ms: u64, next_ms: u64) -> JobCommand {
    JobCommand::Plan { id: job_id(100), planned_ms, next_ms: Some(next_ms), schedule: hourly() }
}

pub fn begin(run: u64, attempt: u32) -> JobCommand {
    JobCommand::Begin { id: job_id(100), run, attempt, node: NodeId(1), waits: false }
}

pub fn end(run: u64, attempt: u32) -> JobCommand {
    JobCommand::End { id: job_id(100), run, attempt, output: Some(format!("output of {run}.{attempt}\n")) }
}

/// The workload of the newest attempt of a run ends with this code.
pub fn exit(cluster: &mut Cluster, number: u64, code: u8) {
    let vm = cluster.state.job(job_id(100)).unwrap().run(number).unwrap().vm.unwrap();
    let vm = cluster.state.vm(vm).unwrap().clone();
    let observed = Box::new(Observed {
        phase: Phase::Stopped,
        workload: Some(WorkloadExit::Code(code)),
        exit: Some(ExitReason::PowerOff),
        started_at_ms: Some(5),
        ended_at_ms: Some(6),
        ..Observed::nothing(vm.start)
    });
    cluster.run(Command::RecordReport { id: vm.id, node: NodeId(1), epoch: vm.epoch, observed }).unwrap();
}

fn phases(job: &JobRecord) -> Vec<RunPhase> {
    job.runs.iter().map(|run| run.run.phase).collect()
}

#[test]
fn a_scheduled_time_starts_one_run_whose_result_outlives_its_vm() {
    let mut cluster = Cluster::new(16);
    assert!(put(&mut cluster, job(|_| ())).runs.is_empty());
    run(&mut cluster, plan(1000, 2000));
    let planned = run(&mut cluster, plan(1000, 2000));
    assert_eq!((planned.runs.len(), planned.next_ms), (1, Some(2000)), "another leader plans it again");
    run(&mut cluster, begin(1, 1));
    run(&mut cluster, begin(1, 1));
    let vm = cluster.state.vm_named("default".into(), "backup-1").unwrap().clone();
    assert_eq!(cluster.state.vm_count(), 1);
    assert_eq!((vm.spec.labels[JOB_LABEL].as_str(), vm.spec.labels[RUN_LABEL].as_str()), ("backup", "1"));

    assert_eq!(phases(&run(&mut cluster, end(1, 1))), [RunPhase::Running], "the VM still runs");
    exit(&mut cluster, 1, 0);
    let ended = run(&mut cluster, end(1, 1));
    assert_eq!((phases(&ended), ended.succeeded, ended.failed), (vec![RunPhase::Succeeded], 1, 0));
    let result = &ended.runs[0].run;
    assert_eq!((result.exit_code, result.started_at_ms, result.ended_at_ms), (Some(0), Some(5), Some(6)));
    assert_eq!(cluster.state.vm(vm.id).unwrap().desired, Desired::Gone);
    cluster.run(Command::ForgetVm { id: vm.id, epoch: vm.epoch }).unwrap();
    run(&mut cluster, begin(1, 1));
    assert_eq!(cluster.state.vm_count(), 0, "a late leader does not run it again");
    assert_eq!(cluster.state.job_output(job_id(100), None).unwrap().text, "output of 1.1\n");
}

#[test]
fn a_failed_run_is_tried_again_after_growing_pauses() {
    let mut cluster = Cluster::new(16);
    let made = put(
        &mut cluster,
        job(|settings| {
            (settings.schedule, settings.retries) = (None, 2);
        }),
    );
    assert_eq!(phases(&made), [RunPhase::Waiting], "it runs once, now");
    let mut pauses = vec![];
    for attempt in 1..=3 {
        run(&mut cluster, begin(1, attempt));
        exit(&mut cluster, 1, 7);
        let after = run(&mut cluster, end(1, attempt));
        pauses.push(after.runs[0].next_ms - cluster.now_ms);
        assert_eq!(after.runs[0].run.reason.as_deref(), Some("exit code 7"));
    }
    let failed = cluster.state.job(job_id(100)).unwrap();
    assert_eq!((phases(failed), failed.failed, failed.runs[0].run.attempts), (vec![RunPhase::Failed], 1, 3));
    assert_eq!(&pauses[..2], [10_000, 20_000]);
    assert_eq!(cluster.state.job_output(job_id(100), Some(1)).unwrap().text, "output of 1.3\n");
}

#[test]
fn overlapping_runs_are_skipped_allowed_or_replaced() {
    for (overlap, expected, skipped) in [
        (Overlap::Skip, vec![RunPhase::Running], 1),
        (Overlap::Allow, vec![RunPhase::Running, RunPhase::Waiting], 0),
        (Overlap::Replace, vec![RunPhase::Running, RunPhase::Waiting], 0),
    ] {
        let mut cluster = Cluster::new(16);
        put(&mut cluster, job(|settings| settings.overlap = overlap));
        run(&mut cluster, plan(1000, 2000));
        run(&mut cluster, begin(1, 1));
        let second = run(&mut cluster, plan(2000, 3000));
        assert_eq!((phases(&second), second.skipped), (expected, skipped), "{overlap:?}");
        let vm = cluster.state.vm_named("default".into(), "backup-1").unwrap();
        assert_eq!(vm.desired == Desired::Stopped, overlap == Overlap::Replace);
        let asked = cluster.run(Command::Job(JobCommand::Run { id: job_id(100) }));
        assert_eq!(asked.is_err(), overlap == Overlap::Skip, "{overlap:?}");
    }
}

#[test]
fn a_stopped_run_has_failed_with_the_reason_and_is_not_retried() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|settings| settings.retries = 5));
    run(&mut cluster, plan(1000, 2000));
    run(&mut cluster, begin(1, 1));
    let stop = JobCommand::Stop { id: job_id(100), run: 1, reason: "too slow".into() };
    assert_eq!(phases(&run(&mut cluster, stop)), [RunPhase::Running], "until its VM has ended");
    exit(&mut cluster, 1, 0);
    let ended = run(&mut cluster, end(1, 1));
    assert_eq!(
        (phases(&ended), ended.runs[0].run.reason.as_deref()),
        (vec![RunPhase::Failed], Some("too slow"))
    );
}

#[test]
fn a_vm_that_a_user_removes_ends_its_run() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|settings| settings.retries = 5));
    run(&mut cluster, plan(1000, 2000));
    run(&mut cluster, begin(1, 1));
    let vm = cluster.state.vm_named("default".into(), "backup-1").unwrap().id;
    cluster.run(Command::DeleteVm { id: vm, force: true, if_generation: None }).unwrap();
    assert_eq!(phases(&run(&mut cluster, end(1, 1))), [RunPhase::Failed]);
}

#[test]
fn a_run_waits_for_an_hour_while_its_vm_cannot_be_created() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|_| ()));
    cluster.run(create(1, "backup-1")).unwrap();
    run(&mut cluster, plan(1000, 2000));
    let waiting = run(&mut cluster, begin(1, 1));
    assert_eq!((phases(&waiting), waiting.runs[0].run.attempts), (vec![RunPhase::Waiting], 0));
    assert!(waiting.runs[0].run.reason.as_ref().unwrap().contains("backup-1"));
    cluster.now_ms += 3_600_000;
    assert_eq!(phases(&run(&mut cluster, begin(1, 1))), [RunPhase::Failed]);
}

#[test]
fn the_next_attempt_of_a_long_run_also_waits_for_its_vm() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|settings| settings.retries = 1));
    run(&mut cluster, plan(1000, 2000));
    run(&mut cluster, begin(1, 1));
    cluster.now_ms += 2 * 3_600_000;
    exit(&mut cluster, 1, 7);
    run(&mut cluster, end(1, 1));
    cluster.run(create(1, "backup-1-2")).unwrap();
    assert_eq!(phases(&run(&mut cluster, begin(1, 2))), [RunPhase::Waiting]);
    cluster.now_ms += 3_600_000 + RETRY_MS;
    assert_eq!(phases(&run(&mut cluster, begin(1, 2))), [RunPhase::Failed]);
}

#[test]
fn a_job_keeps_the_newest_results_until_it_is_deleted_with_its_vm() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|settings| settings.keep_runs = 2));
    let in_use = Err(Refusal::InUse {
        vms: vec!["the job backup".into()],
        more: 0,
        step: Some("blixard -p default job rm backup".into()),
    });
    assert_eq!(cluster.run(Command::DeleteImage { name: "img".into() }), in_use);
    for number in 1..=4 {
        run(&mut cluster, plan(number * 1000, (number + 1) * 1000));
        run(&mut cluster, begin(number, 1));
        exit(&mut cluster, number, 0);
        run(&mut cluster, end(number, 1));
    }
    let kept = cluster.state.job(job_id(100)).unwrap();
    assert_eq!(kept.runs.iter().map(|run| run.run.number).collect::<Vec<_>>(), [3, 4]);
    assert_eq!((kept.succeeded, cluster.state.job_outputs.len()), (4, 2));
    run(&mut cluster, plan(5000, 6000));
    run(&mut cluster, begin(5, 1));
    cluster.run(Command::Job(JobCommand::Delete { id: job_id(100) })).unwrap();
    assert_eq!(cluster.state.vm_named("default".into(), "backup-5").unwrap().desired, Desired::Gone);
    assert!(cluster.state.jobs.is_empty() && cluster.state.job_outputs.is_empty());
    assert_eq!(cluster.state.job_index, Default::default());
}

#[test]
fn a_new_configuration_keeps_results_and_a_paused_job_has_no_next_time() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|_| ()));
    assert!(
        cluster
            .run(Command::Job(JobCommand::Put(Box::new(NewJob { id: job_id(101), ..job(|_| ()) }))))
            .is_err()
    );
    run(&mut cluster, plan(1000, 2000));
    let replace = |retries| {
        let new = job(|settings| settings.retries = retries);
        NewJob { id: job_id(101), next_ms: Some(9000), replace: true, ..new }
    };
    let changed = put(&mut cluster, replace(3));
    assert_eq!(
        (changed.id, changed.runs.len(), changed.next_ms),
        (job_id(100), 1, Some(2000)),
        "the same schedule"
    );
    let pause = |paused| JobCommand::Pause { id: job_id(100), paused, next_ms: Some(7000) };
    assert_eq!(run(&mut cluster, pause(true)).next_ms, None);
    assert_eq!(run(&mut cluster, plan(2000, 3000)).runs.len(), 1);
    assert_eq!(run(&mut cluster, pause(false)).next_ms, Some(7000));
}

#[test]
fn a_project_with_too_many_jobs_drops_the_oldest_completed_one() {
    let mut cluster = Cluster::new(16);
    let number = |number: usize| {
        let new = job(|_| ());
        NewJob { id: job_id(1000 + u128::try_from(number).unwrap()), name: format!("j{number}"), ..new }
    };
    for at in 0..PROJECT_JOBS_MAX {
        put(&mut cluster, number(at));
    }
    let more = |at| Command::Job(JobCommand::Put(Box::new(number(at))));
    assert_eq!(cluster.run(more(9999)), Err(JobRefusal::TooMany(PROJECT_JOBS_MAX).into()));
    run(&mut cluster, JobCommand::Delete { id: job_id(1007) });
    let mut once = number(7);
    (once.settings.schedule, once.next_ms) = (None, None);
    put(&mut cluster, once);
    run(&mut cluster, JobCommand::Stop { id: job_id(1007), run: 1, reason: String::new() });
    cluster.run(more(9999)).unwrap();
    assert!(cluster.state.job(job_id(1007)).is_none());
}

#[test]
fn the_total_size_of_output_is_limited() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|settings| settings.keep_runs = 100));
    let text = "x".repeat(crate::job::OUTPUTS_MAX / 4);
    for number in 1..=6 {
        run(&mut cluster, plan(number * 1000, (number + 1) * 1000));
        run(&mut cluster, begin(number, 1));
        exit(&mut cluster, number, 0);
        run(
            &mut cluster,
            JobCommand::End { id: job_id(100), run: number, attempt: 1, output: Some(text.clone()) },
        );
    }
    let kept: Vec<u64> = cluster.state.job_outputs.keys().map(|(_, run)| *run).collect();
    assert_eq!(kept, [3, 4, 5, 6], "the oldest goes first");
}

#[test]
fn the_volume_of_a_job_is_kept_between_runs() {
    let mut cluster = Cluster::new(16);
    let Command::CreateVm { attachments, .. } = create_with_volume(1, "x") else { panic!() };
    put(&mut cluster, NewJob { attachments: *attachments, ..job(|_| ()) });
    run(&mut cluster, plan(1000, 2000));
    run(&mut cluster, begin(1, 1));
    exit(&mut cluster, 1, 0);
    run(&mut cluster, end(1, 1));
    let vm = cluster.state.vm_named("default".into(), "backup-1").unwrap().id;
    cluster.run(Command::ForgetVm { id: vm, epoch: 1 }).unwrap();
    let volume = cluster.state.volume_named("default".into(), "data").unwrap().id;
    let remove = Command::Volume(VolumeCommand::Delete { id: volume, snapshots: false, if_generation: None });
    let mounted = VolumeRefusal::MountedByJob { volume: "data".into(), job: "backup".into() };
    assert_eq!(cluster.run(remove.clone()), Err(mounted.into()));
    run(&mut cluster, JobCommand::Delete { id: job_id(100) });
    cluster.run(remove).unwrap();
}

#[test]
fn a_run_whose_work_ended_before_it_was_stopped_has_succeeded() {
    for (code, phase) in [(0, RunPhase::Succeeded), (7, RunPhase::Failed)] {
        let mut cluster = Cluster::new(16);
        let edit = |settings: &mut JobSettings| (settings.overlap, settings.retries) = (Overlap::Replace, 5);
        put(&mut cluster, job(edit));
        run(&mut cluster, plan(1000, 2000));
        run(&mut cluster, begin(1, 1));
        exit(&mut cluster, 1, code);
        run(&mut cluster, plan(2000, 3000));
        assert_eq!(phases(&run(&mut cluster, end(1, 1))), [phase, RunPhase::Waiting], "{code}");
    }
}

#[test]
fn the_reason_why_a_run_waits_names_no_vm_of_another_project() {
    let mut cluster = Cluster::new(16);
    cluster.run(network("shop")).unwrap();
    let with_port = |attachments: &mut Attachments| attachments.ports = vec!["8080:80".parse().unwrap()];
    let mut other = create(1, "secret");
    if let Command::CreateVm { project, attachments, .. } = &mut other {
        *project = "shop".into();
        with_port(attachments);
    }
    cluster.run(other).unwrap();
    let mut new = job(|_| ());
    with_port(&mut new.attachments);
    put(&mut cluster, new);
    run(&mut cluster, plan(1000, 2000));
    let waiting = run(&mut cluster, begin(1, 1));
    let reason = waiting.runs[0].run.reason.clone().unwrap();
    assert!(reason.contains("a VM of another project") && !reason.contains("secret"), "{reason}");
}

#[test]
fn a_job_without_a_schedule_is_not_paused() {
    let mut cluster = Cluster::new(16);
    put(&mut cluster, job(|_| ()));
    run(&mut cluster, JobCommand::Pause { id: job_id(100), paused: true, next_ms: None });
    let change = |once| {
        let new = job(|settings| drop(settings.schedule.take_if(|_| once)));
        NewJob { replace: true, ..new }
    };
    assert!(put(&mut cluster, change(false)).paused);
    assert!(!put(&mut cluster, change(true)).paused);
    assert_eq!(put(&mut cluster, change(false)).next_ms, Some(1000));
}

#[test]
fn a_job_keeps_its_kernel_and_its_image_even_by_digest() {
    let mut cluster = Cluster::new(16);
    let digest = cluster.state.image_in("default".into(), "img").unwrap().blob.digest.to_string();
    let mut new = job(|_| ());
    new.spec.image.clone_from(&digest);
    put(&mut cluster, new);
    let in_use = Err(Refusal::InUse {
        vms: vec!["the job backup".into()],
        more: 0,
        step: Some("blixard -p default job rm backup".into()),
    });
    assert_eq!(cluster.run(Command::DeleteKernel { name: "default".into() }), in_use);
    cluster.run(Command::TagImage { image: "img".into(), name: "other".into() }).unwrap();
    cluster.run(Command::DeleteImage { name: "other".into() }).unwrap();
    assert_eq!(cluster.run(Command::DeleteImage { name: "img".into() }), in_use);
    let newer = ImageRecord { blob: blob(9), ..image("img") };
    cluster.run(Command::PutImage(Box::new(newer))).unwrap();
    assert!(
        cluster.state.image_in("default".into(), &digest).is_some(),
        "its name refers to another image by now"
    );
}
