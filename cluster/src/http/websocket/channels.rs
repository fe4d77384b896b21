//! Translates between the messages of a WebSocket ([`blixard_api::websocket`]) and the streams of a VM. No
//! error contains a command, a variable or input.

use std::io;

use blixard_api::websocket::{
    CLOSE, ExecStatus, RESIZE, SIGNAL, STATUS, STDERR, STDIN, STDOUT, TerminalSize,
};
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{Frame, HEADER, decode_header};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::byte_stream::ByteStream;
use crate::operations::vms::streams::Kind;
use crate::raft::peer::Stream;

/// Most bytes of a console or a log in one message.
const PIECE_BYTES: usize = 16 << 10;
/// Most characters of the reason why a guest refuses a command.
const REASON_MAX: usize = 1000;

/// The messages for the client.
pub type Output = BoxStream<'static, io::Result<Vec<u8>>>;
/// What a guest sends.
type Reader = ReadHalf<Box<dyn Stream>>;

/// What a message of the client means for the stream to the guest.
pub enum Input {
    /// These bytes are sent. There may be none.
    Bytes(Vec<u8>),
    /// Nothing more is sent.
    End,
}

/// Reads a message of the client.
///
/// # Errors
/// What is wrong with it, short enough for a close frame.
pub fn input(kind: Kind, message: &[u8]) -> Result<Input, &'static str> {
    let frame = match message {
        // An empty frame would end the input.
        [STDIN] => return Ok(Input::Bytes(Vec::new())),
        [STDIN, bytes @ ..] => Frame::Stdin(bytes.to_vec()),
        [CLOSE, STDIN] => Frame::Stdin(Vec::new()),
        [RESIZE, text @ ..] => {
            let size = serde_json::from_slice::<TerminalSize>(text);
            let size = size.map_err(|_| r#"a size such as {"columns": 80, "rows": 24} is needed"#)?;
            Frame::Resize(size.columns, size.rows)
        }
        [SIGNAL, number @ 1..=64] => Frame::Signal(*number),
        _ => {
            return Err(
                "a message begins with 0 (input), 4 (size), 5 (signal 1 to 64), or is 255 0 (end of input)",
            );
        }
    };
    match (kind, frame) {
        (Kind::Exec, frame) => frame.encode(|_| None).map(Input::Bytes).ok_or("the message is too long"),
        (Kind::Console, Frame::Stdin(bytes)) if bytes.is_empty() => Ok(Input::End),
        (Kind::Console, Frame::Stdin(bytes)) => Ok(Input::Bytes(bytes)),
        (Kind::Console, _) => Ok(Input::Bytes(Vec::new())),
    }
}

fn message(channel: u8, data: &[u8]) -> Vec<u8> {
    [[channel].as_slice(), data].concat()
}

/// The output of a command, and then its status.
pub fn of_command(guest: Reader) -> Output {
    stream::try_unfold(Some(guest), next_of_command).boxed()
}

/// The next message of a command, and its stream unless the command has ended.
async fn next_of_command(guest: Option<Reader>) -> io::Result<Option<(Vec<u8>, Option<Reader>)>> {
    let Some(mut guest) = guest else { return Ok(None) };
    let mut header = [0; HEADER];
    guest.read_exact(&mut header).await?;
    let (kind, length) = decode_header(header).map_err(io::Error::other)?;
    let mut payload = vec![0; length];
    guest.read_exact(&mut payload).await?;
    let status = match Frame::decode(kind, payload, |_| None).map_err(io::Error::other)? {
        Frame::Stdout(bytes) => return Ok(Some((message(STDOUT, &bytes), Some(guest)))),
        Frame::Stderr(bytes) => return Ok(Some((message(STDERR, &bytes), Some(guest)))),
        Frame::Exit(exit) => {
            let signal = if let WorkloadExit::Signal(signal) = exit { Some(signal) } else { None };
            ExecStatus { exit_code: Some(exit.shell_code()), signal, error: None }
        }
        Frame::Refused(reason) => ExecStatus {
            error: Some(reason.text.chars().take(REASON_MAX).collect()),
            ..ExecStatus::default()
        },
        _ => return Err(io::Error::other(format!("the guest has sent a frame of the kind {kind}"))),
    };
    Ok(Some((message(STATUS, &serde_json::to_vec(&status)?), None)))
}

/// The output of a console.
pub fn of_console(guest: Reader) -> Output {
    ReaderStream::with_capacity(guest, PIECE_BYTES).map_ok(|bytes| message(STDOUT, &bytes)).boxed()
}

/// The bytes of a log.
pub fn of_log(log: ByteStream) -> Output {
    let log = StreamReader::new(log);
    ReaderStream::with_capacity(log, PIECE_BYTES).map_ok(|bytes| message(STDOUT, &bytes)).boxed()
}
