//! The standard streams of this command as the other side of a stream to a guest.

use blixard_api::client::exec::INPUT_BYTES;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::output::OutputStream;
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::Sender;

use super::pump::{PumpError, Viewer, show};
use crate::output::screen::Screen;
use crate::output::terminal::{self, DetachKeys};

/// Standard output and standard error.
pub struct Shown {
    out: (Screen, tokio::io::Stdout),
    err: (Screen, tokio::io::Stderr),
}

impl Shown {
    /// Without `raw`, a terminal gets only text and colours.
    pub fn new(raw: bool) -> Self {
        Self {
            out: (Screen::new(raw), tokio::io::stdout()),
            err: (Screen::for_errors(raw), tokio::io::stderr()),
        }
    }

    /// Resets the terminal's colours.
    pub async fn end(&mut self) -> Result<(), PumpError> {
        show(&mut self.out.1, self.out.0.end()).await?;
        show(&mut self.err.1, self.err.0.end()).await
    }
}

impl Viewer for Shown {
    async fn show(&mut self, from: OutputStream, bytes: &[u8]) -> Result<(), PumpError> {
        match from {
            OutputStream::Stdout => show(&mut self.out.1, &self.out.0.show(bytes)).await,
            OutputStream::Stderr => show(&mut self.err.1, &self.err.0.show(bytes)).await,
        }
    }
}

/// Sends standard input and its end. With `keys`, returns when the user has typed them, and else never.
pub async fn send_input(frames: Sender<Frame>, mut keys: Option<DetachKeys>) {
    let (mut input, mut buffer) = (tokio::io::stdin(), vec![0; INPUT_BYTES]);
    // A read error counts as the end of the input.
    while let Ok(length @ 1..) = input.read(&mut buffer).await {
        let typed = buffer.get(..length).unwrap_or_default();
        let (bytes, has_left) =
            keys.as_mut().map_or_else(|| (typed.to_vec(), false), |keys| keys.feed(typed));
        if !bytes.is_empty() {
            frames.send(Frame::Stdin(bytes)).await.ok();
        }
        if has_left {
            // What was typed before the keys is still sent.
            frames.reserve_many(frames.max_capacity()).await.ok();
            return;
        }
    }
    frames.send(Frame::Stdin(vec![])).await.ok();
    drop(frames);
    std::future::pending().await
}

/// Sends what the user types, and each size of the terminal. Returns when the user has detached.
pub async fn send_typed(frames: Sender<Frame>) {
    let sizes = async {
        let (columns, rows) = terminal::size();
        frames.send(Frame::Resize(columns, rows)).await.ok();
        send_sizes(frames.clone()).await;
        std::future::pending().await
    };
    tokio::select! {
        () = sizes => {}
        () = send_input(frames.clone(), Some(DetachKeys::default())) => {}
    }
}

/// Sends each new size of the terminal.
pub async fn send_sizes(frames: Sender<Frame>) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else { return };
    while changes.recv().await.is_some() {
        let (columns, rows) = terminal::size();
        if frames.send(Frame::Resize(columns, rows)).await.is_err() {
            return;
        }
    }
}
