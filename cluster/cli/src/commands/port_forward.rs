//! `port-forward`: passes connections from ports of this computer to ports of a VM, over exec streams.

use std::net::SocketAddr;

use clap::Args;
use serde::Serialize;

use crate::error::CliError;
use crate::options::vm::parse_vm;
use crate::remote::context::Context;
use crate::remote::forward::{Address, listen, serve};
use crate::remote::guest;

/// Options of `port-forward`.
#[derive(Debug, Args)]
pub struct PortForwardOptions {
    /// Addresses of this computer to listen on, separated by commas
    ///
    /// Everyone who can reach them can use the ports of the VM.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', default_value = "localhost",
        value_parser = parse_address)]
    address: Vec<Address>,
    /// Name, id or unambiguous prefix of an id
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// TCP ports: 80 is the same here and in the VM, 8080:80 is 8080 here, and :80 is a free port here
    #[arg(required = true, value_name = "[LOCAL:]REMOTE", value_parser = parse_ports)]
    ports: Vec<(u16, u16)>,
}

fn parse_address(text: &str) -> Result<Address, String> {
    match text {
        "localhost" => Ok(Address::Localhost),
        _ => text.parse().map(Address::Ip).map_err(|_| "expected localhost or an IP address".into()),
    }
}

/// The local port, which is 0 for a free one, and the port of the VM.
fn parse_ports(text: &str) -> Result<(u16, u16), String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Ok(0) } else { local.parse() };
    match (local, remote.parse()) {
        (Ok(local), Ok(remote @ 1..)) => Ok((local, remote)),
        _ => Err("expected ports from 1 to 65535, as in 80, 8080:80 or :80".into()),
    }
}

/// A line of the output.
#[derive(Serialize)]
struct Forward {
    local: SocketAddr,
    remote: u16,
}

/// `port-forward`.
pub async fn port_forward(context: &Context, options: &PortForwardOptions) -> Result<u8, CliError> {
    let vm = options.vm.as_str();
    // A VM that cannot serve must be reported now, and not at the first connection.
    let root = guest::open(context, vm, Some("0")).await?.stat("/").await;
    root.map_err(|error| guest::explain(vm, &error))?;
    let mut listeners = vec![];
    for (local, remote) in &options.ports {
        listeners.extend(listen(&options.address, *local).await?.into_iter().map(|one| (one, *remote)));
    }
    for ((local, _), remote) in &listeners {
        if context.output.structured() {
            context.output.event(&Forward { local: *local, remote: *remote })?;
        } else {
            context.output.line(&format!("Forwarding from {local} -> {remote}"))?;
        }
    }
    let listeners = listeners.into_iter().map(|((_, listener), remote)| (listener, remote));
    Err(serve(context, vm, listeners.collect()).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_given_as_in_kubectl() {
        let ports = ["80", "8080:80", ":80", "0:80"].map(|text| parse_ports(text).unwrap());
        assert_eq!(ports, [(80, 80), (8080, 80), (0, 80), (0, 80)]);
        for text in ["", ":", "0", "80:", "80:0", "65536:80", "1:2:3", "http", "80/udp"] {
            assert!(parse_ports(text).is_err(), "{text}");
        }
    }
}
