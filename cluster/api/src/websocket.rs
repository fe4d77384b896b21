//! Exec, console and logs over WebSocket (RFC 6455).
//!
//! The first byte of each message is its channel, and the rest is its data. The node sends binary messages.
//! It reads text messages like binary ones.
//!
//! | channel | sender | data |
//! |---|---|---|
//! | [`STDIN`] | client | input of the command or the console |
//! | [`STDOUT`] | node | output of the command, its terminal or the console, or bytes of the log |
//! | [`STDERR`] | node | standard error of a command without a terminal |
//! | [`STATUS`] | node | [`ExecStatus`] as JSON: the last message of a command |
//! | [`RESIZE`] | client | [`TerminalSize`] as JSON |
//! | [`SIGNAL`] | client | one byte: the number of a signal for the command |
//! | [`CLOSE`] | client | one byte, [`STDIN`]: the end of the input |
//!
//! A console ignores sizes and signals, and a log takes no messages. The node sends a ping after 20 s without
//! output. A command whose client has gone gets SIGHUP, and SIGKILL 5 s later.
//!
//! | close code | reason |
//! |---|---|
//! | 1000 | the command, the console or the log has ended |
//! | 1001 | the node stops |
//! | 1002, 1003 | the client has sent an invalid frame, or a message that is not possible here |
//! | 1008 | the stream is no longer permitted |
//! | 1009 | a message of the client has more than [`DATA_BYTES_MAX`] bytes of data |
//! | 1011 | the connection to the VM broke |
//! | 1013 | the node has too many long-lived connections |

use serde::{Deserialize, Serialize};

/// The subprotocol that the node chooses if the client offers it. Clients need not offer any.
pub const PROTOCOL: &str = "blixard.v1";
/// Browsers cannot send the header `Authorization`. They offer [`PROTOCOL`], and as a second subprotocol this
/// text followed by the token.
pub const TOKEN_PREFIX: &str = "bearer.";
/// Most bytes of data in a message.
pub const DATA_BYTES_MAX: usize = blixard_vmm_api::guest::frame::PAYLOAD_MAX;

/// The channel of standard input.
pub const STDIN: u8 = 0;
/// The channel of standard output.
pub const STDOUT: u8 = 1;
/// The channel of standard error.
pub const STDERR: u8 = 2;
/// The channel that says how a command has ended.
pub const STATUS: u8 = 3;
/// The channel for new sizes of the terminal.
pub const RESIZE: u8 = 4;
/// The channel for signals.
pub const SIGNAL: u8 = 5;
/// The channel that closes another one.
pub const CLOSE: u8 = 255;

/// How a command has ended. It has either an exit code or an error.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ExecStatus {
    /// The exit code as a shell shows it: 126 if the program cannot be executed, 127 if it was not found, and
    /// 128 plus the number of a signal that ended it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<u8>,
    /// The signal that ended it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<u8>,
    /// Why the guest refused to run it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TerminalSize {
    /// Its width.
    pub columns: u16,
    /// Its height.
    pub rows: u16,
}
