//! Passes connections from ports of this computer to ports of a VM, over exec streams.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use blixard_files::Error;
use futures::StreamExt;
use futures::stream::{FuturesUnordered, select_all, unfold};
use tokio::net::{TcpListener, TcpStream};

use super::context::Context;
use super::guest;
use crate::error::CliError;

/// Most connections at once. Init runs 256 commands, and `exec` must still work.
const CONNECTIONS_MAX: usize = 200;
/// Pause after a connection could not be accepted, for example for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy)]
pub enum Address {
    /// The loopback addresses of IPv4 and IPv6.
    Localhost,
    Ip(IpAddr),
}

/// Leads the clients of each listener to its port of the VM, until no more can be served.
pub async fn serve(context: &Context, vm: &str, listeners: Vec<(TcpListener, u16)>) -> CliError {
    let mut clients = select_all(listeners.into_iter().map(|(listener, remote)| {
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
            Some(result) = open.next() => if let Err(error) = result {
                return error;
            },
            else => std::future::pending().await,
        }
    }
}

/// Listens on one port of all addresses.
pub async fn listen(
    addresses: &[Address],
    mut port: u16,
) -> Result<Vec<(SocketAddr, TcpListener)>, CliError> {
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
