//! The channel of a standby, with a guest that writes to its disk and a client that makes cuts.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use blixard_vmm::DeviceKind;
use blixard_vmm_api::control::{self, Reply};
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::snapshot::SnapshotKind;
use blixard_vmm_api::standby::{Armed, HOLD_MS_MAX, Message, Refusal, Request, Status, Tracking};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};
use tempfile::NamedTempFile;

use crate::disk::{READ, WRITE, answers, ask, offer};
use crate::driver::{Buffer, Device, Queue};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::{Snapshot, kill};
use crate::vm::possible;

const SIZE: u64 = 1 << 20;
const SETTLED: Tracking = Tracking { period: 7, has_cut: true, armed: None, is_lost: false };

struct Channel(OwnedFd);

impl Channel {
    fn open(guest: &Puppet) -> Self {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        set_socket_timeout(&ours, Timeout::Recv, Some(Duration::from_secs(60))).unwrap();
        let request = control::Request::OpenStandby { period: 9 };
        assert_eq!(guest.0.control().ask_with(&request, &[theirs.as_raw_fd()]).0, Reply::Done);
        Self(ours)
    }

    /// `None` when the VMM has closed the channel.
    fn next(&self) -> Option<Message> {
        let mut text = vec![0; control::MESSAGE_BYTES_MAX];
        let (length, _) = recv(&self.0, &mut text[..], RecvFlags::empty()).unwrap();
        (length > 0).then(|| serde_json::from_slice(&text[..length]).unwrap())
    }

    fn ask(&self, request: Request) -> Message {
        send(&self.0, &serde_json::to_vec(&request).unwrap(), SendFlags::NOSIGNAL).unwrap();
        std::iter::from_fn(|| self.next()).find(|message| *message != Message::Written).unwrap()
    }

    #[track_caller]
    fn done(&self, request: Request) -> Status {
        let Message::Status(status) = self.ask(request) else { panic!("{request:?} was refused") };
        status
    }

    /// The first block of each range of a pass.
    fn take(&self) -> Vec<u64> {
        let Message::Ranges { ranges, more: false } = self.ask(Request::Take) else { panic!() };
        ranges.iter().map(|(_, offset, _)| offset / 4096).collect()
    }

    /// Makes a cut and does not confirm it.
    fn cut(&self) -> Vec<u64> {
        self.done(Request::Hold(HOLD_MS_MAX));
        let blocks = self.take();
        self.done(Request::Release);
        blocks
    }
}

struct Writer {
    guest: Puppet,
    queue: Queue,
    disk: File,
    record: NamedTempFile,
}

impl Writer {
    fn start(standby: Option<Tracking>) -> Option<Self> {
        possible().then_some(())?;
        let (disk, record) = (tempfile::tempfile().unwrap(), NamedTempFile::new().unwrap());
        disk.set_len(SIZE).unwrap();
        let mut parts = Parts::new();
        parts.add_disk(&disk);
        parts.config.standby = standby;
        parts.config.exit_record = Some(parts.give("record", record.reopen().unwrap()));
        let guest = parts.start();
        let [queue] = Device::find(&guest, DeviceKind::Block).start(&guest);
        guest.write(queue.device.page(3), &[7; 512]);
        Some(Self { guest, queue, disk, record })
    }

    fn begin(&mut self, block: u32) {
        let data = Some(Buffer::Readable(self.queue.device.page(3), 512));
        offer(&self.guest, &mut self.queue, &[(WRITE, block * 8 + 1, data)]);
    }

    fn complete(&mut self) {
        assert_eq!(answers(&self.guest, &mut self.queue, 1), [0]);
    }

    fn write(&mut self, block: u32) {
        self.begin(block);
        self.complete();
    }

    /// Whether a write that has begun is kept from the disk.
    fn waits(&self, block: u64) -> bool {
        std::thread::sleep(Duration::from_millis(30));
        // The thread that replies has seen the kick.
        self.guest.0.control().status();
        let mut byte = [0];
        self.disk.read_exact_at(&mut byte, block * 4096 + 512).unwrap();
        byte == [0]
    }
}

fn last(record: NamedTempFile) -> Option<Tracking> {
    serde_json::from_reader::<_, ExitRecord>(record).unwrap().standby
}

#[test]
fn a_block_is_returned_until_a_cut_with_it_is_confirmed() {
    let Some(mut vm) = Writer::start(None) else { return };
    vm.write(1);
    let channel = Channel::open(&vm.guest);
    let first = channel.done(Request::Status);
    assert_eq!(
        (first.tracking, first.age_ms),
        (Tracking { period: 9, has_cut: false, armed: None, is_lost: false }, None)
    );
    vm.write(3);
    assert_eq!((channel.next(), channel.cut()), (Some(Message::Written), vec![3]));
    vm.write(5);
    let again = Channel::open(&vm.guest);
    assert_eq!((channel.next(), again.ask(Request::Confirm)), (None, Message::Refused(Refusal::Void)));
    assert_eq!(again.cut(), [3, 5]);
    vm.write(8);
    assert!(again.done(Request::Confirm).age_ms.is_some());
    vm.disk.set_len(2 * SIZE).unwrap();
    assert_eq!(vm.guest.0.control().ask(&control::Request::ResizeDisk { id: "disk0".into() }), Reply::Done);
    assert_eq!(again.cut(), [8, 511]);
    let status = again.done(Request::Confirm);
    assert_eq!((status.age_ms, status.sizes, status.tracking.has_cut), (None, vec![2 * SIZE], true));
    send(&again.0, b"nonsense", SendFlags::empty()).unwrap();
    assert_eq!(again.next(), None);
    vm.guest.power_off();
}

#[test]
fn a_hold_keeps_writes_from_the_disk_until_it_is_released_or_its_time_or_client_is_gone() {
    let Some(mut vm) = Writer::start(Some(SETTLED)) else { return };
    let channel = Channel::open(&vm.guest);
    channel.done(Request::Hold(HOLD_MS_MAX));
    let data = Some(Buffer::Writable(vm.queue.device.page(4), 512));
    assert_eq!(ask(&vm.guest, &mut vm.queue, &[(READ, 0, data)]), [0]);
    vm.begin(1);
    let has_waited = vm.waits(1);
    // A slow machine may need longer than the hold lasts.
    assert!(matches!(channel.ask(Request::Release), Message::Refused(_)) || has_waited);
    vm.complete();
    let begun = Instant::now();
    channel.done(Request::Hold(100));
    vm.write(3);
    assert!(begun.elapsed() >= Duration::from_millis(100));
    assert_eq!(
        (channel.take(), channel.ask(Request::Release)),
        (vec![1, 3], Message::Refused(Refusal::Void))
    );
    channel.done(Request::Hold(HOLD_MS_MAX));
    drop(channel);
    vm.write(5);
    vm.guest.power_off();
}

#[test]
fn an_armed_vmm_completes_no_write_beyond_the_bound_until_a_cut_or_a_higher_claim() {
    let armed = Armed { claim: 4, bound_ms: 500 };
    // Its first write finds a copy of unknown age.
    let Some(mut vm) = Writer::start(Some(Tracking { has_cut: false, armed: Some(armed), ..SETTLED })) else {
        return;
    };
    let (channel, control) = (Channel::open(&vm.guest), vm.guest.0.control());
    let ends: [&dyn Fn(); 3] = [
        &|| drop((channel.cut(), channel.done(Request::Confirm))),
        &|| assert_eq!(control.ask(&control::Request::Disarm { claim: 5 }), Reply::Done),
        &|| assert_eq!(control.ask(&control::Request::EndStandby), Reply::Done),
    ];
    for (block, end) in (1..).zip(ends) {
        if block == 3 {
            assert_eq!(channel.ask(Request::Arm(armed)), Message::Refused(Refusal::Behind));
            drop((channel.cut(), channel.done(Request::Confirm), channel.done(Request::Arm(armed))));
            vm.write(9);
        }
        while block > 1 && channel.done(Request::Status).age_ms <= Some(armed.bound_ms) {
            std::thread::sleep(Duration::from_millis(20));
        }
        vm.begin(block);
        control.ask(&control::Request::Disarm { claim: 4 });
        assert!(vm.waits(block.into()), "{block}");
        assert_eq!(control.status().standby.unwrap().armed, Some(armed));
        end();
        vm.complete();
    }
    assert_eq!((control.status().standby, channel.next()), (None, None));
    vm.guest.power_off();
    assert_eq!(last(vm.record), None);
}

#[test]
fn a_write_that_waits_for_the_standby_is_carried_out_after_a_suspension() {
    let late = Tracking { has_cut: false, armed: Some(Armed { claim: 1, bound_ms: 1000 }), ..SETTLED };
    let Some(mut vm) = Writer::start(Some(late)) else { return };
    vm.begin(2);
    assert!(vm.waits(2));
    let (snapshot, _) = Snapshot::take(&vm.guest.0.control(), SnapshotKind::Full);
    let mut parts = Parts::going_on(&snapshot.open());
    parts.add_disk(&vm.disk);
    parts.config.standby = Some(late);
    kill(std::mem::replace(&mut vm.guest, parts.start()).0);
    assert!(vm.waits(2));
    let channel = Channel::open(&vm.guest);
    assert_eq!(channel.done(Request::Disarm(2)).tracking.period, SETTLED.period);
    vm.complete();
    assert_eq!(channel.take(), [2]);
    vm.guest.power_off();
}

#[test]
fn slowed_writes_take_their_time() {
    let Some(mut vm) = Writer::start(Some(SETTLED)) else { return };
    let channel = Channel::open(&vm.guest);
    channel.done(Request::Slow(10 * 4096));
    let begun = Instant::now();
    (0..4).for_each(|block| vm.write(block));
    assert!(begun.elapsed() >= Duration::from_millis(280));
    drop(channel);
    vm.guest.power_off();
}

#[test]
fn the_period_outlasts_the_vmm_only_if_its_last_cut_is_confirmed() {
    for is_confirmed in [true, false] {
        let Some(mut vm) = Writer::start(Some(SETTLED)) else { return };
        vm.write(6);
        let channel = Channel::open(&vm.guest);
        let client = std::thread::spawn(move || {
            while channel.next().unwrap() != Message::Ending {}
            assert_eq!(channel.cut(), [6]);
            is_confirmed.then(|| channel.done(Request::Confirm));
        });
        vm.guest.power_off();
        client.join().unwrap();
        assert_eq!(last(vm.record), Some(Tracking { has_cut: is_confirmed, ..SETTLED }));
    }
}
