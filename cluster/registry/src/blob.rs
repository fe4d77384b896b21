//! Downloads one blob: from mirrors or the registry, continued after interruptions, and checked.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_api::retry::Pauses;
use blixard_http_client::Body;
use http_body_util::BodyExt;
use hyper::body::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderMap};
use hyper::{Response, StatusCode};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::cache::Entry;
use crate::error::{Kind, RegistryError};
use crate::file::{BlobFile, Disk};
use crate::manifest::Blob;
use crate::source::{Item, Source};

/// The fewest bytes that count as progress. Otherwise a server could keep a download alive byte by byte.
const PIECE_BYTES: u64 = 64 << 10;
/// Pieces between the connection and the disk.
const QUEUE: usize = 8;
/// Time between two reports about a blob that another pull downloads.
const WATCH_PAUSE: Duration = Duration::from_millis(200);

/// Downloads `blob` to `path`. An earlier download may have left a part of it in the cache, or without a
/// cache at `path`. Reports how many bytes are there.
pub(crate) async fn fetch(
    sources: &[Arc<Source>],
    blob: &Blob,
    path: &Path,
    disk: &Disk,
    report: &(dyn Fn(u64) + Send + Sync),
) -> Result<(), RegistryError> {
    let mut failure = None;
    for (number, source) in (1..).zip(sources) {
        let transfer = Transfer { source, blob, path, disk, report, is_last: number == sources.len() };
        let result = match source.cached(Item::Blob(&blob.digest, 0)) {
            Some(entry) => transfer.run_in_cache(entry).await,
            None => transfer.run().await,
        };
        match result {
            Err(error) if error.kind() != Kind::NoSpace => failure = Some(error.after(failure)),
            result => return result,
        }
    }
    Err(failure.unwrap_or_else(|| RegistryError::new(Kind::Unavailable, "there is no registry to ask")))
}

struct Transfer<'a> {
    source: &'a Source,
    blob: &'a Blob,
    path: &'a Path,
    disk: &'a Disk,
    report: &'a (dyn Fn(u64) + Send + Sync),
    /// No other server can be asked instead.
    is_last: bool,
}

impl Transfer<'_> {
    async fn run_in_cache(&self, entry: Arc<Entry>) -> Result<(), RegistryError> {
        let mut waiting = pin!(entry.turn.lock());
        let _turn = loop {
            if let Ok(turn) = timeout(WATCH_PAUSE, &mut waiting).await {
                break turn;
            }
            let bytes = tokio::fs::metadata(&entry.path).await.map_or(0, |found| found.len());
            (self.report)(bytes.min(self.blob.size));
        };
        Transfer { path: &entry.path, ..*self }.run().await?;
        let (entry, path) = (Arc::clone(&entry), self.path.to_owned());
        blocking(move || entry.link(&path).map_err(|error| RegistryError::disk("store", &error))).await
    }

    /// Whether the server would send the blob to this user, whose manifest could name any digest. The status
    /// alone does not show that, because a login page has the status 200 too.
    async fn is_offered(&self) -> Result<bool, RegistryError> {
        let (Blob { digest, size }, time) = (self.blob, self.source.client.patience.blob);
        let started = Instant::now();
        let question = async {
            let headers = self.source.head(Item::Blob(digest, 0)).await?;
            if headers.as_ref().and_then(content_length) == Some(*size) {
                return Ok(true);
            }
            let last_byte = self.source.get(Item::Blob(digest, size.saturating_sub(1)), time).await?;
            let headers = last_byte.headers();
            Ok(content_range(headers).map_or(content_length(headers), |(_, whole)| whole) == Some(*size))
        };
        timeout(time, question).await.unwrap_or_else(|_| Err(self.stalled(started)))
    }

    async fn run(&self) -> Result<(), RegistryError> {
        let mut file = self.open().await?;
        if file.length > 0 && !self.is_offered().await? {
            self.discard()?;
            file = self.open().await?;
        }
        let mut has_old_part = file.length > 0;
        loop {
            file = self.complete(file).await?;
            (self.report)(file.length);
            if file.length == self.blob.size && file.digest() == self.blob.digest {
                return Ok(());
            }
            self.discard()?;
            // What an earlier download left may be damaged, for example after a power failure.
            if !has_old_part {
                return Err(self.damaged("does not have the announced digest"));
            }
            has_old_part = false;
            file = self.open().await?;
        }
    }

    async fn open(&self) -> Result<BlobFile, RegistryError> {
        let path = self.path.to_owned();
        blocking(move || BlobFile::open(&path).map_err(|error| RegistryError::disk("open", &error))).await
    }

    fn discard(&self) -> Result<(), RegistryError> {
        (self.report)(0);
        std::fs::remove_file(self.path)
            .map_err(|error| RegistryError::disk("remove a damaged part of", &error))
    }

    /// Downloads what is missing, over as many connections as it takes.
    async fn complete(&self, mut file: BlobFile) -> Result<BlobFile, RegistryError> {
        let (mut pauses, mut moved) = (Pauses::new(self.source.policy), Instant::now());
        while file.length < self.blob.size {
            (self.report)(file.length);
            let before = moved;
            let result;
            (file, result) = self.continue_from(file, &mut moved).await?;
            let Err(error) = result else { continue };
            if error.kind() == Kind::Damaged {
                self.discard()?;
            }
            if error.kind() != Kind::Unavailable || !self.is_last || self.source.tries < 2 {
                return Err(error);
            }
            if moved != before {
                pauses = Pauses::new(self.source.policy);
            }
            let pause = pauses.pause();
            if pause >= self.left(moved) {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
        Ok(file)
    }

    /// The time that remains for a download whose last progress was at `moved`.
    fn left(&self, moved: Instant) -> Duration {
        self.source.client.patience.blob.saturating_sub(moved.elapsed())
    }

    /// Downloads until the blob is whole or the connection ends, and sets `moved` to the time of the last
    /// progress. The outer error is one of the disk.
    async fn continue_from(
        &self,
        file: BlobFile,
        moved: &mut Instant,
    ) -> Result<(BlobFile, Result<(), RegistryError>), RegistryError> {
        let (from, left) = (file.length, self.left(*moved));
        // One request gets all of the time, because a cache may start over when it is asked again.
        let response = timeout(left, self.source.get(Item::Blob(&self.blob.digest, from), left)).await;
        let response = match response.unwrap_or_else(|_| Err(self.stalled(*moved))) {
            Ok(response) => response,
            Err(error) => return Ok((file, Err(error))),
        };
        let skip = match self.check(&response, from) {
            Ok(skip) => skip,
            Err(error) => return Ok((file, Err(error))),
        };
        let (sender, receiver) = mpsc::channel(QUEUE);
        let disk = self.disk.clone();
        let writer = tokio::task::spawn_blocking(move || file.append(receiver, &disk));
        let result = self.receive(response.into_body(), from, skip, moved, &sender).await;
        drop(sender);
        let file =
            writer.await.map_err(|error| RegistryError::new(Kind::Unavailable, error.to_string()))??;
        Ok((file, result))
    }

    /// Returns how many bytes at the beginning of the body are there already. Some servers ignore ranges.
    fn check(&self, response: &Response<Body>, from: u64) -> Result<u64, RegistryError> {
        let (skip, whole) = if response.status() == StatusCode::PARTIAL_CONTENT {
            let range = content_range(response.headers());
            if range.is_none_or(|(start, _)| start != from) {
                return Err(self.damaged("did not continue where it stopped"));
            }
            (0, range.and_then(|(_, whole)| whole))
        } else {
            (from, content_length(response.headers()))
        };
        match whole {
            Some(whole) if whole != self.blob.size => {
                Err(self.damaged(&format!("has {whole} bytes instead of {}", self.blob.size)))
            }
            _ => Ok(skip),
        }
    }

    async fn receive(
        &self,
        mut body: Body,
        from: u64,
        mut skip: u64,
        moved: &mut Instant,
        sender: &mpsc::Sender<Vec<Bytes>>,
    ) -> Result<(), RegistryError> {
        // Skipped bytes reset the timeout of this connection, but do not count as progress.
        let (mut length, mut heard) = (from, *moved);
        while length < self.blob.size {
            // Half of the time remains for a new connection, in case only this one is broken.
            let connections = self.source.tries.clamp(1, 2);
            let time = self.left(heard).min(self.source.client.patience.blob / connections);
            let mut piece = match timeout(time, next_piece(&mut body)).await {
                Ok(Ok(piece)) => piece,
                Ok(Err(error)) => return Err(self.interrupted(&format!("broke: {error}"))),
                Err(_) => return Err(self.stalled(heard)),
            };
            if piece.is_empty() {
                return Err(self.interrupted("ended too early"));
            }
            for part in &mut piece {
                let known = skip.min(length_of(part));
                let _ = part.split_to(usize::try_from(known).unwrap_or(0));
                skip -= known;
                length += length_of(part);
            }
            if length > self.blob.size {
                return Err(self.damaged("is longer than announced"));
            }
            if sender.send(piece).await.is_err() {
                // The writer failed, and returns the reason.
                return Ok(());
            }
            heard = Instant::now();
            if length - from >= PIECE_BYTES {
                *moved = heard;
            }
            (self.report)(length);
        }
        Ok(())
    }

    fn interrupted(&self, what: &str) -> RegistryError {
        let message = format!("the download from {} {what}", self.source.name);
        RegistryError::new(Kind::Unavailable, message).suggest("try again")
    }

    fn stalled(&self, since: Instant) -> RegistryError {
        let seconds = since.elapsed().as_secs_f32();
        self.interrupted(&format!("stalled for {seconds:.1} seconds")).suggest_more_time("layer-timeout-ms")
    }

    fn damaged(&self, what: &str) -> RegistryError {
        let message = format!("{} sent a damaged image: {} {what}", self.source.name, self.blob.digest);
        RegistryError::new(Kind::Damaged, message)
            .suggest("try again, or push the image to the registry again")
    }
}

/// Waits for at least [`PIECE_BYTES`] or the end.
async fn next_piece(body: &mut Body) -> Result<Vec<Bytes>, hyper::Error> {
    let (mut piece, mut length) = (Vec::new(), 0);
    while length < PIECE_BYTES
        && let Some(frame) = body.frame().await
    {
        if let Ok(data) = frame?.into_data() {
            length += length_of(&data);
            piece.push(data);
        }
    }
    Ok(piece)
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RegistryError> + Send + 'static,
) -> Result<T, RegistryError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(RegistryError::new(Kind::Unavailable, error.to_string())))
}

fn length_of(bytes: &Bytes) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// The first byte and, if the server knows it, the length of the whole file (RFC 9110 section 14.4).
fn content_range(headers: &HeaderMap) -> Option<(u64, Option<u64>)> {
    let range = headers.get(CONTENT_RANGE)?.to_str().ok()?.strip_prefix("bytes ")?;
    let (range, whole) = range.split_once('/')?;
    let (start, _) = range.split_once('-')?;
    Some((start.parse().ok()?, whole.parse().ok()))
}
