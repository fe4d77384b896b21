//! Snapshots and backups of a fragmented volume whose guest keeps writing, on drives with sectors of 4 KiB.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Instant;

use blixard_agent_api::{HostPlan, NamedVolumePlan, SEGMENT_BYTES, WantedDisk};
use nix::mount::{MntFlags, umount2};

use super::agent::{Agent, volume};
use super::backed_up::Host;
use super::sharing::has_loop_devices;
use super::volumes::{named, until_size};

/// How many writes the guest makes in 10 ms: fewer than can be copied, and many more.
const CALM: u32 = 3;
const BUSY: u32 = 150;

/// A file system on a loop device.
struct Drive(tempfile::TempDir);

impl Drive {
    fn new(kind: &str) -> Option<Self> {
        if !blixard_needs::program(&format!("mkfs.{kind}")) {
            return None;
        }
        let drive = Self(tempfile::Builder::new().prefix("bxd").tempdir_in("/tmp").unwrap());
        // The kernel keeps the device and its file until the file system is unmounted.
        let script = "truncate -s 8G \"$1/image\"; device=$(losetup --show -b 4096 -f \"$1/image\")
            trap 'losetup -d $device' EXIT; rm \"$1/image\"; mkfs.$0 -q $device
            mount -t $0 $device \"$1\" || exit 3";
        let done = Command::new("sh").args(["-ec", script, kind]).arg(drive.0.path()).output().unwrap();
        if done.status.code() == Some(3) {
            blixard_needs::missing_optional(&format!("a kernel with {kind}"));
            return None;
        }
        assert!(done.status.success(), "{done:?}");
        Some(drive)
    }
}

impl Drop for Drive {
    fn drop(&mut self) {
        umount2(self.0.path(), MntFlags::MNT_DETACH).ok();
    }
}

#[track_caller]
fn assert_equal(copy: &File, disk: &File, segments: impl Iterator<Item = u64>) {
    let [mut one, mut other] = [(); 2].map(|()| vec![0; usize::try_from(SEGMENT_BYTES).unwrap()]);
    for segment in segments {
        copy.read_exact_at(&mut one, segment * SEGMENT_BYTES).unwrap();
        disk.read_exact_at(&mut other, segment * SEGMENT_BYTES).unwrap();
        assert!(one == other, "segment {segment} differs");
    }
}

/// Copies a volume with so many extents in each way, and compares the copies with it. Returns the longest
/// time in milliseconds that a write has taken meanwhile.
fn copy_beside_guest(kind: &str, extents: u64) -> Option<u64> {
    let drive = Drive::new(kind)?;
    let size_bytes = (extents * 8192).next_multiple_of(SEGMENT_BYTES).max(64 << 20);
    let (data, segments) = (NamedVolumePlan { size_bytes, ..named(1, "data") }, size_bytes / SEGMENT_BYTES);
    let mut host = Host::on(Agent::in_folder(drive.0.path()), data);
    let (client, id) = (host.agent.client.clone(), host.data.id.untyped());
    assert_eq!(client.observe(0, 0, 0).unwrap().has_free_copies, kind != "ext4");
    let disk = File::options().read(true).write(true).open(volume(&host.agent, id)).unwrap();
    // The first copy finds all these pages dirty.
    for extent in 0..extents {
        disk.write_all_at(&(extent + 1).to_le_bytes().repeat(512), extent * 8192).unwrap();
    }
    let snapshot = NamedVolumePlan { copy_of: Some(id), ..named(2, "snapshot") };
    let plan = HostPlan { volumes: vec![host.data.clone(), snapshot.clone()], ..host.plan() };
    let mut longest = 0;
    let mut beside_guest = |what: &str, rate: u32, work: &mut dyn FnMut()| {
        host.tell(&format!("hammer {} {size_bytes} {rate}", host.data_disk()));
        let begin = Instant::now();
        work();
        let held: u64 = host.tell("rest").parse().unwrap();
        println!("{kind}: {what} took {:.1?}, and a write at most {held} ms", begin.elapsed());
        longest = longest.max(held);
    };
    // The guest stops writing when the last pause of a copy ends.
    beside_guest("a snapshot", CALM, &mut || {
        client.apply(plan.clone()).unwrap();
        until_size(&host.agent, &snapshot, size_bytes >> 20);
    });
    assert_equal(&File::open(volume(&host.agent, snapshot.id.untyped())).unwrap(), &disk, 0..segments);

    let (mut since, mut copies) = (None, vec![]);
    for (what, rate) in [("a backup", BUSY), ("the next backup", CALM)] {
        let mut captured = None;
        beside_guest(what, rate, &mut || {
            captured = client.capture(&[WantedDisk { id, since, in_place: false }]).unwrap().disks.pop();
        });
        let captured = captured.unwrap();
        assert_eq!(captured.changed.is_some(), since.is_some());
        let (copy, changed) = (File::from(captured.file), captured.changed);
        let has_changed = |segment: &u64| changed.as_ref().is_none_or(|all| all.contains(segment));
        assert_equal(&copy, &disk, (0..segments).filter(has_changed));
        if let Some(earlier) = copies.last() {
            assert_equal(earlier, &disk, (0..segments).filter(|segment| !has_changed(segment)));
        }
        since = captured.mark;
        copies.push(copy);
    }
    beside_guest("deleting the copies", CALM, &mut || {
        copies.clear();
        nix::unistd::syncfs(&disk).unwrap();
    });
    let log = std::fs::read_to_string(host.agent.path("agent.log")).unwrap();
    log.lines().filter(|line| line.contains("stood_still_ms")).for_each(|line| println!("{line}"));
    Some(longest)
}

pub fn equal() {
    if has_loop_devices() {
        for kind in ["xfs", "btrfs", "ext4"] {
            copy_beside_guest(kind, 500);
        }
    }
}

fn hold_no_write(kind: &str) {
    if let Some(longest) = has_loop_devices().then(|| copy_beside_guest(kind, 100_000)).flatten() {
        assert!(longest <= 200, "a write has taken {longest} ms");
    }
}

pub fn on_xfs() {
    hold_no_write("xfs");
}

pub fn on_btrfs() {
    hold_no_write("btrfs");
}
