//! `port`: which ports of the host lead to a VM.

use std::net::{Ipv4Addr, SocketAddr};

use blixard_api::attachments::{Port, Protocol};
use blixard_api::endpoint;
use blixard_api::port_scope::PortScope;
use clap::Args;

use crate::error::{CliError, code};
use crate::output::ports::show;
use crate::output::results;
use crate::remote::context::Context;

/// Options of `port`.
#[derive(Debug, Args)]
pub struct PortOptions {
    /// Name, id or unambiguous prefix of an id
    pub vm: String,
    /// Print only where this port of the VM is published, for example 80 or 53/udp
    #[arg(value_name = "PORT", value_parser = vm_port)]
    pub port: Option<(u16, Protocol)>,
}

/// Reads a port of a VM: `80`, `80/tcp` or `53/udp`.
fn vm_port(text: &str) -> Result<(u16, Protocol), String> {
    match text.parse::<Port>() {
        Ok(port) if port.host == 0 && port.count == 1 && port.address.is_none() => {
            Ok((port.vm, port.protocol))
        }
        _ => Err("a port of the VM is needed, such as 80 or 53/udp".into()),
    }
}

/// `port`.
pub async fn port(context: &Context, options: &PortOptions) -> Result<u8, CliError> {
    let mut ports =
        context.client.call(endpoint::GetVm.at((&context.project, &options.vm))).await?.attachments.ports;
    ports.retain(|port| !port.is_unreachable());
    let Some((wanted, protocol)) = options.port else {
        if context.output.structured() {
            context.output.value(&ports)?;
        } else {
            context.output.text(&all(&ports))?;
            ports.retain(|port| port.scope == Some(PortScope::Host) && !port.is_loopback());
            if !ports.is_empty() {
                let change = format!("blixard update --publish-scope cluster {}", options.vm);
                context
                    .note(&format!("Only on the node of the VM: {}. For every node: {change}", show(&ports)));
            }
        }
        return Ok(0);
    };
    let places = places_of(&ports, wanted, protocol);
    if places.is_empty() {
        return Err(CliError::Vm {
            message: format!("the port {wanted}/{protocol} of {:?} is not published", options.vm),
            suggestion: format!("blixard port {}", options.vm),
            code: code::ERROR,
        });
    }
    results::lines(context.output, &places)?;
    Ok(0)
}

/// One line for each port of the VM and each address of the host, as `docker port` prints them.
fn all(ports: &[Port]) -> String {
    let mut text = String::new();
    let mut numbers: Vec<(u16, Protocol)> = ports
        .iter()
        .flat_map(|port| (port.vm..=port.last_vm()).map(|number| (number, port.protocol)))
        .collect();
    numbers.sort_unstable();
    numbers.dedup();
    for (number, protocol) in numbers {
        for place in places_of(ports, number, protocol) {
            text.push_str(&format!("{number}/{protocol} -> {place}\n"));
        }
    }
    text
}

/// The addresses and ports of the host that lead to a port of the VM.
pub fn places_of(ports: &[Port], wanted: u16, protocol: Protocol) -> Vec<String> {
    let leading = ports.iter().filter(|port| port.protocol == protocol);
    let leading = leading.filter(|port| (port.vm..=port.last_vm()).contains(&wanted));
    let places = leading.map(|port| {
        let host = port.host.saturating_add(wanted.saturating_sub(port.vm));
        // IPv6 clients reach only servers that listen for IPv6. Most do not, so it is listed only on request.
        SocketAddr::new(port.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), host).to_string()
    });
    places.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(texts: &[&str]) -> Vec<Port> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn ports_are_printed_as_docker_prints_them() {
        let ports = ports(&["8080:80", "127.0.0.1:5353:53/udp", "[::1]:9000-9001:90-91"]);
        assert_eq!(
            all(&ports),
            "53/udp -> 127.0.0.1:5353\n80/tcp -> 0.0.0.0:8080\n\
             90/tcp -> [::1]:9000\n91/tcp -> [::1]:9001\n"
        );
        assert_eq!(places_of(&ports, 80, Protocol::Tcp), ["0.0.0.0:8080"]);
        assert!(places_of(&ports, 53, Protocol::Tcp).is_empty());
        assert_eq!(show(&ports), "8080->80/tcp, 127.0.0.1:5353->53/udp, [::1]:9000-9001->90-91/tcp");
    }

    #[test]
    fn a_guest_port_is_a_number_with_an_optional_protocol() {
        assert_eq!(vm_port("80"), Ok((80, Protocol::Tcp)));
        assert_eq!(vm_port("53/udp"), Ok((53, Protocol::Udp)));
        for wrong in ["0", "8080:80", "80-81", "http", "127.0.0.1::80"] {
            assert!(vm_port(wrong).is_err(), "{wrong}");
        }
    }
}
