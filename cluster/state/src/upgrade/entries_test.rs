//! Entries of old clusters have the results that their releases gave.

use blixard_api::ProjectName;
use blixard_api::attachments::Mount;
use blixard_api::job::RunPhase;
use blixard_api::placement::{OnNodeLoss, RestartWhen};
use blixard_api::project::Quota;
use blixard_api::vm::Phase;
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::health::{Health, HealthState};
use serde_json::json;

use super::*;
use crate::invariants::broken;
use crate::job::apply::tests as jobs;
use crate::plan::plan_for;
use crate::testing::{Cluster, blob, create, create_with_volume, id, image, network, tell, volume_id};
use crate::upgrade::{LEVEL, convert, is_old};
use crate::{
    Capacity, Departure, ImageRecord, MemberCommand, NodeId, Observed, RecordKey, Refusal, VmChange, VmUpdate,
};

/// Two nodes at this level.
fn old(level: u32) -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 2);
    cluster.state.cluster.edit(()).unwrap().feature_level = level;
    cluster.run(tell(NodeId(2))).unwrap();
    cluster
}

/// The same with a VM that runs on the first node.
fn running(level: u32, command: Command) -> Cluster {
    let mut cluster = old(level);
    run_all(&mut cluster, [command, report(1, 1, Phase::Running)]);
    cluster
}

fn run_all(cluster: &mut Cluster, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        cluster.run(command).unwrap();
    }
}

fn created(edit: impl FnOnce(&mut ProjectName, &mut VmSpec, &mut Attachments)) -> Command {
    let mut command = create(1, "a");
    let Command::CreateVm { project, spec, attachments, .. } = &mut command else { panic!() };
    edit(project, spec, attachments);
    command
}

fn told(id: VmId, observed: Observed) -> Command {
    Command::RecordReport { id, node: NodeId(1), epoch: 1, observed: Box::new(observed) }
}

fn report(number: u128, start: u64, phase: Phase) -> Command {
    told(id(number), Observed { phase, guest_ready: true, ..Observed::nothing(start) })
}

fn rebooted(id: VmId) -> Command {
    let exit = Some(ExitReason::Reset);
    told(id, Observed { phase: Phase::Stopped, guest_ready: true, exit, ..Observed::nothing(1) })
}

fn change(change: VmChange) -> Command {
    Command::Vm { id: id(1), epoch: 1, change }
}

fn stop() -> Command {
    Command::StopVm { id: id(1), grace_ms: 1, if_generation: None }
}

fn fork(suspended: bool) -> Command {
    let (project, name) = ("default".into(), "fork".into());
    Command::ForkVm { id: id(2), project, name, of: id(1), with: id(2), suspended, own: Box::default() }
}

fn updated(cluster: &Cluster, edit: impl FnOnce(&mut VmUpdate)) -> Command {
    let vm = vm(cluster);
    let update = json!({ "name": vm.name, "spec": vm.spec, "attachments": vm.attachments });
    let mut update: Box<VmUpdate> = serde_json::from_value(update).unwrap();
    edit(&mut update);
    Command::UpdateVm { id: vm.id, update, if_generation: None }
}

fn raise(level: u32) -> Command {
    Command::Member(Box::new(MemberCommand::RaiseLevel { level, node: NodeId(1), knows: LEVEL }))
}

fn room_for_one_vm() -> Command {
    let capacity = Capacity { cpus: 8, memory_mib: 300, disk_mib: 1 << 20, ..Capacity::default() };
    Command::Node { node: NodeId(1), change: NodeChange::Capacity(capacity) }
}

fn vm(cluster: &Cluster) -> Arc<VmRecord> {
    Arc::clone(cluster.state.vm(id(1)).unwrap())
}

fn image_names(cluster: &Cluster) -> Vec<&str> {
    cluster.state.images.keys().map(String::as_str).collect()
}

#[test]
fn an_evicted_vm_leaves_the_plan_and_gets_a_new_disk_even_after_a_stop() {
    for stops in [None, Some(stop())] {
        let mut cluster = running(17, created(|_, spec, _| spec.cmdline = "quiet".into()));
        cluster.run(change(VmChange::Evict { why: Departure::Preempted, grace_ms: 1 })).unwrap();
        run_all(&mut cluster, stops);
        run_all(&mut cluster, [report(1, 1, Phase::Stopped), change(VmChange::Released)]);
        assert!(plan_for(&cluster.state, NodeId(1)).unwrap().vms.is_empty());
        assert_eq!(cluster.vm(change(VmChange::Place { node: NodeId(1) })).epoch, 2);
    }
}

#[test]
fn a_vm_that_was_evicted_before_the_conversion_keeps_its_disk_after_it() {
    let mut cluster = running(8, create(1, "a"));
    let evict = change(VmChange::Evict { why: Departure::Drained, grace_ms: 1 });
    run_all(&mut cluster, [evict, report(1, 1, Phase::Stopped), change(VmChange::Released)]);
    convert(&mut cluster.state);
    assert_eq!(cluster.vm(change(VmChange::Place { node: NodeId(1) })).epoch, 1);
}

#[test]
fn a_refused_start_and_bad_health_move_a_vm_with_a_disk() {
    let mut cluster = running(17, create(1, "a"));
    assert!(cluster.vm(change(VmChange::Refused { start: 1 })).unlisted_since > 0);

    let mut cluster = running(17, created(|_, spec, _| spec.restart.when = RestartWhen::Always));
    for start in 1..=4 {
        let health = Some(Health { state: HealthState::Unhealthy, output: String::new() });
        let ill = Observed { phase: Phase::Running, health, ..Observed::nothing(start) };
        cluster.run(told(id(1), ill)).unwrap();
        let vm = cluster.vm(change(VmChange::Evict { why: Departure::Unhealthy, grace_ms: 1 }));
        assert_eq!(vm.upkeep.leaving.is_some(), start == 4);
        cluster.run(change(VmChange::Unhealthy { start })).unwrap();
    }
    assert_eq!(vm(&cluster).upkeep.avoid, [NodeId(1)]);
}

#[test]
fn a_vm_that_needs_files_fails_over() {
    let mut cluster = running(17, created(|_, spec, _| spec.awaits_files = true));
    assert!(cluster.run(change(VmChange::Place { node: NodeId(2) })).is_err());
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::ForceDown }).unwrap();
    assert_eq!(cluster.vm(change(VmChange::Place { node: NodeId(2) })).node, NodeId(2));
}

#[test]
fn a_suspended_fork_needs_memory_and_an_evicted_vm_grows_without_it() {
    let mut cluster = running(17, create(1, "a"));
    cluster.run(room_for_one_vm()).unwrap();
    assert!(matches!(cluster.run(fork(true)), Err(Refusal::NoRoom { .. })));
    let grow = updated(&cluster, |update| update.spec.memory_mib = 1024);
    assert!(matches!(cluster.run(grow.clone()), Err(Refusal::NoRoom { .. })));
    cluster.run(change(VmChange::Evict { why: Departure::Drained, grace_ms: 1 })).unwrap();
    assert_eq!(cluster.vm(grow).spec.memory_mib, 1024);
}

#[test]
fn a_reboot_ends_a_vm_only_in_the_first_release() {
    for (level, start) in [(8, 1), (17, 2)] {
        let mut cluster = running(level, create(1, "a"));
        cluster.run(rebooted(id(1))).unwrap();
        assert_eq!(vm(&cluster).start, start);
    }
}

#[test]
fn in_the_first_release_all_projects_share_a_network_and_forks_keep_all_labels() {
    let mut cluster = old(8);
    let command = created(|project, _, _| *project = "shop".into());
    let first = cluster.vm(command.clone());
    assert_eq!(first.nic.as_ref().map(|nic| (nic.network.as_str(), nic.host)), Some(("default", 2)));
    assert_eq!((cluster.vm(command), &first.spec.network), (first.clone(), &None));
    assert_eq!(cluster.vm(create(2, "b")).nic.unwrap().host, 3);

    let label = blixard_api::application::APP_LABEL;
    let mut cluster = running(8, created(|_, spec, _| spec.labels = [(label.into(), "shop".into())].into()));
    assert!(cluster.vm(fork(false)).spec.labels.contains_key(label));
}

#[test]
fn a_vm_that_gives_up_its_fixed_address_gets_another_one() {
    let mut cluster = old(17);
    let fixed = created(|_, _, attachments| attachments.address = Some("10.88.0.9".parse().unwrap()));
    run_all(&mut cluster, [fixed, stop(), report(1, 1, Phase::Stopped)]);
    let free = updated(&cluster, |update| update.attachments.address = None);
    assert_eq!(cluster.vm(free).nic.unwrap().host, 2);
}

#[test]
fn images_stay_and_go_as_they_did() {
    let newer = || Command::PutImage(Box::new(ImageRecord { blob: blob(7), ..image("img") }));
    let delete = || Command::DeleteImage { name: "img".into() };
    let mut cluster = running(8, create(1, "a"));
    cluster.run(Command::PutImage(Box::new(image("other")))).unwrap();
    assert!(matches!(cluster.run(delete()), Err(Refusal::InUse { .. })));
    for (level, count) in [(8, 1), (17, 2)] {
        let mut cluster = running(level, create(1, "a"));
        cluster.run(newer()).unwrap();
        assert_eq!(image_names(&cluster).len(), count);
    }

    let mut cluster = running(17, create(1, "a"));
    let snapshot =
        json!({ "id": volume_id(5), "project": "default", "name": "s", "copy_of": id(1), "snapshot": true });
    let commands = [
        Command::Volume(VolumeCommand::Create(serde_json::from_value(snapshot).unwrap())),
        Command::Volume(VolumeCommand::Report {
            id: volume_id(5),
            node: NodeId(1),
            exists: true,
            problem: None,
        }),
        Command::DeleteVm { id: id(1), force: true, if_generation: None },
        Command::ForgetVm { id: id(1), epoch: 1 },
        delete(),
    ];
    run_all(&mut cluster, commands);
    assert_eq!(image_names(&cluster), [""; 0]);
}

#[test]
fn a_vm_that_goes_back_to_a_snapshot_keeps_its_image_for_later_starts() {
    let mut cluster = running(17, create(1, "a"));
    let other = Command::PutImage(Box::new(ImageRecord { blob: blob(7), ..image("other") }));
    let commands = [fork(true), report(2, 0, Phase::Suspended), stop(), report(1, 1, Phase::Stopped), other];
    run_all(&mut cluster, commands);
    cluster.run(updated(&cluster, |update| update.spec.image = "other".into())).unwrap();
    let vm = cluster.vm(Command::RestoreVm { id: id(1), snapshot: id(2), if_generation: None });
    assert_eq!((vm.pins.image, vm.config().pins.image), (blob(7), blob(1)));
    assert_eq!(cluster.state.kept_disks().count(), 0);
}

#[test]
fn volumes_keep_their_labels_and_sizes_and_replaced_ones_do_not_count() {
    let mut cluster = old(17);
    cluster.state.cluster.edit(()).unwrap().automatic_sizes = true;
    for (number, node) in [(1, None), (2, Some(1)), (3, Some(1)), (4, Some(1))] {
        let new = json!({
            "id": volume_id(number), "project": "default", "name": "data", "node": node, "replace": true,
            "labels": { "number": number.to_string() },
        });
        let created =
            cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap())));
        let Ok(Answer::Volume(volume)) = created else { panic!("{created:?}") };
        assert_eq!((volume.labels["number"].as_str(), volume.size_mib, volume.grows), ("1", 1024, false));
        let quota = Quota { disk_mib: Some(volume.size_mib), ..Quota::default() };
        let exists = VolumeCommand::Report { id: volume.id, node: NodeId(1), exists: true, problem: None };
        run_all(
            &mut cluster,
            [Command::SetQuota { project: "default".into(), quota }, Command::Volume(exists)],
        );
    }
}

#[test]
fn a_job_keeps_no_network_and_its_attempts_are_like_other_vms() {
    let mut cluster = old(17);
    let mut job = jobs::job(|settings| settings.schedule = Some("@daily".into()));
    job.project = "team".into();
    let delete = Command::Network(NetworkCommand::Delete { name: "team/default".into() });
    run_all(&mut cluster, [network("team"), Command::Job(JobCommand::Put(Box::new(job))), delete]);

    let mut cluster = running(17, create_with_volume(1, "db"));
    run_all(&mut cluster, [stop(), report(1, 1, Phase::Stopped)]);
    let mut job = jobs::job(|settings| settings.schedule = None);
    let mounts = vec![Mount { read_only: true, ..vm(&cluster).attachments.mounts[0].clone() }];
    job.attachments.mounts.clone_from(&mounts);
    jobs::put(&mut cluster, job);
    let attempt = jobs::run(&mut cluster, jobs::begin(1, 1)).runs[0].vm.unwrap();
    assert_eq!(cluster.state.vm(attempt).unwrap().attachments.mounts, mounts);
    cluster.run(rebooted(attempt)).unwrap();
    assert_eq!(cluster.state.vm(attempt).unwrap().start, 2);
    assert_eq!(jobs::run(&mut cluster, jobs::end(1, 1)).runs[0].run.phase, RunPhase::Running);
}

#[test]
fn versions_and_the_audit_chain_begin_with_their_level() {
    let mut state = Cluster::at_level(16, 8).state;
    for (command, expected) in
        [(create(1, "a"), 0), (Command::PutImage(Box::new(image("b"))), 0), (raise(17), 2)]
    {
        let proposal = Proposal { now_ms: 5, key: None, by: Some(r#"{"by":"user:a"}"#.into()), command };
        state.apply(state.revision() + 1, &proposal).unwrap();
        let keys = state.keys().into_iter();
        assert_eq!(
            keys.filter(|key| matches!(key, RecordKey::Audit(()) | RecordKey::Version(_))).count(),
            expected
        );
        assert_eq!(state.take_audit_lines().count(), expected / 2);
    }
}

#[test]
fn a_raised_state_stays_old_and_applies_later_entries_by_the_newer_rules() {
    let mut cluster = running(17, create(1, "a"));
    cluster.run(raise(SHARED_LEVEL)).unwrap();
    let state = &cluster.state;
    let records = state.keys().into_iter().map(|key| (key.to_string(), state.record(&key).unwrap().unwrap()));
    cluster.state = State::from_records(state.revision(), records).unwrap();
    let evict = change(VmChange::Evict { why: Departure::Preempted, grace_ms: 1 });
    run_all(&mut cluster, [evict, report(1, 1, Phase::Stopped)]);
    assert!(vm(&cluster).is_parked() && is_old(&cluster.state));
    convert(&mut cluster.state);
    assert_eq!((cluster.state.feature_level(), cluster.state.cluster().unwrap().raised_to), (LEVEL, 0));
}

#[test]
fn the_conversion_restarts_no_vm_and_happens_once() {
    for level in [8, 17, SHARED_LEVEL] {
        let mut cluster = running(level, create(1, "a"));
        let state = &mut cluster.state;
        let before = plan_for(state, NodeId(1)).unwrap();
        state.advance(100);
        convert(state);
        let after = plan_for(state, NodeId(1)).unwrap();
        assert!(
            after.generation > before.generation
                && state.node(NodeId(1)).unwrap().lease_from() <= before.generation.0
        );
        let start = |vm: &blixard_agent_api::VmPlan| (vm.epoch, vm.start, vm.run);
        assert_eq!(start(&after.vms[0]), start(&before.vms[0]));
        assert_eq!(state.vm(id(1)).unwrap().spec.placement.on_node_loss, OnNodeLoss::Wait);
        assert_eq!((broken(state), state.feature_level()), (vec![], LEVEL));
        state.advance(200);
        state.take_changed();
        convert(state);
        assert!(state.take_changed().is_empty());
    }
}
