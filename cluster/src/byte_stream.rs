//! Bytes that are sent or received piece by piece, whatever protocol carries them.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};

/// An upload, a download, or lines without a fixed end.
pub enum ByteStream {
    /// All bytes are in memory.
    Whole(Bytes),
    /// The pieces, and their total length if it is known in advance.
    Parts(BoxStream<'static, io::Result<Bytes>>, Option<u64>),
}

impl ByteStream {
    /// Pieces of unknown length.
    pub fn new(parts: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Self {
        Self::sized(parts, None)
    }

    /// Pieces with this total length.
    pub fn sized(parts: impl Stream<Item = io::Result<Bytes>> + Send + 'static, length: Option<u64>) -> Self {
        Self::Parts(parts.boxed(), length)
    }

    /// The total length, if it is known.
    pub fn length(&self) -> Option<u64> {
        match self {
            Self::Whole(bytes) => u64::try_from(bytes.len()).ok(),
            Self::Parts(_, length) => *length,
        }
    }
}

impl Stream for ByteStream {
    type Item = io::Result<Bytes>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.get_mut() {
            Self::Whole(bytes) => Poll::Ready((!bytes.is_empty()).then(|| Ok(std::mem::take(bytes)))),
            Self::Parts(parts, _) => parts.poll_next_unpin(context),
        }
    }
}
