//! Tests changes of VMs in place: what applies at once, what waits for the next start, and what is refused.

use std::collections::BTreeMap;

use blixard_agent_api::{LimitsPlan, Run, VmPlan};
use blixard_api::attachments::Port;
use blixard_api::limits::Limits;
use blixard_api::placement::{AntiAffinity, OnNodeLoss, RestartWhen, Scope};
use blixard_api::project::Quota;
use blixard_api::vm::Phase;
use proptest::prelude::*;

use super::*;
use crate::testing::{Cluster, blob, create, id, image, kernel};
use crate::{
    Capacity, Command, Departure, ImageRecord, KernelRecord, NodeChange, NodeId, Observed, VmChange,
    invariants,
};

/// A cluster whose node has room for 1 GiB, with the VM `a`, which runs with 256 MiB.
fn running() -> Cluster {
    let mut cluster = Cluster::new(16);
    let capacity = Capacity { cpus: 8, memory_mib: 1024, disk_mib: 100_000, arch: Default::default() };
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Capacity(capacity) }).unwrap();
    cluster.run(create(1, "a")).unwrap();
    cluster.run(report(1, 1, Phase::Running)).unwrap();
    cluster
}

fn report(number: u128, start: u64, phase: Phase) -> Command {
    let observed = Observed { phase, guest_ready: phase == Phase::Running, ..Observed::nothing(start) };
    Command::RecordReport { id: id(number), node: NodeId(1), epoch: 1, observed: Box::new(observed) }
}

fn start(number: u128) -> Command {
    Command::StartVm { id: id(number), if_generation: None }
}

fn stop(number: u128) -> Command {
    Command::StopVm { id: id(number), grace_ms: 1, if_generation: None }
}

fn restart(number: u128) -> Command {
    Command::RestartVm { id: id(number), grace_ms: 7, if_generation: None }
}

fn rescue(number: u128) -> Command {
    Command::RescueVm { id: id(number), if_generation: None }
}

#[test]
fn a_vm_has_its_image_as_ext4_while_its_kernel_lacks_erofs() {
    let mut cluster = running();
    let alpine = KernelRecord { lacks_erofs: true, kernel: blob(8), ..kernel("alpine") };
    cluster.run(Command::PutKernel(Box::new(alpine))).unwrap();
    cluster.run(Command::ConvertImage { digest: blob(1).digest, ext4: blob(9) }).unwrap();
    cluster.run(stop(1)).unwrap();
    cluster.run(report(1, 1, Phase::Stopped)).unwrap();
    for (kernel, image, fs) in [(Some("alpine"), blob(9), "ext4"), (None, blob(1), "erofs")] {
        let change = update(&cluster, 1, |update| {
            update.spec.kernel = kernel.map(str::to_owned);
            update.renew_kernel = true;
        });
        cluster.run(change).unwrap();
        cluster.run(start(1)).unwrap();
        let plan = planned(&cluster, 1);
        assert_eq!((plan.image, plan.image_fs.as_str()), (image, fs));
        cluster.run(stop(1)).unwrap();
        cluster.run(report(1, plan.start.0, Phase::Stopped)).unwrap();
    }
}

#[test]
fn changed_process_settings_reach_the_next_start() {
    let mut cluster = running();
    let program = update(&cluster, 1, |update| update.spec.command = Some(vec!["serve".into()]));
    cluster.run(program).unwrap();
    let signal = update(&cluster, 1, |update| update.spec.process.stop_signal = Some("INT".into()));
    cluster.run(signal).unwrap();
    cluster.run(restart(1)).unwrap();
    assert_eq!(planned(&cluster, 1).workload.unwrap().stop_signal, Some(2));
}

/// The command that changes a VM from its present record.
fn update(cluster: &Cluster, number: u128, change: impl FnOnce(&mut VmUpdate)) -> Command {
    let vm = cluster.state.vm(id(number)).unwrap();
    let mut update = VmUpdate {
        name: vm.name.clone(),
        spec: vm.spec.as_ref().clone(),
        attachments: vm.attachments.as_ref().clone(),
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    change(&mut update);
    Command::UpdateVm { id: id(number), update: Box::new(update), if_generation: None }
}

fn planned(cluster: &Cluster, number: u128) -> VmPlan {
    let plan = crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
    plan.vms.into_iter().find(|vm| vm.vm == id(number)).unwrap()
}

fn used_mib(cluster: &Cluster) -> u64 {
    cluster.state.view().node(NodeId(1)).unwrap().used.memory_mib
}

#[test]
fn labels_policies_and_ports_change_at_once_and_other_settings_at_the_next_start() {
    let mut cluster = running();
    let change = update(&cluster, 1, |update| {
        update.spec.labels.insert("app".into(), "web".into());
        update.spec.restart.when = RestartWhen::Always;
        update.spec.placement.priority = 900;
        let port: Port = serde_json::from_str(r#"{"vm":80,"host":8080}"#).unwrap();
        update.attachments.ports.push(port);
    });
    let vm = cluster.vm(change);
    assert!(vm.running.is_none() && !vm.needs_start());
    assert_eq!((vm.generation, vm.start), (2, 1));
    let before = planned(&cluster, 1);
    let change = update(&cluster, 1, |update| {
        update.spec.memory_mib = 512;
        update.spec.env.insert("A".into(), "b".into());
        update.spec.labels.clear();
    });
    let vm = cluster.vm(change.clone());
    assert!(vm.needs_start());
    assert!(vm.config().spec.labels.is_empty(), "labels change at once");
    assert_eq!(planned(&cluster, 1), before, "the agent may be about to begin this very start");
    assert_eq!(cluster.vm(change).generation, vm.generation, "the same again is no change");
    let vm = cluster.vm(restart(1));
    assert!(!vm.needs_start());
    let after = planned(&cluster, 1);
    assert_eq!((after.start.0, after.run, after.memory_mib), (2, Run::Running, 512));
    assert_eq!(after.replace_grace_ms, Some(7));
    assert_eq!(after.workload.unwrap().env, [("A".into(), "b".into())].into());
}

#[test]
fn limits_of_disks_and_network_take_effect_at_the_next_start() {
    let mut cluster = running();
    let change = update(&cluster, 1, |update| {
        update.attachments.limits =
            Limits { disk_bps: Some(5_000_000), disk_iops: Some(300), net_bps: Some(400_000) };
    });
    assert!(cluster.vm(change).needs_start());
    assert!(planned(&cluster, 1).limits.is_default());
    cluster.run(restart(1)).unwrap();
    let limits = LimitsPlan { disk_bps: Some(5_000_000), disk_iops: Some(300), nic_bps: Some(400_000) };
    assert_eq!(planned(&cluster, 1).limits, limits);
}

#[test]
fn changes_take_effect_at_the_next_start_for_any_reason() {
    let ways: [&[Command]; 3] = [
        &[stop(1), report(1, 1, Phase::Stopped), start(1)],
        &[stop(1), start(1)],
        &[report(1, 1, Phase::Failed), vm_change(VmChange::Restart { start: 1 })],
    ];
    for way in ways {
        let mut cluster = running();
        let change = update(&cluster, 1, |update| {
            update.spec.vcpus = 3;
            update.spec.restart.when = RestartWhen::Always;
        });
        cluster.run(change).unwrap();
        assert_eq!(planned(&cluster, 1).vcpus, 1);
        for command in way {
            cluster.run(command.clone()).unwrap();
        }
        assert_eq!((planned(&cluster, 1).start.0, planned(&cluster, 1).vcpus), (2, 3), "{way:?}");
    }
}

#[test]
fn the_size_of_a_plan_includes_the_old_configuration_of_changed_vms() {
    let mut cluster = running();
    let with_words = |cluster: &Cluster, length: usize| {
        update(cluster, 1, |update| drop(update.spec.env.insert("A".into(), "x".repeat(length))))
    };
    let bytes = |cluster: &Cluster| cluster.state.plan_bytes.get(&NodeId(1)).copied().unwrap();
    let least = bytes(&cluster);
    cluster.run(with_words(&cluster, 100_000)).unwrap();
    cluster.run(restart(1)).unwrap();
    cluster.run(report(1, 2, Phase::Running)).unwrap();
    assert!(bytes(&cluster) > least + 100_000);
    cluster.run(with_words(&cluster, 1)).unwrap();
    assert!(bytes(&cluster) > least + 100_000, "the newest start still has them");
    cluster.run(restart(1)).unwrap();
    cluster.run(report(1, 3, Phase::Running)).unwrap();
    assert!(bytes(&cluster) < least + 1000);
}

fn vm_change(change: VmChange) -> Command {
    Command::Vm { id: id(1), epoch: 1, change }
}

#[test]
fn the_larger_memory_size_counts_until_the_old_vmm_has_ended() {
    let mut cluster = running();
    let quota = Quota { memory_mib: Some(600), ..Quota::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
    let resize = |cluster: &Cluster, mib| update(cluster, 1, |update| update.spec.memory_mib = mib);
    cluster.run(resize(&cluster, 512)).unwrap();
    assert_eq!((used_mib(&cluster), cluster.state.usage("default".into()).memory_mib), (512, 512));
    assert!(matches!(cluster.run(resize(&cluster, 700)), Err(Refusal::OverQuota { total: 700, .. })));
    cluster.run(restart(1)).unwrap();
    cluster.run(report(1, 2, Phase::Running)).unwrap();
    cluster.run(resize(&cluster, 128)).unwrap();
    cluster.run(restart(1)).unwrap();
    assert_eq!(used_mib(&cluster), 512, "the VMM with 512 MiB may still run");
    cluster.run(report(1, 3, Phase::Preparing)).unwrap();
    assert_eq!((used_mib(&cluster), cluster.state.usage("default".into()).memory_mib), (128, 128));
}

#[test]
fn a_vm_that_no_longer_fits_is_refused_and_keeps_running_as_it_was() {
    let mut cluster = running();
    cluster.run(create(2, "b")).unwrap();
    let before = cluster.state.vm(id(1)).unwrap().clone();
    let large = update(&cluster, 1, |update| update.spec.memory_mib = 800);
    assert!(matches!(cluster.run(large.clone()), Err(Refusal::NoRoom { .. })));
    assert_eq!(*cluster.state.vm(id(1)).unwrap(), before);
    for command in [stop(1), report(1, 1, Phase::Stopped), large] {
        cluster.run(command).unwrap();
    }
    assert!(
        matches!(cluster.run(start(1)), Err(Refusal::NoRoom { .. })),
        "a stopped VM needs its room later"
    );
    let apart = |cluster: &Cluster, number| {
        update(cluster, number, |update| {
            update.spec.placement.anti_affinity =
                vec![AntiAffinity { group: "g".into(), scope: Scope::Node, soft: false }];
        })
    };
    cluster.run(apart(&cluster, 1)).unwrap();
    assert!(matches!(cluster.run(apart(&cluster, 2)), Err(Refusal::NoRoom { .. })), "they share a node");
}

#[test]
fn a_disk_grows_and_never_shrinks() {
    let mut cluster = running();
    let resize = |cluster: &Cluster, mib| update(cluster, 1, |update| update.spec.disk_mib = mib);
    cluster.run(resize(&cluster, 2048)).unwrap();
    assert_eq!(
        planned(&cluster, 1).volume.size_bytes,
        2 << 30,
        "the agent makes it larger while the VM runs"
    );
    let smaller = cluster.run(resize(&cluster, 2000));
    assert_eq!(smaller, Err(UpdateRefusal::Shrinks { name: "a".into(), has: 2048 }.into()));
}

#[test]
fn a_vm_keeps_its_image_until_an_update_names_one() {
    let mut cluster = running();
    let newer = ImageRecord { blob: blob(7), ..image("img") };
    cluster.run(Command::PutImage(Box::new(newer))).unwrap();
    let vm = cluster.vm(update(&cluster, 1, |update| update.spec.vcpus = 2));
    assert_eq!(vm.pins.image, blob(1), "the name refers to another image by now");
    let vm = cluster.vm(update(&cluster, 1, |update| update.spec.command = Some(vec!["x".into()])));
    assert_eq!((vm.pins.image, vm.workload.unwrap().args), (blob(1), vec!["x".to_owned()]));
    let vm = cluster.vm(update(&cluster, 1, |update| update.renew_image = true));
    assert_eq!((vm.pins.image, vm.config().pins.image), (blob(7), blob(1)));
    let delete = Command::DeleteImage { name: "img".into() };
    assert!(matches!(cluster.run(delete), Err(Refusal::InUse { .. })));
}

#[test]
fn a_vm_can_return_to_an_image_whose_name_refers_to_a_newer_one() {
    let mut cluster = running();
    let newer = ImageRecord { blob: blob(7), ..image("img") };
    cluster.run(Command::PutImage(Box::new(newer))).unwrap();
    assert_eq!(cluster.vm(update(&cluster, 1, |update| update.renew_image = true)).pins.image, blob(7));
    let old = blob(1).digest.to_string();
    let vm = cluster.vm(update(&cluster, 1, |update| update.spec.image.clone_from(&old)));
    assert_eq!(vm.pins.image, blob(1));
}

#[test]
fn no_other_vm_can_take_the_new_name_and_the_old_one_is_free() {
    let mut cluster = running();
    let rename =
        |cluster: &Cluster, number, name: &str| update(cluster, number, |update| update.name = name.into());
    cluster.run(rename(&cluster, 1, "web")).unwrap();
    assert_eq!(cluster.state.vm_named("default".into(), "web").unwrap().id, id(1));
    cluster.run(create(2, "a")).unwrap();
    assert!(matches!(cluster.run(rename(&cluster, 2, "web")), Err(Refusal::NameTaken { .. })));
}

#[test]
fn a_network_changes_only_while_the_vm_is_stopped() {
    let mut cluster = running();
    let none = |cluster: &Cluster| update(cluster, 1, |update| update.spec.network = Some("none".into()));
    assert!(matches!(cluster.run(none(&cluster)), Err(Refusal::Update(UpdateRefusal::NotStopped { .. }))));
    cluster.run(stop(1)).unwrap();
    cluster.run(report(1, 1, Phase::Stopped)).unwrap();
    assert_eq!(cluster.vm(none(&cluster)).nic, None);
}

#[test]
fn an_update_restarts_the_vm_on_request_and_only_if_that_is_needed() {
    let mut cluster = running();
    let labels = update(&cluster, 1, |update| {
        update.spec.labels.insert("a".into(), "b".into());
        update.restart_grace_ms = Some(9);
    });
    assert_eq!(cluster.vm(labels).start, 1);
    let memory = update(&cluster, 1, |update| {
        update.spec.memory_mib = 300;
        update.restart_grace_ms = Some(9);
    });
    assert_eq!(cluster.vm(memory).start, 2);
    assert_eq!((planned(&cluster, 1).memory_mib, planned(&cluster, 1).replace_grace_ms), (300, Some(9)));
}

#[test]
fn a_vm_in_rescue_mode_has_no_workload_and_counts_as_stopped() {
    let mut cluster = running();
    cluster.run(update(&cluster, 1, |update| update.spec.restart.when = RestartWhen::Always)).unwrap();
    assert_eq!(cluster.run(rescue(1)), Err(Refusal::Runs("a".into())));
    cluster.run(stop(1)).unwrap();
    cluster.run(report(1, 1, Phase::Stopped)).unwrap();
    let vm = cluster.vm(rescue(1));
    assert!(vm.is_rescue());
    assert_eq!(cluster.vm(rescue(1)), vm, "the same again is no change");
    let plan = planned(&cluster, 1);
    assert_eq!((plan.start.0, plan.workload, plan.health), (2, None, None));
    cluster.run(report(1, 2, Phase::Running)).unwrap();
    let evict = VmChange::Evict { why: Departure::Drained, grace_ms: 1 };
    assert_eq!(cluster.vm(vm_change(evict)).upkeep.leaving, None);
    cluster.run(report(1, 2, Phase::Failed)).unwrap();
    assert_eq!(cluster.vm(vm_change(VmChange::Restart { start: 2 })).start, 2, "it does not start by itself");
    cluster.run(start(1)).unwrap();
    assert!(planned(&cluster, 1).workload.is_some());
    cluster.run(create(2, "b")).unwrap();
    cluster.run(stop(2)).unwrap();
    cluster.run(report(2, 0, Phase::Stopped)).unwrap();
    let nothing = UpdateRefusal::NothingToRescue("b".into());
    assert_eq!(cluster.run(rescue(2)), Err(nothing.into()), "it has no disk");
}

#[test]
fn a_fork_continues_from_its_snapshot_before_it_changes() {
    let mut cluster = running();
    cluster.run(update(&cluster, 1, |update| update.spec.memory_mib = 300)).unwrap();
    let fork = Command::ForkVm {
        id: id(2),
        project: "default".into(),
        name: "b".into(),
        of: id(1),
        with: id(2),
        suspended: true,
        own: Box::default(),
    };
    assert_eq!(cluster.vm(fork).spec.memory_mib, 256, "as its parent runs");
    cluster.run(report(2, 0, Phase::Suspended)).unwrap();
    cluster.run(update(&cluster, 2, |update| update.spec.memory_mib = 400)).unwrap();
    cluster.run(start(2)).unwrap();
    assert_eq!((planned(&cluster, 2).start.0, planned(&cluster, 2).memory_mib), (1, 256));
    cluster.run(report(2, 1, Phase::Running)).unwrap();
    cluster.run(restart(2)).unwrap();
    assert_eq!((planned(&cluster, 2).start.0, planned(&cluster, 2).memory_mib), (2, 400));
}

#[test]
fn a_new_loss_policy_applies_only_once_the_vm_has_started_with_it() {
    let mut cluster = Cluster::with_nodes(16, 3);
    for node in (1..=3).map(NodeId) {
        cluster.run(crate::testing::tell(node)).unwrap();
        cluster.run(Command::Node { node, change: NodeChange::Leased(true) }).unwrap();
    }
    let policy =
        |cluster: &Cluster, wanted| update(cluster, 1, |update| update.spec.placement.on_node_loss = wanted);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(report(1, 1, Phase::Running)).unwrap();
    assert!(!cluster.vm(policy(&cluster, OnNodeLoss::Wait)).needs_start(), "waiting is always safe");
    assert!(cluster.vm(policy(&cluster, OnNodeLoss::Restart)).needs_start());
    cluster.run(restart(1)).unwrap();
    cluster.lose(NodeId(1)).unwrap();
    let may = |cluster: &Cluster| cluster.state.may_be_placed(cluster.state.vm(id(1)).unwrap());
    assert!(!may(&cluster), "the first start may still run on, without a lease");
    cluster.run(report(1, 2, Phase::Running)).unwrap();
    assert!(may(&cluster));
}

#[test]
fn changes_of_a_pending_vm_take_effect_at_once() {
    let mut cluster = running();
    let Command::CreateVm { id, project, name, spec, node, attachments, .. } = create(2, "b") else {
        panic!()
    };
    cluster.run(Command::CreateVm { id, project, name, spec, node, waits: true, attachments }).unwrap();
    let vm = cluster.vm(update(&cluster, 2, |update| update.spec.memory_mib = 9999));
    assert!(vm.running.is_none() && vm.unlisted_since > 0);
}

fn commands() -> impl Strategy<Value = Vec<(u8, u64, u8)>> {
    prop::collection::vec((0u8..10, 0u64..6, 0u8..4), 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn each_start_has_one_configuration_and_reservations_are_exact(commands in commands()) {
        let mut cluster = running();
        // What an agent was told about each start.
        let mut starts: BTreeMap<u64, VmPlan> = BTreeMap::new();
        for (which, number, size) in commands {
            let phases = [Phase::Preparing, Phase::Running, Phase::Stopped, Phase::Failed];
            let command = match which {
                0..=2 => update(&cluster, 1, |update| {
                    update.spec.memory_mib = 128 * (1 + u32::from(size));
                    update.spec.vcpus = 1 + size;
                    update.restart_grace_ms = (number == 0).then_some(5);
                }),
                3 => start(1),
                4 => stop(1),
                5 => restart(1),
                6 => rescue(1),
                _ => report(1, number, phases[usize::from(size)]),
            };
            let before = cluster.state.clone();
            let outcome = cluster.run(command);
            prop_assert_eq!(invariants::broken(&cluster.state), Vec::<&str>::new());
            if outcome.is_err() {
                let mut unchanged = before;
                unchanged.advance(cluster.state.revision());
                prop_assert_eq!(&cluster.state, &unchanged, "a refusal changes nothing");
                continue;
            }
            let vm = cluster.state.vm(id(1)).unwrap();
            let plan = planned(&cluster, 1);
            if vm.has_ended() {
                starts.remove(&vm.start);
                continue;
            }
            let first = starts.entry(vm.start).or_insert_with(|| plan.clone());
            prop_assert_eq!((first.memory_mib, first.vcpus), (plan.memory_mib, plan.vcpus));
            prop_assert_eq!(&first.workload, &plan.workload);
            prop_assert!(used_mib(&cluster) >= u64::from(plan.memory_mib), "what runs is counted");
            prop_assert!(used_mib(&cluster) <= 512, "and nothing twice");
        }
    }
}
