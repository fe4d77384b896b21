//! Tests of the guest link: who may open it, and what it carries.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_vmm_api::guest::{HostTime, Identity, LinkRecord, WorkloadExit};

use super::packet::{Header, Operation};
use super::test::{Guest, data, from_guest};
use crate::snapshot::codec::{Reader, Writer};
use crate::virtio::device::Device;

#[test]
fn the_guest_link_carries_records_both_ways_and_a_newer_link_replaces_it() {
    let mut guest = Guest::new();
    guest.sender.send(LinkRecord::Stop);
    guest.sender.send(LinkRecord::Stop);
    guest.settle();
    let first = Header { source_port: 1000, ..from_guest(1024, Operation::Request) };
    guest.send(first, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Response);
    let (packet, payload) = guest.packet();
    assert_eq!((packet.operation, payload), (Operation::Data, LinkRecord::Stop.encode()));
    assert_eq!(guest.settle(), [], "the same record is not sent twice");

    let exit = LinkRecord::WorkloadExited(WorkloadExit::Code(3));
    let bytes = [LinkRecord::Started.encode(), LinkRecord::Ready.encode(), exit.encode()].concat();
    for part in bytes.chunks(5) {
        guest.send(data(&first, part), part);
    }
    let records: Vec<_> = guest.records.try_iter().collect();
    assert_eq!(records, [LinkRecord::Started, LinkRecord::Ready, exit]);

    let second = Header { source_port: 1001, ..first };
    guest.send(second, &[]);
    let answers: Vec<_> = guest.settle().iter().map(|h| (h.destination_port, h.operation)).collect();
    assert!(
        answers.contains(&(1000, Operation::Reset)) && answers.contains(&(1001, Operation::Response)),
        "{answers:?}"
    );
    guest.sender.send(LinkRecord::Stop);
    assert_eq!(guest.packet().0.destination_port, 1001);
    guest.send(data(&second, &[99, 0, 0, 0]), &[99, 0, 0, 0]);
    assert_eq!(guest.packet().0.operation, Operation::Reset);
    guest.send(second, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Response, "after garbage it may connect again");
}

#[test]
fn a_guest_gets_its_assignment_after_its_identity_and_only_on_connections_on_which_it_asks() {
    let mut guest = Guest::new();
    let assignment: Vec<u8> = (0..=255).cycle().take(1300).collect();
    guest.sender.assign(assignment.clone());
    guest.sender.send(LinkRecord::Restored(Identity {
        unix_ns: 0,
        seed: [1; 32],
        hostname: "a".into(),
        nics: vec![],
    }));
    let record = |guest: &mut Guest| LinkRecord::decode(&mut guest.packet().1).unwrap().unwrap();
    let link = Header { source_port: 1000, ..from_guest(1024, Operation::Request) };
    guest.send(link, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Response);
    assert!(matches!(record(&mut guest), LinkRecord::Restored(_)));
    assert_eq!(guest.settle(), []);
    let waiting = LinkRecord::Waiting.encode();
    guest.send(data(&link, &waiting), &waiting);
    for piece in assignment.chunks(LinkRecord::PAYLOAD_MAX).chain([&[][..]]) {
        assert_eq!(record(&mut guest), LinkRecord::Assignment(piece.into()));
    }
    assert!(matches!(record(&mut guest), LinkRecord::Time(_)));
    assert_eq!(guest.settle(), []);
}

#[test]
fn only_init_can_open_the_guest_link_and_a_current_init_replaces_an_older_one() {
    let mut guest = Guest::new();
    let connects = |guest: &mut Guest, source_port| {
        guest.send(Header { source_port, ..from_guest(1024, Operation::Request) }, &[]);
        guest.settle().iter().map(|header| (header.destination_port, header.operation)).collect::<Vec<_>>()
    };
    assert_eq!(connects(&mut guest, 5000), [(5000, Operation::Response)], "an older init");
    assert_eq!(connects(&mut guest, 5001), [(5001, Operation::Reset)], "another program");
    let exit = LinkRecord::WorkloadExited(WorkloadExit::Code(0)).encode();
    let forged = Header { source_port: 5001, ..from_guest(1024, Operation::Request) };
    guest.send(data(&forged, &exit), &exit);
    assert_eq!(guest.settle().len(), 1);
    assert!(guest.records.try_recv().is_err());
    let answers = connects(&mut guest, 1023);
    assert!(answers.contains(&(5000, Operation::Reset)) && answers.contains(&(1023, Operation::Response)));
    // Once init has had a link from a reserved port, links from other ports are refused. This holds while
    // init is not connected, and in a copy of the guest.
    guest.send(Header { source_port: 1023, ..from_guest(1024, Operation::Reset) }, &[]);
    assert_eq!(connects(&mut guest, 5000), [(5000, Operation::Reset)]);
    let (mut state, mut optional) = (Writer::new(), Writer::new());
    guest.machine.device.save(&mut state);
    assert!(state.is_empty(), "an older version would refuse it");
    guest.machine.device.save_optional(&mut optional);
    let optional = optional.into_bytes();
    let mut copy = Guest::new();
    copy.machine.device.restore(&mut Reader::new(&[])).unwrap();
    let mut reader = Reader::new(&optional);
    copy.machine.device.restore_optional(&mut reader).unwrap();
    assert_eq!(reader.end(), Ok(()));
    assert_eq!(connects(&mut copy, 5000), [(5000, Operation::Reset)]);
    assert_eq!(connects(&mut copy, 1000), [(1000, Operation::Response)]);
    // This is all that an older version saves, whichever init the guest has.
    let mut older = Guest::new();
    older.machine.device.restore(&mut Reader::new(&[])).unwrap();
    assert_eq!(connects(&mut older, 5000), [(5000, Operation::Response)]);
}

#[test]
fn records_lost_with_a_broken_link_are_sent_again_on_the_next_one() {
    let mut guest = Guest::new();
    let identity = |hostname: &str| {
        let hostname = hostname.into();
        LinkRecord::Restored(Identity { unix_ns: 0, seed: [7; 32], hostname, nics: vec![] })
    };
    guest.sender.send(identity("old"));
    guest.sender.send(LinkRecord::Stop);
    guest.sender.send(identity("new"));
    for port in 5000..5003 {
        let request = Header { source_port: port, ..from_guest(1024, Operation::Request) };
        guest.send(request, &[]);
        assert_eq!(guest.packet().0.operation, Operation::Response);
        assert_eq!(guest.packet().1, LinkRecord::Stop.encode());
        let mut told = guest.packet().1;
        let Some(LinkRecord::Restored(Identity { hostname, .. })) = LinkRecord::decode(&mut told).unwrap()
        else {
            panic!("{told:?}")
        };
        assert_eq!(hostname, "new");
        // A guest that waited too long for the response leaves without having read.
        guest.send(Header { operation: Operation::Reset, ..request }, &[]);
        assert_eq!(guest.settle(), []);
    }
}

#[test]
fn a_guest_gets_the_time_at_start_on_request_and_after_a_pause_if_it_supports_that() {
    let mut guest = Guest::new();
    let link = Header { source_port: 1000, ..from_guest(1024, Operation::Request) };
    guest.send(link, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Response);
    // An older init begins like this.
    guest.send(data(&link, &[1, 0, 0, 0]), &[1, 0, 0, 0]);
    assert_eq!(guest.settle(), []);
    let pause = |guest: &mut Guest| {
        for paused in [true, false] {
            guest.machine.device.on_pause(paused, &mut guest.machine.events);
        }
    };
    pause(&mut guest);
    assert_eq!(guest.settle(), []);

    let told = |guest: &mut Guest| {
        let record = LinkRecord::decode(&mut guest.packet().1).unwrap();
        let Some(LinkRecord::Time(HostTime { unix_ns, slept: false })) = record else { panic!("{record:?}") };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        assert!(now - Duration::from_nanos(unix_ns) < Duration::from_secs(20));
        assert_eq!(guest.settle(), [], "once");
    };
    for record in [LinkRecord::Started, LinkRecord::AskTime] {
        let bytes = record.encode();
        guest.send(data(&link, &bytes), &bytes);
        told(&mut guest);
    }
    pause(&mut guest);
    told(&mut guest);
}

#[test]
fn a_record_is_sent_when_the_guest_link_has_credit_again() {
    let mut guest = Guest::new();
    let request = Header { buffer_size: 3, ..from_guest(1024, Operation::Request) };
    guest.send(request, &[]);
    guest.sender.send(LinkRecord::Stop);
    let seen: Vec<_> = guest.settle().iter().map(|header| header.operation).collect();
    assert_eq!(seen, [Operation::Response, Operation::CreditRequest]);
    guest.send(Header { buffer_size: 4096, operation: Operation::CreditUpdate, ..request }, &[]);
    assert_eq!(guest.packet().1, LinkRecord::Stop.encode());
}
