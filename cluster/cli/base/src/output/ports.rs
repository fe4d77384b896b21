//! Published ports as text.

use blixard_api::attachments::Port;
use blixard_api::port::range;

/// The ports of a VM for a table: `8080->80/tcp, 127.0.0.1:53->53/udp`.
pub fn show(ports: &[Port]) -> String {
    let one = |port: &Port| {
        let host = range(port.host, port.last_host());
        let host = match port.address {
            None => host,
            Some(std::net::IpAddr::V4(address)) => format!("{address}:{host}"),
            Some(std::net::IpAddr::V6(address)) => format!("[{address}]:{host}"),
        };
        format!("{host}->{}/{}", range(port.vm, port.last_vm()), port.protocol)
    };
    ports.iter().map(one).collect::<Vec<_>>().join(", ")
}
