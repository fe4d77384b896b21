//! A node may refuse a request and close the connection while the body is still being sent. hyper gives up at
//! the first failed write, so the user would see "broken pipe" instead of the reason (RFC 9112 section 9.5).

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// An answer, or the end of the connection, is usually read long before this time has passed.
const DELAY: Duration = Duration::from_secs(1);

/// A connection that reports a failed write late, so that an answer that has arrived is read first.
pub struct ReadFirst<S> {
    stream: S,
    failure: Option<(io::Error, Pin<Box<Sleep>>)>,
}

impl<S: Unpin> ReadFirst<S> {
    /// Wraps a connection to a node.
    pub fn new(stream: S) -> Self {
        Self { stream, failure: None }
    }

    /// A failed write is not repeated, because TLS may have taken its bytes.
    fn send<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let (error, mut delay) = match self.failure.take() {
            Some(failure) => failure,
            None => match ready!(write(Pin::new(&mut self.stream), context)) {
                Ok(written) => return Poll::Ready(Ok(written)),
                Err(error) => (error, Box::pin(tokio::time::sleep(DELAY))),
            },
        };
        if delay.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(error));
        }
        self.failure = Some((error, delay));
        Poll::Pending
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
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().send(context, |stream, context| stream.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().send(context, S::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
