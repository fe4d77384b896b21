//! Shared volumes and shares, with the real `blixard-fs`. The tests look at the root folder of each daemon.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_agent_api::plan::SharePlan;
use blixard_agent_api::{HostPlan, NamedVolumePlan, Phase, VmPlan, WantedDisk};
use blixard_vmm_api::share::Share;
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::{setfsgid, setfsuid};

use super::agent::{Agent, plan, vm, volume, with_content};
use super::volumes::{mounted, named, until_size, with};

/// The host's id for root of a guest.
const GUEST_ROOT: u32 = 2_100_000_000;

/// Creates the files of loop devices in the test's own `/dev`.
pub fn has_loop_devices() -> bool {
    let mode = Mode::S_IRUSR | Mode::S_IWUSR;
    let control = mknod("/dev/loop-control", SFlag::S_IFCHR, mode, makedev(10, 237));
    if !blixard_needs::check(control.is_ok() && File::open("/dev/loop-control").is_ok(), "loop devices") {
        return false;
    }
    for number in 0..128 {
        mknod(format!("/dev/loop{number}").as_str(), SFlag::S_IFBLK, mode, makedev(7, number)).unwrap();
    }
    true
}

/// Whether `blixard-fs` is built. It belongs to another crate.
pub fn has_daemon() -> bool {
    let program = Path::new(env!("CARGO_BIN_EXE_blixard-agent")).with_file_name("blixard-fs");
    blixard_needs::check(program.exists(), "the program blixard-fs (sh tests/build.sh)")
}

fn agent() -> Option<Agent> {
    (has_daemon() && has_loop_devices()).then_some(())?;
    let mut agent = Agent::new();
    agent.options = vec![format!("--shares={}", agent.path("shares").display())];
    agent.restart();
    with_content(&agent);
    Some(agent)
}

pub fn shared(number: u128, name: &str) -> NamedVolumePlan {
    NamedVolumePlan { shared: true, ..named(number, name) }
}

fn sharing(volume: &NamedVolumePlan, read_only: bool, vm: VmPlan) -> VmPlan {
    let mut vm = mounted(volume, "/data", vm);
    (vm.mounts[0].shared, vm.mounts[0].read_only) = (true, read_only);
    vm
}

/// Waits until the VM runs, and returns the root of the newest daemon.
pub fn served(agent: &Agent, vm: &VmPlan) -> PathBuf {
    agent.until_phase(vm.vm, Phase::Running);
    let found = Command::new("pgrep").args(["-nf", "-P", &agent.pid().to_string(), "^blixard-fs "]).output();
    let pid: u32 = String::from_utf8(found.unwrap().stdout).unwrap().trim().parse().unwrap();
    format!("/proc/{pid}/root").into()
}

/// Root of the host has no id in a shared volume.
fn write_as_guest(folder: &Path, name: &str, text: &str) {
    std::env::set_current_dir(folder).unwrap();
    let (user, group) = (setfsuid(GUEST_ROOT.into()), setfsgid(GUEST_ROOT.into()));
    fs::write(name, text).unwrap();
    let _ = (setfsuid(user), setfsgid(group));
    std::env::set_current_dir("/").unwrap();
}

#[track_caller]
pub fn assert_fails(agent: &Agent, vm: &VmPlan, why: &str) {
    let reason = agent.until_phase(vm.vm, Phase::Failed).reason.unwrap();
    assert!(reason.contains(why), "{reason}");
}

pub fn one_file_system() {
    let Some(mut agent) = agent() else { return };
    let data = shared(11, "data");
    let copy = NamedVolumePlan { copy_of: Some(data.id.untyped()), ..shared(12, "copy") };
    let vms = [
        sharing(&data, false, vm(1, "a")),
        sharing(&data, true, vm(2, "b")),
        sharing(&copy, false, vm(3, "c")),
    ];
    agent.client.apply(with(&[&data], plan(1, &vms[..1]))).unwrap();
    let writer = served(&agent, &vms[0]);
    write_as_guest(&writer, "file", "one");

    // An agent that dies during a copy leaves the file system frozen.
    agent.kill();
    let fsfreeze =
        |option: &str| Command::new("fsfreeze").arg(option).arg(&writer).output().unwrap().status.success();
    assert!(fsfreeze("--freeze"));
    agent.start();
    assert!(!fsfreeze("--unfreeze"));
    agent.client.apply(with(&[&data], plan(2, &vms[..2]))).unwrap();
    let reader = served(&agent, &vms[1]);
    assert_eq!(reader.metadata().unwrap().dev(), writer.metadata().unwrap().dev());
    assert_eq!(fs::write(reader.join("file"), "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);

    write_as_guest(&writer, "file", "two");
    agent.restart();
    agent.client.apply(with(&[&data, &copy], plan(3, &vms))).unwrap();
    let of_copy = served(&agent, &vms[2]);
    write_as_guest(&writer, "file", "three");
    assert_eq!(fs::read_to_string(of_copy.join("file")).unwrap(), "two");

    // The agent keeps or deletes a volume only after the kernel has released its loop device.
    agent.client.apply(HostPlan { removed: vec![copy.id.untyped()], ..plan(4, &[]) }).unwrap();
    let report = agent.until("the volumes have left", |report| report.volumes.is_empty());
    assert!(report.kept.iter().all(|kept| kept.shared == (kept.vm == data.id.untyped())));
    agent.restart();
    let later = [sharing(&data, false, vm(4, "d"))];
    agent.client.apply(with(&[&data], plan(5, &later))).unwrap();
    assert_eq!(fs::read_to_string(served(&agent, &later[0]).join("file")).unwrap(), "three");
}

pub fn captured() {
    let Some(agent) = agent() else { return };
    if !blixard_needs::program("debugfs") {
        return;
    }
    let data = shared(31, "data");
    let a = sharing(&data, false, vm(1, "a"));
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&a)))).unwrap();
    let folder = served(&agent, &a);
    for text in ["one", "two"] {
        write_as_guest(&folder, "file", text);
        let wanted = [data.id.untyped(), a.vm].map(|id| WantedDisk { id, since: None, in_place: false });
        let disk = agent.client.capture(&wanted).unwrap().disks.remove(0);
        assert_eq!((disk.mark, disk.changed), (None, None));
        let mut read = Command::new("debugfs");
        let output = read.args(["-R", "cat file", "/proc/self/fd/0"]).stdin(disk.file).output().unwrap();
        assert_eq!(output.stdout, text.as_bytes());
    }
}

pub fn foreign_blocks() {
    let Some(agent) = agent() else { return };
    let (data, disk) = (shared(21, "data"), named(22, "disk"));
    let imported = NamedVolumePlan { import: true, ..shared(23, "imported") };
    agent.client.apply(with(&[&data, &disk, &imported], plan(1, &[]))).unwrap();
    until_size(&agent, &disk, 64);
    agent.client.import_volume(imported.id, &File::open(volume(&agent, disk.id.untyped())).unwrap()).unwrap();
    until_size(&agent, &data, 64);

    let copy = NamedVolumePlan { copy_of: Some(disk.id.untyped()), ..shared(24, "copy") };
    let (data, disk) = (named(21, "data"), shared(22, "disk"));
    let vms = [
        mounted(&data, "/data", vm(1, "a")),
        sharing(&disk, false, vm(2, "b")),
        sharing(&imported, false, vm(3, "c")),
        sharing(&copy, true, vm(4, "d")),
    ];
    agent.client.apply(with(&[&data, &disk, &imported, &copy], plan(2, &vms))).unwrap();
    assert_fails(&agent, &vms[0], "cannot be a disk");
    for vm in &vms[1..] {
        assert_fails(&agent, vm, "no record that it is shared");
    }
}

pub fn declarations() {
    let Some(agent) = agent() else { return };
    for folder in ["shares", "site", "site/pages"] {
        fs::create_dir(agent.path(folder)).unwrap();
        fs::set_permissions(agent.path(folder), Permissions::from_mode(0o755)).unwrap();
    }
    std::os::unix::fs::symlink("site", agent.path("link")).unwrap();
    for (name, folder, mode) in [("site", "site", 0o644), ("loose", "site", 0o666), ("link", "link", 0o644)] {
        let (path, file) =
            (agent.path(folder).display().to_string(), agent.path(&format!("shares/{name}.json")));
        let share =
            Share { name: name.into(), path, uid: 0, gid: 0, projects: vec!["shop".into()], read_only: true };
        fs::write(&file, serde_json::to_vec(&share).unwrap()).unwrap();
        fs::set_permissions(file, Permissions::from_mode(mode)).unwrap();
    }
    agent.until("two shares", |report| report.sharing.shares.iter().map(|it| &it.name).eq(["link", "site"]));
    let using = |number, project: &str, share: &str, subpath: &str, read_only| VmPlan {
        project: project.into(),
        shares: vec![SharePlan {
            user: None,
            share: share.into(),
            subpath: subpath.into(),
            path: "/site".into(),
            read_only,
        }],
        ..vm(number, "a")
    };
    let refused = [
        (using(1, "other", "site", "", true), "does not offer it"),
        (using(2, "shop", "loose", "", true), "does not offer it"),
        (using(3, "shop", "site", "", false), "read-only"),
        (using(4, "shop", "site", "pages/../../shares", true), "leads out of the share"),
        (using(5, "shop", "link", "", true), "os error 40"),
    ];
    agent.client.apply(plan(1, &refused.clone().map(|(vm, _)| vm))).unwrap();
    for (vm, why) in &refused {
        assert_fails(&agent, vm, why);
    }
    let good = [using(6, "shop", "site", "pages", true)];
    agent.client.apply(plan(2, &good)).unwrap();
    let part = served(&agent, &good[0]).join("0");
    assert_eq!(part.metadata().unwrap().ino(), agent.path("site/pages").metadata().unwrap().ino());

    // Root reads this folder with any mode, and guests do not.
    for (mode, found) in [(0o755, "can be served"), (0o700, "guests have no right")] {
        fs::set_permissions(agent.path("site"), Permissions::from_mode(mode)).unwrap();
        let findings = agent.client.doctor().unwrap();
        let of = |check: &str| findings.iter().find(|it| it.check == check).unwrap();
        assert!(of("share site").found.contains(found) && of("file sharing").fix.is_none(), "{findings:#?}");
    }
}
