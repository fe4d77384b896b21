//! Lets blocking code read the body of a request.

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::byte_stream::ByteStream;

/// Most parts of the body that wait to be read. This limits the memory of an upload.
const PARTS_WAITING: usize = 16;
/// Longest pause in an upload.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Lowest rate of a transfer, in bytes per second. Only the time spent waiting for the client counts.
const RATE_MIN: u64 = 64 << 10;
/// Longest time of a transfer.
const TIME_MAX: Duration = Duration::from_secs(4 * 60 * 60);

/// Limits how long a transfer waits for its client.
pub(super) struct Patience {
    /// Longest pause of the client.
    pause_max: Duration,
    begin: Instant,
    /// Bytes that the client has sent or taken.
    moved: u64,
    /// Time spent waiting for the client.
    waited: Duration,
}

impl Patience {
    /// For a transfer that begins now.
    pub(super) fn new(pause_max: Duration) -> Self {
        Self { pause_max, begin: Instant::now(), moved: 0, waited: Duration::ZERO }
    }

    /// Waits until the client sends or takes the next part. Returns `None` if that takes too long.
    pub(super) async fn wait<T>(&mut self, part: impl Future<Output = T>) -> Option<T> {
        let asked = Instant::now();
        let earned = self.pause_max.saturating_add(Duration::from_secs(self.moved / RATE_MIN));
        let left = TIME_MAX.saturating_sub(self.begin.elapsed());
        let longest = self.pause_max.min(earned.saturating_sub(self.waited)).min(left);
        let done = tokio::time::timeout(longest, part).await;
        self.waited = self.waited.saturating_add(asked.elapsed());
        done.ok()
    }

    /// Counts the bytes of a part.
    pub(super) fn count(&mut self, bytes: usize) {
        self.moved = self.moved.saturating_add(u64::try_from(bytes).unwrap_or(u64::MAX));
    }
}

/// The reading end. Its reads block, so use it on a thread that may wait.
pub struct Upload {
    parts: mpsc::Receiver<io::Result<Bytes>>,
    part: Bytes,
}

/// Returns a blocking reader of `body`, and the future that moves the bytes to it. The future ends with the
/// body, or when the reader is dropped.
pub fn upload(body: ByteStream) -> (Upload, impl Future<Output = ()> + Send) {
    let (sender, parts) = mpsc::channel(PARTS_WAITING);
    (Upload { parts, part: Bytes::new() }, pump(body, sender))
}

async fn pump(mut body: ByteStream, parts: mpsc::Sender<io::Result<Bytes>>) {
    let mut patience = Patience::new(PAUSE_MAX);
    loop {
        let frame = patience.wait(body.next()).await;
        let frame = match frame {
            None => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the upload paused, was too slow, or took too long",
            )),
            Some(None) => return,
            Some(Some(Err(error))) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, error)),
            Some(Some(Ok(data))) if data.is_empty() => continue,
            Some(Some(Ok(data))) => {
                patience.count(data.len());
                Ok(data)
            }
        };
        let last = frame.is_err();
        if parts.send(frame).await.is_err() || last {
            return;
        }
    }
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() {
            match self.parts.blocking_recv() {
                None => return Ok(0),
                Some(part) => self.part = part?,
            }
        }
        let count = buffer.len().min(self.part.len());
        let taken = self.part.split_to(count);
        if let Some(to) = buffer.get_mut(..count) {
            to.copy_from_slice(&taken);
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_bytes_arrive_in_order() {
        let chunks: Vec<Bytes> = (0..100u8).map(|n| Bytes::from(vec![n; usize::from(n)])).collect();
        let expected: Vec<u8> = chunks.iter().flatten().copied().collect();
        let body = ByteStream::new(futures::stream::iter(chunks.into_iter().map(io::Result::Ok)));
        let (mut source, moved) = upload(body);
        let reader = tokio::task::spawn_blocking(move || {
            let mut all = Vec::new();
            source.read_to_end(&mut all).map(|_| all)
        });
        moved.await;
        assert_eq!(reader.await.unwrap().unwrap(), expected);
    }

    #[tokio::test]
    async fn an_interrupted_body_is_an_error() {
        let parts = vec![Ok(Bytes::from_static(b"half")), Err(io::Error::other("gone"))];
        let (mut source, moved) = upload(ByteStream::new(futures::stream::iter(parts)));
        let reader = tokio::task::spawn_blocking(move || source.read_to_end(&mut Vec::new()));
        moved.await;
        assert_eq!(reader.await.unwrap().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_below_the_minimum_rate_is_aborted() {
        let trickle = |bytes: usize, parts: usize| {
            let parts = futures::stream::iter(0..parts).then(move |_| async move {
                tokio::time::sleep(Duration::from_secs(10)).await;
                io::Result::Ok(Bytes::from(vec![0; bytes]))
            });
            let (mut source, moved) = upload(ByteStream::new(parts));
            let reader = std::thread::spawn(move || io::copy(&mut source, &mut io::sink()));
            async move {
                moved.await;
                reader.join().unwrap()
            }
        };
        assert_eq!(trickle(1, 1000).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let enough = usize::try_from(RATE_MIN).unwrap() * 10;
        assert_eq!(trickle(enough, 100).await.unwrap(), RATE_MIN * 1000);
        assert_eq!(
            trickle(enough, 10_000).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut,
            "too long in total"
        );
    }

    #[tokio::test]
    async fn a_reader_that_gives_up_ends_the_transfer() {
        let endless = futures::stream::repeat_with(|| io::Result::Ok(Bytes::from_static(&[0; 1000])));
        let (source, moved) = upload(ByteStream::new(endless));
        drop(source);
        moved.await;
    }
}
