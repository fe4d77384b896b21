//! Live migration: a VMM sends its running VM over a stream socket to a VMM that waits for it.
//!
//! The client of the sender decides when a round begins and when the VM is paused. It also copies the disks,
//! and reads the receiver's [`Answer`]s from the stream.

use serde::{Deserialize, Serialize};

use crate::id::VmId;
use crate::limits::DescriptorName;

/// Longest [`Answer`] in bytes, with its newline.
pub const ANSWER_BYTES_MAX: usize = 8 << 10;
/// Largest share of the time, in percent, for which vCPUs can be throttled.
pub const THROTTLE_PERCENT_MAX: u8 = 99;

/// A request to the VMM that sends. The reply is [`crate::control::Reply::Migrating`], unless a request names
/// another one.
///
/// While it sends, a VMM refuses to pause or save the VM, and to change or track its disks otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Sends the description of the VM to the stream socket that is passed with the request, and starts to
    /// record writes to memory and to all writable disks. The VM may be paused. Refused during another
    /// migration.
    Begin {
        /// Identity of the move. The receiver expects the same.
        id: VmId,
    },
    /// Queues all memory the first time, and later what was written since. Replies at once. The receiver
    /// answers [`Answer::Round`] when it has all of it.
    Round,
    /// Like [`crate::control::Request::TakeWritten`], with the same reply.
    Written {
        /// The id of the disk.
        disk: String,
    },
    /// Only returns the progress.
    Status,
    /// Lets the vCPUs sleep for a share of the time.
    Throttle {
        /// At most [`THROTTLE_PERCENT_MAX`]; 0 ends the throttle.
        percent: u8,
    },
    /// Pauses and [seals](Stage::Sealed) the VM, and replies when its disk I/O is at rest. Then the VMM sends
    /// the remaining memory and the state, and the receiver answers [`Answer::Loaded`].
    Finish {
        /// Also send a digest of all memory, which the receiver compares. This makes the pause much longer.
        checksum: bool,
    },
    /// Closes the stream, ends throttle and tracking, and resumes the VM if [`Self::Finish`] paused it. The
    /// reply is [`crate::control::Reply::Done`], also if the VMM does not send.
    Cancel,
}

/// How far a sender is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Number of the newest round. The first is 1, and [`Request::Finish`] begins the last.
    pub round: u32,
    /// Bytes of memory that the newest round had to send when it began. Zero pages among them take almost no
    /// room in the stream.
    pub queued_bytes: u64,
    /// Bytes written to the stream since [`Request::Begin`].
    pub sent_bytes: u64,
    /// The last round and the state are written to the stream.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_complete: bool,
    /// The VM is sealed, and [`Request::Written`] has no more ranges for any disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_sent_all_writes: bool,
    /// Why nothing more is sent. The VM is not affected, and [`Request::Cancel`] ends the migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// The migration that a VMM takes part in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// Identity of the move.
    pub id: VmId,
    /// How far it is.
    pub stage: Stage,
}

/// The stages of a migration in one VMM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The VMM sends, and the VM continues.
    Sending,
    /// The VM may run elsewhere. The VMM keeps it paused, and refuses to resume it, until
    /// [`Request::Cancel`].
    Sealed,
    /// The VMM has received the VM, and keeps it paused until [`crate::control::Request::Resume`].
    Received,
}

/// A line of JSON that the receiving VMM writes back on the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The VM that the sender has described can run here.
    Accepted,
    /// All memory of this round and of earlier ones has arrived. The last round has [`Self::Loaded`] instead.
    Round {
        /// Its number.
        round: u32,
    },
    /// The VM is complete and paused. This is the last answer.
    Loaded,
    /// The receiver gives up and exits.
    Refused {
        /// What is wrong.
        reason: String,
        /// The VM cannot run on this host, so another attempt would fail too.
        incompatible: bool,
    },
}

/// Makes a VMM receive its VM instead of booting it. vCPUs, memory and devices must match those of the
/// sender. The VMM serves its control socket only when it has reached [`Stage::Received`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Incoming {
    /// Identity of the move.
    pub id: VmId,
    /// Connected STREAM socket.
    pub stream: DescriptorName,
}
