//! Tests of a disk on a device with sectors of 4 KiB.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::process::Command;

use blixard_vmm_api::rate::RateLimit;

use super::{DISCARD, Disk, ENGINES, F_FLUSH, FLUSH, IN, OK, OUT, WRITE_ZEROES, file_of, pattern, ranges};
use crate::virtio::backing::Backing;
use crate::virtio::block::Block;
use crate::virtio::block::engine::Engine;
use crate::virtio::device::Device;
use crate::virtio::guest_driver::{Buffer, Machine};

/// A disk on a loop device, which is opened as a volume of a thin pool is.
fn on_large_sectors(content: &[u8], engine: fn(Backing) -> Engine) -> Option<Disk> {
    let file = file_of(content);
    let mut attach = Command::new("losetup");
    attach.args(["--show", "-b", "4096", "-f", "/proc/self/fd/0"]).stdin(file.try_clone().unwrap());
    let Some(attached) = attach.output().ok().filter(|it| it.status.success()) else {
        blixard_needs::missing("root with loop devices");
        return None;
    };
    let path = String::from_utf8(attached.stdout).unwrap();
    let direct = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path.trim());
    // The kernel waits until the device is closed.
    assert!(Command::new("losetup").args(["-d", path.trim()]).status().unwrap().success());
    let device = Block::with_engine("disk-0", direct.unwrap().into(), false, &RateLimit::default(), engine);
    Some(Disk { machine: Machine::start(device.unwrap(), F_FLUSH, true), file })
}

#[test]
fn a_guest_has_sectors_of_512_bytes_on_a_device_with_larger_ones() {
    for engine in ENGINES {
        let mut expected = pattern(1 << 20);
        let Some(mut disk) = on_large_sectors(&expected, engine) else { return };
        assert_eq!(disk.machine.device.info().config.field(20), 512);
        // Within a block, across two, whole ones, and more than one bounce buffer.
        let requests = [(3, 1), (14, 4), (24, 8), (33, 7), (40, 3), (51, 700), (2047, 1)];
        for (byte, (sector, count)) in (1..).zip(requests) {
            let bytes = sector * 512..(sector + count) * 512;
            assert!(disk.request(IN, sector as u64, &[], count as u32 * 512).2 == expected[bytes.clone()]);
            expected[bytes.clone()].fill(byte);
            assert_eq!(disk.status(OUT, sector as u64, &expected[bytes], 0), OK);
        }
        for (sector, count, unmap) in [(801, 2, 0), (806, 4, 1), (819, 30, 0), (864, 11, 1), (880, 8, 0)] {
            expected[sector * 512..(sector + count) * 512].fill(0);
            assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(sector as u64, count as u32, unmap)]), 0), OK);
        }
        // Only whole blocks are discarded.
        assert_eq!(disk.status(DISCARD, 0, &ranges(&[(1001, 2, 0), (1021, 20, 0)]), 0), OK);
        expected[1024 * 512..1040 * 512].fill(0);
        assert_eq!(disk.status(FLUSH, 0, &[], 0), OK);
        assert!(disk.content() == expected);
    }
}

#[test]
fn a_write_to_a_part_of_a_block_does_not_undo_one_that_is_in_flight() {
    let Some(mut disk) = on_large_sectors(&vec![0; 1 << 20], Engine::new) else { return };
    let at = disk.machine.buffers;
    let (whole, part, status) = ((at + 0x2000).next_multiple_of(4096), at + 0x400, at + 0x100);
    disk.machine.put(whole, &[1; 4096]);
    disk.machine.put(part, &[2; 512]);
    for (number, sector, data) in [(0, 8, Buffer::Readable(whole, 4096)), (1, 9, Buffer::Readable(part, 512))]
    {
        disk.header(at + 16 * number, OUT, sector);
        let buffers = [Buffer::Readable(at + 16 * number, 16), data, Buffer::Writable(status + number, 1)];
        disk.machine.queues[0].post(&buffers).unwrap();
    }
    disk.machine.kick(0);
    (0..2).for_each(|_| _ = disk.machine.wait_used(0));
    let mut block = vec![0; 4096];
    disk.file.read_exact_at(&mut block, 4096).unwrap();
    assert!(block == [&[1; 512][..], &[2; 512], &[1; 3072]].concat());
}
