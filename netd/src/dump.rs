//! Lists of the kernel that other programs may change while they are read.

use futures::TryStreamExt;
use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;

use crate::link::{LinkError, Links};

/// How often a list that has changed while it was read is asked for again.
const REPEATS_MAX: u32 = 5;

/// Repeats `read` until it reports that nothing has changed meanwhile. The kernel can skip an entry if
/// another one is removed. On a host where that happens all the time, a list that may lack one is better than
/// none.
pub(crate) fn settled<T, E>(read: impl Fn() -> Result<(T, bool), E>) -> Result<T, E> {
    for _ in 0..REPEATS_MAX {
        if let (list, true) = read()? {
            return Ok(list);
        }
    }
    read().map(|(list, _)| list)
}

impl Links {
    /// The kernel's list of `what`. rtnetlink's own requests fail at the first sign of a change, and the
    /// kernel refuses the next one until the rest of the list has been read.
    pub(crate) fn dump(
        &self,
        question: &RouteNetlinkMessage,
        what: &str,
    ) -> Result<Vec<RouteNetlinkMessage>, LinkError> {
        let read = async || {
            let mut request = NetlinkMessage::from(question.clone());
            request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
            let mut replies = Box::pin(self.handle.request(request)?);
            let (mut list, mut is_whole) = (Vec::new(), true);
            while let Some(reply) = replies.try_next().await? {
                let (header, payload) = reply.into_parts();
                is_whole &= header.flags & NLM_F_DUMP_INTR == 0;
                match payload {
                    NetlinkPayload::InnerMessage(entry) => list.push(entry),
                    NetlinkPayload::Done(done) if done.code.unwrap_or(0) == 0 => {}
                    NetlinkPayload::Error(error) => return Err(rtnetlink::Error::NetlinkError(error)),
                    _ => return Err(rtnetlink::Error::IncompleteDump),
                }
            }
            Ok((list, is_whole))
        };
        settled(|| self.wait(read(), || format!("list the {what}")))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::atomic::{AtomicBool, Ordering};

    use blixard_netd_api::Subnet;
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn addresses_are_listed_while_another_program_changes_them() {
        if !blixard_needs::check(unshare(CloneFlags::CLONE_NEWNET).is_ok(), "root with namespaces") {
            return;
        }
        let subnet =
            |number: u32| Subnet { gateway: Ipv4Addr::from(0xc612_0000 + number).into(), prefix: 32 };
        let links = Links::connect().unwrap();
        let bridge = links.add_bridge("other", "02:00:00:00:00:01".parse().unwrap()).unwrap();
        // The list takes several datagrams.
        for number in 0..1000 {
            links.add_address(1, "lo", subnet(number)).unwrap();
        }
        let is_done = AtomicBool::new(false);
        let counts = std::thread::scope(|scope| {
            scope.spawn(|| {
                let other = Links::connect().unwrap();
                for number in (1000..20_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    other.add_address(bridge, "other", subnet(number)).unwrap();
                }
            });
            let count = || links.addresses().map(|all| all.iter().filter(|it| it.index == 1).count()).ok();
            let counts = [count(), count(), count()];
            is_done.store(true, Ordering::Relaxed);
            counts
        });
        assert_eq!(counts, [Some(1000); 3]);
    }
}
