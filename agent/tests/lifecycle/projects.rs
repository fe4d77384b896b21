//! Disks stay in their project when another one uses their id.

use std::fs::File;

use blixard_agent_api::{
    ForkPlan, HostPlan, HostReport, KeptDisk, NamedVolumePlan, Phase, ProjectName, Run, Start, VmPlan,
};
use blixard_vmm_api::VolumeId;

use super::agent::{Agent, of, plan, read, removed, vm, with_content, write};
use super::volumes::{named, until_size, with};

fn vm_of(project: &str) -> VmPlan {
    VmPlan { project: project.into(), ..vm(1, "a") }
}

fn volume_of(project: &str) -> NamedVolumePlan {
    NamedVolumePlan { project: project.into(), ..named(1, "data") }
}

/// Waits until a disk of this project is kept.
fn kept_of(agent: &Agent, project: &str) -> KeptDisk {
    let find = |report: &HostReport| report.kept.iter().find(|kept| kept.project == project).cloned();
    find(&agent.until("a disk is kept", |report| find(report).is_some())).unwrap()
}

/// Replaces the folder without which no disk can be kept.
fn prevent_keeping(agent: &Agent) {
    std::fs::rename(agent.path("state/kept"), agent.path("state/kept-aside")).unwrap();
    File::create(agent.path("state/kept")).unwrap();
}

fn allow_keeping(agent: &Agent) {
    std::fs::remove_file(agent.path("state/kept")).unwrap();
    std::fs::rename(agent.path("state/kept-aside"), agent.path("state/kept")).unwrap();
}

pub fn vms() {
    let mut agent = Agent::new();
    with_content(&agent);
    let id = vm_of("").vm;
    agent.client.apply(plan(1, &[vm_of("")])).unwrap();
    let before = agent.until_phase(id, Phase::Running);
    write(&agent, id, b"one");

    // After an upgrade the plan names the project, and the VM keeps running.
    agent.client.apply(plan(2, &[vm_of("shop")])).unwrap();
    agent.restart();
    assert_eq!(agent.until_phase(id, Phase::Running).vmm_pid, before.vmm_pid);

    // No plan in between lacks the VM.
    agent.client.apply(plan(3, &[vm_of("other")])).unwrap();
    let kept = kept_of(&agent, "shop");
    agent.until("another VMM runs", |report| {
        of(report, id).is_some_and(|vm| vm.phase == Phase::Running && vm.vmm_pid != before.vmm_pid)
    });
    assert_eq!((read(&agent, id), read(&agent, kept.id)), ([0; 3], *b"one"));

    agent.client.apply(plan(4, &[])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    agent.restart();
    agent.client.apply(plan(5, &[vm_of("shop")])).unwrap();
    agent.until_phase(id, Phase::Running);
    assert_eq!(read(&agent, id), *b"one", "not the newer disk of the other project");
}

pub fn volumes() {
    let mut agent = Agent::new();
    let (old, shop, other) = (volume_of(""), volume_of("shop"), volume_of("other"));
    agent.client.apply(with(&[&old], plan(1, &[]))).unwrap();
    until_size(&agent, &old, 64);
    write(&agent, old.id.untyped(), b"one");
    agent.client.apply(plan(2, &[])).unwrap();
    kept_of(&agent, "");

    // A disk without a project returns, and belongs to that project from then on.
    agent.client.apply(with(&[&shop], plan(3, &[]))).unwrap();
    until_size(&agent, &shop, 64);
    assert_eq!(read(&agent, shop.id.untyped()), *b"one");
    agent.restart();
    agent.client.apply(with(&[&other], plan(4, &[]))).unwrap();
    let kept = kept_of(&agent, "shop");
    until_size(&agent, &other, 64);
    assert_eq!((read(&agent, other.id.untyped()), read(&agent, kept.id)), ([0; 3], *b"one"));

    let third = volume_of("third");
    agent.client.assign_volume(kept.id, third.project.clone()).unwrap();
    agent.restart();
    agent.client.apply(with(&[&third], plan(5, &[]))).unwrap();
    until_size(&agent, &third, 64);
    assert_eq!(read(&agent, third.id.untyped()), *b"one");
}

pub fn ids() {
    let agent = Agent::new();
    with_content(&agent);
    let shop = vm_of("shop");
    agent.client.apply(plan(1, std::slice::from_ref(&shop))).unwrap();
    agent.until_phase(shop.vm, Phase::Running);
    write(&agent, shop.vm, b"one");

    let volume = NamedVolumePlan { id: VolumeId::from_untyped(shop.vm), ..volume_of("other") };
    agent.client.apply(with(&[&volume], plan(2, &[]))).unwrap();
    until_size(&agent, &volume, 64);
    assert_eq!(read(&agent, volume.id.untyped()), [0; 3]);

    let other = VmPlan { vm: kept_of(&agent, "shop").id, ..vm_of("other") };
    agent.client.apply(plan(3, std::slice::from_ref(&other))).unwrap();
    agent.until_phase(other.vm, Phase::Running);
    assert_eq!((read(&agent, other.vm), read(&agent, kept_of(&agent, "shop").id)), ([0; 3], *b"one"));
}

pub fn leaving() {
    let agent = Agent::new();
    with_content(&agent);
    let (shop, other, data) = (vm_of("shop"), vm_of("other"), volume_of("shop"));
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&shop)))).unwrap();
    agent.until_phase(shop.vm, Phase::Running);
    until_size(&agent, &data, 64);
    prevent_keeping(&agent);

    let second = with(&[&volume_of("other")], plan(2, std::slice::from_ref(&other)));
    agent.client.apply(second).unwrap();
    assert!(of(&agent.client.observe(0, 0, 0).unwrap(), other.vm).is_none(), "the report of the old VM");
    assert!(agent.client.open_log(other.vm).is_err(), "the log of the old VM");
    let ids = vec![other.vm, data.id.untyped()];
    agent.client.apply(HostPlan { removed: ids.clone(), ..plan(3, std::slice::from_ref(&other)) }).unwrap();
    agent.client.apply(HostPlan { removed: ids, ..plan(4, &[]) }).unwrap();

    allow_keeping(&agent);
    assert_eq!(kept_when_all_is_gone(&agent), ["shop", "shop"]);
}

pub fn snapshots() {
    let agent = Agent::new();
    with_content(&agent);
    let parent = VmPlan { project: "shop".into(), ..vm(2, "parent") };
    let snapshot = vm(3, "").vm;
    let fork = Some(ForkPlan { of: parent.vm, start: parent.start, snapshot });
    let warm = VmPlan { start: Start(0), run: Run::Stopped { grace_ms: 0 }, fork, ..vm_of("shop") };
    agent.client.apply(plan(1, std::slice::from_ref(&parent))).unwrap();
    agent.until_phase(parent.vm, Phase::Running);
    agent.client.apply(plan(2, &[parent, warm.clone()])).unwrap();
    agent.until_phase(warm.vm, Phase::Suspended);

    let other = vm_of("other");
    agent.client.apply(plan(3, std::slice::from_ref(&other))).unwrap();
    agent.until_phase(other.vm, Phase::Running);
    agent.client.apply(removed(4, &[&other])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    assert!(agent.path(&format!("state/snapshots/kept/{snapshot}/{}", warm.vm)).exists());
    agent.client.apply(plan(5, std::slice::from_ref(&warm))).unwrap();
    agent.until_phase(warm.vm, Phase::Suspended);
}

pub fn missed_plans() {
    let agent = Agent::new();
    with_content(&agent);
    let (shop, data) = (vm_of("shop"), volume_of("shop"));
    let (own, own_data) = (VmPlan { project: "other".into(), ..vm(2, "b") }, named(2, "own"));
    let own_data = NamedVolumePlan { project: "other".into(), ..own_data };
    agent.client.apply(with(&[&data, &own_data], plan(1, &[shop.clone(), own.clone()]))).unwrap();
    for (vm, volume) in [(&shop, &data), (&own, &own_data)] {
        agent.until_phase(vm.vm, Phase::Running);
        until_size(&agent, volume, 64);
    }

    // The agent has seen no plan that lacks the ids of `shop`, or that lists them in the other project.
    let ids = [shop.vm, data.id.untyped(), own.vm, own_data.id.untyped()];
    let removed_projects = ids.map(|id| (id, "other".into())).into();
    agent.client.apply(HostPlan { removed: ids.into(), removed_projects, ..plan(9, &[]) }).unwrap();
    assert_eq!(kept_when_all_is_gone(&agent), ["shop", "shop"]);
}

/// The projects of the kept disks, as soon as all VMs and named volumes have left.
fn kept_when_all_is_gone(agent: &Agent) -> Vec<ProjectName> {
    let report = agent.until("gone", |report| report.vms.is_empty() && report.volumes.is_empty());
    report.kept.into_iter().map(|kept| kept.project).collect()
}

pub fn not_stored() {
    let mut agent = Agent::new();
    with_content(&agent);
    let shop = vm_of("shop");
    agent.client.apply(plan(1, std::slice::from_ref(&shop))).unwrap();
    agent.until_phase(shop.vm, Phase::Running);
    let other = VmPlan { name: "new".into(), ..vm_of("other") };
    fail_to_store(&agent, plan(2, std::slice::from_ref(&other)));
    agent.restart();
    assert_eq!(agent.client.stored_plan().unwrap().vms, [shop]);

    agent.client.apply(plan(2, std::slice::from_ref(&other))).unwrap();
    kept_of(&agent, "shop");
    agent.until_phase(other.vm, Phase::Running);
    let log = std::fs::read_to_string(agent.path(&format!("state/vm/{}/console.log", other.vm))).unwrap();
    assert_eq!(log, "new runs\n");
}

pub fn shared_id() {
    let mut agent = Agent::new();
    with_content(&agent);
    let id = vm_of("").vm;
    // The agent dies while the new object waits for the old one to leave.
    let replace = |agent: &mut Agent, next: HostPlan| {
        prevent_keeping(agent);
        agent.client.apply(next).unwrap();
        agent.kill();
        allow_keeping(agent);
        agent.start();
    };
    agent.client.apply(plan(1, &[vm_of("shop")])).unwrap();
    agent.until_phase(id, Phase::Running);
    write(&agent, id, b"one");

    let volume = NamedVolumePlan { id: VolumeId::from_untyped(id), ..volume_of("other") };
    replace(&mut agent, with(&[&volume], plan(2, &[])));
    until_size(&agent, &volume, 64);
    assert_eq!((read(&agent, id), read(&agent, kept_of(&agent, "shop").id)), ([0; 3], *b"one"));
    write(&agent, id, b"two");

    replace(&mut agent, plan(3, &[vm_of("third")]));
    agent.until_phase(id, Phase::Running);
    assert_eq!((read(&agent, id), read(&agent, kept_of(&agent, "other").id)), ([0; 3], *b"two"));
}

pub fn never_created() {
    let mut agent = Agent::new();
    with_content(&agent);
    let shop = vm_of("shop");
    let copy = NamedVolumePlan {
        id: VolumeId::from_untyped(shop.vm),
        copy_of: Some(vm(9, "").vm),
        ..volume_of("other")
    };
    agent.client.apply(with(&[&copy], plan(1, &[]))).unwrap();
    agent.until("the copy fails", |report| report.volumes.iter().any(|volume| volume.problem.is_some()));
    agent.client.apply(plan(2, std::slice::from_ref(&shop))).unwrap();
    agent.until_phase(shop.vm, Phase::Running);
    write(&agent, shop.vm, b"one");
    agent.restart();
    assert_eq!(read(&agent, shop.vm), *b"one");
}

pub fn stored_after_failure() {
    let mut agent = Agent::new();
    with_content(&agent);
    let shop = vm_of("shop");
    agent.client.apply(plan(1, std::slice::from_ref(&shop))).unwrap();
    let before = agent.until_phase(shop.vm, Phase::Running);
    fail_to_store(&agent, plan(2, &[vm_of("other")]));
    agent.client.apply(plan(3, std::slice::from_ref(&shop))).unwrap();
    agent.restart();
    assert_eq!(agent.until_phase(shop.vm, Phase::Running).vmm_pid, before.vmm_pid);
}

/// Sends a plan that the agent cannot write.
fn fail_to_store(agent: &Agent, plan: HostPlan) {
    let obstacle = agent.path("state/plan.new");
    std::fs::create_dir(&obstacle).unwrap();
    assert!(agent.client.apply(plan).is_err());
    std::fs::remove_dir(&obstacle).unwrap();
}
