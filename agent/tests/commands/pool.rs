//! What the agent does with the disk of `--pool` before it calls device mapper. `thin_pool.rs` has the rest.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::process::Command;

use blixard_agent::disk::index::{Index, METADATA};

use crate::host::{Ended, Host, Mounts, write};

const MIB: u64 = 1 << 20;
/// The tests put an ordinary file here, which can be opened and refuses all calls.
const CONTROL: &str = "/dev/mapper/control";

/// A host whose disk is a sparse file.
struct Disk {
    host: Host,
    file: File,
}

impl Disk {
    fn new(size: u64) -> Self {
        let host = Host::new();
        let file = File::create_new(host.path("disk")).unwrap();
        file.set_len(size).unwrap();
        Self { host, file }
    }

    /// Runs the agent on a loop device of the file. `prepare` gets the path of the device, and its result is
    /// kept meanwhile. Returns `None` if the test is left out.
    fn run_after<T>(&self, prepare: impl FnOnce(&str) -> T + Send) -> Option<Ended> {
        let attached = Command::new("losetup").args(["--find", "--show", &self.host.path("disk")]).output();
        let Some(attached) = attached.ok().filter(|output| output.status.success()) else {
            blixard_needs::missing("root and loop devices");
            return None;
        };
        let device = std::str::from_utf8(&attached.stdout).unwrap().trim();
        // The kernel detaches an open device when it is closed, even if this process is killed.
        let _open = File::open(device).unwrap();
        assert!(Command::new("losetup").args(["--detach", device]).status().unwrap().success());
        Mounts::with_devices(&[device], |_| {
            write(CONTROL, "");
            let _kept = prepare(device);
            self.host.run(&["--no-cgroup", "--pool", device])
        })
    }

    fn run(&self) -> Option<Ended> {
        self.run_after(|_| ())
    }

    /// The part of the disk that has the index.
    fn beginning(&self) -> Vec<u8> {
        let mut bytes = vec![0; 9 << 20];
        self.file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// The number of the pool, and where its pieces of metadata begin and how long they are, in MiB.
    fn pool(&self) -> (u64, Vec<(u64, u64)>) {
        let size = self.file.metadata().unwrap().len();
        let index = Index::read(self.file.try_clone().unwrap(), size).unwrap().unwrap();
        let pieces = index.layout(size).unwrap().metadata();
        (index.pool, pieces.iter().map(|piece| (piece.begin / MIB, piece.length / MIB)).collect())
    }
}

#[test]
fn a_pool_needs_a_block_device() {
    if !blixard_needs::root() {
        return;
    }
    let disk = Disk::new(300 * MIB);
    Mounts::with_devices(&[], |_| {
        write(CONTROL, "");
        for (name, reason) in [("missing", "cannot open it"), ("disk", "it is not a block device")] {
            let path = disk.host.path(name);
            let ended = disk.host.run(&["--no-cgroup", "--pool", &path]);
            ended.assert_failed(&format!("cannot keep volumes on {path}: {reason}"));
        }
    });
    assert!(disk.beginning() == vec![0; 9 << 20]);
}

#[test]
fn a_disk_that_is_too_small_or_has_data_is_refused_and_stays_as_it_is() {
    // The first sector of a disk with ext4 is empty.
    for (mib, at, reason) in [
        (255, 20 * MIB, "it has 267386880 bytes, at least 268435456 are needed"),
        (300, 3, "it is not empty (at byte 3)"),
        (300, 1080, "it is not empty (at byte 1080)"),
    ] {
        let disk = Disk::new(mib * MIB);
        disk.file.write_all_at(b"data", at).unwrap();
        let before = disk.beginning();
        let Some(ended) = disk.run() else { return };
        ended.assert_failed(reason);
        assert!(disk.beginning() == before, "{reason}");
    }
}

#[test]
fn an_empty_disk_that_is_in_use_is_refused_and_stays_empty() {
    let disk = Disk::new(300 * MIB);
    // A mount claims its disk in the same way.
    let claim = |device: &str| File::options().read(true).custom_flags(libc::O_EXCL).open(device).unwrap();
    let Some(ended) = disk.run_after(claim) else { return };
    ended.assert_failed("cannot get exclusive access to it");
    assert!(disk.beginning() == vec![0; 9 << 20]);
}

#[test]
fn an_empty_disk_stays_empty_on_a_host_without_device_mapper() {
    let disk = Disk::new(300 * MIB);
    let Some(ended) = disk.run_after(|_| std::fs::remove_file(CONTROL).unwrap()) else { return };
    ended.assert_failed("cannot open device mapper");
    assert!(disk.beginning() == vec![0; 9 << 20]);
}

#[test]
fn a_grown_disk_gets_more_metadata_behind_its_data_once_however_often_the_start_fails() {
    let disk = Disk::new(300 * MIB);
    let Some(ended) = disk.run() else { return };
    ended.assert_failed("cannot create the device for metadata");
    let (pool, pieces) = disk.pool();
    assert_eq!(pieces, [(8, 16)]);

    // The kernel's superblock: its magic number, the blocks of 276 MiB of data, and of 12 MiB of metadata.
    for (at, word) in [(32, 27_022_010_u64), (64, 276 * 16), (192, 12 * 256)] {
        disk.file.write_all_at(&word.to_le_bytes(), METADATA + at).unwrap();
    }
    disk.file.set_len(4096 * MIB).unwrap();
    for _ in 0..2 {
        let Some(ended) = disk.run() else { return };
        ended.assert_failed("cannot create the device for metadata");
        assert_eq!(disk.pool(), (pool, vec![(8, 16), (300, 48)]));
    }
}
