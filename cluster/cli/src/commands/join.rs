//! `join`, and the addresses of this host that `cluster init` needs too.

use std::io::Read;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use blixard_api::cluster::JoinCluster;
use blixard_api::token::JoinToken;
use clap::Args;

use crate::Context;
use crate::cluster::show_status;
use crate::error::{CliError, code};
use crate::units;

/// First and longest pause between checks of a node that is restarting its parts.
const LOOK_MS: (u64, u64) = (20, 250);

/// Default port of a node, for other nodes and for users.
const PORT: u16 = 7440;
/// An address outside of this host's networks (RFC 5737). The route to it shows the host's own address.
pub const OUTSIDE: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), PORT);

/// Longest token that is read, in bytes.
const TOKEN_BYTES_MAX: u64 = 8192;

/// Addresses of this host.
#[derive(Debug, Args)]
pub struct HostAddresses {
    /// Address at which other nodes and users reach this host [default: the address of the interface that
    /// reaches the cluster (init: that of the default route), port 7440]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub address: Option<SocketAddr>,
    /// Address to listen on, if it is a different one
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub bind: Option<SocketAddr>,
    /// Longest time to wait until it is done
    ///
    /// `cluster init` is done when the node serves at its address. `join` is done when the node has the state
    /// of the cluster.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = units::parse_duration)]
    pub timeout: Duration,
}

impl HostAddresses {
    /// Returns `--address`, or otherwise the address from which this host reaches `towards`. Sends nothing.
    pub fn address(&self, towards: SocketAddr) -> Result<SocketAddr, CliError> {
        if let Some(address) = self.address {
            return Ok(address);
        }
        let any: SocketAddr = if towards.is_ipv4() { ([0; 4], 0).into() } else { ([0; 16], 0).into() };
        let found = UdpSocket::bind(any).and_then(|socket| {
            socket.connect(towards)?;
            socket.local_addr()
        });
        found.map(|address| SocketAddr::new(address.ip(), PORT)).map_err(|error| CliError::Usage {
            message: format!(
                "this host has no route to {}, so its own address must be given: {error}",
                towards.ip()
            ),
            suggestion: "--address ADDRESS:PORT, at which other nodes reach this host".into(),
        })
    }
}

/// Options of `join`.
#[derive(Debug, Args)]
pub struct JoinOptions {
    /// Token from `blixard cluster token create`; - reads it from standard input, which hides it from other
    /// users of this host
    // Its own id, because clap would take it for the global option `--token`.
    #[arg(id = "join_token", value_name = "TOKEN", env = "BLIXARD_JOIN_TOKEN", hide_env_values = true)]
    pub token: String,
    #[command(flatten)]
    pub addresses: HostAddresses,
}

/// `join`.
pub async fn join(context: &Context, options: JoinOptions) -> Result<u8, CliError> {
    let text = if options.token == "-" { typed_token()? } else { options.token };
    let token: JoinToken = text.trim().parse().map_err(|error| CliError::Usage {
        message: format!("{error}"),
        suggestion: "blixard cluster token create, on a node of the cluster".into(),
    })?;
    let address = options.addresses.address(token.addresses.first().copied().unwrap_or(OUTSIDE))?;
    let HostAddresses { bind, timeout, .. } = options.addresses;
    let client = &context.client;
    let admission = client.join_cluster(&JoinCluster { token: token.to_string(), address, bind }).await?;
    until(timeout, "the node has joined, but has not received the state of the cluster yet", async || {
        let nodes = client.list_nodes().await.ok()?;
        nodes.items.into_iter().find(|node| node.id == admission.node && node.address == Some(address))
    })
    .await?;
    show_status(context, &client.cluster().await?)?;
    Ok(0)
}

/// Reads the token from standard input, up to a length that no valid token has.
fn typed_token() -> Result<String, CliError> {
    let mut text = String::new();
    let read = std::io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text);
    read.map_err(|source| CliError::local("cannot read the token from standard input", source))?;
    Ok(text)
}

/// Polls `look` until it returns a value. No single request can wait for this, because the node restarts its
/// parts meanwhile.
pub async fn until<T>(time: Duration, late: &str, look: impl AsyncFn() -> Option<T>) -> Result<T, CliError> {
    let begin = Instant::now();
    let mut pause = LOOK_MS.0;
    loop {
        if let Some(found) = look().await {
            return Ok(found);
        }
        if begin.elapsed() >= time {
            return Err(CliError::Vm {
                message: format!("after {} s {late}", time.as_secs()),
                suggestion: "look at the node's log; blixard cluster status shows the progress".into(),
                code: code::TIMEOUT,
            });
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
        pause = pause.saturating_mul(2).min(LOOK_MS.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_uses_its_address_on_the_route_to_the_cluster_unless_one_is_given() {
        let here = |address| HostAddresses { address, bind: None, timeout: Duration::ZERO };
        let found = here(None).address("127.0.0.1:9".parse().unwrap()).unwrap();
        assert_eq!(found, "127.0.0.1:7440".parse().unwrap());
        let named = Some("198.51.100.7:1".parse().unwrap());
        assert_eq!(Some(here(named).address(OUTSIDE).unwrap()), named);
    }
}
