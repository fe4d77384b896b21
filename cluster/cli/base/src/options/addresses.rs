//! The addresses of this host, for `cluster init` and `join`.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use clap::Args;

use crate::error::CliError;
use crate::units;

/// Default port of a node, for other nodes and for users.
const PORT: u16 = 7440;
/// An address outside of this host's networks (RFC 5737). The route to it shows the host's own address.
pub const OUTSIDE: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), PORT);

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
