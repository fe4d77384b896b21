//! Processes that outlive their connection. Init keeps them, their newest output and their exit.
//!
//! Each [`Request`] and [`Reply`] is JSON in a [`Frame::Process`](super::frame::Frame::Process). The first
//! request of a stream decides what follows:
//!
//! | request | host | guest |
//! |---|---|---|
//! | `Start`, `Attach` | `Received`, at last `Leave` | `Attached`, frames with output, the exit frame |
//! | `Start` that is detached | | `Attached` |
//! | `List` | | `Listed` for each process, `Done` |
//! | `Signal`, `Resize` | | `Done` |
//! | `Input` | frames with input, `Confirm` | `Done` for each `Confirm` |
//!
//! `Failed` can replace any reply, and ends the stream. Input has its own stream, because `Received` must
//! never wait behind input that the process does not read.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::command::{Command, SIGNAL_MAX};
use super::{WorkloadExit, secret};

/// Maximum number of kept processes that run at once.
pub const RUNNING_MAX: usize = 256;
/// Number of ended processes that init keeps.
pub const ENDED_MAX: usize = 32;
/// Most bytes of output that init keeps of one process.
pub const OUTPUT_MAX: usize = 256 << 10;
/// How long a process waits for a reader whose connection broke, before it drops that reader's output.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// A message from the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Starts a process.
    Start(Box<Start>),
    /// Reads the output of a process, which may have ended.
    Attach(Selector, Position),
    /// Lists the processes, the oldest first.
    List,
    /// Sends a signal to the process group of a process.
    Signal(Selector, u8),
    /// Gives the terminal of a process a new size (columns, rows).
    Resize(Selector, (u16, u16)),
    /// Input for a process follows. An empty frame closes its input.
    Input(Selector),
    /// Asks for a reply when all input before it has been written.
    Confirm,
    /// The reader has the output before this offset, so init may drop it.
    Received(u64),
    /// The same, and the reader will not come back.
    Leave(u64),
}

/// What to start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Start {
    /// The program.
    pub command: Command,
    /// The program to run instead, with the same arguments, if the guest lacks that of `command`.
    pub fallback: Option<String>,
    /// Run it in a terminal of this size (columns, rows).
    pub terminal: Option<(u16, u16)>,
    /// Keep its standard input open. A terminal always takes input.
    pub stdin: bool,
    /// A name that no other running process has.
    pub tag: Option<String>,
    /// Init kills the process group after this time.
    pub time_limit_ms: Option<u64>,
    /// Set `USER` and `LOGNAME`, and resolve `~` in the working directory. The default, in which relative
    /// paths begin, is the workload's working directory or else the user's home.
    pub login: bool,
    /// With `login`: create the working directory for the user if it is missing.
    pub creates_cwd: bool,
    /// Give this variable the value of `PATH`, which the profile of a login shell may replace.
    pub path_copy: Option<String>,
    /// The client does not read the output on this stream.
    pub detached: bool,
}

/// Names a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selector {
    /// The process with this id.
    Pid(u32),
    /// The newest process with this tag.
    Tag(String),
}

/// Where a reader begins. An offset counts the bytes of both outputs together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Position {
    /// At this offset, or at the oldest byte after it that init still has.
    Offset(u64),
    /// After the last byte that any reader has received.
    Unread,
    /// In the place of this reader, whose connection broke, at its offset.
    Resume(Attached),
}

/// A message from the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The process was started or found.
    Attached(Attached),
    /// One process of a list.
    Listed(Box<ProcessView>),
    /// The request was carried out.
    Done,
    /// The request was refused.
    Failed(Failure),
}

/// A reader of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attached {
    /// Id of the process.
    pub pid: u32,
    /// Time of its start, which tells it from a later process with the same id.
    pub started_ms: u64,
    /// It has a terminal.
    pub terminal: bool,
    /// Number of the reader.
    pub reader: u64,
    /// Offset of the next byte for the reader.
    pub offset: u64,
}

/// A process that init keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessView {
    /// Its id.
    pub pid: u32,
    /// Its tag.
    pub tag: Option<String>,
    /// The command as it was requested, without the variables and secrets of the workload.
    pub command: Command,
    /// It has a terminal.
    pub terminal: bool,
    /// Time of its start in milliseconds since 1970, by the guest's clock.
    pub started_ms: u64,
    /// Bytes that it has written.
    pub output_bytes: u64,
    /// How it ended.
    pub exit: Option<WorkloadExit>,
}

/// Why init refuses a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The cause, for programs.
    pub kind: FailureKind,
    /// The cause, for users.
    pub message: String,
}

/// The cause of a [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// There is no such process, or it has ended.
    NotFound,
    /// The request is wrong.
    Invalid,
    /// The guest has no such user or group.
    NoUser,
    /// The program cannot be executed. The code is that of a shell: 126 or 127.
    NotStarted(u8),
    /// The tag is in use, or the process has no terminal or no input.
    Conflict,
    /// The guest has no room for another process.
    Exhausted,
}

impl Failure {
    /// Creates a failure.
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pid(pid) => write!(f, "process {pid}"),
            Self::Tag(tag) => write!(f, "process {tag:?}"),
        }
    }
}

/// Checks a tag. It is never a number, so that one argument can be a tag or an id.
///
/// # Errors
/// What a tag looks like.
pub fn check_tag(tag: &str) -> Result<(), String> {
    if secret::is_name(tag) && !tag.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(());
    }
    Err("a tag is not a number, and has letters, digits, and after the beginning _ . -".into())
}

impl Request {
    /// Checks ranges and lengths.
    ///
    /// # Errors
    /// The first value that is out of range.
    pub fn validate(&self) -> Result<(), Failure> {
        let checked = match self {
            Self::Start(start) => {
                let command = start.command.validate("command").map_err(|error| error.to_string());
                command.and_then(|()| start.tag.as_deref().map_or(Ok(()), check_tag))
            }
            Self::Signal(_, number) if !(1..=SIGNAL_MAX).contains(number) => {
                Err(format!("there is no signal {number}; 1 to {SIGNAL_MAX} are allowed"))
            }
            _ => Ok(()),
        };
        checked.map_err(|message| Failure::new(FailureKind::Invalid, message))
    }
}
