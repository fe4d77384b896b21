//! Ports on the loopback address for nodes that tests stop and start again.

use std::net::TcpListener;
use std::ops::Range;

/// No test may name one of these ports, because its own node could have it. They are below Linux's ephemeral
/// ports.
const CLAIMABLE: Range<u16> = 20_000..28_000;

/// Claims a block of ports until this process ends, by listening on the port before them.
pub fn claim() -> Option<Range<u16>> {
    const PORTS: u16 = 20;
    let blocks = CLAIMABLE.step_by(PORTS.into());
    let count = blocks.len();
    // Each process begins elsewhere, because nodes of a killed test may still call their peers.
    let mut blocks = blocks.cycle().skip(std::process::id() as usize % count).take(count);
    let first = blocks.find(|port| TcpListener::bind(("127.0.0.1", *port)).map(std::mem::forget).is_ok())?;
    Some(first + 1..first + PORTS)
}
