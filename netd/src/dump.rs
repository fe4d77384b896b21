//! Lists of the kernel that other programs may change while they are read.

use std::io;

use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::proto::{BlockingConnection, NetlinkProtoError};
use rtnetlink::sys::SocketAddr;

use crate::interface::LinkError;
use crate::message::ROUTE;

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

/// The kernel's list of `what`, in the network namespace of the calling thread. rtnetlink's own requests fail
/// at the first sign of a change, and at any entry that they cannot decode.
pub(crate) fn list(
    question: &RouteNetlinkMessage,
    what: &str,
) -> Result<Vec<RouteNetlinkMessage>, LinkError> {
    settled(|| read(question))
        .map_err(|source| LinkError::Refused { operation: format!("list the {what}"), source })
}

fn read(question: &RouteNetlinkMessage) -> io::Result<(Vec<RouteNetlinkMessage>, bool)> {
    let mut request = NetlinkMessage::from(question.clone());
    request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let mut connection = BlockingConnection::<_>::new(ROUTE).map_err(io::Error::other)?;
    let (mut list, mut is_whole) = (Vec::new(), true);
    for reply in connection.request(request, SocketAddr::new(0, 0)).map_err(io::Error::other)? {
        // It belongs to another program, which may use names and aliases that are not UTF-8.
        if matches!(reply, Err(NetlinkProtoError::MalformedMessage { .. })) {
            continue;
        }
        let (header, payload) = reply.map_err(io::Error::other)?.into_parts();
        is_whole &= header.flags & NLM_F_DUMP_INTR == 0;
        match payload {
            NetlinkPayload::InnerMessage(entry) => list.push(entry),
            NetlinkPayload::Done(done) if done.code.unwrap_or(0) == 0 => {}
            NetlinkPayload::Error(error) => return Err(error.to_io()),
            _ => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
    Ok((list, is_whole))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::net::Ipv4Addr;
    use std::os::unix::ffi::OsStrExt;
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering};

    use blixard_netd_api::Subnet;
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::link::Links;

    fn has_namespace() -> bool {
        blixard_needs::check(unshare(CloneFlags::CLONE_NEWNET).is_ok(), "root with namespaces")
    }

    #[test]
    fn a_foreign_alias_that_is_not_utf_8_does_not_fail_the_list() {
        if !has_namespace() || !blixard_needs::program("ip") {
            return;
        }
        let ip = |words: &[u8]| {
            let words = words.split(|byte| *byte == b' ').map(OsStr::from_bytes);
            assert!(Command::new("ip").args(words).status().unwrap().success());
        };
        let count = || list(&RouteNetlinkMessage::GetLink(Default::default()), "interfaces").unwrap().len();
        let before = count();
        ip(b"link add one type veth peer name two");
        ip(b"link set one alias B\xfcro");
        assert!(count() > before);
    }

    #[test]
    fn addresses_are_listed_while_another_program_changes_them() {
        if !has_namespace() {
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
