//! The names of relays. Each name spells an address, so no name server is ever asked.
//!
//! iroh cannot use a relay whose URL has an IPv6 address in place of a name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use iroh::RelayUrl;
use iroh::dns::{BoxIter, DnsError, DnsResolver, Resolver, TxtRecordData};

use blixard_link_api::RELAY_PORT;

/// The URL of the relay on the host with this address.
pub fn url(address: IpAddr) -> Option<RelayUrl> {
    let bits = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    };
    format!("https://relay-{bits:x}.invalid:{RELAY_PORT}").parse().ok()
}

/// Resolves these names. `own` is the public address of this host, and the local one that replaces it.
pub fn resolver(own: Option<(IpAddr, IpAddr)>) -> DnsResolver {
    DnsResolver::custom(Spelled { own })
}

#[derive(Debug, Clone, Copy)]
struct Spelled {
    own: Option<(IpAddr, IpAddr)>,
}

type Found<T> = BoxFuture<'static, Result<BoxIter<T>, DnsError>>;

fn found<T: Send + 'static>(answer: Option<T>) -> Found<T> {
    ready(Ok(Box::new(answer.into_iter()) as BoxIter<T>)).boxed()
}

impl Spelled {
    fn address(&self, name: &str) -> Option<IpAddr> {
        let (digits, _) = name.strip_prefix("relay-")?.split_once('.')?;
        let address = Ipv6Addr::from_bits(u128::from_str_radix(digits, 16).ok()?).to_canonical();
        Some(self.own.filter(|(public, _)| *public == address).map_or(address, |(_, local)| local))
    }
}

impl Resolver for Spelled {
    fn lookup_ipv4(&self, name: String) -> Found<Ipv4Addr> {
        found(if let Some(IpAddr::V4(address)) = self.address(&name) { Some(address) } else { None })
    }

    fn lookup_ipv6(&self, name: String) -> Found<Ipv6Addr> {
        found(if let Some(IpAddr::V6(address)) = self.address(&name) { Some(address) } else { None })
    }

    fn lookup_txt(&self, _: String) -> Found<TxtRecordData> {
        found(None)
    }

    fn clear_cache(&self) {}

    fn reset(&self) -> Box<dyn Resolver> {
        Box::new(*self)
    }
}
