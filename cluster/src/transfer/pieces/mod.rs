//! Copies content in verified pieces, from several members at once.
//!
//! A request for content asks for pieces by naming its size. The other member then sends [`Offer`]s as its
//! list and its pieces grow, and answers each want with those bytes, in order. An older member ignores the
//! size and begins to send the whole file.
//!
//! * `serve`: the sending end of a connection; `link`: the receiving end
//! * `window`: how many bytes may be under way on a connection; `pace`: how fast a node asks;
//!   `uplink`: how fast it sends
//! * `plan`: which piece comes from which member
//! * `fetch`: which members are asked, and when

mod fetch;
mod link;
mod pace;
mod plan;
mod serve;
#[cfg(test)]
mod tests;
mod uplink;
mod window;

use std::io;

use blixard_agent_api::Digest;
use futures::{Stream, stream};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;

pub(super) use self::fetch::{Fetch, Outcome};
pub(super) use self::pace::Pace;
pub(super) use self::serve::serve;
pub(super) use self::uplink::Uplink;
pub(super) use super::senders::Member;
use crate::raft::peer::frame::{self, Frame};

/// Most bytes of one want.
const WANT_BYTES_MAX: u64 = 256 << 10;

/// What a member has in addition to its earlier offers.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Offer {
    /// Further entries of its list.
    list: Vec<Digest>,
    /// Further pieces. Each has an entry by now.
    pieces: Vec<usize>,
    /// It has the whole file, and will offer all pieces.
    is_whole: bool,
}

/// The frames of a connection. A `select!` may drop the wait for the next one without losing bytes.
fn frames(reader: impl AsyncRead + Unpin) -> impl Stream<Item = io::Result<Frame>> {
    stream::unfold(reader, async |mut reader| Some((frame::read(&mut reader).await.transpose()?, reader)))
}
