//! Moves messages between a WebSocket and the streams of a VM.
//!
//! Each direction reads the next message only when the last one is written. So a side that does not read
//! slows the other one down, and nothing piles up in the node.

use std::io;
use std::time::Duration;

use blixard_api::websocket::DATA_BYTES_MAX;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Bytes, Error, Message};

use super::channels::{self, Input, Output};
use crate::operations::vms::streams::Kind;
use crate::raft::peer::Stream;

/// Longest message: its channel and its data.
const MESSAGE_BYTES_MAX: usize = 1 + DATA_BYTES_MAX;
/// Bytes that are read from the client at once.
const READ_BYTES: usize = 16 << 10;
/// Time without output after which the client gets a ping. It keeps proxies from closing the connection, and
/// lets TCP notice a client that has gone. No pong is required, because many clients send it only while their
/// program reads.
const PING_AFTER: Duration = Duration::from_secs(20);
/// How long a client may take to read the rest and to confirm the end.
const CLOSE_MAX: Duration = Duration::from_secs(60);
/// The same if the node has cut the stream off.
const CUT_MAX: Duration = Duration::from_secs(1);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// What a WebSocket is connected to.
pub struct Ends {
    /// What the client gets.
    pub output: Output,
    /// Where its messages go. A log takes none.
    pub guest: Option<Guest>,
}

/// The stream to a guest.
pub struct Guest {
    /// What it leads to.
    pub kind: Kind,
    /// Its sending half.
    pub writer: WriteHalf<Box<dyn Stream>>,
    /// What is sent first, once the client is connected.
    pub first: Vec<u8>,
}

impl Guest {
    /// Errors are ignored: a command may end before it has read its input, and the client must still get its
    /// output. If the stream is broken, reading from it fails too.
    async fn send(&mut self, input: Input) {
        let sent = match input {
            Input::Bytes(bytes) => self.writer.write_all(&bytes).await,
            Input::End => self.writer.shutdown().await,
        };
        if sent.is_ok() {
            self.writer.flush().await.ok();
        }
    }
}

/// A close frame. The reason has at most 123 bytes (RFC 6455, section 5.5).
pub fn closing(code: CloseCode, reason: &'static str) -> CloseFrame {
    CloseFrame { code, reason: reason.into() }
}

/// The close frame for a client that has lost the right.
pub fn not_permitted() -> CloseFrame {
    closing(CloseCode::Policy, "the stream is no longer permitted")
}

/// Serves a WebSocket until one side ends, or `cut` completes.
pub async fn run(upgrade: OnUpgrade, ends: Ends, cut: impl Future<Output = CloseFrame>) {
    let Ok(connection) = upgrade.await else { return };
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .write_buffer_size(0)
        // Otherwise pongs would pile up for a client that sends pings and reads nothing.
        .max_write_buffer_size(2 * MESSAGE_BYTES_MAX)
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));
    let socket = Socket::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
    let (mut sink, mut messages) = socket.split::<Message>();
    let mut cut = std::pin::pin!(cut);
    let Ends { output, guest } = ends;
    // The stream to the guest is closed at the end of this statement, whatever the client does afterwards.
    let (frame, is_cut) = tokio::select! {
        frame = &mut cut => (Some(frame), true),
        frame = send(output, &mut sink) => (frame, false),
        frame = receive(&mut messages, guest) => (frame, false),
    };
    let Ok(socket) = messages.reunite(sink) else { return };
    let time_is_up = async {
        // A revocation ends a log and completes `cut` at the same moment. The close frame must still be sent.
        if is_cut || tokio::time::timeout(CLOSE_MAX, cut).await.is_ok() {
            tokio::time::sleep(CUT_MAX).await;
        }
    };
    tokio::select! {
        _ = close(socket, frame) => {}
        () = time_is_up => {}
    }
}

/// Sends the output. Returns the close frame, or `None` if the client has gone.
async fn send(mut output: Output, sink: &mut SplitSink<Socket, Message>) -> Option<CloseFrame> {
    loop {
        let message = match tokio::time::timeout(PING_AFTER, output.next()).await {
            Ok(Some(Ok(bytes))) => Message::binary(bytes),
            // A log may notice this before the session is cut.
            Ok(Some(Err(error))) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Some(not_permitted());
            }
            Ok(Some(Err(error))) => {
                tracing::debug!("the stream behind a WebSocket broke: {error}");
                return Some(closing(CloseCode::Error, "the connection to the VM broke"));
            }
            Ok(None) => return Some(closing(CloseCode::Normal, "")),
            Err(_) => Message::Ping(Bytes::new()),
        };
        sink.send(message).await.ok()?;
    }
}

/// Passes the client's messages on. Returns the close frame, or `None` if the client has closed first.
async fn receive(messages: &mut SplitStream<Socket>, mut guest: Option<Guest>) -> Option<CloseFrame> {
    if let Some(guest) = &mut guest {
        let first = std::mem::take(&mut guest.first);
        guest.send(Input::Bytes(first)).await;
    }
    loop {
        let data = match messages.next().await? {
            Ok(message @ (Message::Binary(_) | Message::Text(_))) => message.into_data(),
            Ok(Message::Close(_)) => return None,
            // The library answers pings.
            Ok(_) => continue,
            Err(Error::Capacity(_)) => return Some(closing(CloseCode::Size, "the message is too long")),
            Err(_) => return Some(closing(CloseCode::Protocol, "cannot read the message")),
        };
        let Some(guest) = &mut guest else {
            return Some(closing(CloseCode::Unsupported, "a log takes no messages"));
        };
        match channels::input(guest.kind, &data) {
            Ok(input) => guest.send(input).await,
            Err(reason) => return Some(closing(CloseCode::Unsupported, reason)),
        }
    }
}

/// Exchanges close frames, and reads what the client still sends. A connection that is closed with unread
/// bytes is reset, and the client could lose the last messages.
async fn close(mut socket: Socket, frame: Option<CloseFrame>) -> io::Result<()> {
    // This fails if the client has closed first. Reading sends the reply then.
    socket.send(Message::Close(frame)).await.ok();
    while let Some(Ok(_)) = socket.next().await {}
    let mut connection = socket.into_inner();
    connection.shutdown().await?;
    tokio::io::copy(&mut connection, &mut tokio::io::sink()).await.map(drop)
}
