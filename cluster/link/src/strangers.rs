//! Limits the connections at a public port whose callers are not known to be members.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;

/// How long such a connection may last. A caller of the relay gets as long again to show its key.
pub const TIME_MAX: Duration = Duration::from_secs(5);
/// Each may make the relay buffer a frame of 1 MiB.
const ALL_MAX: usize = 256;
/// Several hosts may share the address of their gateway.
const OF_ONE_MAX: usize = 32;

/// The callers of these connections. Clones share them.
#[derive(Clone, Default)]
pub struct Strangers(Arc<Mutex<Vec<IpAddr>>>);

/// One connection, which counts until this is dropped.
pub struct Visit(Strangers, IpAddr);

impl Strangers {
    /// `None` if there are too many, in all or from this address.
    pub fn admit(&self, address: IpAddr) -> Option<Visit> {
        // One site has at least a whole /64.
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        let mut all = ignore_poison(self.0.lock());
        if all.len() >= ALL_MAX || all.iter().filter(|other| **other == address).count() >= OF_ONE_MAX {
            return None;
        }
        all.push(address);
        Some(Visit(self.clone(), address))
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        let mut all = ignore_poison(self.0.0.lock());
        if let Some(position) = all.iter().position(|address| *address == self.1) {
            all.swap_remove(position);
        }
    }
}
