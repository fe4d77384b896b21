//! Tests what commands do: chosen cases, and commands in random order.

use std::collections::BTreeMap;

use blixard_api::ProjectStr;
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::vm::{Desired, Phase};
use proptest::prelude::*;

use crate::testing::{Cluster, blob, create, id, image, init, kernel, network, stopped, volume_id};
use crate::vm::auto_remove::Ending;
use crate::{
    ANSWERS_MAX, Answer, ClusterRecord, Command, Key, LEASE_MS, LEASES_MS, NetworkCommand, NewVolume, NodeId,
    Observed, Outcome, Proposal, RecordKey, Refusal, State, VmChange, VolumeCommand, invariants,
};

fn told(start: u64, phase: Phase) -> Observed {
    Observed { phase, guest_ready: phase == Phase::Running, ..Observed::nothing(start) }
}

fn report(number: u128, start: u64, phase: Phase) -> Command {
    Command::RecordReport {
        id: id(number),
        node: NodeId(1),
        epoch: 1,
        observed: Box::new(told(start, phase)),
    }
}

fn start(number: u128) -> Command {
    Command::StartVm { id: id(number), if_generation: None }
}

fn stop(number: u128, grace_ms: u64) -> Command {
    Command::StopVm { id: id(number), grace_ms, if_generation: None }
}

fn delete(number: u128, force: bool) -> Command {
    Command::DeleteVm { id: id(number), force, if_generation: None }
}

fn plan_generation(state: &State) -> u64 {
    state.node(NodeId(1)).unwrap().plan_generation
}

#[test]
fn a_cluster_keeps_its_original_lease_duration_and_older_clusters_have_the_default() {
    let lease_of = |command: &str| {
        let mut state = State::default();
        let command = serde_json::from_str(command).unwrap();
        state.apply(1, &Proposal { now_ms: 1, key: None, by: None, command }).unwrap();
        let record = serde_json::to_string(state.cluster().unwrap()).unwrap();
        let read: ClusterRecord = serde_json::from_str(&record).unwrap();
        assert_eq!(read, **state.cluster().unwrap());
        (read.lease_ms, record)
    };
    let text = serde_json::to_string(&init(16)).unwrap();
    assert!(!text.contains("lease"), "as older programs write and read it: {text}");
    let (lease_ms, record) = lease_of(&text);
    assert_eq!(lease_ms, LEASE_MS);
    assert!(!record.contains("lease"), "{record}");
    let with =
        |lease_ms: u64| text.replacen("\"node_name\"", &format!("\"lease_ms\":{lease_ms},\"node_name\""), 1);
    assert_eq!(lease_of(&with(20_000)).0, 20_000);
    assert_eq!(lease_of(&with(1)).0, *LEASES_MS.start(), "an impossible length is corrected, not refused");
}

#[test]
fn a_repeated_create_request_creates_one_vm() {
    let mut cluster = Cluster::new(16);
    let Answer::Vm { vm: first, created: true } = cluster.run(create(1, "a")).unwrap() else { panic!() };
    let Answer::Vm { vm: second, created: false } = cluster.run(create(1, "a")).unwrap() else { panic!() };
    assert_eq!(first, second);
    assert_eq!(cluster.run(create(1, "b")), Err(Refusal::IdTaken(id(1))));
    assert_eq!(cluster.run(create(2, "a")), Err(Refusal::NameTaken { name: "a".into(), id: id(1) }));
    assert_eq!(first.workload.as_ref().unwrap().args, ["/bin/sh"]);
}

#[test]
fn the_same_name_is_free_in_another_project() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    let Command::CreateVm { spec, node, .. } = create(2, "a") else { panic!() };
    let other = Command::CreateVm {
        id: id(2),
        project: "other".into(),
        name: "a".into(),
        spec,
        node,
        waits: false,
        attachments: Box::default(),
    };
    cluster.run(network("other")).unwrap();
    cluster.run(other).unwrap();
    assert_eq!(cluster.state.vm_named("other".into(), "a").unwrap().id, id(2));
}

#[test]
fn a_vm_needs_an_existing_image_and_kernel() {
    let mut cluster = Cluster::default();
    cluster.run(init(16)).unwrap();
    assert_eq!(cluster.run(create(1, "a")), Err(Refusal::NoImage("img".into())));
    cluster.run(Command::PutImage(Box::new(image("img")))).unwrap();
    assert_eq!(cluster.run(create(1, "a")), Err(Refusal::NoKernel("default".into())));
    assert_eq!(cluster.run(init(16)), Err(Refusal::Initialised));
}

#[test]
fn a_stopped_vm_can_be_started_again_and_old_reports_do_not_end_the_new_start() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(report(1, 1, Phase::Running)).unwrap();
    assert_eq!(cluster.vm(start(1)).start, 1, "it runs already");
    assert_eq!(cluster.vm(stop(1, 5)).desired, Desired::Stopped);
    cluster.run(report(1, 1, Phase::Stopped)).unwrap();
    let vm = cluster.vm(start(1));
    assert_eq!((vm.start, vm.desired, vm.observed.phase), (2, Desired::Running, Phase::Pending));
    cluster.run(report(1, 1, Phase::Stopped)).unwrap();
    assert_eq!(cluster.state.vm(id(1)).unwrap().observed.phase, Phase::Pending);
    cluster.run(report(1, 2, Phase::Running)).unwrap();
    assert_eq!(cluster.state.vm(id(1)).unwrap().observed.phase, Phase::Running);
}

#[test]
fn a_vm_whose_workload_ended_can_be_started_again() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(report(1, 1, Phase::Stopped)).unwrap();
    assert_eq!(cluster.state.vm(id(1)).unwrap().desired, Desired::Running);
    assert_eq!(cluster.vm(start(1)).start, 2);
}

#[test]
fn a_running_vm_is_deleted_only_by_force_and_its_name_and_address_are_free_when_it_is_gone() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(report(1, 1, Phase::Running)).unwrap();
    assert_eq!(cluster.run(delete(1, false)), Err(Refusal::Runs("a".into())));
    let before = plan_generation(&cluster.state);
    let vm = cluster.vm(delete(1, true));
    assert_eq!(vm.desired, Desired::Gone);
    assert!(vm.unlisted_since > before && vm.unlisted_since == plan_generation(&cluster.state));
    assert_eq!(cluster.run(start(1)), Err(Refusal::Leaving("a".into())));
    assert_eq!(cluster.run(create(2, "a")), Err(Refusal::NameTaken { name: "a".into(), id: id(1) }));
    cluster.run(Command::ForgetVm { id: id(1), epoch: 7 }).unwrap();
    assert!(cluster.state.vm(id(1)).is_some(), "that was about another placement");
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    assert!(cluster.state.vm(id(1)).is_none());
    cluster.run(create(2, "a")).unwrap();
}

#[test]
fn a_vm_that_was_not_deleted_is_never_forgotten() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    assert!(cluster.state.vm(id(1)).is_some());
}

#[test]
fn addresses_are_assigned_in_order_and_reused_only_when_all_others_are_taken() {
    let mut cluster = Cluster::new(29);
    for n in 1..=5 {
        cluster.run(create(n, &format!("vm{n}"))).unwrap();
    }
    let address =
        |cluster: &Cluster, n| cluster.state.vm(id(n)).unwrap().nic.as_ref().unwrap().v4.to_string();
    assert_eq!(
        (1..=5).map(|n| address(&cluster, n)).collect::<Vec<_>>(),
        ["10.88.0.2", "10.88.0.3", "10.88.0.4", "10.88.0.5", "10.88.0.6"]
    );
    assert_eq!(cluster.run(create(6, "vm6")), Err(Refusal::NetworkFull("default".into())));
    cluster.run(delete(2, true)).unwrap();
    cluster.run(Command::ForgetVm { id: id(2), epoch: 1 }).unwrap();
    cluster.run(create(6, "vm6")).unwrap();
    assert_eq!(address(&cluster, 6), "10.88.0.3");
}

#[test]
fn a_request_with_another_generation_is_refused() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    let stop = |generation| Command::StopVm { id: id(1), grace_ms: 1, if_generation: Some(generation) };
    assert_eq!(cluster.run(stop(7)), Err(Refusal::Generation { now: 1 }));
    assert_eq!(cluster.vm(stop(1)).generation, 2);
    assert_eq!(cluster.run(stop(1)), Err(Refusal::Generation { now: 2 }));
}

#[test]
fn a_stored_response_is_returned_only_for_the_same_request_and_until_it_expires() {
    let mut cluster = Cluster::new(16);
    let key = |n| Some(Key { text: "k".into(), fingerprint: blob(n).digest });
    let first = cluster.propose(create(1, "a"), key(1));
    cluster.run(stop(1, 0)).unwrap();
    assert_eq!(cluster.propose(create(1, "a"), key(1)), first, "the answer of that time");
    assert_eq!(cluster.propose(create(2, "b"), key(2)), Err(Refusal::KeyReused));
    for number in 0..ANSWERS_MAX {
        let other = Key { text: number.to_string(), fingerprint: blob(1).digest };
        cluster.propose(stop(1, 0), Some(other)).unwrap();
    }
    assert!(cluster.propose(create(2, "b"), key(2)).is_ok(), "the key is free again");
}

#[test]
fn refusals_are_not_stored_as_responses() {
    let mut cluster = Cluster::new(16);
    let key = || Some(Key { text: "k".into(), fingerprint: blob(1).digest });
    assert_eq!(cluster.propose(start(1), key()), Err(Refusal::NoVm));
    cluster.run(create(1, "a")).unwrap();
    assert!(cluster.propose(start(1), key()).is_ok());
}

#[test]
fn content_in_use_cannot_be_deleted() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    let in_use =
        Err(Refusal::InUse { vms: vec!["a".into()], more: 0, step: Some("blixard -p default rm a".into()) });
    assert_eq!(cluster.run(Command::DeleteImage { name: "img".into() }), in_use);
    assert_eq!(cluster.run(Command::DeleteKernel { name: "default".into() }), in_use);
    cluster.run(delete(1, true)).unwrap();
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    let name = blob(1).digest.to_string();
    assert!(cluster.run(Command::DeleteImage { name }).is_ok(), "by digest");
    assert!(!cluster.state.needed_on(NodeId(1)).here.contains(&blob(1).digest));
}

#[test]
fn only_changes_that_matter_to_the_agent_give_a_new_plan() {
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    // This report shows that the VM has a volume, which changes the plan.
    cluster.run(report(1, 1, Phase::Starting)).unwrap();
    let generation = plan_generation(&cluster.state);
    cluster.run(report(1, 1, Phase::Running)).unwrap();
    cluster.run(Command::RenameNode { node: NodeId(1), name: "other".into() }).unwrap();
    assert_eq!(plan_generation(&cluster.state), generation);
    cluster.run(stop(1, 0)).unwrap();
    assert!(plan_generation(&cluster.state) > generation);
}

#[test]
fn a_change_is_refused_if_agents_would_reject_the_plan() {
    let mut cluster = Cluster::new(16);
    let mut made = 0;
    let refused = loop {
        let Command::CreateVm { id, project, mut spec, node, .. } = create(made + 1, "x") else { panic!() };
        spec.env = [("BIG".to_owned(), "x".repeat(100_000))].into();
        let command = Command::CreateVm {
            id,
            project,
            name: format!("vm{made}"),
            spec,
            node,
            waits: false,
            attachments: Box::default(),
        };
        match cluster.run(command) {
            Ok(_) => made += 1,
            Err(refusal) => break refusal,
        }
    };
    assert_eq!(refused, Refusal::PlanFull);
    assert!(made > 100, "{made}");
    let plan = crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
    assert!(serde_json::to_vec(&plan).unwrap().len() < 16 << 20);
}

#[test]
fn the_outbound_rules_of_projects_count_towards_the_size_of_a_plan() {
    let mut cluster = Cluster::new(16);
    let label = "x".repeat(53);
    let rules: Vec<_> = (0..256).map(|n| format!("{label}.{label}.n{n}.test").parse().unwrap()).collect();
    let limit = |number: u128| Command::SetOutbound {
        project: format!("p{number}").into(),
        rules: Some(rules.clone()),
    };
    let vm = |number: u128| {
        let mut command = create(number, &format!("vm{number}"));
        let Command::CreateVm { project, spec, .. } = &mut command else { panic!() };
        (*project, spec.network) = (format!("p{number}").into(), Some("none".into()));
        command
    };
    cluster.run(vm(1000)).unwrap();
    cluster.run(vm(1001)).unwrap();
    let refused = (1..600).find_map(|n| cluster.run(limit(n)).and_then(|_| cluster.run(vm(n))).err());
    assert_eq!(refused, Some(Refusal::PlanFull));
    let plan = crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
    assert!(plan.outbound.len() > 400);
    assert!(serde_json::to_vec(&plan).unwrap().len() < 15 << 20);

    // The room that was too small for a VM with a list may be enough for one list alone.
    let both = |cluster: &mut Cluster| cluster.run(limit(1000)).and_then(|_| cluster.run(limit(1001))).err();
    assert_eq!(both(&mut cluster), Some(Refusal::PlanFull));
    for project in ["p1", "p2", "p3"] {
        cluster.run(Command::SetOutbound { project: project.into(), rules: None }).unwrap();
    }
    assert_eq!(both(&mut cluster), None);
}

/// Random commands about only a few VMs, so that they affect each other.
fn commands() -> impl Strategy<Value = Vec<(Command, Option<u8>)>> {
    let number = || 1u128..6;
    let phase = prop::sample::select(vec![
        Phase::Pending,
        Phase::Preparing,
        Phase::Starting,
        Phase::Running,
        Phase::Stopping,
        Phase::Stopped,
        Phase::Failed,
    ]);
    let generation = || prop::option::weighted(0.2, 1u64..4);
    let command = prop_oneof![
        4 => (number(), "[ab]", "[pq]", prop::bool::ANY).prop_map(|(n, name, project, nic)| {
            let Command::CreateVm { id, mut spec, node, .. } = create(n, &name) else { panic!() };
            spec.network = (!nic).then(|| "none".to_owned());
            spec.auto_remove = (n < 4).then(Default::default);
            Command::CreateVm { id, project: project.into(), name, spec, node, waits: false, attachments: Box::default() }
        }),
        4 => (number(), "[ab]", "[pq]", "[xy]", prop::bool::weighted(0.3)).prop_map(
            |(n, name, project, volume, read_only)| {
                let Command::CreateVm { id, mut spec, node, .. } = create(n, &name) else { panic!() };
                spec.standby_ms = (n == 2).then_some(5000);
                let mounts = vec![Mount { volume, path: "/data".into(), read_only, size_mib: None, ..Mount::default() }];
                let attachments = Box::new(Attachments { mounts, ..Attachments::default() });
                Command::CreateVm { id, project: project.into(), name, spec, node, waits: false, attachments }
            }
        ),
        4 => volume_commands().prop_map(Command::Volume),
        4 => crate::job::apply::tests::random().prop_map(Command::Job),
        2 => (number(), "[ab]", "[pq]", number(), any::<bool>()).prop_map(|(n, name, project, of, suspended)| {
            Command::ForkVm { id: id(n), project: project.into(), name, of: id(of), with: id(n), suspended, own: Box::default() }
        }),
        1 => (number(), number()).prop_map(|(n, snapshot)| {
            Command::RestoreVm { id: id(n), snapshot: id(snapshot), if_generation: None }
        }),
        2 => (number(), generation()).prop_map(|(n, if_generation)| Command::StartVm { id: id(n), if_generation }),
        2 => (number(), 0u64..3, generation()).prop_map(|(n, grace_ms, if_generation)| {
            Command::StopVm { id: id(n), grace_ms, if_generation }
        }),
        2 => (number(), prop::bool::ANY, generation()).prop_map(|(n, force, if_generation)| {
            Command::DeleteVm { id: id(n), force, if_generation }
        }),
        1 => number().prop_map(|n| Command::Vm { id: id(n), epoch: 1, change: VmChange::Hold }),
        2 => number().prop_map(|n| report(n, 1, Phase::Stopped)),
        4 => (number(), 0u64..2, 1u64..3).prop_map(|(n, start, generation)| {
            let change = VmChange::Remove(Ending { start, generation, holds: 0 });
            Command::Vm { id: id(n), epoch: 1, change }
        }),
        2 => (number(), 0u64..3).prop_map(|(n, epoch)| Command::ForgetVm { id: id(n), epoch }),
        4 => (number(), 0u64..4, phase, 0u64..3, 1u64..3).prop_map(|(n, start, phase, epoch, node)| {
            Command::RecordReport { id: id(n), node: NodeId(node), epoch, observed: Box::new(told(start, phase)) }
        }),
        1 => "(img|other)".prop_map(|name| Command::PutImage(Box::new(image(&name)))),
        1 => "(img|other)".prop_map(|name| Command::DeleteImage { name }),
        1 => Just(Command::PutKernel(Box::new(kernel("default")))),
        1 => Just(Command::DeleteKernel { name: "default".into() }),
        1 => Just(init(16)),
        1 => "[pqr]".prop_map(|project| network(&project)),
        1 => ("[pq]", "[ab]").prop_map(|(project, name)| crate::testing::service(&project, &name, &["80"])),
        1 => ("[pq]", "[ab]").prop_map(|(of, name)| crate::service::ServiceChange::Delete.of(ProjectStr::new(&of), &name)),
        1 => ("[pqr]/default", any::<[Option<bool>; 2]>()).prop_map(|(name, [ipv4_names_only, internal])| {
            Command::Network(NetworkCommand::Update { name, ipv4_names_only, internal })
        }),
        1 => "[pqr]/default".prop_map(|name| Command::Network(NetworkCommand::Delete { name })),
        1 => ("[pqr]/default", "[pqr]/default", any::<bool>()).prop_map(|(name, from, allowed)| {
            Command::Network(NetworkCommand::Allow { name, from, allowed })
        }),
    ];
    let command = (command, prop::bool::weighted(0.25)).prop_map(|(command, is_stopped)| match command {
        Command::CreateVm { .. } if is_stopped => stopped(command),
        other => other,
    });
    prop::collection::vec((command, prop::option::weighted(0.3, 0u8..4)), 0..60)
}

fn volume_commands() -> impl Strategy<Value = VolumeCommand> {
    let number = || 11u128..15;
    let original = prop::option::weighted(0.3, 1u128..15);
    prop_oneof![
        3 => (number(), "[pq]", "[xyz]", prop::option::of(1u64..3), original, any::<bool>()).prop_map(
            |(n, project, name, node, original, snapshot)| {
                VolumeCommand::Create(Box::new(NewVolume {
                    id: volume_id(n),
                    project: project.into(),
                    name,
                    size_mib: None,
                    node: node.map(NodeId),
                    labels: BTreeMap::new(),
                    copy_of: original.map(id),
                    snapshot: snapshot && original.is_some(),
                    import: snapshot && original.is_none(),
                    kept: false,
                    grows: false,
                    replace: false, shared: false, storage: None, standby_ms: (n == 11).then_some(5000) }))
            }
        ),
        1 => (number(), 900u64..1200).prop_map(|(n, size_mib)| {
            VolumeCommand::Grow { id: volume_id(n), size_mib, if_generation: None }
        }),
        1 => (number(), any::<bool>(), prop::option::weighted(0.2, 1u64..3)).prop_map(
            |(n, snapshots, if_generation)| {
                VolumeCommand::Delete { id: volume_id(n), snapshots, if_generation }
            }
        ),
        1 => number().prop_map(|n| VolumeCommand::Forget { id: volume_id(n) }),
        1 => (1u64..3, number(), number()).prop_map(|(node, put, gone)| {
            crate::volume::kept::tests::change(NodeId(node), put, gone)
        }),
        2 => (number(), 1u64..3, any::<bool>()).prop_map(|(n, node, exists)| {
            let problem = (!exists).then(|| "full".into());
            VolumeCommand::Report { id: volume_id(n), node: NodeId(node), exists, problem }
        }),
    ]
}

/// Writes the changed records, as a store does.
fn store(state: &mut State, stored: &mut BTreeMap<String, Vec<u8>>) {
    for key in state.take_changed() {
        match state.record(&key).unwrap() {
            Some(value) => stored.insert(key.to_string(), value),
            None => stored.remove(&key.to_string()),
        };
    }
}

/// Applies the commands, checks everything after each, and returns the state and all outcomes.
fn run_all(commands: &[(Command, Option<u8>)]) -> (State, Vec<Outcome>) {
    let mut cluster = Cluster::new(29);
    cluster.run(network("p")).unwrap();
    cluster.run(network("q")).unwrap();
    let mut stored: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut outcomes = Vec::new();
    store(&mut cluster.state, &mut stored);
    for (command, key) in commands {
        let before = cluster.state.clone();
        let key = key.map(|n| Key { text: format!("k{n}"), fingerprint: blob(n % 2).digest });
        let keyed = key.is_some();
        let outcome = cluster.propose(command.clone(), key);
        let after = &cluster.state;
        assert_eq!(invariants::broken(after), Vec::<&str>::new());
        for vm in after.vms() {
            if let Some(old) = before.vm(vm.id) {
                assert!(vm.start >= old.start && vm.epoch >= old.epoch && vm.generation >= old.generation);
                assert!(
                    old.desired != Desired::Gone || vm.desired == Desired::Gone,
                    "a deleted VM does not come back"
                );
                if matches!(command, Command::Vm { .. }) && vm.desired != old.desired {
                    let may_go = old.spec.auto_remove.is_some() && old.has_ended() && old.start > 0;
                    assert!(may_go && old.upkeep.holds == 0, "the leader has removed {old:?}");
                }
                assert_eq!(vm.nic, old.nic, "addresses stay");
                assert_eq!(vm.pins, old.pins, "what a VM was made from stays");
            }
        }
        assert!(plan_generation(after) >= plan_generation(&before));
        let plan = |state: &State| crate::plan::plan_for(state, NodeId(1)).unwrap();
        if plan_generation(after) == plan_generation(&before) {
            assert_eq!(plan(after), plan(&before), "equal generations mean equal plans");
        }
        if outcome.is_err() && !keyed {
            let mut unchanged = before.clone();
            unchanged.advance(after.revision());
            assert_eq!(*after, unchanged, "a refusal changes nothing");
        }
        store(&mut cluster.state, &mut stored);
        outcomes.push(outcome);
    }
    let back = State::from_records(cluster.state.revision(), stored).unwrap();
    assert_eq!(back, cluster.state, "the stored records restore the state");
    (cluster.state, outcomes)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn any_commands_keep_all_invariants_and_every_replica_agrees(commands in commands()) {
        let (one, answers_one) = run_all(&commands);
        let (two, answers_two) = run_all(&commands);
        prop_assert_eq!(one, two);
        prop_assert_eq!(answers_one, answers_two);
    }
}

#[test]
fn records_of_an_unknown_kind_are_refused_by_name() {
    let error = State::from_records(1, [("unknown/x".to_owned(), b"{}".to_vec())]).unwrap_err();
    assert!(error.to_string().contains("unknown/x"));
    let error = State::from_records(1, [(RecordKey::Vm(id(1)).to_string(), b"{}".to_vec())]).unwrap_err();
    assert!(error.to_string().contains("vm/"));
}
