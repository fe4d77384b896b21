//! Passes a download from the source on to the target, one piece at a time.

use std::time::Duration;

use blixard_api::client::{ByteStream, ClientError, Upload};
use hyper::body::Bytes;
use tokio::io::AsyncWriteExt;

use super::sites::Sites;
use crate::error::CliError;
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::units::show_bytes;

/// Most bytes between download and upload.
const BUFFER: usize = 1 << 20;
/// A link that carries nothing for this long is broken. Nodes give up earlier, but their answer may be lost.
const SILENCE: Duration = Duration::from_secs(120);

/// A download from one of the clusters.
pub struct Download<'a> {
    from: &'a Context,
    stream: ByteStream,
    /// Bytes that were read ahead.
    head: Vec<u8>,
}

impl<'a> Download<'a> {
    pub fn new(from: &'a Context, stream: ByteStream) -> Self {
        Self { from, stream, head: vec![] }
    }

    /// The next bytes, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        if !self.head.is_empty() {
            return Ok(Some(std::mem::take(&mut self.head).into()));
        }
        tokio::time::timeout(SILENCE, self.stream.next()).await.map_err(|_| silent(self.from))?
    }

    /// At least `count` bytes from the beginning, unless there are fewer. They stay in the download.
    pub async fn peek(&mut self, count: usize) -> Result<&[u8], ClientError> {
        let mut head = vec![];
        while head.len() < count
            && let Some(more) = self.next().await?
        {
            head.extend(more);
        }
        self.head = head;
        Ok(&self.head)
    }
}

fn silent(context: &Context) -> ClientError {
    ClientError::NoAnswer { host: context.client.host().clone(), time: SILENCE }
}

/// Uploads a download with `send`. Disks and images carry digests, so the target refuses a part of one.
pub async fn relay<T>(
    sites: &Sites<'_>,
    what: &str,
    mut download: Download<'_>,
    send: impl AsyncFnOnce(Upload) -> Result<T, ClientError>,
) -> Result<T, CliError> {
    let progress = Progress::start(sites.source.output, &format!("copying {what}"));
    let (length, counter) = (download.stream.length(), progress.counter(download.stream.length()));
    let (mut writer, reader) = tokio::io::duplex(BUFFER);
    let mut sent = 0;
    let pump = async {
        while let Some(piece) = download.next().await? {
            match tokio::time::timeout(SILENCE, writer.write_all(&piece)).await {
                Err(_) => return sites.there(Err(silent(&sites.target))),
                // The target has answered early, and that answer has the reason.
                Ok(Err(_)) => break,
                Ok(Ok(())) => sent += piece.len() as u64,
            }
            counter.set(sent);
        }
        progress.step("storing");
        let _ = writer.shutdown().await;
        std::future::pending::<Result<T, CliError>>().await
    };
    let upload = Upload::new(reader);
    let upload = match length {
        Some(bytes) => upload.with_length(bytes),
        None => upload,
    };
    let done = tokio::select! {
        biased;
        failed = pump => failed,
        answer = send(upload) => sites.there(answer),
    }?;
    progress.finish(&format!("copied {what} ({})", show_bytes(sent)));
    Ok(done)
}
