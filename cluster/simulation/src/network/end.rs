//! A simulated connection as the stream that a node reads and writes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::{Item, Network, SharedPipe, lock};

/// Bytes in flight in one direction of a connection.
const WINDOW: usize = 1 << 20;

/// One end of a connection.
pub struct End {
    network: Network,
    read: SharedPipe,
    write: SharedPipe,
    timer: Option<Pin<Box<Sleep>>>,
}

impl End {
    pub(super) fn new(network: Network, read: SharedPipe, write: SharedPipe) -> Self {
        Self { network, read, write, timer: None }
    }
}

impl AsyncRead for End {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            let inner = this.network.inner();
            let mut pipe = lock(&this.read);
            if pipe.reset {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            if !pipe.rest.is_empty() {
                let (front, _) = pipe.rest.as_slices();
                let count = front.len().min(buffer.remaining());
                buffer.put_slice(front.get(..count).unwrap_or_default());
                pipe.rest.drain(..count);
                return Poll::Ready(Ok(()));
            }
            let (from, to) = (pipe.from.0, pipe.to.0);
            pipe.reader = Some(context.waker().clone());
            if pipe.ended {
                return Poll::Ready(Ok(()));
            }
            let Some(key) = pipe.items.first_key_value().map(|(key, _)| *key) else {
                return Poll::Pending;
            };
            // Opening the path wakes this task.
            if inner.path(from, to).cut || pipe.silent {
                return Poll::Pending;
            }
            let at = key.0.max(pipe.not_before);
            if at > Instant::now() {
                let timer = this.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(at)));
                if timer.deadline() != at {
                    timer.as_mut().reset(at);
                }
                drop((pipe, inner));
                if timer.as_mut().poll(context).is_ready() {
                    continue;
                }
                return Poll::Pending;
            }
            match pipe.items.remove(&key) {
                Some(Item::Bytes(bytes)) => {
                    let (length, sum) = (bytes.len(), sum(&bytes));
                    inner.trace.note(format_args!("{from} to {to}: {length} bytes, {sum:08x}"));
                    pipe.bytes = pipe.bytes.saturating_sub(length);
                    pipe.rest.extend(bytes);
                    if let Some(writer) = pipe.writer.take() {
                        writer.wake();
                    }
                }
                Some(Item::Reset) => pipe.reset = true,
                Some(Item::End) => pipe.ended = true,
                None => {}
            }
        }
    }
}

/// A short hash of a message (FNV-1a).
fn sum(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |sum, byte| (sum ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

impl AsyncWrite for End {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        {
            let mut pipe = lock(&self.write);
            if pipe.reset {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            if pipe.bytes > WINDOW {
                pipe.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        self.network.write(&self.write, bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}

impl End {
    fn close(&self) {
        let mut inner = self.network.inner();
        let mut pipe = lock(&self.write);
        let closed = pipe.items.values().any(|item| matches!(item, Item::End));
        if !closed && !pipe.silent {
            let at = Instant::now() + inner.delay(pipe.from.0, pipe.to.0);
            let at = pipe.items.last_key_value().map_or(at, |((last, _), _)| at.max(*last));
            pipe.put_in_order(at, Item::End);
        }
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.close();
        // Nothing reads what is still sent here.
        lock(&self.read).break_off();
    }
}
