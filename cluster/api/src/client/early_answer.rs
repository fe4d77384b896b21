//! A node may refuse a request and close the connection while the body is still being sent. hyper gives up at
//! the first failed write, so the user would see "broken pipe" instead of the reason (RFC 9112 section 9.5).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// An answer, or the end of the connection, is usually read long before this time has passed.
const DELAY: Duration = Duration::from_secs(1);

/// A connection that reports a failed write late, so that an answer that has arrived is read first.
pub(super) struct ReadFirst<S> {
    stream: S,
    delay: Option<Pin<Box<Sleep>>>,
}

impl<S> ReadFirst<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, delay: None }
    }

    /// The caller repeats a pending write, which then fails again.
    fn delayed<T>(&mut self, context: &mut Context<'_>, result: io::Result<T>) -> Poll<io::Result<T>> {
        if result.is_err() {
            let delay = self.delay.get_or_insert_with(|| Box::pin(tokio::time::sleep(DELAY)));
            ready!(delay.as_mut().poll(context));
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadFirst<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadFirst<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        self.delayed(context, result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_flush(context));
        self.delayed(context, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
