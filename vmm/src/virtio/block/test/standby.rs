//! Tests of what a disk tells the tracker of its standby, and of answers that come after the bound.

use std::sync::{Arc, Mutex};

use blixard_vmm_api::standby::{Armed, Message, Request, Tracker, Tracking};

use super::changes::on_file;
use super::{DISCARD, Disk, FLUSH, IN, OK, OUT, WRITE_ZEROES, ranges};
use crate::times::now_us;
use crate::virtio::block::Tracked;
use crate::virtio::device::{Device, StorageProblem};
use crate::virtio::guest_driver::Buffer;
use crate::virtio::small_files::SmallFiles;

const SIZE: u64 = 1 << 20;

fn track(disk: &mut Disk) -> Arc<Mutex<Tracker>> {
    let tracking =
        Tracking { period: 1, has_cut: true, armed: Some(Armed { claim: 1, bound_ms: 1 }), is_lost: false };
    let tracker = Arc::new(Mutex::new(Tracker::new(tracking, vec![SIZE; 2])));
    disk.machine.device.track(Some(Tracked(Arc::clone(&tracker), 1)));
    tracker
}

fn ask(tracker: &Mutex<Tracker>, request: Request) -> Option<Message> {
    tracker.lock().unwrap().ask(request, now_us())
}

fn taken(ranges: &[(u8, u64, u64)]) -> Message {
    Message::Ranges { ranges: ranges.into(), more: false }
}

#[test]
fn writes_discards_and_zeroes_are_recorded() {
    for engine in 0..2 {
        let mut disk = on_file(tempfile::tempfile().unwrap(), SIZE, engine);
        let tracker = track(&mut disk);
        ask(&tracker, Request::Disarm(2));
        assert_eq!(disk.status(OUT, 7, &[1; 1024], 0), OK);
        assert_eq!((disk.status(IN, 24, &[], 512), disk.status(FLUSH, 0, &[], 0)), (OK, OK));
        assert_eq!(disk.status(DISCARD, 0, &ranges(&[(40, 8, 0)]), 0), OK);
        assert_eq!(disk.status(WRITE_ZEROES, 0, &ranges(&[(80, 1, 0)]), 0), OK);
        let expected = taken(&[(1, 0, 8192), (1, 40 * 512, 4096), (1, 80 * 512, 4096)]);
        assert_eq!(ask(&tracker, Request::Take), Some(expected));
    }
}

#[test]
fn a_write_in_flight_delays_a_hold_and_is_not_answered_beyond_the_bound() {
    for (engine, is_reset) in [(0, false), (1, false), (0, true)] {
        let Some(files) = SmallFiles::new(256 << 10) else { return };
        let (mut disk, other) = (on_file(files.file("disk", 0), SIZE, engine), files.file("other", 0));
        let (tracker, at) = (track(&mut disk), disk.machine.buffers);
        SmallFiles::fill(&other);
        disk.header(at, OUT, 8);
        let write =
            [Buffer::Readable(at, 16), Buffer::Readable(at + 4096, 4096), Buffer::Writable(at + 64, 1)];
        disk.machine.queues[0].post(&write).unwrap();
        disk.machine.kick(0);
        disk.machine.until(|device, _| device.storage_problem() == Some(StorageProblem::Full));
        assert!(!disk.machine.device.is_drained());
        // The other disk has an old write.
        tracker.lock().unwrap().wrote(0, 0, 1, 0);
        if is_reset {
            disk.machine.reset();
        } else {
            other.set_len(0).unwrap();
            disk.machine.device.try_again(&mut disk.machine.events);
            disk.machine.device.go_on();
            assert_eq!(disk.machine.queues[0].take_used(), None);
            ask(&tracker, Request::Disarm(2));
            disk.machine.device.go_on();
            disk.machine.wait_used(0);
        }
        assert!(disk.machine.device.is_drained());
        assert_eq!(ask(&tracker, Request::Take), Some(taken(&[(0, 0, 4096), (1, 4096, 4096)])));
    }
}
