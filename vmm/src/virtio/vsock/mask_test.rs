//! Tests of the stream on which init sends the values to mask in the log of the console.

use blixard_vmm_api::guest::MASK_PORT;
use blixard_vmm_api::mask::list;

use super::packet::{Header, Operation};
use super::test::{Guest, data, from_guest};
use crate::log_mask::LogMask;

/// A guest, and a function that returns what the log gets for one line of output.
fn guest() -> (Guest, impl Fn() -> String) {
    let (mut guest, mask) = (Guest::new(), LogMask::default());
    guest.machine.device.set_log_mask(mask.clone());
    (guest, move || String::from_utf8(mask.apply(b"first second third\n", false)).unwrap())
}

/// Sends these bytes on a new stream.
fn send(guest: &mut Guest, source_port: u32, bytes: &[u8]) -> Header {
    let request = Header { source_port, ..from_guest(MASK_PORT, Operation::Request) };
    guest.send(request, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Response);
    for part in bytes.chunks(3) {
        guest.send(data(&request, part), part);
    }
    request
}

#[test]
fn only_a_complete_list_is_confirmed_and_replaces_the_masked_values() {
    let (mut guest, logged) = guest();
    send(&mut guest, 1000, &list::encode(&[b"first"], &[]));
    assert_eq!(guest.packet().1, [0]);
    assert_eq!(logged(), "*** second third\n");

    let next = list::encode(&[b"second"], &[b"third"]);
    let (beginning, end) = next.split_at(next.len() - 1);
    let (older, newer) = (send(&mut guest, 1001, beginning), send(&mut guest, 1002, beginning));
    guest.send(data(&older, end), end);
    assert_eq!(guest.packet().0.operation, Operation::Reset);
    assert_eq!(logged(), "*** second third\n");
    guest.send(data(&newer, end), end);
    assert_eq!(guest.packet().1, [0]);
    assert_eq!(logged(), "first *** ***\n");
}

#[test]
fn an_unprivileged_program_cannot_change_the_masked_values() {
    let (mut guest, _) = guest();
    guest.send(Header { source_port: 5000, ..from_guest(MASK_PORT, Operation::Request) }, &[]);
    assert_eq!(guest.packet().0.operation, Operation::Reset);
}

#[test]
fn a_list_that_is_too_long_ends_the_log_with_a_notice() {
    let (mut guest, logged) = guest();
    send(&mut guest, 1000, &list::encode(&[&vec![7; list::BYTES_MAX]], &[]));
    assert_eq!(guest.packet().1, [0]);
    assert!(logged().ends_with("more than 1 MiB of secrets\r\n"));
    send(&mut guest, 1001, &list::encode(&[b"first"], &[]));
    assert_eq!(guest.packet().1, [0]);
    assert_eq!(logged(), "");
}
