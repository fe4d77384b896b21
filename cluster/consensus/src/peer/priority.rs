//! Lets heartbeats and log entries pass the other packets that wait for the host's uplink.

use std::any::Any;

use nix::sys::socket::{setsockopt, sockopt};

use super::Stream;
use crate::auth::tls::{Inbound, Outbound};

/// `TC_PRIO_INTERACTIVE`, the highest priority that needs no capability (socket(7), tc-prio(8)).
const INTERACTIVE: i32 = 6;

/// Gives priority to what this end of a connection sends. A stream without a socket has no uplink.
pub(super) fn raise(stream: &dyn Stream) {
    let stream: &dyn Any = stream;
    let accepted = stream.downcast_ref::<Inbound>().map(|tls| tls.get_ref().0);
    let Some(socket) = accepted.or_else(|| Some(stream.downcast_ref::<Outbound>()?.get_ref().0)) else {
        return;
    };
    if let Err(error) = setsockopt(socket, sockopt::Priority, &INTERACTIVE) {
        tracing::debug!(%error, "cannot raise the priority of a connection to another node");
    }
}
