//! Copies between real stores, over connections that the tests can break.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use blixard_agent_api::{BlobRef, Digest};
use futures::FutureExt;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf};

use super::{Fetch, Member, Outcome};
use crate::images::blobs::BlobStore;
use crate::images::pieces::list::PIECE_BYTES;
use crate::images::pieces::{Partial, list};
use crate::raft::peer::{Stream, frame};
use crate::resilience::Breakers;
use crate::state::NodeId;
use crate::transfer::content::{self, Places};
use crate::transfer::messages::Begin;
use crate::watch;

const PIECES: usize = 9;

/// Content whose last piece is short.
fn content() -> (BlobRef, Vec<u8>) {
    let mut bytes = vec![0; ((PIECES - 1) << 20) + 1000];
    SmallRng::seed_from_u64(1).fill_bytes(&mut bytes);
    let digest = Digest::from_bytes(Sha256::digest(&bytes).into());
    (BlobRef { digest, size_bytes: bytes.len() as u64 }, bytes)
}

/// Fails as TLS does if a record was damaged on the way.
struct BadRecord;

impl AsyncRead for BadRecord {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::InvalidData.into()))
    }
}

/// A member. The time of the tests is simulated, so the rate of its link is exact.
#[derive(Clone)]
struct Node {
    folder: Arc<TempDir>,
    blobs: BlobStore,
    places: Arc<Places>,
    is_near: bool,
    is_older: bool,
    /// Each connection ends with a [`BadRecord`] after this many bytes.
    intact_bytes: u64,
    /// It is out of reach once it has sent this many bytes.
    bytes_left: Arc<std::sync::Mutex<u64>>,
    /// All its connections share one link.
    link: Arc<tokio::sync::Mutex<()>>,
}

impl Node {
    fn empty() -> Self {
        let folder = Arc::new(TempDir::new().unwrap());
        let (blobs, bytes_left) = (BlobStore::open_at(folder.path()).unwrap(), Arc::new(u64::MAX.into()));
        let (places, link) = (Arc::default(), Arc::default());
        Self {
            folder,
            blobs,
            places,
            is_near: true,
            is_older: false,
            intact_bytes: u64::MAX,
            bytes_left,
            link,
        }
    }

    fn with(blob: BlobRef, bytes: &[u8]) -> Self {
        let node = Self::empty();
        fs::write(node.blobs.spool().join("x"), bytes).unwrap();
        node.blobs.keep(blob.digest, &node.blobs.spool().join("x")).unwrap();
        node
    }

    fn breaking_after(self, pieces: u64) -> Self {
        *self.bytes_left.lock().unwrap() = pieces * PIECE_BYTES + PIECE_BYTES / 2;
        self
    }

    fn damage(&self, folder: &str, blob: BlobRef, piece: usize) {
        let file = File::options().write(true).open(self.folder.path().join(folder).join(blob.digest.hex()));
        file.unwrap().write_all_at(b"damage", list::span(blob, piece).0).unwrap();
    }

    fn partial_files(&self) -> usize {
        fs::read_dir(self.folder.path().join("partial")).unwrap().count()
    }

    fn connect(&self) -> io::Result<Box<dyn Stream>> {
        if *self.bytes_left.lock().unwrap() == 0 {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let ((ours, near), (far, mut theirs)) = (tokio::io::duplex(1 << 16), tokio::io::duplex(1 << 16));
        tokio::spawn(self.clone().carry(near, far));
        let node = self.clone();
        tokio::spawn(async move {
            let mut begin: Begin =
                serde_json::from_slice(&frame::read(&mut theirs).await.ok()??.content).ok()?;
            begin.pieces_of_bytes.take_if(|_| node.is_older);
            let request = serde_json::to_vec(&begin).unwrap();
            content::serve(&mut theirs, &request, &node.blobs, &node.places).await.ok()
        });
        if self.intact_bytes == u64::MAX {
            return Ok(Box::new(ours));
        }
        let (reader, writer) = tokio::io::split(ours);
        Ok(Box::new(tokio::io::join(reader.take(self.intact_bytes).chain(BadRecord), writer)))
    }

    /// Passes on at most 32 KiB in a millisecond.
    async fn carry(self, near: DuplexStream, far: DuplexStream) {
        let ((mut wants, mut to_near), (mut answers, mut to_far)) =
            (tokio::io::split(near), tokio::io::split(far));
        let send = async {
            let mut bytes = vec![0; 32 << 10];
            while let Ok(count @ 1..) = answers.read(&mut bytes).await {
                let turn = self.link.lock().await;
                tokio::time::sleep(Duration::from_millis(1)).await;
                drop(turn);
                let left = {
                    let mut left = self.bytes_left.lock().unwrap();
                    *left = left.saturating_sub(count as u64);
                    *left
                };
                if left == 0 || to_near.write_all(&bytes[..count]).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! { () = send => {}, _ = tokio::io::copy(&mut wants, &mut to_far) => {} }
    }

    async fn try_fetch(&self, blob: BlobRef, from: &[&Self]) -> io::Result<Outcome> {
        let member = |(node, other): (NodeId, &&Self)| Member {
            node,
            name: node.to_string(),
            is_near: other.is_near,
            is_likely: true,
            is_doubtful: false,
        };
        let connect =
            |node: NodeId| std::future::ready(from[usize::try_from(node.0).unwrap()].connect()).boxed();
        let (breakers, progress) = (&Breakers::default(), &watch::Sender::new(Default::default()));
        let fetch = Fetch {
            blob,
            blobs: &self.blobs,
            connect: &connect,
            breakers,
            settings: Default::default(),
            pace: &Default::default(),
            progress,
        };
        fetch.run((0..).map(NodeId).zip(from).map(member).collect()).await
    }

    /// Returns how many pieces each member has sent.
    async fn fetch(&self, blob: BlobRef, from: &[&Self]) -> Vec<usize> {
        let sent: BTreeMap<_, _> = match self.try_fetch(blob, from).await.unwrap() {
            Outcome::Done(sent) => sent,
            older => panic!("{older:?}"),
        };
        let kept = crate::images::blobs::hashed(self.blobs.open_own(blob.digest).unwrap(), |_| Ok(()));
        assert_eq!((kept.unwrap(), self.partial_files()), (blob.digest, 0));
        (0..).zip(from).map(|(node, _)| sent.get(&NodeId(node)).copied().unwrap_or(0)).collect()
    }

    async fn failure(&self, blob: BlobRef, from: &[&Self]) -> String {
        let error = self.try_fetch(blob, from).await.unwrap_err();
        assert!(!self.blobs.has(blob.digest));
        error.to_string()
    }
}

#[tokio::test(start_paused = true)]
async fn pieces_come_from_all_holders_at_once_and_one_that_breaks_is_replaced() {
    let (blob, bytes) = content();
    let (one, two) = (Node::with(blob, &bytes), Node::with(blob, &bytes));
    let sent = Node::empty().fetch(blob, &[&one, &Node::empty(), &two]).await;
    assert!(sent[0] >= 3 && sent[2] >= 3 && sent[0] + sent[2] == PIECES, "{sent:?}");
    let sent = Node::empty().fetch(blob, &[&one.breaking_after(1), &two]).await;
    assert!(sent[0] <= 2 && sent[0] + sent[1] == PIECES, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_copy_continues_after_a_restart_and_fetches_damaged_pieces_again() {
    let (blob, bytes) = content();
    let mut node = Node::empty();
    node.failure(blob, &[&Node::with(blob, &bytes).breaking_after(5)]).await;
    node.blobs = BlobStore::open_at(node.folder.path()).unwrap();
    let present = Partial::open(node.blobs.pieces(), blob).unwrap().present();
    assert!(matches!(present.len(), 5 | 6), "{present:?}");
    node.damage("partial", blob, present[1]);
    assert_eq!(node.fetch(blob, &[&Node::with(blob, &bytes)]).await, [PIECES - present.len() + 1]);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_wrong_piece_is_left_for_another() {
    let (blob, bytes) = content();
    let (bad, good) = (Node::with(blob, &bytes), Node::with(blob, &bytes));
    // Its list is right, because it was made before the damage.
    Node::empty().fetch(blob, &[&bad]).await;
    (0..PIECES).for_each(|piece| bad.damage("blobs", blob, piece));
    let node = Node::empty();
    assert!(node.failure(blob, &[&bad]).await.contains("does not fit its own list"));
    assert_eq!(node.partial_files(), 0);
    assert_eq!(node.fetch(blob, &[&bad, &good]).await, [0, PIECES]);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_wrong_list_is_left_for_another() {
    let (blob, bytes) = content();
    let (damaged, good) = (Node::with(blob, &bytes), Node::with(blob, &bytes));
    damaged.damage("blobs", blob, 2);
    assert!(Node::empty().failure(blob, &[&damaged]).await.contains("its copy has another digest"));
    Node::empty().fetch(blob, &[&damaged, &good]).await;

    // This list ends with the right digest, and all pieces but the last fit it.
    let source = damaged.blobs.pieces().source(blob, damaged.blobs.open(blob.digest).ok()).unwrap();
    let mut forged = bytes.clone();
    forged[2 << 20..][..6].copy_from_slice(b"damage");
    source.held.holding.send_modify(|holding| {
        (holding.list, holding.pieces) = (Vec::new(), (0..PIECES).collect());
        for (piece, bytes) in forged.chunks(1 << 20).enumerate().take(PIECES - 1) {
            holding.list.push(list::entry(blob, piece, holding.list.last().copied(), bytes));
        }
        holding.list.push(blob.digest);
    });
    assert!(Node::empty().failure(blob, &[&damaged]).await.contains("piece 8 does not fit"));
    let (node, late) = (Node::empty(), good.link.lock().await);
    let from = [&damaged, &good];
    let (sent, ()) = tokio::join!(node.fetch(blob, &from), async move {
        tokio::time::sleep(Duration::from_millis(20)).await;
        drop(late);
    });
    // Pieces that fit both lists are not fetched again.
    assert!(sent[1] >= 2 && sent[0] + sent[1] <= PIECES + 1, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn receivers_pass_pieces_on_so_that_the_only_holder_sends_few_twice() {
    let mut bytes = vec![0; 24 << 20];
    SmallRng::seed_from_u64(2).fill_bytes(&mut bytes);
    let blob = BlobRef { digest: Digest::from_bytes(Sha256::digest(&bytes).into()), size_bytes: 24 << 20 };
    let (holder, nodes) = (Node::with(blob, &bytes), [(); 3].map(|()| Node::empty()));
    let fetch =
        async |at: usize| nodes[at].fetch(blob, &[&holder, &nodes[(at + 1) % 3], &nodes[(at + 2) % 3]]).await;
    let sent = futures::future::join_all([0, 1, 2].map(fetch)).await;
    assert!(sent.iter().map(|sent| sent[0]).sum::<usize>() < 2 * 24, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn another_zone_is_used_only_when_this_one_cannot_send() {
    let (blob, bytes) = content();
    let (far, near) = (Node { is_near: false, ..Node::with(blob, &bytes) }, Node::with(blob, &bytes));
    assert_eq!(Node::empty().fetch(blob, &[&far, &near]).await, [0, PIECES]);
    let sent = Node::empty().fetch(blob, &[&far, &near.breaking_after(2), &Node::empty()]).await;
    assert!(sent[1] >= 2 && sent[0] + sent[1] == PIECES, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_member_is_overtaken_and_a_busy_one_is_waited_for() {
    let (blob, bytes) = content();
    let (silent, busy) = (Node::with(blob, &bytes), Node::with(blob, &bytes));
    let (node, from) = (Node::empty(), [&silent, &busy]);
    let places = busy.places.pieces.places.acquire_many(24).await.unwrap();
    let (sent, _hangs) = tokio::join!(node.fetch(blob, &from), async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let hangs = silent.link.lock().await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        drop(places);
        hangs
    });
    assert!(sent[1] >= PIECES - 2, "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn older_members_are_named_for_a_whole_copy_and_get_the_request_that_they_know() {
    let (blob, bytes) = content();
    let (older, node) = (Node { is_older: true, ..Node::with(blob, &bytes) }, Node::empty());
    let lacking = Node { is_older: true, ..Node::empty() };
    let outcome = node.try_fetch(blob, &[&lacking, &older]).await.unwrap();
    assert!(matches!(&outcome, Outcome::Older(nodes) if *nodes == [1].map(NodeId).into()), "{outcome:?}");
    assert_eq!(node.failure(blob, &[&lacking, &Node::empty()]).await, "no other node has it");
    assert_eq!(node.partial_files(), 0);
    assert_eq!(node.fetch(blob, &[&older, &Node::with(blob, &bytes)]).await, [0, PIECES]);
    let whole = serde_json::to_value(Begin { digest: blob.digest, pieces_of_bytes: None }).unwrap();
    assert_eq!(whole, serde_json::json!({"digest": blob.digest}));
}

#[tokio::test(start_paused = true)]
async fn partial_files_are_removed_when_they_are_old_or_room_is_needed_but_not_while_in_use() {
    let (blob, bytes) = content();
    let (node, day) = (Node::empty(), Duration::from_secs(86_400));
    let interrupt = async || node.failure(blob, &[&Node::with(blob, &bytes).breaking_after(1)]).await;
    interrupt().await;
    assert_eq!(node.blobs.pieces().sweep(|_| day), 0);
    let in_use = Partial::open(node.blobs.pieces(), blob).unwrap();
    assert!(in_use.finish(&node.blobs).is_err());
    assert_eq!(node.blobs.pieces().sweep(|_| Duration::ZERO), 0);
    drop(in_use);
    assert_eq!(node.blobs.pieces().sweep(|_| Duration::ZERO), 1);
    interrupt().await;
    node.blobs.make_room(u64::MAX).await;
    assert_eq!(node.partial_files(), 1, "its removal would not make that much room");
    node.blobs.pieces().free(1);
    assert_eq!(node.partial_files(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_partial_file_that_cannot_be_read_is_removed() {
    let (blob, bytes) = content();
    let (node, holder) = (Node::empty(), Node::with(blob, &bytes));
    node.failure(blob, &[&Node::with(blob, &bytes).breaking_after(2)]).await;
    let (from, late) = ([&holder], holder.link.lock().await);
    let (_error, ()) = tokio::join!(node.failure(blob, &from), async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        // The copy has found its pieces by now, and cannot read them any more.
        fs::write(node.folder.path().join("partial").join(blob.digest.hex()), b"short").unwrap();
        drop(late);
    });
    assert_eq!(node.partial_files(), 0);
    assert_eq!(node.fetch(blob, &from).await, [PIECES]);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_holder_is_refused_without_reading_its_file_again_until_that_changes() {
    let (blob, bytes) = content();
    let holder = Node::with(blob, &bytes);
    holder.damage("blobs", blob, 2);
    assert!(Node::empty().failure(blob, &[&holder]).await.contains("its copy has another digest"));
    let path = holder.folder.path().join("blobs").join(blob.digest.hex());
    let file = File::options().write(true).open(path).unwrap();
    let damaged_at = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&bytes, 0).unwrap();
    file.set_modified(damaged_at).unwrap();
    assert!(Node::empty().failure(blob, &[&holder]).await.contains("its copy has another digest"));
    file.set_modified(damaged_at + Duration::from_secs(1)).unwrap();
    assert_eq!(Node::empty().fetch(blob, &[&holder]).await, [PIECES]);
}

#[tokio::test(start_paused = true)]
async fn a_member_is_asked_again_after_the_network_has_damaged_a_record() {
    let (blob, bytes) = content();
    let holder = Node { intact_bytes: 4 * PIECE_BYTES, ..Node::with(blob, &bytes) };
    assert_eq!(Node::empty().fetch(blob, &[&holder]).await, [PIECES]);
}
