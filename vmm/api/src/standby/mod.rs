//! Standbys: the channel on which a client makes *cuts* of a running VM's disks, for a copy on another host.
//!
//! A cut is the content of all writable disks at one instant. The client reads the disks itself:
//!
//! ```text
//! Take … Take │ Hold  Take … Take  Release │ (the standby stores the cut)  Confirm
//!   passes    │      no write begins       │
//! ```
//!
//! The channel is a SEQPACKET socket with one JSON message in each datagram. The client waits for the reply
//! to each [`Request`]. [`Tracker`] has all decisions of the VMM.
//!
//! A *period* is a time in which no write was missed. It outlasts a VMM that ends with nothing unconfirmed.
//! A copy without a cut of the present period must be compared with the whole disks.

mod blocks;
#[cfg(test)]
mod tests;
mod tracker;

use serde::{Deserialize, Serialize};

pub use tracker::Tracker;

/// Writes are recorded in blocks of this many bytes.
pub const BLOCK_BYTES: u64 = 4096;
/// Most ranges in one reply. Their text then fits into [`crate::control::MESSAGE_BYTES_MAX`].
pub const RANGES_MAX: usize = 1500;
/// Longest hold that a client can ask for, in milliseconds.
pub const HOLD_MS_MAX: u64 = 2000;
/// How long a VMM that ends waits for its last cut to be confirmed, in milliseconds.
pub const ENDING_MS_MAX: u64 = 3000;

/// While a VMM is armed, it completes no write once the age of the copy exceeds the bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Armed {
    /// Only a higher claim disarms it.
    pub claim: u64,
    /// The bound in milliseconds.
    pub bound_ms: u64,
}

/// How a VMM records writes for a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tracking {
    /// The random number of the period.
    pub period: u64,
    /// A cut of this period was confirmed. Until then the age is unknown, and exceeds any bound.
    pub has_cut: bool,
    /// Absent: it is disarmed.
    pub armed: Option<Armed>,
    /// See [`Refusal::Lost`].
    pub is_lost: bool,
}

/// A request on the channel. The reply is [`Message::Status`] or [`Message::Refused`], except for `Take`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Changes nothing.
    Status,
    /// Returns [`Message::Ranges`] with the next part of a pass over what was written and is not taken. It
    /// voids a cut that was released and is not confirmed.
    Take,
    /// Gives up the cut: all that is not confirmed can be taken again. A new channel begins with this.
    Rewind,
    /// Lets no write begin on any disk, and replies when none is in flight. That may take this many
    /// milliseconds, and the hold ends by itself as long after the reply. A new pass begins.
    Hold(u64),
    /// Ends the hold. Unless it is refused, the client has read a cut.
    Release,
    /// The standby has the released cut on its disk, so the VMM forgets what was taken.
    Confirm,
    /// Refused while the age exceeds the bound, and for a claim below the present one.
    Arm(Armed),
    /// Disarms the VMM if this claim, which must be committed, is above the one that armed it.
    Disarm(u64),
    /// Limits writes to this many bytes of blocks per second, until the channel closes. 0 ends the limit.
    Slow(u64),
}

/// A message of the VMM on the channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// The state after the request.
    Status(Status),
    /// Written ranges, at most [`RANGES_MAX`], in ascending order. They may include unwritten blocks.
    Ranges {
        /// Index of the disk in [`Status::sizes`], offset and length in bytes.
        ranges: Vec<(u8, u64, u64)>,
        /// The pass is not complete.
        more: bool,
    },
    /// The request was refused.
    Refused(Refusal),
    /// No reply: something was written after [`Status::age_ms`] had been absent.
    Written,
    /// No reply: the guest has ended, and the VMM waits up to [`ENDING_MS_MAX`] for a last cut.
    Ending,
}

/// Why a request was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// There is no cut: writes did not finish in time, the hold has ended, or not all was taken. What was
    /// taken stays so, and another hold can follow.
    Void,
    /// A disk has lost writes, and reads may return old data. This VMM makes no more cuts.
    Lost,
    /// It cannot be armed.
    Behind,
}

/// What the copy lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Period and claim.
    pub tracking: Tracking,
    /// Age of the oldest write that no confirmed cut has, in milliseconds. Absent: there is none.
    pub age_ms: Option<u64>,
    /// Bytes that [`Request::Take`] has yet to return.
    pub untaken_bytes: u64,
    /// The size of each writable disk in bytes, in the order of the configuration. The sizes of a cut are
    /// those in the reply to its hold.
    pub sizes: Vec<u64>,
}
