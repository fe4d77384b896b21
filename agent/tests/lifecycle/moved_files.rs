//! Moves of shared volumes. The tests mount the volumes themselves to fill and to examine them.

use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use blixard_agent_api::moves::MoveRequest;
use blixard_agent_api::{NamedVolumePlan, Problem, ProblemKind};
use blixard_vmm_api::VmId;
use serde_json::{Value, json};

use super::agent::{Agent, volume};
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
for path in ".", "tool": os.setxattr(path, "user.b", b"\0\xff"); os.setxattr(path, "user.a", b"")'
    touch -h -d '1960-01-02 03:04:05.678912345' link uploads; touch -d '2100-01-01' tool; rmdir lost+found"#;

const EXAMINE: &str = r#"
    find . -printf '%p %y %m %U %G %A@ %T@ %n %l\n' -type f -printf '%p %s\n' | LC_ALL=C sort
    find . -type f ! -name sparse -exec sha256sum {} + | LC_ALL=C sort
    dd if=sparse bs=1 skip=4999999999 count=9 status=none; test again -ef uploads/2027/photo
    test "$(stat -c %b sparse)" -lt 100
    python3 -c 'import os
for path in ".", "tool": print(sorted((it, os.getxattr(path, it)) for it in os.listxattr(path)))'"#;

/// Runs a script in the root folder of a volume.
fn inside(agent: &Agent, id: VmId, options: &str, script: &str) -> String {
    let script = format!("mount -o loop,{options} \"$0\" \"$1\"; cd \"$1\"; {script}");
    let mut shell = Command::new("unshare");
    shell.args(["-m", "flock"]).arg(volume(agent, id)).args(["bash", "-ec", &script]);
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
    inside(&pair.source.agent, files.id, "rw", script);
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
    let before = inside(&pair.source.agent, files, "ro", EXAMINE);
    let snapshot = NamedVolumePlan { copy_of: Some(files), ..shared(2, "snapshot") };
    pair.group.volumes.push(snapshot.clone());
    pair.source.run(&pair.group.clone());
    until_size(&pair.source.agent, &snapshot, 64);
    for _ in 0..2 {
        pair.up_to(Step::Clean);
        pair.source.until_empty();
        for id in [files, snapshot.id] {
            assert_eq!(inside(&pair.target.agent, id, "ro", EXAMINE), before);
        }
        pair.turn();
    }
    assert_eq!(are_shared(&mut pair.source, 2), [true, true]);
}

/// The archive of a part.
pub fn archive(side: &Side, id: VmId, request: &MoveRequest) -> Result<Vec<u8>, Problem> {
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
    let Some(mut pair) = pair(deep) else { return };
    pair.up_to(Step::Prepare);
    let problem = pair.take(Step::Copy).unwrap_err();
    assert!(problem.message.starts_with("the source cannot read"), "{problem}");
    assert!(problem.message.contains("name too long"), "{problem}");
    pair.fail();
    pair.target.until_empty();
}

pub fn foreign_blocks() {
    let mut pair = Pair::new();
    let (files, plain) = (shared(1, "files"), named(2, "plain"));
    pair.source.run(&Group { vms: vec![], volumes: vec![files.clone(), plain.clone()] });
    for volume in [&files, &plain] {
        until_size(&pair.source.agent, volume, 64);
    }
    // The source goes by its own record, and the target by its plan.
    for (moved, other) in [(&plain, &files), (&files, &plain)] {
        pair.source.others.volumes = vec![other.clone()];
        pair.group.volumes = vec![NamedVolumePlan { shared: !moved.shared, ..moved.clone() }];
        pair.up_to(Step::Describe);
        let problem = pair.take(Step::Prepare).unwrap_err();
        assert!(problem.kind == ProblemKind::Invalid && problem.message.contains("not belong"), "{problem}");
        pair.fail();
        pair.target.until_empty();
    }

    // The target's plan calls a volume shared after the node has written its blocks.
    (pair.source.others.volumes, pair.group.volumes) = (vec![files], vec![plain.clone()]);
    pair.up_to(Step::Complete);
    pair.group.volumes = vec![NamedVolumePlan { shared: true, ..plain }];
    pair.after(Step::Complete).unwrap();
    assert_eq!(are_shared(&mut pair.target, 1), [false]);
}
