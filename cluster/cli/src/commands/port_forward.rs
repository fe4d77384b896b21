//! `port-forward`: passes connections from ports of this computer to ports of a VM, over exec streams.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use blixard_files::Error;
use clap::Args;
use futures::StreamExt;
use futures::stream::{FuturesUnordered, select_all, unfold};
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};

use crate::error::CliError;
use crate::options::vm::parse_vm;
use crate::remote::context::Context;
use crate::remote::guest;

/// Most connections at once. Init runs 256 commands, and `exec` must still work.
const CONNECTIONS_MAX: usize = 200;
/// Pause after a connection could not be accepted, for example for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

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

#[derive(Debug, Clone, Copy)]
enum Address {
    /// The loopback addresses of IPv4 and IPv6.
    Localhost,
    Ip(IpAddr),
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
    let mut clients = select_all(listeners.into_iter().map(|((_, listener), remote)| {
        Box::pin(unfold(listener, move |listener| async move {
            Some(((accept(&listener).await, remote), listener))
        }))
    }));
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some((client, port)) = clients.next(), if open.len() < CONNECTIONS_MAX => {
                open.push(forward(context, vm, client, port));
            }
            Some(result) = open.next() => result?,
        }
    }
}

/// Listens on one port of all addresses.
async fn listen(addresses: &[Address], mut port: u16) -> Result<Vec<(SocketAddr, TcpListener)>, CliError> {
    let mut listeners = vec![];
    let all = addresses.iter().flat_map(|address| match address {
        Address::Localhost => vec![(Ipv4Addr::LOCALHOST.into(), true), (Ipv6Addr::LOCALHOST.into(), false)],
        Address::Ip(ip) => vec![(*ip, true)],
    });
    for (ip, is_needed) in all {
        let address = SocketAddr::new(ip, port);
        match TcpListener::bind(address).await.and_then(|listener| Ok((listener.local_addr()?, listener))) {
            Ok(listener) => {
                port = listener.0.port();
                listeners.push(listener);
            }
            // This computer may have no IPv6.
            Err(error) if !is_needed && error.kind() != ErrorKind::AddrInUse => {}
            Err(source) => return Err(not_listening(address, source)),
        }
    }
    Ok(listeners)
}

fn not_listening(address: SocketAddr, source: io::Error) -> CliError {
    let suggestion = match source.kind() {
        ErrorKind::AddrNotAvailable => "an address of this computer for --address",
        _ => "another local port, as in 8080:80; :80 chooses a free one",
    };
    CliError::Local {
        what: format!("cannot listen on {address}"),
        source,
        suggestion: Some(suggestion.into()),
    }
}

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((client, _)) => return client,
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Serves one client. It fails only if later clients cannot be served either.
async fn forward(context: &Context, vm: &str, mut client: TcpStream, port: u16) -> Result<(), CliError> {
    let _stays_delayed = client.set_nodelay(true);
    let error = match guest::open(context, vm, None).await {
        Ok(guest) => match async { guest.connect(port).await?.relay(&mut client).await }.await {
            Ok(()) => return Ok(()),
            Err(error @ Error::OlderInit) => return Err(guest::explain(vm, &error)),
            Err(error) => guest::explain(vm, &error),
        },
        Err(CliError::Client(error)) if matches!(error.status(), Some(401 | 403 | 404)) => {
            return Err(error.into());
        }
        Err(error) => error,
    };
    context.note(&format!("Closed a connection to port {port}: {}", error.to_api().message));
    // The reset tells the client that the data is not complete.
    let _closed_normally = client.set_zero_linger();
    Ok(())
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
