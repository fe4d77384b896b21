//! Moves of shared volumes. The tests mount the volumes themselves to fill and to examine them.

use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use blixard_agent_api::moves::{MoveRequest, PartName};
use blixard_agent_api::{
    HostPlan, MovePlan, MovesPlan, NamedVolumePlan, Phase, Problem, ProblemKind, ProjectName, Run, VmPlan,
};
use blixard_vmm_api::{MoveId, VmId, VolumeId};
use serde_json::{Value, json};

use super::agent::{Agent, vm, volume};
use super::moving_pair::{Group, Pair, Side, Step};
use super::sharing::{has_loop_devices, shared};
use super::volumes::{named, until_size};

const FILL: &str = r#"
    mkdir -p uploads/2027 empty closed; chown 33:44 . uploads; chmod 2775 uploads; chmod 1777 empty
    head -c 3000001 /dev/urandom >uploads/2027/photo; echo secret >closed/key; chmod 0 closed/key closed
    printf x >"$(printf 'odd \n\377"name')"; : >nothing; echo run >tool; chown 9999999:7 tool; chmod 6755 tool
    truncate -s 1T sparse; echo middle | dd of=sparse bs=1 seek=5000000000 conv=notrunc status=none
    head -c 1M /dev/zero >zeros; fallocate -l 1M reserved
    ln uploads/2027/photo again; ln -s /etc/shadow link; chown -h 5:6 link; ln -P link uploads/link
    mkfifo pipe; mknod hidden c 0 0; python3 -c 'import os, socket
socket.socket(socket.AF_UNIX).bind("socket")
for path in ".", "tool": os.setxattr(path, "user.b", b"\0\xff"); os.setxattr(path, "user.a", b"")
for name, size in ("z", 64), ("b", 4000), ("a", 8): os.setxattr("nothing", "user." + name, b"x" * size)'
    touch -h -d '1960-01-02 03:04:05.678912345' link uploads; touch -d '2100-01-01' tool; rmdir lost+found"#;

const EXAMINE: &str = r#"
    find . -printf '%p %y %m %U %G %A@ %T@ %n %l\n' -type f -printf '%p %s\n' | LC_ALL=C sort
    find . -type f ! -name sparse -exec sha256sum {} + | LC_ALL=C sort
    dd if=sparse bs=1 skip=4999999999 count=9 status=none; test again -ef uploads/2027/photo
    test "$(stat -c %b sparse)" -lt 100
    python3 -c 'import os
for path in ".", "tool", "nothing": print(sorted((it, os.getxattr(path, it)) for it in os.listxattr(path)))'"#;

/// Runs a script in the root folder of a volume.
fn inside(agent: &Agent, id: VmId, options: &str, script: &str) -> String {
    unmounted(agent, id, &format!("mount -o loop,{options} \"$0\" \"$1\"; cd \"$1\"; {script}"))
}

/// Runs a script as soon as the host has unmounted a volume. Its arguments are the volume and a folder.
fn unmounted(agent: &Agent, id: VmId, script: &str) -> String {
    let mut shell = Command::new("unshare");
    shell.args(["-m", "flock"]).arg(volume(agent, id)).args(["bash", "-ec", script]);
    let output = shell.arg(volume(agent, id)).arg(agent.path("state")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A pair whose source has a shared volume that a script has filled.
fn pair(script: &str) -> Option<Pair> {
    if !has_loop_devices() || !blixard_needs::program("python3") {
        return None;
    }
    let (mut pair, files) = (Pair::new(), shared(1, "files"));
    pair.group.volumes = vec![files.clone()];
    pair.source.run(&pair.group.clone());
    until_size(&pair.source.agent, &files, 64);
    inside(&pair.source.agent, files.id.untyped(), "rw", script);
    Some(pair)
}

/// Which of its volumes a host has recorded as shared.
fn are_shared(side: &mut Side, count: usize) -> Vec<bool> {
    side.agent.restart();
    side.run(&Group::default());
    let report = side.agent.until("kept", |report| report.kept.len() == count);
    report.kept.iter().map(|kept| kept.shared).collect()
}

pub fn whole() {
    let Some(mut pair) = pair(FILL) else { return };
    let files = pair.group.volumes[0].id;
    let before = inside(&pair.source.agent, files.untyped(), "ro", EXAMINE);
    let snapshot = NamedVolumePlan { copy_of: Some(files.untyped()), ..shared(2, "snapshot") };
    pair.group.volumes.push(snapshot.clone());
    pair.source.run(&pair.group.clone());
    until_size(&pair.source.agent, &snapshot, 64);
    for _ in 0..2 {
        pair.up_to(Step::Clean);
        pair.source.until_empty();
        for id in [files, snapshot.id] {
            assert_eq!(inside(&pair.target.agent, id.untyped(), "ro", EXAMINE), before);
        }
        pair.turn();
    }
    assert_eq!(are_shared(&mut pair.source, 2), [true, true]);
}

/// The archive of a part.
pub fn archive(side: &Side, id: MoveId, request: &MoveRequest) -> Result<Vec<u8>, Problem> {
    let mut bytes = vec![];
    side.ask(id, request)?.1.unwrap().read_to_end(&mut bytes).unwrap();
    Ok(bytes)
}

/// Gives the target an archive, and returns its answer.
pub fn unpack(pair: &Pair, part: u32, archive: &[u8]) -> Result<(), Problem> {
    let socket = pair.target.ask(pair.id, &MoveRequest::Write { part })?.1.unwrap();
    let (mut socket, mut answer) = (UnixStream::from(OwnedFd::from(socket)), vec![]);
    // A helper that fails stops reading.
    let _ = (socket.write_all(archive), socket.shutdown(Shutdown::Write), socket.read_to_end(&mut answer));
    serde_json::from_slice(&answer).unwrap()
}

fn lines(records: &[Value]) -> Vec<u8> {
    records.iter().flat_map(|record| format!("{record}\n").into_bytes()).collect()
}

pub fn wrong_archives() {
    let Some(mut pair) = pair("echo text >file") else { return };
    let (outside, secret) = (pair.target.agent.path("outside"), pair.target.agent.path("outside/secret"));
    fs::create_dir(&outside).unwrap();
    fs::write(&secret, "").unwrap();
    assert!(Command::new("chmod").args(["-R", "777"]).arg(&outside).status().unwrap().success());
    let bytes = |path: &Path| path.to_str().unwrap().as_bytes().to_vec();
    let open = |path: &str, kind: Value| json!({ "open": { "path": path.as_bytes(), "kind": kind } });
    let file = |path: &str| open(path, json!({ "regular": { "size": 0 } }));
    let close = |user: u32, attribute: &str| {
        let (times, attributes) = ([[0, 0]; 2], [(attribute.as_bytes(), b"x")]);
        json!({ "close": { "mode": 0, "owner": [user, 0], "times": times, "attributes": attributes } })
    };
    let link = open("/link", json!({ "symlink": { "to": bytes(&outside) } }));
    let data = json!({ "data": { "offset": 0, "length": 100 << 20 } });
    pair.up_to(Step::Describe);
    let good = archive(&pair.source, pair.id, &MoveRequest::Read { part: 0 }).unwrap();
    pair.fail();
    for (archive, why) in [
        (good[..good.len() - 1].to_vec(), "cut off"),
        (vec![b' '; 2 << 20], "cut off"),
        (b"\0\n".to_vec(), "damaged"),
        (lines(std::slice::from_ref(&data)), "outside of a file"),
        (lines(&[link, file("/link/new")]), "No such file"),
        (lines(&[file(&format!("../../../../..{}/new", outside.display()))]), "No such file"),
        (lines(&[json!({ "link": { "path": b"/new", "to": bytes(&secret) } })]), "No such file"),
        (lines(&[file("/new"), close(0, "security.capability")]), "guests cannot set"),
        (lines(&[file("/new"), close(10_000_000, "user.a")]), "Invalid argument"),
        ([lines(&[file("/new"), data]), vec![1; 100 << 20]].concat(), "enlarge the volume"),
    ] {
        pair.up_to(Step::Prepare);
        let problem = unpack(&pair, 0, &archive).unwrap_err();
        assert!(problem.message.contains(why), "{why}: {problem}");
        assert_eq!(problem.kind == ProblemKind::NoRoom, why == "enlarge the volume");
        pair.fail();
        pair.target.until_empty();
    }
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    pair.up_to(Step::Clean);
}

pub fn unreadable() {
    let deep = "name=$(printf %0200d 0); for _ in $(seq 30); do mkdir $name; cd $name; done";
    let Some(mut pair) = pair(deep).filter(|_| blixard_needs::program("debugfs")) else { return };
    let assert_fails = |pair: &mut Pair, why: &str| {
        pair.up_to(Step::Prepare);
        let problem = pair.take(Step::Copy).unwrap_err();
        assert!(problem.message.starts_with("the source ") && problem.message.contains(why), "{problem}");
        pair.fail();
        pair.target.until_empty();
    };
    assert_fails(&mut pair, "name too long");
    let (agent, id) = (&pair.source.agent, pair.group.volumes[0].id);
    inside(agent, id.untyped(), "rw", "rm -r 000*; echo text >file");
    unmounted(agent, id.untyped(), "debugfs -w -R 'unlink file' \"$0\"");
    assert_fails(&mut pair, "1 files in no folder");
}

pub fn grown() {
    let Some(mut pair) = pair("rmdir lost+found").filter(|_| blixard_needs::program("resize2fs")) else {
        return;
    };
    let files = NamedVolumePlan { size_bytes: 16 << 30, ..pair.group.volumes[0].clone() };
    // Growth of a mounted volume needs CAP_SYS_RESOURCE, which this test may lack.
    pair.source.agent.kill();
    unmounted(&pair.source.agent, files.id.untyped(), "truncate -s 16G \"$0\"; resize2fs -f \"$0\"");
    pair.source.agent.start();
    let room = |side: &Side| -> Vec<u64> {
        let free = inside(&side.agent, files.id.untyped(), "ro", "stat -f -c '%f %d' .");
        free.split_whitespace().map(|number| number.parse().unwrap()).collect()
    };
    let before = room(&pair.source);
    pair.group.volumes = vec![files.clone()];
    pair.up_to(Step::Clean);
    let after = room(&pair.target);
    assert!(after[0] >= before[0] && after[1] >= before[1], "free blocks and inodes: {before:?}, {after:?}");
}

pub fn helpers() {
    let Some(mut pair) = pair("echo text >file") else { return };
    let helpers = |pair: &Pair| {
        let found = Command::new("pgrep").args(["-P", &pair.target.agent.pid().to_string()]).output();
        String::from_utf8(found.unwrap().stdout).unwrap()
    };
    let until_count = |pair: &Pair, count| {
        pair.target.agent.until("the helpers have ended", |_| helpers(pair).lines().count() == count);
    };
    let open = |pair: &Pair| pair.target.ask(pair.id, &MoveRequest::Write { part: 0 }).unwrap().1.unwrap();
    pair.up_to(Step::Prepare);
    let [_first, mut second] = [open(&pair), open(&pair)];
    until_count(&pair, 1);
    assert!(Command::new("kill").args(["-9", helpers(&pair).trim()]).status().unwrap().success());
    let answer: Result<(), Problem> = serde_json::from_reader(&mut second).unwrap();
    assert!(answer.unwrap_err().message.contains("SIGKILL"));
    let _third = open(&pair);
    pair.fail();
    until_count(&pair, 0);
    pair.target.until_empty();
}

pub fn other_members() {
    let mut pair = Pair::new();
    let stopped = VmPlan { run: Run::Stopped { grace_ms: 0 }, has_volume: true, ..vm(1, "a") };
    pair.source.run(&Group { vms: vec![vm(1, "a")], volumes: vec![] });
    pair.source.agent.until_phase(stopped.vm, Phase::Running);
    pair.group.vms = vec![stopped.clone()];
    pair.up_to(Step::Prepare);
    assert_eq!(pair.manifest.parts[0].name, PartName::Disk(stopped.vm));
    // The move stays in the plan without its VM, whose id a shared volume then gets.
    let (id, project) = (pair.id, ProjectName::default());
    let incoming = vec![MovePlan { id, project, vms: vec![], volumes: vec![], stored: vec![], live: None }];
    let plan = HostPlan { moves: MovesPlan { incoming, ..MovesPlan::default() }, ..HostPlan::default() };
    pair.target.plan(&Group::default(), plan.clone());
    pair.target.agent.until("the VM is gone", |report| report.vms.is_empty());
    let files = NamedVolumePlan { id: VolumeId::from_untyped(stopped.vm), ..shared(1, "files") };
    pair.target.plan(&Group { vms: vec![], volumes: vec![files.clone()] }, plan);
    until_size(&pair.target.agent, &files, 64);
    let problem = pair.target.ask(id, &MoveRequest::Write { part: 0 }).unwrap_err();
    assert!(problem.message.contains("has not begun this move"), "{problem}");
}

pub fn foreign_blocks() {
    let mut pair = Pair::new();
    let (files, plain) = (shared(1, "files"), named(2, "plain"));
    pair.source.run(&Group { vms: vec![], volumes: vec![files.clone(), plain.clone()] });
    for volume in [&files, &plain] {
        until_size(&pair.source.agent, volume, 64);
    }
    // The source goes by its own record, and the target by its plan.
    let claimed = |volume: &NamedVolumePlan| NamedVolumePlan { shared: !volume.shared, ..volume.clone() };
    (pair.source.others.volumes, pair.group.volumes) = (vec![files.clone()], vec![claimed(&plain)]);
    pair.up_to(Step::Plan);
    assert!(pair.take(Step::Describe).unwrap_err().message.contains("no record that the volume"));
    pair.fail();
    for (moved, other) in [(&plain, &files), (&files, &plain)] {
        (pair.source.others.volumes, pair.group.volumes) = (vec![other.clone()], vec![moved.clone()]);
        pair.up_to(Step::Describe);
        pair.group.volumes = vec![claimed(moved)];
        pair.up_to(Step::Plan);
        let problem = pair.take(Step::Prepare).unwrap_err();
        assert!(problem.kind == ProblemKind::Invalid && problem.message.contains("not belong"), "{problem}");
        pair.fail();
        pair.target.until_empty();
    }

    // The target's plan calls a volume shared after the node has written its blocks.
    (pair.source.others.volumes, pair.group.volumes) = (vec![files], vec![plain.clone()]);
    pair.up_to(Step::Complete);
    pair.group.volumes = vec![claimed(&plain)];
    pair.after(Step::Complete).unwrap();
    assert_eq!(are_shared(&mut pair.target, 1), [false]);
}
