//! Many requests to a disk at once, each with its own table of descriptors, as Linux sends them.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use blixard_vmm::DeviceKind;
use blixard_vmm_api::changes::{Changes, SEGMENT_BYTES};
use blixard_vmm_api::control::{Phase, Reply, Request};
use blixard_vmm_api::exit::ExitRecord;

use crate::driver::{Buffer, Device, INDIRECT, Queue, chain, descriptor};
use crate::puppet::{Parts, Puppet};
use crate::small_files::SmallFiles;
use crate::vm::possible;

/// Types of requests (virtio 1.3 section 5.2.6).
pub const READ: u32 = 0;
pub const WRITE: u32 = 1;
const FLUSH: u32 = 4;
const WRITE_ZEROES: u32 = 13;
const SECTOR: usize = 512;

/// Sends all of these requests at once, each with a type, a sector and its data. Waits for all replies and
/// returns their status bytes.
pub fn ask(guest: &Puppet, queue: &mut Queue, requests: &[(u32, u32, Option<Buffer>)]) -> Vec<u8> {
    offer(guest, queue, requests);
    answers(guest, queue, requests.len())
}

pub fn offer(guest: &Puppet, queue: &mut Queue, requests: &[(u32, u32, Option<Buffer>)]) {
    let [headers, tables, status] = [0, 1, 2].map(|page| queue.device.page(page));
    let (mut all_headers, mut all_tables, mut descriptors) = (vec![], vec![], vec![]);
    for (number, (kind, sector, data)) in (0..).zip(requests) {
        all_headers.extend([*kind, 0, *sector, 0].map(u32::to_le_bytes).concat());
        let header = Buffer::Readable(headers + 16 * number, 16);
        let buffers: Vec<Buffer> =
            [header].into_iter().chain(*data).chain([Buffer::Writable(status + number, 1)]).collect();
        let mut table = chain(0, &buffers);
        descriptors.extend(descriptor(tables + 64 * number, table.len() as u32, INDIRECT, 0));
        table.resize(64, 0);
        all_tables.extend(table);
    }
    guest.write(headers, &all_headers);
    guest.write(tables, &all_tables);
    guest.write(status, &vec![0xFF; requests.len()]);
    queue.write_descriptors(guest, 0, &descriptors);
    queue.offer_heads(guest, &(0..requests.len() as u16).collect::<Vec<_>>());
}

pub fn answers(guest: &Puppet, queue: &mut Queue, count: usize) -> Vec<u8> {
    (0..count).for_each(|_| _ = queue.take(guest));
    guest.read(queue.device.page(2), count)
}

#[test]
fn many_requests_at_once_are_each_answered_with_their_own_data() {
    if possible() {
        let mut file = tempfile::tempfile().unwrap();
        (0..32).for_each(|sector| file.write_all(&[sector; SECTOR]).unwrap());
        let mut parts = Parts::new();
        parts.add_disk(&file);
        let guest = parts.start();
        let device = Device::find(&guest, DeviceKind::Block);
        let [mut queue] = device.start(&guest);
        let data = |number: u32| device.page(3) + SECTOR as u32 * number;
        let reads: Vec<_> =
            (0..32).map(|n| (READ, 31 - n, Some(Buffer::Writable(data(n), SECTOR as u32)))).collect();
        assert_eq!(ask(&guest, &mut queue, &reads), [0; 32]);
        guest.wait_for_interrupt(queue.interrupt(), 0);
        for number in 0..32 {
            assert_eq!(guest.read(data(number), 4), [31 - number as u8; 4]);
        }

        // Write what was read from the last sector to the second one, and zeroes to the third one. Sector 32
        // does not exist.
        let range = device.page(7);
        guest.write(range, &[2, 0, 1, 0].map(u32::to_le_bytes).concat());
        let sector = Some(Buffer::Readable(data(0), SECTOR as u32));
        let zeroes = Some(Buffer::Readable(range, 16));
        let changes = [
            (WRITE, 1, sector),
            (WRITE_ZEROES, 0, zeroes),
            (WRITE, 32, sector),
            (FLUSH, 0, None),
            (99, 0, None),
        ];
        assert_eq!(ask(&guest, &mut queue, &changes), [0, 0, 1, 0, 2]);
        let mut content = [0; 4 * SECTOR];
        file.read_exact_at(&mut content, 0).unwrap();
        let firsts: Vec<u8> = content.chunks(SECTOR).map(|sector| sector[SECTOR - 1]).collect();
        assert_eq!((firsts, file.metadata().unwrap().len()), (vec![0, 31, 0, 3], 32 * SECTOR as u64));
        guest.power_off();
    }
}

#[test]
fn changed_segments_are_in_a_reply_or_else_in_the_exit_record() {
    if possible() {
        let (file, record) = (tempfile::tempfile().unwrap(), tempfile::NamedTempFile::new().unwrap());
        file.set_len(8 * SEGMENT_BYTES).unwrap();
        let mut parts = Parts::new();
        parts.add_disk(&file);
        parts.config.exit_record = Some(parts.give("record", record.reopen().unwrap()));
        let guest = parts.start();
        let device = Device::find(&guest, DeviceKind::Block);
        let [mut queue] = device.start(&guest);
        let mut write = |segment: u32| {
            let data = Some(Buffer::Readable(device.page(3), SECTOR as u32));
            assert_eq!(
                ask(&guest, &mut queue, &[(WRITE, segment * (SEGMENT_BYTES / 512) as u32, data)]),
                [0]
            );
        };
        let take = |id: &str| guest.0.control().ask(&Request::TakeChanges { id: id.into(), token: 7 });
        write(2);
        assert_eq!(take("disk0"), Reply::Changes(Changes { after: 0, runs: vec![(2, 1)] }));
        assert!(matches!(take("other"), Reply::Refused { .. }));
        write(5);
        guest.power_off();
        let record: ExitRecord = serde_json::from_reader(record).unwrap();
        assert_eq!(record.changes, [("disk0".into(), Changes { after: 7, runs: vec![(5, 1)] })].into());
    }
}

/// `VIRTIO_BLK_F_FLUSH`: a completed write need not be durable.
const WITH_FLUSH: u32 = 1 << 9;

/// A VM whose write waits, because the host has no room for it.
struct Waiting {
    guest: Puppet,
    queue: Queue,
    disk: File,
    /// What takes the room.
    other: File,
}

impl Waiting {
    /// `None` if this host can run no VMs or create no small file system.
    fn new() -> Option<Self> {
        let files = if possible() { SmallFiles::new(256 << 10) } else { None }?;
        let (disk, other) = (files.file("disk", 0), files.file("other", 0));
        disk.set_len(1 << 20).unwrap();
        SmallFiles::fill(&other);
        let mut parts = Parts::new();
        parts.add_disk(&disk);
        let guest = parts.start();
        let device = Device::find(&guest, DeviceKind::Block);
        let [mut queue] = device.start_with(&guest, WITH_FLUSH);
        guest.write(device.page(3), &[7; SECTOR]);
        offer(&guest, &mut queue, &[(WRITE, 0, Some(Buffer::Readable(device.page(3), SECTOR as u32)))]);
        let control = guest.0.control();
        while control.status().phase != Phase::Paused {}
        Some(Self { guest, queue, disk, other })
    }
}

#[test]
fn a_vm_pauses_while_the_host_has_no_space_for_its_writes() {
    if let Some(Waiting { guest, mut queue, disk, other }) = Waiting::new() {
        let control = guest.0.control();
        assert!(control.status().storage_problem.is_some_and(|problem| problem.contains("blk.disk0")));
        assert!(
            matches!(control.ask(&Request::Pause), Reply::Refused { .. }),
            "a snapshot would not contain the request that waits"
        );
        other.set_len(0).unwrap();
        assert_eq!(answers(&guest, &mut queue, 1), [0]);
        let status = control.status();
        assert_eq!((status.phase, status.storage_problem), (Phase::Running, None));
        let mut content = [0; SECTOR];
        disk.read_exact_at(&mut content, 0).unwrap();
        assert_eq!(content, [7; SECTOR]);
        guest.power_off();
    }
}

#[test]
fn a_vm_that_waits_for_disk_space_can_be_killed() {
    if let Some(waiting) = Waiting::new() {
        waiting.guest.0.control().send(&serde_json::to_vec(&Request::Kill).unwrap());
        assert_eq!(waiting.guest.0.end().code, Some(7));
    }
}

/// Makes `io_uring_setup` fail for this thread and its children, as in a kernel without io_uring.
fn refuse_io_uring() {
    let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_io_uring_setup.try_into().unwrap()),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned()),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: 4, filter: steps.as_mut_ptr() };
    // SAFETY: no pointers are involved.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }, 0);
    // SAFETY: the program and its steps outlive the call, which only reads them.
    let result = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0);
}

#[test]
fn the_status_says_why_a_disk_has_no_io_uring() {
    let errno = || {
        let (mut parts, disk) = (Parts::new(), tempfile::tempfile().unwrap());
        disk.set_len(1 << 20).unwrap();
        parts.add_disk(&disk);
        parts.start().0.control().status().io_uring_errno
    };
    if possible() {
        assert_eq!(errno().is_none(), io_uring::IoUring::new(1).is_ok());
        let refused = std::thread::spawn(move || {
            refuse_io_uring();
            errno()
        });
        assert_eq!(refused.join().unwrap(), Some(libc::ENOSYS));
    }
}
