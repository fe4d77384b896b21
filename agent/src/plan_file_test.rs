//! Tests what older and newer agents find in the stored plan.

use super::*;

fn plan() -> HostPlan {
    let vm: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
    let volume = VmId::from_u128(8);
    let vm = VmPlan {
        project: "shop".into(),
        hostname: "db.internal".into(),
        hosts: BTreeMap::from([("web".into(), IpAddr::from([10, 0, 0, 1]))]),
        ipv4_names_only: true,
        mounts: vec![MountPlan {
            volume,
            path: "/data".into(),
            read_only: true,
            private: false,
            shared: false,
        }],
        replace_grace_ms: Some(5),
        growing: vec![volume],
        limits: LimitsPlan { disk_iops: Some(500), ..LimitsPlan::default() },
        devices: BTreeMap::from([("gpu".into(), 2)]),
        ..vm
    };
    let named = NamedVolumePlan {
        id: volume,
        name: "data".into(),
        project: "shop".into(),
        size_bytes: 1 << 30,
        copy_of: Some(VmId::from_u128(9)),
        import: false,
        exists: true,
        saved: Some(SavedPlan { snapshot: VmId::from_u128(10), mount: 0 }),
        shared: false,
    };
    HostPlan {
        volumes: vec![named],
        generation: Generation(5),
        cluster: 77,
        restored_at_ms: 78,
        keeps_all: true,
        memo: r#"{"records":[]}"#.into(),
        removed: vec![VmId::from_u128(3)],
        leased: true,
        vms: vec![VmPlan { has_volume: true, module_image: Some(vm.image), ..vm }],
        name_options: NameOptions { search: vec!["corp.example".into()], options: vec![] },
        ..HostPlan::default()
    }
}

#[test]
fn older_agents_find_a_plan_without_fields_that_they_refuse_and_newer_ones_find_all() {
    let state = tempfile::tempdir().unwrap();
    assert_eq!(load(state.path()).unwrap(), None);
    let (plan, names) = (plan(), BTreeMap::from([(VmId::from_u128(3), "web".to_owned())]));
    let newer = NewerFields::of(&plan, names.clone(), |vm| vm == VmId::from_u128(3));
    store(state.path(), &plan, &newer, None).unwrap();
    let text: serde_json::Value =
        serde_json::from_slice(&std::fs::read(state.path().join(FILE)).unwrap()).unwrap();
    let fields = |value: &serde_json::Value| -> Vec<String> {
        value.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>().into_iter().collect()
    };
    assert_eq!(fields(&text), ["blobs", "generation", "networks", "vms"]);
    let vm = fields(&text["vms"][0]);
    let newer = [
        "project",
        "has_volume",
        "module_image",
        "hostname",
        "hosts",
        "mounts",
        "replace_grace_ms",
        "limits",
        "growing",
    ];
    assert!(!vm.iter().any(|field| newer.contains(&field.as_str())), "{vm:?}");
    let more: serde_json::Value =
        serde_json::from_slice(&std::fs::read(state.path().join(NEWER_FILE)).unwrap()).unwrap();
    assert!(!fields(&more["volumes"][0]).contains(&"project".to_owned()), "{more}");
    let runs = serde_json::to_value(Run::Running).unwrap();
    assert_ne!(text["vms"][0]["run"], runs, "an older agent would start it without its volume");
    // `leased` is not in these files: it has a marker file of its own.
    let plan = HostPlan { leased: false, ..plan };
    assert_eq!(load(state.path()).unwrap(), Some(StoredPlan { plan, names, is_behind: false }));
}

#[test]
fn an_older_agent_does_not_find_a_vm_running_that_it_would_run_without_limits() {
    let state = tempfile::tempdir().unwrap();
    let mut plan = HostPlan { leased: false, ..plan() };
    plan.vms.iter_mut().for_each(|vm| vm.mounts.clear());
    let newer = NewerFields::of(&plan, BTreeMap::new(), |_| true);
    store(state.path(), &plan, &newer, None).unwrap();
    let seen: HostPlan = serde_json::from_slice(&std::fs::read(state.path().join(FILE)).unwrap()).unwrap();
    assert!(seen.vms[0].run != Run::Running && seen.vms[0].limits.is_default());
    let loaded = load(state.path()).unwrap().unwrap().plan;
    assert_eq!((loaded.vms[0].run, loaded.vms[0].limits), (Run::Running, plan.vms[0].limits));
}

#[test]
fn a_plan_of_an_older_agent_is_read_and_what_was_said_once_stays_true() {
    let state = tempfile::tempdir().unwrap();
    let old = r#"{"generation": 9, "networks": [], "vms": [], "blobs": []}"#;
    std::fs::write(state.path().join(FILE), old).unwrap();
    assert_eq!(load(state.path()).unwrap().unwrap().plan.cluster, 0);
    let newer = NewerFields::of(&plan(), BTreeMap::new(), |_| true);
    store(state.path(), &plan(), &newer, None).unwrap();
    std::fs::write(state.path().join(FILE), old).unwrap();
    let plan = load(state.path()).unwrap().unwrap().plan;
    assert_eq!((plan.generation, plan.cluster), (Generation(9), 77));
    assert_eq!(plan.removed, [VmId::from_u128(3)]);
}

#[test]
fn a_released_host_takes_the_plan_of_any_cluster_and_forgets_nothing_else() {
    let state = tempfile::tempdir().unwrap();
    assert!(!release(state.path()).unwrap());
    let newer = NewerFields::of(&plan(), BTreeMap::new(), |_| true);
    store(state.path(), &plan(), &newer, None).unwrap();
    assert!(release(state.path()).unwrap());
    let released = load(state.path()).unwrap().unwrap().plan;
    assert_eq!((released.generation, released.cluster), (Generation(0), 0));
    assert_eq!((released.vms.len(), released.removed.len()), (1, 1));
}

/// Stores a plan as the server does.
fn replace(state: &Path, stored: Option<&HostPlan>, plan: &HostPlan) {
    let newer = NewerFields::of(plan, BTreeMap::new(), |_| false).replacing(stored, plan);
    store(state, plan, &newer, None).unwrap();
}

#[test]
fn an_older_agent_does_not_run_a_vm_that_is_paused_or_suspended() {
    let state = tempfile::tempdir().unwrap();
    for inactive in [Inactive::Paused, Inactive::Suspended] {
        let mut plan = HostPlan { leased: false, removed: vec![], ..plan() };
        (plan.vms[0].inactive, plan.vms[0].idle_suspend_ms) = (Some(inactive), Some(5000));
        replace(state.path(), None, &plan);
        let text = std::fs::read_to_string(state.path().join(FILE)).unwrap();
        assert!(!text.contains("inactive") && !text.contains("idle"), "{text}");
        let seen: HostPlan = serde_json::from_str(&text).unwrap();
        assert!(![Run::Running, RUNS_WITH_ATTACHMENTS].contains(&seen.vms[0].run));
        assert_eq!(load(state.path()).unwrap().unwrap().plan, plan);
    }
}

#[test]
fn the_newer_file_is_enough_only_for_a_plan_that_adds_nothing_but_a_live_vm() {
    let arrived = plan();
    let vm = arrived.vms[0].clone();
    let is_enough = |live, next: &HostPlan| {
        let (id, project) = (VmId::from_u128(99), vm.project.clone());
        let moved = MovePlan { id, project, vms: vec![vm.vm], volumes: vec![], stored: vec![], live };
        let moves = MovesPlan { incoming: vec![moved], ..MovesPlan::default() };
        let stored = HostPlan { generation: Generation(4), moves, ..plan() };
        NewerFields::default().replacing(Some(&stored), next).is_handover()
    };
    assert!(is_enough(Some(vm.vm), &arrived));
    assert!(!is_enough(None, &arrived));
    let other = VmPlan { vm: VmId::from_u128(77), ..vm.clone() };
    assert!(!is_enough(Some(vm.vm), &HostPlan { vms: vec![vm.clone(), other], ..plan() }));
    assert!(!is_enough(Some(vm.vm), &HostPlan { vms: vec![], ..plan() }));
}

#[test]
fn an_older_agent_sees_nothing_incoming_and_a_crash_between_the_files_loses_no_handover() {
    let state = tempfile::tempdir().unwrap();
    let arrived = HostPlan { leased: false, removed: vec![], ..plan() };
    let (vms, volumes) = (vec![arrived.vms[0].vm], vec![arrived.volumes[0].id]);
    let moved = MovePlan {
        id: VmId::from_u128(99),
        project: "shop".into(),
        vms,
        volumes,
        stored: vec![],
        live: None,
    };
    let moves = MovesPlan { incoming: vec![moved], ..MovesPlan::default() };
    let incoming = HostPlan { generation: Generation(4), moves, ..arrived.clone() };
    replace(state.path(), None, &incoming);
    let older = std::fs::read(state.path().join(FILE)).unwrap();
    assert_eq!(serde_json::from_slice::<HostPlan>(&older).unwrap().vms, []);
    assert_eq!(read::<NewerFields>(&state.path().join(NEWER_FILE)).unwrap().unwrap().volumes, []);
    assert_eq!(load(state.path()).unwrap().unwrap().plan, incoming);

    replace(state.path(), Some(&incoming), &arrived);
    std::fs::write(state.path().join(FILE), older).unwrap();
    let mixed = HostPlan { generation: incoming.generation, ..arrived.clone() };
    assert_eq!(load(state.path()).unwrap().unwrap().plan, mixed);

    // The next agent dies at the same point.
    let older = std::fs::read(state.path().join(FILE)).unwrap();
    replace(state.path(), Some(&mixed), &arrived);
    std::fs::write(state.path().join(FILE), older).unwrap();
    assert_eq!(load(state.path()).unwrap().unwrap().plan, mixed);
}
