//! The streams of a VM that continues in another process, after a suspension or a migration.
//!
//! The guest link and the output stream end in the device, so they continue. A transport reset would lose the
//! output that is on its way. All other streams get a reset each.

use blixard_vmm_api::guest::{LINK_PORT, OUTPUT_PORT};

use super::Host;
use super::end::End;
use super::link::LinkEnd;
use super::output::OutputEnd;
use super::stream::{Ports, Stream};
use crate::snapshot::codec::{Invalid, Reader, Writer};

/// More streams and waiting resets than a device can have.
const COUNT_MAX: usize = 4096;

/// The streams that the guest still knows.
pub(super) struct Connections {
    /// The host's port of the next stream.
    pub next_port: u32,
    pub continued: Vec<Stream>,
    pub closed: Vec<Ports>,
}

/// Writes the `streams` of a device, and the ports of the `resets` that wait for the guest.
pub(super) fn save<'a>(
    next_port: u32,
    streams: impl Iterator<Item = &'a Stream>,
    resets: impl Iterator<Item = Ports>,
    to: &mut Writer,
) {
    let known = streams.filter(|stream| stream.is_known_to_guest());
    let mut all: Vec<_> = resets.map(|ports| (ports, None)).collect();
    all.extend(known.map(|stream| (stream.ports(), Some(stream).filter(|stream| stream.can_continue()))));
    to.u32(next_port);
    to.u32(u32::try_from(all.len()).unwrap_or(u32::MAX));
    for ((ours, theirs), stream) in all {
        to.u32(ours);
        to.u32(theirs);
        to.bool(stream.is_some());
        stream.iter().for_each(|stream| stream.save(to));
    }
}

/// Reads what [`save`] wrote.
pub(super) fn restore(from: &mut Reader<'_>, host: &Host) -> Result<Connections, Invalid> {
    let mut all = Connections { next_port: from.u32("next port")?, continued: vec![], closed: vec![] };
    for _ in 0..from.count("streams", COUNT_MAX)? {
        let ports = (from.u32("port")?, from.u32("port")?);
        let end = match (from.bool("continues")?, ports.0) {
            (false, _) => {
                all.closed.push(ports);
                continue;
            }
            (true, LINK_PORT) => End::Link(LinkEnd::restore(from, &host.outbox)?),
            (true, OUTPUT_PORT) => {
                let missing = || Invalid::Mismatch("the workload's output needs vsock.output".into());
                End::Output(OutputEnd::restore(from, host.output.as_ref().ok_or_else(missing)?)?)
            }
            (true, port) => return Err(Invalid::Value { what: "port", value: port.into() }),
        };
        all.continued.push(Stream::restore(from, ports, host.cid, end)?);
    }
    Ok(all)
}
