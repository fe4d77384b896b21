//! Tests of the streams of a VM that continues in another process.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::sync::mpsc::channel;

use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::{HostTime, LINK_PORT, LinkRecord, MASK_PORT, OUTPUT_PORT};
use blixard_vmm_api::mask::list;
use blixard_vmm_api::output::{OutputReader, OutputStream};
use proptest::prelude::*;

use super::Vsock;
use super::packet::{Header, Operation};
use super::test::{Guest, data, from_guest};
use crate::log_mask::LogMask;
use crate::snapshot::codec::{Invalid, Reader, Writer};
use crate::virtio::device::Device;
use crate::virtio::guest_driver::Buffer;

fn saved(guest: &Guest) -> Vec<u8> {
    let mut to = Writer::new();
    guest.machine.device.save_connections(&mut to);
    to.into_bytes()
}

/// Gives the guest a new device, which is configured with another context id.
fn continue_in(guest: &mut Guest, state: &[u8], output: &File) -> Result<(), Invalid> {
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("vsock")).unwrap();
    let (to_us, records) = channel();
    let on_link = Box::new(move |record| to_us.send(record).unwrap());
    let (mut device, sender) = Vsock::new(77, listener.into(), on_link).unwrap();
    device.set_output(output.try_clone().unwrap()).unwrap();
    device.restore(&mut Reader::new(&[]))?;
    device.restore_connections(&mut Reader::new(state))?;
    sender.note_sleep();
    guest.machine.reset();
    (guest.machine.device, guest.sender, guest.records) = (device, sender, records);
    guest.machine.activate();
    guest.make_buffers();
    guest.offer(32);
    Ok(())
}

fn open(guest: &mut Guest, source_port: u32, port: u32) -> Header {
    let request = Header { source_port, ..from_guest(port, Operation::Request) };
    guest.send(request, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Response);
    request
}

#[test]
fn output_continues_in_the_middle_of_a_frame_and_after_what_the_copied_file_has() {
    let frames = [Frame::Stdout(b"one".to_vec()), Frame::Stderr(b"two".to_vec())];
    let bytes = frames.map(|frame| frame.encode(|_| None).unwrap()).concat();
    for cut in 1..bytes.len() {
        let (mut guest, [old, new]) = (Guest::new(), [0, 1].map(|_| tempfile::tempfile().unwrap()));
        guest.machine.device.set_output(old.try_clone().unwrap()).unwrap();
        let (stream, (before, after)) = (open(&mut guest, 1000, OUTPUT_PORT), bytes.split_at(cut));
        guest.send(data(&stream, before), before);
        let state = saved(&guest);
        continue_in(&mut guest, &state, &new).unwrap();
        assert_eq!(new.metadata().unwrap().len(), 0, "the client still copies the file");
        let mut copy = [0; 256];
        let length = old.read_at(&mut copy, blixard_vmm_api::output::HALF_BYTES).unwrap();
        new.write_all_at(&copy[..length], blixard_vmm_api::output::HALF_BYTES).unwrap();
        guest.machine.device.reopen_files();
        let (credit, _) = guest.packet();
        assert_eq!((credit.operation, credit.forwarded), (Operation::CreditUpdate, cut as u32));
        guest.send(data(&stream, after), after);
        let records = OutputReader::default().next(|into, at| new.read_at(into, at)).unwrap();
        let of = |stream| {
            let some = records.iter().filter(|record| record.stream == stream);
            some.flat_map(|record| record.bytes.clone()).collect::<Vec<_>>()
        };
        assert_eq!([of(OutputStream::Stdout), of(OutputStream::Stderr)], [b"one", b"two"], "{cut}");
    }
}

#[test]
fn the_link_continues_with_the_time_and_other_streams_are_reset_one_by_one() {
    let mut guest = Guest::new();
    let (_client, exec) = guest.stream(1025);
    let (mask, link) = (open(&mut guest, 1000, MASK_PORT), open(&mut guest, 1001, LINK_PORT));
    let bytes = [LinkRecord::Started.encode(), LinkRecord::Problem("cut".into()).encode()].concat();
    let (before, after) = bytes.split_at(9);
    guest.send(data(&link, before), before);
    guest.settle();
    let state = saved(&guest);
    continue_in(&mut guest, &state, &tempfile::tempfile().unwrap()).unwrap();
    for closed in [exec, mask] {
        let (reset, _) = guest.packet();
        assert_eq!(reset.operation, Operation::Reset);
        assert_eq!(
            (reset.source_port, reset.destination_port),
            (closed.destination_port, closed.source_port)
        );
    }
    let time = LinkRecord::decode(&mut guest.packet().1);
    assert!(matches!(time, Ok(Some(LinkRecord::Time(HostTime { slept: true, .. })))), "{time:?}");
    guest.send(data(&link, after), after);
    assert_eq!(guest.records.try_iter().collect::<Vec<_>>(), [LinkRecord::Problem("cut".into())]);
    guest.sender.send(LinkRecord::Stop);
    assert_eq!(guest.packet().1, LinkRecord::Stop.encode());
    guest.machine.queues[2].post(&[Buffer::Writable(guest.machine.buffers + 0x40_0000, 8)]).unwrap();
    guest.machine.device.on_kick(2, &mut guest.machine.events);
    assert_eq!(guest.machine.queues[2].take_used(), None, "there is no transport reset");
    assert_eq!(guest.machine.device.info().config.field(0), 42);
}

#[test]
fn no_streams_are_saved_while_a_transport_reset_is_due() {
    let mut guest = Guest::new();
    guest.machine.reset();
    guest.machine.device.restore(&mut Reader::new(&[])).unwrap();
    guest.machine.activate();
    assert!(saved(&guest).is_empty());
}

#[test]
fn a_secret_is_masked_in_the_log_even_if_the_vm_moves_while_it_is_printed() {
    let line = b"the key is correct-horse-battery-staple, truly\n";
    for cut in 0..line.len() {
        let [old, new] = [LogMask::default(), LogMask::default()];
        assert!(old.receiver().take(&list::encode(&[b"correct-horse-battery-staple"], &[])));
        let (mut log, mut state) = (old.apply(&line[..cut], false), Writer::new());
        old.save(&mut state);
        new.restore(&mut Reader::new(&state.into_bytes())).unwrap();
        log.extend(new.apply(&line[cut..], true));
        assert_eq!(String::from_utf8_lossy(&log), "the key is ***, truly\n", "{cut}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn changed_streams_are_refused_or_served(changes in prop::collection::vec(any::<(usize, u8)>(), 1..4)) {
        let (mut guest, output) = (Guest::new(), tempfile::tempfile().unwrap());
        guest.machine.device.set_output(output.try_clone().unwrap()).unwrap();
        let streams = [open(&mut guest, 1000, OUTPUT_PORT), open(&mut guest, 1001, LINK_PORT)];
        let mut state = saved(&guest);
        // The test's guest insists on its context id, which comes first.
        let rest = &mut state[8..];
        changes.into_iter().for_each(|(at, value)| rest[at % rest.len()] = value);
        if continue_in(&mut guest, &state, &output).is_ok() {
            streams.iter().for_each(|stream| guest.send(data(stream, &[1; 9]), &[1; 9]));
            prop_assert_eq!(guest.machine.device.failure(), None);
        }
    }
}
