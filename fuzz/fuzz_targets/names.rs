//! Fuzzes the queries that guests send to the name server.
#![no_main]

use std::net::IpAddr;
use std::sync::LazyLock;

use blixard_names::answer::{Transport, Verdict, answer, failure, truncated};
use blixard_names::table::{Table, Vm};
use libfuzzer_sys::fuzz_target;

/// 300 VMs with one alias, so that some responses do not fit into a datagram.
static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let vm = |number: u128| {
        let id = blixard_vmm_api::VmId::from_u128(number);
        let mut vm = Vm::new(id, "p".into(), &format!("v{number}"), Default::default());
        vm.nic.aliases.push("a".into());
        vm.nic.addresses.push(IpAddr::from([10, 0, (number >> 8) as u8, number as u8]));
        vm.nic.addresses.push("fd00::1".parse().unwrap());
        vm.nic.ipv4_names_only = number.is_multiple_of(2);
        vm
    };
    (1..=300).map(vm).collect()
});

fuzz_target!(|input: (bool, u16, &[u8])| {
    let (is_tcp, turn, query) = input;
    let (transport, most) = if is_tcp { (Transport::Tcp, 65535) } else { (Transport::Udp, 1232) };
    let check = |response: &[u8]| {
        assert!(response.len() <= most);
        assert_eq!(response[..2], query[..2], "the id");
        assert!(response[2] & 0x80 != 0, "it must not look like a query");
    };
    match answer(&TABLE, query, [10, 0, 0, 1].into(), transport, turn.into()) {
        Verdict::Ignore => {}
        Verdict::Respond(response) => check(&response),
        Verdict::Forward(negative) => {
            for response in [negative, failure(query), truncated(query)].into_iter().flatten() {
                check(&response);
            }
        }
    }
});
