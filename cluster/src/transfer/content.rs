//! Transfers content between members by its digest: a request, parts, an end. The receiver hashes the
//! content, so a member cannot pass on anything but what was asked for.
//!
//! This is for small content and older members. Everything else travels in [`super::pieces`].

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::image::PullProgress;
use blixard_images::Reserve;
use futures::FutureExt;
use futures::future::BoxFuture;
use ring::digest::{Context, SHA256};
use tempfile::TempPath;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::Transfers;
use super::messages::{Begin, End, check_room, in_time, send_request, wrong};
use super::pieces::{self, Fetch, Member, Outcome};
use super::senders::{first_sender, ranked};
use crate::images::blobs::{BlobStore, digest_of, hashed};
use crate::images::import::FREE_BYTES_MIN;
use crate::images::pieces::list::PIECE_BYTES;
use crate::raft::peer::Stream;
use crate::raft::peer::frame::{self, Kind};
use crate::raft::peer::server::ServeContent;
use crate::state::NodeId;
use crate::telemetry::meters;
use crate::watch;

/// Size of a part in bytes.
const PART_BYTES: usize = 256 << 10;
/// Lowest rate of a member, in bytes per second. Another member may be faster.
const RATE_MIN: u64 = 64 << 10;
/// How much longer than at this rate a transfer may take.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Limits how many members get content at a time.
pub(super) struct Places {
    /// Further members wait, and ask elsewhere when that takes too long.
    whole: Semaphore,
    pub pieces: pieces::Uplink,
}

impl Default for Places {
    fn default() -> Self {
        Self { whole: Semaphore::new(8), pieces: pieces::Uplink::default() }
    }
}

/// Sends the content of a store to other members.
pub struct ContentServer {
    blobs: BlobStore,
    places: Places,
}

impl ContentServer {
    /// Serves this store.
    pub fn new(blobs: BlobStore) -> Self {
        Self { blobs, places: Places::default() }
    }
}

impl ServeContent for ContentServer {
    fn serve<'a>(
        &'a self,
        mut stream: &'a mut dyn Stream,
        request: &'a [u8],
    ) -> BoxFuture<'a, io::Result<()>> {
        async move { serve(&mut stream, request, &self.blobs, &self.places).await }.boxed()
    }
}

fn next_part(mut file: File) -> io::Result<(File, Vec<u8>)> {
    let mut part = Vec::with_capacity(PART_BYTES);
    Read::by_ref(&mut file).take(PART_BYTES as u64).read_to_end(&mut part)?;
    Ok((file, part))
}

/// Serves a request for content.
pub(super) async fn serve(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &[u8],
    blobs: &BlobStore,
    places: &Places,
) -> io::Result<()> {
    let Begin { digest, pieces_of_bytes } = serde_json::from_slice(request)?;
    if let Some(size_bytes) = pieces_of_bytes {
        return pieces::serve(stream, BlobRef { digest, size_bytes }, blobs, &places.pieces).await;
    }
    let _place = places.whole.acquire().await.map_err(io::Error::other)?;
    let store = blobs.clone();
    let opened = crate::raft::storage::blocking(move || Ok(store.open(digest))).await?;
    let end = match opened {
        Err(_) => End::Missing,
        Ok(mut file) => loop {
            let part: Vec<u8>;
            (file, part) =
                tokio::task::spawn_blocking(move || next_part(file)).await.map_err(io::Error::other)??;
            if part.is_empty() {
                break End::Whole;
            }
            in_time(frame::write(stream, Kind::ContentPart, 0, &part)).await?;
        },
    };
    in_time(frame::write(stream, Kind::ContentEnd, 0, &serde_json::to_vec(&end)?)).await
}

/// Receives content into a new file in `folder`, as far as `reserve` allows. `None` when the other member
/// does not have it.
async fn receive(
    stream: &mut (impl AsyncRead + Unpin),
    blob: BlobRef,
    folder: &Path,
    mut reserve: Reserve,
) -> io::Result<Option<TempPath>> {
    let file = tempfile::NamedTempFile::new_in(folder)?;
    let (mut file, path): (File, TempPath) = file.into_parts();
    let mut hash = Context::new(&SHA256);
    let mut left = blob.size_bytes;
    let begin = Instant::now();
    loop {
        let part = in_time(frame::read(stream)).await?;
        let earned = Duration::from_secs(blob.size_bytes.saturating_sub(left) / RATE_MIN);
        if begin.elapsed() > earned.saturating_add(DELAY_MAX) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "it sends too slowly"));
        }
        let part = part.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        match part.kind {
            Kind::ContentPart => {
                let length = u64::try_from(part.content.len()).map_err(io::Error::other)?;
                left =
                    left.checked_sub(length).ok_or_else(|| wrong("more bytes than were asked for".into()))?;
                (file, hash, reserve) = tokio::task::spawn_blocking(move || {
                    reserve.take(length)?;
                    hash.update(&part.content);
                    file.write_all(&part.content).map(|()| (file, hash, reserve))
                })
                .await
                .map_err(io::Error::other)??;
            }
            Kind::ContentEnd => {
                if matches!(serde_json::from_slice(&part.content)?, End::Missing) {
                    return Ok(None);
                }
                let found = digest_of(hash)?;
                if left > 0 || found != blob.digest {
                    return Err(wrong(format!("it sent other content: {found}, with {left} bytes missing")));
                }
                return Ok(Some(path));
            }
            other => return Err(wrong(format!("unexpected frame within content: {other:?}"))),
        }
    }
}

/// Copies content from the other store of this host, if it is there and undamaged.
async fn copy_from_agent(blob: BlobRef, blobs: &BlobStore) -> bool {
    if blobs.has_own(blob.digest) || !blobs.has(blob.digest) {
        return false;
    }
    blobs.make_room(blob.size_bytes.saturating_add(FREE_BYTES_MIN)).await;
    let blobs = blobs.clone();
    let copied = tokio::task::spawn_blocking(move || {
        let mut reserve = Reserve::new(blobs.spool(), FREE_BYTES_MIN);
        let from = blobs.open(blob.digest).map_err(io::Error::other)?.take(blob.size_bytes);
        let mut to = tempfile::NamedTempFile::new_in(blobs.spool())?;
        let found = hashed(from, |part| {
            reserve.take(u64::try_from(part.len()).map_err(io::Error::other)?)?;
            to.write_all(part)
        })?;
        if found != blob.digest {
            return Err(wrong("the agent's copy is damaged".into()));
        }
        blobs.keep(blob.digest, &to.into_temp_path()).map_err(io::Error::other)
    });
    match copied.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(_) => true,
        Err(error) => {
            tracing::warn!(digest = %blob.digest, "cannot copy content from the agent: {error}");
            false
        }
    }
}

/// Asks whether the other member has the content, without reading more than its beginning.
async fn ask(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), digest: Digest) -> io::Result<bool> {
    send_request(stream, &Begin { digest, pieces_of_bytes: None }).await?;
    let first = in_time(frame::read(stream)).await?;
    let first = first.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    match first.kind {
        Kind::ContentPart => Ok(true),
        Kind::ContentEnd => Ok(matches!(serde_json::from_slice(&first.content)?, End::Whole)),
        other => Err(wrong(format!("unexpected frame within content: {other:?}"))),
    }
}

impl Transfers {
    /// Whether all nodes that keep this image are others, and each of them says that it has the content.
    pub async fn is_kept(&self, digest: Digest) -> bool {
        let keepers = self.consensus.replica().state().keepers(digest);
        for node in &keepers {
            if *node == self.consensus.node() || !self.has(*node, digest).await {
                return false;
            }
        }
        !keepers.is_empty()
    }

    /// Whether this node has the content of an image, or a node that keeps the image if this one does not.
    pub async fn has_content(&self, digest: Digest, blobs: &BlobStore) -> bool {
        if blobs.has(digest) {
            return true;
        }
        let keepers = self.consensus.replica().state().keepers(digest);
        if keepers.contains(&self.consensus.node()) {
            return false;
        }
        for node in keepers {
            if self.has(node, digest).await {
                return true;
            }
        }
        false
    }

    /// Asks another member whether it has this content.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn ask_for_content(&self, node: NodeId, digest: Digest) -> io::Result<bool> {
        ask(&mut in_time(self.consensus.connect_to(node)).await?, digest).await
    }

    async fn has(&self, node: NodeId, digest: Digest) -> bool {
        self.ask_for_content(node, digest).await.unwrap_or_else(|error| {
            tracing::debug!(%digest, node = node.0, "cannot ask another node for content: {error}");
            false
        })
    }

    /// Fetches content into this store, from the agent of this host or from any other member that has it.
    /// Callers that want the same content at the same time share one transfer.
    ///
    /// # Errors
    /// There is not enough room, or no member that answers has the content: then the last error of a member.
    pub async fn fetch_content(&self, blob: BlobRef, blobs: &BlobStore) -> io::Result<()> {
        let (transfers, store) = (self.clone(), blobs.clone());
        let fetch = |progress| async move {
            let fetched = transfers.fetch(blob, &store, &progress).await;
            meters::FETCHES.add(&[meters::result(&fetched)], 1);
            fetched.map_err(Arc::new)
        };
        let mut fetched = blobs.fetches().join(blob.digest, fetch);
        match fetched.end(|_| ()).await {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(io::Error::new(error.kind(), error)),
            None => Err(io::ErrorKind::Interrupted.into()),
        }
    }

    async fn fetch(
        &self,
        blob: BlobRef,
        blobs: &BlobStore,
        progress: &watch::Sender<PullProgress>,
    ) -> io::Result<()> {
        if copy_from_agent(blob, blobs).await {
            return Ok(());
        }
        let (digest, bytes, in_pieces) = (blob.digest, blob.size_bytes, blob.size_bytes > PIECE_BYTES);
        let mut members = ranked(&self.consensus.replica().state(), self.consensus.node(), blob, in_pieces);
        let (breakers, settings) = (&self.breakers, self.tuning.get().breaker);
        if in_pieces {
            let connect = |node| self.consensus.connect_to(node).boxed();
            let fetch =
                Fetch { blob, blobs, connect: &connect, breakers, settings, pace: &self.pace, progress };
            match fetch.run(members.clone()).await? {
                Outcome::Done(sent) => {
                    let sent = sent
                        .into_iter()
                        .map(|(node, pieces)| format!("{}:{pieces}", self.consensus.name_of(node)));
                    let pieces = Vec::from_iter(sent).join(",");
                    tracing::info!(%digest, bytes, pieces, "content fetched");
                    return Ok(());
                }
                Outcome::Older(older) => members.retain(|member| older.contains(&member.node)),
            }
        }
        check_room(blobs, bytes).await?;
        let members = members.into_iter().map(|Member { node, name, .. }| (node, name)).collect();
        let node =
            first_sender(members, breakers, settings, |node| self.fetch_from(node, blob, blobs)).await?;
        tracing::info!(%digest, node = node.0, bytes, "content fetched");
        Ok(())
    }

    async fn fetch_from(&self, node: NodeId, blob: BlobRef, blobs: &BlobStore) -> io::Result<bool> {
        let mut stream = in_time(self.consensus.connect_to(node)).await?;
        send_request(&mut stream, &Begin { digest: blob.digest, pieces_of_bytes: None }).await?;
        let reserve = Reserve::new(blobs.spool(), FREE_BYTES_MIN);
        let Some(path) = receive(&mut stream, blob, blobs.spool(), reserve).await? else { return Ok(false) };
        let blobs = blobs.clone();
        let kept = tokio::task::spawn_blocking(move || blobs.keep(blob.digest, &path));
        kept.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;
    use crate::transfer::messages::PART_MAX;

    fn store(folder: &Path, contents: &[&[u8]]) -> (BlobStore, Vec<BlobRef>) {
        let store = BlobStore::open_at(folder).unwrap();
        let keep = |content: &&[u8]| {
            let file = store.spool().join("x");
            std::fs::write(&file, content).unwrap();
            store.keep(Digest::from_bytes(Sha256::digest(content).into()), &file).unwrap()
        };
        let kept = contents.iter().map(keep).collect();
        (store, kept)
    }

    async fn request(blob: BlobRef, store: &BlobStore, folder: &Path) -> io::Result<Option<Vec<u8>>> {
        request_leaving(0, blob, store, folder).await
    }

    async fn request_leaving(
        free_bytes: u64,
        blob: BlobRef,
        store: &BlobStore,
        folder: &Path,
    ) -> io::Result<Option<Vec<u8>>> {
        let reserve = Reserve::new(folder, free_bytes);
        let (mut ours, mut theirs) = tokio::io::duplex(1 << 10);
        let request = serde_json::to_vec(&Begin { digest: blob.digest, pieces_of_bytes: None }).unwrap();
        let places = Places::default();
        let (_, received) = tokio::join!(
            serve(&mut theirs, &request, store, &places),
            receive(&mut ours, blob, folder, reserve)
        );
        Ok(received?.map(|path| std::fs::read(&path).unwrap()))
    }

    #[tokio::test]
    async fn content_arrives_whole_and_missing_content_is_reported() {
        let (there, here) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let long = vec![7; PART_BYTES * 2 + 1];
        let (store, kept) = store(there.path(), &[&long, b""]);
        assert_eq!(request(kept[0], &store, here.path()).await.unwrap().unwrap(), long);
        assert_eq!(request(kept[1], &store, here.path()).await.unwrap().unwrap(), b"");
        let none = BlobRef { digest: Digest::from_bytes([1; 32]), size_bytes: 1 };
        assert_eq!(request(none, &store, here.path()).await.unwrap(), None);
    }

    #[tokio::test]
    async fn content_that_does_not_fit_on_the_disk_leaves_no_file() {
        let (there, here) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (store, kept) = store(there.path(), &[b"content"]);
        let refused = request_leaving(u64::MAX, kept[0], &store, here.path()).await;
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(std::fs::read_dir(here.path()).unwrap().count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_from_a_member_that_is_too_slow_is_aborted() {
        let here = tempfile::tempdir().unwrap();
        let blob = BlobRef { digest: Digest::from_bytes([1; 32]), size_bytes: 1 << 30 };
        for part in [b"".as_slice(), b"x"] {
            let (mut ours, mut theirs) = tokio::io::duplex(1 << 10);
            let sent = async {
                while frame::write(&mut theirs, Kind::ContentPart, 0, part).await.is_ok() {
                    tokio::time::sleep(PART_MAX / 2).await;
                }
            };
            let received = async {
                let reserve = Reserve::new(here.path(), 0);
                let received = receive(&mut ours, blob, here.path(), reserve).await;
                drop(ours);
                received
            };
            let (received, ()) = tokio::join!(received, sent);
            assert_eq!(received.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test]
    async fn a_query_for_content_transfers_only_its_beginning() {
        let there = tempfile::tempdir().unwrap();
        let (store, kept) = store(there.path(), &[&vec![7; PART_BYTES * 40], b""]);
        let none = Digest::from_bytes([1; 32]);
        for (digest, has) in [(kept[0].digest, true), (kept[1].digest, true), (none, false)] {
            let (mut ours, mut theirs) = tokio::io::duplex(PART_BYTES);
            let served = async {
                let request = frame::read(&mut theirs).await.unwrap().unwrap();
                serve(&mut theirs, &request.content, &store, &Places::default()).await
            };
            let asked = async {
                let asked = super::ask(&mut ours, digest).await;
                drop(ours);
                asked
            };
            let (served, asked) = tokio::join!(served, asked);
            assert_eq!(asked.unwrap(), has);
            assert_eq!(served.is_ok(), digest != kept[0].digest, "a long transfer is broken off");
        }
    }

    #[tokio::test]
    async fn content_with_another_digest_or_size_is_refused_and_leaves_no_file() {
        let (there, here) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (store, kept) = store(there.path(), &[b"content"]);
        std::fs::write(there.path().join("blobs").join(kept[0].digest.hex()), b"Content").unwrap();
        assert!(request(kept[0], &store, here.path()).await.unwrap_err().to_string().contains("it sent"));
        for size_bytes in [6, 8] {
            let other = BlobRef { size_bytes, ..kept[0] };
            assert!(request(other, &store, here.path()).await.is_err(), "{size_bytes} bytes");
        }
        assert_eq!(std::fs::read_dir(here.path()).unwrap().count(), 0);
    }
}
