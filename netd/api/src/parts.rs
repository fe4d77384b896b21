//! Sends an update of the routing in several messages if it is too large for one.

use crate::routing::{Entry, Part, RoutingStatus, RoutingUpdate};

/// A part ends when it has this many keys, addresses and ranges of ports. Each needs less than 400 bytes.
const WEIGHT_MAX: usize = 10_000;

impl RoutingUpdate {
    /// Passes the update to `send`, in parts if it is large. Returns the reply to the last one.
    ///
    /// # Errors
    /// The first error of `send`.
    pub fn send<E>(
        mut self,
        mut send: impl FnMut(Self) -> Result<RoutingStatus, E>,
    ) -> Result<RoutingStatus, E> {
        let total = self.put.iter().map(weight).sum::<usize>() + self.remove.len();
        if self.part.is_some() || total <= WEIGHT_MAX {
            return send(self);
        }
        let mut put = std::mem::take(&mut self.put).into_iter();
        let mut remove = std::mem::take(&mut self.remove).into_iter();
        let mut index = 0;
        loop {
            let mut next = Self { remove: remove.by_ref().take(WEIGHT_MAX).collect(), ..self.clone() };
            let mut sum = next.remove.len();
            while sum < WEIGHT_MAX
                && let Some(entry) = put.next()
            {
                sum += weight(&entry);
                next.put.push(entry);
            }
            let is_last = put.len() + remove.len() == 0;
            let status = send(Self { part: Some(Part { index, is_last }), ..next })?;
            if is_last {
                return Ok(status);
            }
            index += 1;
        }
    }
}

fn weight(entry: &Entry) -> usize {
    1 + match entry {
        Entry::Network(network) => {
            network.subnets.len() + network.allowed.iter().map(|from| 1 + from.ports.len()).sum::<usize>()
        }
        Entry::Service(service) => service.published.len() + service.backends.len() + service.draining.len(),
        Entry::Mesh(_) | Entry::Peer(_) | Entry::Route(_) | Entry::Port(_) | Entry::Address(_) => 0,
    }
}
