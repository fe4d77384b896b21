//! Tests of the stream on which init sends the values to mask in the log of the console.

use blixard_vmm_api::guest::MASK_PORT;
use blixard_vmm_api::mask::list;

use super::packet::{Header, Operation, SHUTDOWN_SEND};
use super::test::{Guest, data, from_guest};
use crate::log_mask::LogMask;

fn guest() -> (Guest, LogMask) {
    let (mut guest, mask) = (Guest::new(), LogMask::default());
    guest.machine.device.set_log_mask(mask.clone());
    (guest, mask)
}

/// Sends these bytes on a new stream, and waits until the device has confirmed them.
fn send(guest: &mut Guest, source_port: u32, bytes: &[u8]) {
    let request = Header { source_port, ..from_guest(MASK_PORT, Operation::Request) };
    guest.send(request, &[]);
    for part in bytes.chunks(3) {
        guest.send(data(&request, part), part);
    }
    guest.send(Header { operation: Operation::Shutdown, flags: SHUTDOWN_SEND, ..request }, &[]);
    guest.until(|guest| {
        guest.inbox.pop_front().is_some_and(|(header, _)| header.operation == Operation::Shutdown)
    });
}

#[test]
fn only_a_complete_list_replaces_the_masked_values() {
    let (mut guest, mask) = guest();
    let logged = || String::from_utf8(mask.apply(b"first second third\n", false)).unwrap();
    send(&mut guest, 1000, &list::encode(&[b"first"]));
    assert_eq!(logged(), "*** second third\n");
    let next = list::encode(&[b"second", b"third"]);
    send(&mut guest, 1001, &next[..next.len() - 1]);
    assert_eq!(logged(), "*** second third\n");
    send(&mut guest, 1002, &next);
    assert_eq!(logged(), "first *** ***\n");
}

#[test]
fn an_unprivileged_program_cannot_change_the_masked_values() {
    let (mut guest, _) = guest();
    guest.send(Header { source_port: 5000, ..from_guest(MASK_PORT, Operation::Request) }, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Reset);
}

#[test]
fn a_list_that_is_too_long_resets_its_stream() {
    let (mut guest, mask) = guest();
    let request = Header { source_port: 1000, ..from_guest(MASK_PORT, Operation::Request) };
    guest.send(request, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Response);
    assert!(mask.extend_list(&vec![0xff; list::BYTES_MAX]));
    guest.send(data(&request, b"x"), b"x");
    assert_eq!(guest.packet().0.operation, Operation::Reset);
}
