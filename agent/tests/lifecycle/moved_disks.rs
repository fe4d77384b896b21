//! Moves of stopped VMs, named volumes and suspended forks between two real agents.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};

use blixard_agent_api::moves::{Changes, FileKind, Manifest, MoveRequest, Part, PartName};
use blixard_agent_api::{
    AgentError, Epoch, ForkPlan, HostReport, NamedVolumePlan, Phase, ProblemKind, Run, SavedPlan, Start,
    VmPlan, WantedDisk,
};
use blixard_vmm_api::{VmId, VolumeId, migration};

use super::agent::{Agent, of, read, vm, volume, write};
use super::moving_pair::{Group, Pair, STEPS, Step};
use super::volumes::{mounted, named, until_size};

const MIB: u64 = 1 << 20;
const STOPPED: Run = Run::Stopped { grace_ms: 20_000 };

fn console(agent: &Agent, vm: VmId) -> String {
    let mut log = String::new();
    File::from(agent.client.open_log(vm).unwrap()).read_to_string(&mut log).unwrap();
    log
}

fn suspended_fork(number: u128, name: &str, of: &VmPlan) -> VmPlan {
    let fork = ForkPlan { of: of.vm, start: of.start, snapshot: VmId::from_parts(1_795_000_000_000, 1000) };
    VmPlan { start: Start(0), run: STOPPED, fork: Some(fork), ..vm(number, name) }
}

/// A pair whose source has a stopped VM, its volume, a snapshot of that, and a snapshot with memory.
fn pair() -> Pair {
    let mut pair = Pair::new();
    let (source, data) = (&mut pair.source, named(1, "data"));
    let a = mounted(&data, "/data", vm(1, "a"));
    let mut group = Group { vms: vec![a.clone()], volumes: vec![data.clone()] };
    source.run(&group);
    source.agent.until_phase(a.vm, Phase::Running);
    write(&source.agent, a.vm, b"own");
    write(&source.agent, data.id.untyped(), b"old");
    group.vms.push(suspended_fork(2, "saved", &a));
    group.volumes.push(NamedVolumePlan { copy_of: Some(data.id.untyped()), ..named(2, "snapshot") });
    source.run(&group);
    source.agent.until_phase(group.vms[1].vm, Phase::Suspended);
    until_size(&source.agent, &group.volumes[1], 64);
    (group.vms[0].run, group.vms[0].has_volume) = (STOPPED, true);
    source.run(&group);
    source.agent.until_phase(a.vm, Phase::Stopped);
    write(&source.agent, a.vm, b"two");
    write(&source.agent, data.id.untyped(), b"new");
    pair.group = group;
    pair
}

/// The own disk, the volume and its snapshot in the group of [`pair`].
fn disks(group: &Group) -> [VmId; 3] {
    [group.vms[0].vm, group.volumes[0].id.untyped(), group.volumes[1].id.untyped()]
}

#[track_caller]
fn assert_whole(agent: &Agent, group: &Group) {
    agent.until_phase(group.vms[0].vm, Phase::Stopped);
    agent.until_phase(group.vms[1].vm, Phase::Suspended);
    group.volumes.iter().for_each(|volume| until_size(agent, volume, 64));
    assert_eq!(disks(group).map(|id| read(agent, id)), [*b"two", *b"new", *b"old"]);
    assert_eq!(console(agent, group.vms[0].vm), "a runs\n");
}

pub fn whole_group() {
    let mut pair = pair();
    let ids @ [own, data, _] = disks(&pair.group);
    let file = File::options().write(true).open(volume(&pair.source.agent, data)).unwrap();
    file.write_all_at(b"end", 64 * MIB - 3).unwrap();
    pair.up_to(Step::Prepare);
    pair.take(Step::Prepare).unwrap();
    for client in [&pair.source.agent.client, &pair.target.agent.client] {
        let refusals = [
            client.capture(&[WantedDisk { id: data, since: None, in_place: false }]).map(drop),
            client.export_volume(own).map(drop),
            client.restore_volume(data, own),
            client.import_disk(own, &file),
        ];
        for refusal in refusals {
            assert!(
                matches!(&refusal, Err(AgentError::Refused(it)) if it.kind == ProblemKind::Busy),
                "{refusal:?}"
            );
        }
    }
    assert_eq!(pair.target.agent.client.observe(0, 0, 0).unwrap().arriving, [pair.id]);
    for step in [Step::Copy, Step::Complete, Step::HandOver, Step::Arrive] {
        pair.take(step).unwrap();
    }
    for id in ids {
        let [from, to] = [&pair.source, &pair.target].map(|side| volume(&side.agent, id));
        assert!(
            fs::read(&from).unwrap() == fs::read(&to).unwrap(),
            "the source keeps its copy, which is equal"
        );
        assert!(to.metadata().unwrap().blocks() * 512 < 8 * MIB, "holes stay holes");
    }
    pair.take(Step::Clean).unwrap();
    pair.source.until_empty();
    pair.turn();
    assert_whole(&pair.source.agent, &pair.group);

    // The VM goes back to its snapshot with memory, which was taken on the other host.
    let (Group { vms, volumes }, host) = (pair.group.clone(), &mut pair.source);
    let saved = vms[1].fork.map(|fork| SavedPlan { snapshot: fork.snapshot, mount: 0 });
    let new =
        NamedVolumePlan { id: VolumeId::from_u128(data.to_u128() | (1 << 127)), saved, ..named(1, "data") };
    let back = VmPlan { epoch: Epoch(3), start: Start(2), fork: vms[1].fork, ..vm(1, "back") };
    let vms = vec![mounted(&new, "/data", back), vms[1].clone()];
    host.run(&Group { vms, volumes: [volumes, vec![new.clone()]].concat() });
    host.agent.until("running", |report| of(report, own).is_some_and(|vm| vm.phase == Phase::Running));
    assert_eq!(console(&host.agent, own), "a runs\nback runs as a\n");
    assert_eq!([own, new.id.untyped()].map(|id| read(&host.agent, id)), [*b"own", *b"old"]);
}

pub fn killed() {
    let mut pair = pair();
    for (step, is_target) in STEPS.into_iter().flat_map(|step| [(step, false), (step, true)]) {
        pair.up_to(step);
        if is_target { &mut pair.target } else { &mut pair.source }.agent.restart();
        let needed = if is_target { Step::Prepare..Step::Complete } else { Step::Describe..Step::Copy };
        let result = pair.after(step);
        assert_eq!(result.is_err(), needed.contains(&step), "{step:?}, {is_target}: {result:?}");
        if result.is_ok() {
            pair.turn();
        } else {
            pair.fail();
        }
        pair.target.until_empty();
        assert_whole(&pair.source.agent, &pair.group);
    }
}

pub fn failed() {
    let mut pair = pair();
    for (step, restarts) in
        [(Step::Plan, false), (Step::Prepare, false), (Step::Complete, false), (Step::Complete, true)]
    {
        pair.up_to(step);
        pair.fail();
        if restarts {
            pair.target.agent.restart();
        }
        pair.target.until_empty();
    }

    // The target misses the plan of the failure, and the next one has the volumes for another reason.
    pair.up_to(Step::Copy);
    pair.target.run(&Group { vms: vec![], ..pair.group.moved() });
    let report = pair.target.agent.until("lost", |it| it.volumes.iter().all(|volume| volume.lost));
    assert_eq!(report.volumes.len(), 2);

    // It misses another failure, and the next move has newer data.
    let [own, data, _] = disks(&pair.group);
    for id in [own, data] {
        File::options()
            .write(true)
            .open(volume(&pair.source.agent, id))
            .unwrap()
            .write_all_at(b"x", 60 * MIB)
            .unwrap();
    }
    pair.up_to(Step::Complete);
    pair.up_to(Step::Prepare);
    assert_eq!([own, data].map(|id| read(&pair.target.agent, id)), [[0; 3]; 2]);
    pair.after(Step::Prepare).unwrap();
    assert_whole(&pair.target.agent, &pair.group);
}

pub fn never_deleted() {
    let mut pair = pair();
    let ids = disks(&pair.group);
    let kept_data = |agent: &Agent| {
        let is_kept = |report: &HostReport, id| report.kept.iter().find(|it| it.vm == id).map(|it| it.id);
        let report = agent.until("kept", |report| ids.iter().all(|id| is_kept(report, *id).is_some()));
        ids.map(|id| read(agent, is_kept(&report, id).unwrap()))
    };
    // Both hosts get a plan that knows nothing of the group, and are killed at once.
    pair.up_to(Step::HandOver);
    for side in [&mut pair.target, &mut pair.source] {
        side.run(&Group::default());
        side.agent.restart();
    }
    for side in [&pair.target, &pair.source] {
        assert_eq!(kept_data(&side.agent), [*b"two", *b"new", *b"old"]);
    }

    // The group moves to a host that still has an older copy.
    let mut pair = Pair::new();
    let data = named(1, "data");
    pair.group.volumes = vec![data.clone()];
    for (side, text) in [(&mut pair.source, b"new"), (&mut pair.target, b"old")] {
        side.run(&pair.group);
        until_size(&side.agent, &data, 64);
        write(&side.agent, data.id.untyped(), text);
    }
    pair.up_to(Step::Complete);

    // The source must keep its copy while that of the target is missing.
    let (path, away) = (volume(&pair.target.agent, data.id.untyped()), pair.target.agent.path("away"));
    fs::rename(&path, &away).unwrap();
    pair.take(Step::HandOver).unwrap();
    pair.target.agent.wait_for_log("cannot finish an incoming move");
    pair.target.run(&pair.group.moved());
    pair.target.agent.restart();
    assert_eq!(pair.target.agent.client.observe(0, 0, 0).unwrap().arriving, [pair.id]);
    fs::rename(&away, &path).unwrap();
    pair.after(Step::HandOver).unwrap();
    let target = &pair.target.agent;
    let kept = target.client.observe(0, 0, 0).unwrap().kept;
    assert_eq!([data.id.untyped(), kept[0].id].map(|id| read(target, id)), [*b"new", *b"old"]);
}

pub fn forks() {
    let (mut pair, a) = (Pair::new(), vm(1, "a"));
    let forks = [suspended_fork(2, "b", &a), suspended_fork(3, "c", &a)];
    let group = |vms: &[VmPlan]| Group { vms: vms.to_vec(), volumes: vec![] };
    pair.source.others = group(std::slice::from_ref(&a));
    pair.source.run(&Group::default());
    pair.source.agent.until_phase(a.vm, Phase::Running);
    write(&pair.source.agent, a.vm, b"one");
    pair.source.run(&group(&forks));
    forks.iter().for_each(|fork| drop(pair.source.agent.until_phase(fork.vm, Phase::Suspended)));
    // The cluster says this of each VM that was reported as suspended, although a fork has no disk yet.
    let forks = forks.map(|fork| VmPlan { has_volume: true, ..fork });
    pair.source.others.vms.push(forks[1].clone());
    pair.group = group(&forks[..1]);
    pair.up_to(Step::Clean);

    // The second fork finds the snapshot on the target. A failure of its move must leave that as it is.
    pair.source.others.vms.pop();
    pair.target.others = pair.group.moved();
    pair.group = group(&forks[1..]);
    pair.up_to(Step::Prepare);
    pair.fail();
    pair.target.agent.until("dropped", |report| report.arriving.is_empty() && report.vms.len() == 1);
    pair.up_to(Step::Clean);

    let started = |fork: &VmPlan| VmPlan { start: Start(1), run: Run::Running, ..fork.clone() };
    pair.target.others = Group::default();
    pair.target.agent.restart();
    pair.target.run(&group(&forks.each_ref().map(started)).moved());
    for fork in &forks {
        pair.target.agent.until_phase(fork.vm, Phase::Running);
        assert_eq!(console(&pair.target.agent, fork.vm), format!("{} runs as a\n", fork.name));
        assert_eq!(&read(&pair.target.agent, fork.vm), b"one");
    }
}

pub fn wrong_manifests() {
    let mut pair = pair();
    let other = named(9, "other");
    pair.target.others.volumes = vec![other.clone()];
    pair.up_to(Step::Describe);
    until_size(&pair.target.agent, &other, 64);
    write(&pair.target.agent, other.id.untyped(), b"own");
    let ([own, data, _], good) = (disks(&pair.group), pair.manifest.clone());
    let snapshot = pair.group.vms[1].fork.unwrap().snapshot;
    let file = |of, kind| PartName::File { of, kind };
    let changed = |name: PartName, change: &dyn Fn(&mut Part)| {
        let mut manifest = good.clone();
        change(manifest.parts.iter_mut().find(|part| part.name == name).unwrap());
        manifest
    };
    let with = |name| {
        let part = Part { name, size_bytes: MIB, used_bytes: 0, changes: Changes::Never };
        Manifest { parts: [good.parts.clone(), vec![part]].concat(), ..good.clone() }
    };
    let without = |name| Manifest {
        parts: good.parts.iter().filter(|it| it.name != name).copied().collect(),
        ..good.clone()
    };
    let disk = PartName::Disk;
    for (manifest, why) in [
        (with(disk(other.id.untyped())), "does not belong"),
        (with(disk(data)), "listed twice"),
        (with(PartName::Shared(VolumeId::from_untyped(data))), "does not belong"),
        (with(file(other.id.untyped(), FileKind::ConsoleLog)), "does not belong"),
        (with(file(own, FileKind::Memory)), "does not belong"),
        (with(file(own, FileKind::SnapshotMemory)), "does not belong"),
        (with(PartName::Saved { snapshot, mount: Some(13) }), "does not belong"),
        (without(disk(data)), "is missing"),
        (without(disk(own)), "is missing"),
        (without(file(snapshot, FileKind::SnapshotMemory)), "is missing"),
        (changed(disk(data), &|part| part.size_bytes = u64::MAX - 4095), "cannot have"),
        (changed(disk(data), &|part| part.size_bytes += 1), "cannot have"),
        (changed(disk(own), &|part| part.size_bytes += MIB), "cannot have"),
        (changed(file(own, FileKind::ConsoleLog), &|part| part.size_bytes = 1 << 30), "cannot have"),
        (
            changed(file(snapshot, FileKind::SnapshotMemory), &|part| part.size_bytes = 129 * MIB),
            "cannot have",
        ),
        (changed(disk(data), &|part| part.changes = Changes::Log), "another kind"),
        (Manifest { facts: "{".into(), ..good.clone() }, "cannot read its facts"),
        (
            Manifest { facts: good.facts.replace(&own.to_string(), &other.id.to_string()), ..good.clone() },
            "does not describe",
        ),
    ] {
        let problem = pair.target.ask(pair.id, &MoveRequest::Prepare(manifest)).unwrap_err();
        assert!(problem.kind == ProblemKind::Invalid && problem.message.contains(why), "{why}: {problem:?}");
    }
    let huge = changed(disk(data), &|part| (part.size_bytes, part.used_bytes) = (16 << 40, 16 << 40));
    assert_eq!(pair.target.ask(pair.id, &MoveRequest::Prepare(huge)).unwrap_err().kind, ProblemKind::NoRoom);
    assert_eq!(
        fs::read_dir(pair.target.agent.path("state/volumes")).unwrap().count(),
        1,
        "nothing was created"
    );

    // The move can still succeed, and requests that do not fit it change nothing.
    pair.take(Step::Prepare).unwrap();
    let smaller = changed(disk(data), &|part| part.size_bytes -= MIB);
    for (side, request) in [
        (&pair.target, MoveRequest::Prepare(smaller)),
        (&pair.target, MoveRequest::Write { part: 99 }),
        (&pair.target, MoveRequest::Receive),
        (&pair.source, MoveRequest::Read { part: u32::MAX }),
        (&pair.source, MoveRequest::Vmm(migration::Request::Cancel)),
    ] {
        assert_eq!(side.ask(pair.id, &request).unwrap_err().kind, ProblemKind::Invalid, "{request:?}");
    }
    let part = pair.target.ask(pair.id, &MoveRequest::Write { part: 0 }).unwrap().1.unwrap();
    part.set_len(MIB).unwrap();
    assert!(pair.take(Step::Complete).unwrap_err().message.contains("bytes instead of"));
    part.set_len(64 * MIB).unwrap();
    pair.after(Step::Prepare).unwrap();
    assert_whole(&pair.target.agent, &pair.group);
    assert_eq!(&read(&pair.target.agent, other.id.untyped()), b"own");
}
