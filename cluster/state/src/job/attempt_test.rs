//! Tests of attempts that are interrupted, and of their snapshots.

use blixard_agent_api::report::ReasonKind;
use blixard_api::attachments::Mount;
use blixard_api::job::{JobRun, RunPhase};
use blixard_api::project::Quota;
use blixard_vmm_api::guest::WorkloadExit;

use super::*;
use crate::job::apply::tests::{begin, end, exit, job, put, run};
use crate::plan::plan_for;
use crate::testing::{Cluster, create_with_volume, job_id};
use crate::{Command, JobCommand, NewJob, NodeChange, NodeId, Observed, VmChange, VolumeCommand};

fn once(retries: u32) -> NewJob {
    job(|settings| (settings.schedule, settings.retries) = (None, retries))
}

fn attempt(cluster: &Cluster) -> VmRecord {
    cluster.state.vm_named("default".into(), "backup-1").unwrap().as_ref().clone()
}

fn begun(mut cluster: Cluster, job: NewJob) -> (Cluster, VmId) {
    put(&mut cluster, job);
    run(&mut cluster, begin(1, 1));
    let id = attempt(&cluster).id;
    (cluster, id)
}

fn result(cluster: &mut Cluster) -> JobRun {
    run(cluster, end(1, 1)).runs[0].run.clone()
}

fn report_end(cluster: &mut Cluster, id: VmId, exit: ExitReason) {
    let observed =
        Observed { phase: Phase::Stopped, exit: Some(exit), guest_ready: true, ..Observed::nothing(1) };
    cluster
        .run(Command::RecordReport { id, node: NodeId(1), epoch: 1, observed: Box::new(observed) })
        .unwrap();
}

#[test]
fn a_run_records_a_lack_of_memory() {
    let (mut cluster, id) = begun(Cluster::new(16), once(0));
    let observed = Box::new(Observed {
        phase: Phase::Stopped,
        exit: Some(ExitReason::PowerOff),
        workload: Some(WorkloadExit::Signal(9)),
        reason: Some("it ran out of memory".into()),
        cause: Some(ReasonKind::WorkloadKilled),
        ..Observed::nothing(1)
    });
    cluster.run(Command::RecordReport { id, node: NodeId(1), epoch: 1, observed }).unwrap();
    assert_eq!(result(&mut cluster).reason.as_deref(), Some("signal 9; it ran out of memory"));
}

#[test]
fn a_preempted_attempt_keeps_its_result_and_only_retries_repeat_it() {
    for (code, retries, phase) in [
        (Some(0), 1, RunPhase::Succeeded),
        (Some(143), 0, RunPhase::Failed),
        (Some(143), 1, RunPhase::Waiting),
        (None, 0, RunPhase::Failed),
    ] {
        let (mut cluster, id) = begun(Cluster::new(16), once(retries));
        let change = VmChange::Evict { why: Departure::Preempted, grace_ms: 1000 };
        cluster.run(Command::Vm { id, epoch: 1, change }).unwrap();
        assert_eq!(result(&mut cluster).phase, RunPhase::Running);
        match code {
            Some(code) => exit(&mut cluster, 1, code),
            None => report_end(&mut cluster, id, ExitReason::PowerOff),
        }
        assert!(!cluster.state.may_be_placed(&attempt(&cluster)));
        let ended = result(&mut cluster);
        assert_eq!((ended.phase, ended.exit_code), (phase, code));
        assert!(ended.reason.is_none_or(|reason| reason.contains("higher priority")));
    }
}

#[test]
fn a_reboot_of_the_guest_ends_the_attempt() {
    let (mut cluster, id) = begun(Cluster::new(16), once(0));
    assert!(cluster.state.may_give_up_disk(&attempt(&cluster), Cause::Drain).is_err(), "a drain waits");
    report_end(&mut cluster, id, ExitReason::Reset);
    assert_eq!((attempt(&cluster).start, result(&mut cluster).phase), (1, RunPhase::Failed));
}

#[test]
fn the_loss_of_a_node_ends_only_an_attempt_that_cannot_run_any_more() {
    for (leased, on_node_loss, ends) in [
        (true, OnNodeLoss::Restart, true),
        (false, OnNodeLoss::Restart, false),
        (true, OnNodeLoss::Wait, false),
    ] {
        let mut new = once(1);
        new.spec.placement.on_node_loss = on_node_loss;
        let (mut cluster, _) = begun(Cluster::with_nodes(16, 3), new);
        cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Leased(leased) }).unwrap();
        cluster.lose(NodeId(1)).unwrap();
        assert!(!cluster.state.may_be_placed(&attempt(&cluster)));
        let with_vm = cluster.state.node(NodeId(1)).unwrap().plan_generation;
        assert_eq!(result(&mut cluster).phase, if ends { RunPhase::Waiting } else { RunPhase::Running });
        assert_eq!(cluster.state.node(NodeId(1)).unwrap().lease_generation > with_vm, ends);
    }
}

/// A cluster in which a VM writes to the volume `data`, and a job that reads it.
fn with_writer() -> (Cluster, NewJob) {
    let mut cluster = Cluster::new(16);
    let writer = cluster.vm(create_with_volume(1, "db"));
    report_volume(&mut cluster, "data", None);
    let mut new = once(0);
    new.attachments.mounts = vec![Mount { read_only: true, ..writer.attachments.mounts[0].clone() }];
    (cluster, new)
}

fn report_volume(cluster: &mut Cluster, name: &str, problem: Option<String>) {
    let (id, exists) = (cluster.state.volume_named("default".into(), name).unwrap().id, problem.is_none());
    cluster.run(Command::Volume(VolumeCommand::Report { id, node: NodeId(1), exists, problem })).unwrap();
}

#[test]
fn each_end_of_an_attempt_removes_its_snapshot() {
    let ends: [fn(&mut Cluster, VmRecord); 4] = [
        |cluster, _| {
            exit(cluster, 1, 0);
            assert_eq!(result(cluster).phase, RunPhase::Succeeded);
        },
        |cluster, vm| {
            report_volume(cluster, &vm.attachments.mounts[0].volume, Some("no space".into()));
            assert!(result(cluster).reason.unwrap().contains("no space"));
        },
        |cluster, vm| drop(cluster.vm(Command::DeleteVm { id: vm.id, force: true, if_generation: None })),
        |cluster, _| drop(run(cluster, JobCommand::Delete { id: job_id(100) })),
    ];
    for end_it in ends {
        let (cluster, new) = with_writer();
        let (mut cluster, id) = begun(cluster, new);
        let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
        let mount = &plan.vms.iter().find(|vm| vm.vm == id).unwrap().mounts[0];
        assert!(mount.read_only && mount.private);
        let vm = attempt(&cluster);
        end_it(&mut cluster, vm);
        let after = plan_for(&cluster.state, NodeId(1)).unwrap();
        assert!(after.removed.contains(&mount.volume.untyped()));
        assert_eq!(after.volumes.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>(), ["data"]);
    }
}

#[test]
fn a_run_whose_snapshot_is_refused_waits_and_creates_nothing() {
    let (mut cluster, new) = with_writer();
    let used = cluster.state.usage("default".into());
    // This is enough for the VM or for the snapshot.
    let quota = Quota { disk_mib: Some(used.disk_mib + new.spec.disk_mib), ..Quota::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    put(&mut cluster, new);
    let given = run(&mut cluster, begin(1, 1)).runs[0].run.reason.clone().unwrap();
    assert!(given.contains("a snapshot of \"data\""), "{given}");
    assert_eq!(cluster.state.usage("default".into()), used);
}
