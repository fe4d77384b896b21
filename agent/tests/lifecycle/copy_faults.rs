//! Copies of disks and memory whose VMM misbehaves, and requests for volumes that cannot be carried out.

use std::fs::{self, File};
use std::io::Write;

use blixard_agent_api::{
    AgentError, ForkPlan, HostPlan, NamedVolumePlan, Phase, ProblemKind, Run, Start, VmPlan,
};
use blixard_vmm_api::{VmId, VolumeId};

use super::agent::{Agent, of, plan, read, vm, volume, with_content, write};
use super::vmm::LAST;
use super::volumes::{last, mounted, named, until_size, with};

#[track_caller]
pub fn assert_refused<T: std::fmt::Debug>(result: Result<T, AgentError>, kind: ProblemKind, text: &str) {
    let Err(AgentError::Refused(problem)) = &result else { panic!("{result:?}") };
    assert!(problem.kind == kind && problem.message.contains(text), "{problem:?}");
}

fn until_problem(agent: &Agent, id: VmId, text: &str) {
    agent.until(text, |report| {
        let found = report.volumes.iter().find(|volume| volume.id == VolumeId::from_untyped(id));
        found.and_then(|volume| volume.problem.as_ref()).is_some_and(|problem| problem.contains(text))
    });
}

fn fork_of(parent: &VmPlan) -> Option<ForkPlan> {
    Some(ForkPlan { of: parent.vm, start: parent.start, snapshot: vm(1000, "").vm })
}

fn never_started(vm: VmPlan) -> VmPlan {
    VmPlan { run: Run::Stopped { grace_ms: 0 }, start: Start(0), ..vm }
}

pub fn disks() {
    let agent = Agent::new();
    with_content(&agent);
    let vms = [vm(1, "untracked"), vm(2, "boastful"), vm(3, "tireless"), vm(4, "dying")];
    agent.client.apply(plan(1, &vms)).unwrap();
    for vm in &vms {
        agent.until_phase(vm.vm, Phase::Running);
        write(&agent, vm.vm, b"one");
    }
    let copy =
        |(number, vm): (u128, &VmPlan)| NamedVolumePlan { copy_of: Some(vm.vm), ..named(number, &vm.name) };
    let copies: Vec<NamedVolumePlan> = (1..).zip(&vms).map(copy).collect();
    agent.client.apply(HostPlan { volumes: copies.clone(), ..plan(2, &vms) }).unwrap();
    for (vm, copy) in vms.iter().zip(&copies) {
        until_size(&agent, copy, 64);
        assert_eq!(read(&agent, copy.id.untyped()), *b"one", "{}", vm.name);
        if vm.name == "dying" {
            agent.until_phase(vm.vm, Phase::Stopped);
        } else {
            assert_eq!(last(&agent, copy.id.untyped()), LAST, "{}", vm.name);
            agent.until_phase(vm.vm, Phase::Running);
        }
    }
}

pub fn large_state() {
    let agent = Agent::new();
    with_content(&agent);
    let parent = vm(1, "bloated");
    agent.client.apply(plan(1, std::slice::from_ref(&parent))).unwrap();
    agent.until_phase(parent.vm, Phase::Running);
    let fork = VmPlan { fork: fork_of(&parent), ..vm(2, "fork") };
    agent.client.apply(plan(2, &[parent.clone(), fork.clone()])).unwrap();
    agent.until("refused", |report| {
        let reason = of(report, fork.vm).and_then(|vm| vm.reason.clone()).unwrap_or_default();
        reason.contains("its VMM wrote 5242880 bytes of state, the maximum is 4194304")
    });
    agent.client.apply(plan(3, std::slice::from_ref(&parent))).unwrap();
    agent.until("the fork is gone", |report| report.vms.len() == 1);
    agent.until_phase(parent.vm, Phase::Running);
    let folders = fs::read_dir(agent.path("state/snapshots")).unwrap().flatten();
    assert_eq!(folders.flat_map(|folder| fs::read_dir(folder.path()).unwrap()).count(), 0);
}

pub fn requests() {
    let agent = Agent::new();
    with_content(&agent);
    let data = NamedVolumePlan { project: "one".into(), ..named(1, "data") };
    let new = NamedVolumePlan { import: true, ..named(2, "new") };
    let plain = never_started(vm(1, "plain"));
    let rooted = mounted(&data, "/", never_started(vm(2, "rooted")));
    let fork = VmPlan { start: Start(1), fork: fork_of(&vm(9, "parent")), ..never_started(vm(3, "fork")) };
    let vms = [plain.clone(), rooted.clone(), fork.clone()];
    agent.client.apply(with(&[&data, &new], plan(1, &vms))).unwrap();
    until_size(&agent, &data, 64);
    write(&agent, data.id.untyped(), b"one");
    for vm in &vms {
        agent.until_phase(vm.vm, Phase::Stopped);
    }

    let (client, unknown) = (&agent.client, VmId::from_u128(5));
    assert_refused(client.export_volume(plain.vm), ProblemKind::NotFound, "the VM plain has no disk");
    assert_refused(client.restore_volume(data.id.untyped(), unknown), ProblemKind::NotFound, "no VM");
    assert_refused(
        client.restore_volume(data.id.untyped(), rooted.vm),
        ProblemKind::Invalid,
        "mount a copy instead",
    );
    // The fork has no volume, and must not take the copy for its own in the moment before it is refused.
    for _ in 0..20 {
        assert_refused(
            client.restore_volume(data.id.untyped(), fork.vm),
            ProblemKind::NotNow,
            "start it first",
        );
    }
    assert!(!volume(&agent, fork.vm).exists());
    assert_eq!(client.observe(0, 0, 0).unwrap().kept, [], "the copy that was not attached is deleted");

    // An import that fails can be repeated.
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(b"new").unwrap();
    assert_refused(
        client.import_volume(VolumeId::from_untyped(unknown), &file),
        ProblemKind::NotFound,
        "the plan has no volume",
    );
    let obstacle = volume(&agent, new.id.untyped()).with_extension("new");
    fs::create_dir(&obstacle).unwrap();
    assert_refused(client.import_volume(new.id, &file), ProblemKind::Host, "cannot create a volume");
    fs::remove_dir(&obstacle).unwrap();
    client.import_volume(new.id, &file).unwrap();
    assert_eq!(read(&agent, new.id.untyped()), *b"new");

    // Only its own project can copy a volume.
    let copy = |number, project: &str| NamedVolumePlan {
        copy_of: Some(data.id.untyped()),
        project: project.into(),
        ..named(number, "copy")
    };
    let (own, foreign) = (copy(3, "one"), copy(4, "two"));
    client.apply(with(&[&data, &new, &own, &foreign], plan(2, &vms))).unwrap();
    until_size(&agent, &own, 64);
    until_problem(&agent, foreign.id.untyped(), "belongs to another project");
    assert_eq!(
        (read(&agent, own.id.untyped()), volume(&agent, foreign.id.untyped()).exists()),
        (*b"one", false)
    );
}

pub fn removal() {
    let mut agent = Agent::new();
    let (used, lost) = (named(1, "used"), named(2, "lost"));
    agent.client.apply(with(&[&used, &lost], plan(1, &[]))).unwrap();
    until_size(&agent, &used, 64);
    until_size(&agent, &lost, 64);
    agent.kill();
    fs::remove_file(volume(&agent, lost.id.untyped())).unwrap();
    agent.start();
    let user = File::open(volume(&agent, used.id.untyped())).unwrap();
    user.lock().unwrap();
    agent
        .client
        .apply(HostPlan { removed: vec![used.id.untyped(), lost.id.untyped()], ..plan(2, &[]) })
        .unwrap();
    until_problem(&agent, used.id.untyped(), "it is still in use by another process");
    assert!(volume(&agent, used.id.untyped()).exists());
    drop(user);
    assert_eq!(agent.until("gone", |report| report.volumes.is_empty()).kept, []);
    for folder in ["state/named", "state/volumes"] {
        assert_eq!(fs::read_dir(agent.path(folder)).unwrap().count(), 0, "{folder}");
    }
}
