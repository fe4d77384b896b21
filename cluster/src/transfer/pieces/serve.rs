//! Sends offers and pieces to a member.

use std::io;
use std::pin::pin;
use std::time::Duration;

use blixard_agent_api::BlobRef;
use futures::StreamExt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{Offer, Uplink, WANT_BYTES_MAX, frames};
use crate::images::blobs::BlobStore;
use crate::images::pieces::{Holding, Source};
use crate::raft::peer::frame::{self, Frame, Kind};
use crate::raft::storage::blocking;
use crate::transfer::messages::{End, in_time, wrong};

/// Most entries, and most pieces, of one offer.
const OFFERED_MAX: usize = 1024;
/// A connection without wants and news is closed after this time. The receiver leaves much earlier.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Serves a request for pieces, if the `uplink` has a free place.
pub(in crate::transfer) async fn serve(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    blob: BlobRef,
    blobs: &BlobStore,
    uplink: &Uplink,
) -> io::Result<()> {
    let blobs = blobs.clone();
    let source = blocking(move || Ok(blobs.pieces().source(blob, blobs.open(blob.digest).ok()))).await?;
    let end = match (source, uplink.places.try_acquire()) {
        (None, _) => End::Missing,
        (Some(_), Err(_)) => End::Busy,
        (Some(source), Ok(_place)) => {
            let hash = async {
                source.complete_list().await?;
                std::future::pending().await
            };
            let is_given_up: io::Result<bool> =
                tokio::select! { sent = send(stream, &source, uplink) => sent, failed = hash => failed };
            if !is_given_up? {
                return Ok(());
            }
            End::Missing
        }
    };
    in_time(frame::write(stream, Kind::ContentEnd, 0, &serde_json::to_vec(&end)?)).await
}

/// Returns true if this node gives up its own copy before the receiver leaves.
async fn send(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    source: &Source,
    uplink: &Uplink,
) -> io::Result<bool> {
    let (reader, mut writer) = tokio::io::split(stream);
    let (mut wants, mut holding) = (pin!(frames(reader)), source.held.holding.subscribe());
    let (mut told, mut ahead) = (Told::default(), Ahead::default());
    loop {
        let (offer, has_ended) = {
            let holding = holding.borrow_and_update();
            (told.next(&holding), holding.has_ended)
        };
        if has_ended {
            return Ok(true);
        }
        if let Some(offer) = offer {
            in_time(frame::write(&mut writer, Kind::ContentOffer, 0, &serde_json::to_vec(&offer)?)).await?;
            continue;
        }
        tokio::select! {
            want = wants.next() => {
                let Some(want) = want else { return Ok(false) };
                let (offset, length, queued) = wanted(&want?)?;
                let (bytes, now) = (ahead.read(source, offset, length).await?, Instant::now());
                // A member that passes pieces on sends only as fast as it receives them.
                let due = if told.is_whole { uplink.due(length, queued, now) } else { now };
                if due > now {
                    tokio::time::sleep_until(due).await;
                }
                in_time(frame::write(&mut writer, Kind::ContentPart, offset, bytes)).await?;
            }
            Ok(()) = holding.changed() => {}
            () = tokio::time::sleep(IDLE_MAX) => return Ok(false),
        }
    }
}

/// The offset and the length that a frame asks for, and how long the last answer has waited in a queue.
fn wanted(frame: &Frame) -> io::Result<(u64, u64, Option<Duration>)> {
    let read = || {
        let ([length, queued_us], []) = frame.content.as_chunks() else { return None };
        let (length, queued_us) = (u64::from_le_bytes(*length), u64::from_le_bytes(*queued_us));
        let queued = (queued_us > 0).then(|| Duration::from_micros(queued_us));
        (frame.kind == Kind::ContentWant && length <= WANT_BYTES_MAX).then_some((
            frame.number,
            length,
            queued,
        ))
    };
    read().ok_or_else(|| wrong("not a request for a piece".into()))
}

/// Bytes that were read ahead, because a thread for each small want would cost more than its encryption.
#[derive(Default)]
struct Ahead {
    offset: u64,
    bytes: Vec<u8>,
}

impl Ahead {
    async fn read(&mut self, source: &Source, offset: u64, length: u64) -> io::Result<&[u8]> {
        if self.get(offset, length).is_none() {
            *self = Self { offset, bytes: source.read(offset, WANT_BYTES_MAX).await? };
        }
        self.get(offset, length).ok_or_else(|| wrong("a request beyond the end of a piece".into()))
    }

    fn get(&self, offset: u64, length: u64) -> Option<&[u8]> {
        let start = usize::try_from(offset.checked_sub(self.offset)?).ok()?;
        self.bytes.get(start..)?.get(..usize::try_from(length).ok()?)
    }
}

/// How many entries and pieces the receiver knows of.
#[derive(Default)]
struct Told {
    list: usize,
    pieces: usize,
    is_whole: bool,
}

impl Told {
    fn next(&mut self, holding: &Holding) -> Option<Offer> {
        let list = Vec::from_iter(holding.list.iter().skip(self.list).take(OFFERED_MAX).copied());
        self.list += list.len();
        let most = if self.list == holding.list.len() { OFFERED_MAX } else { 0 };
        let pieces = Vec::from_iter(holding.pieces.iter().skip(self.pieces).take(most).copied());
        self.pieces += pieces.len();
        self.is_whole = holding.is_whole;
        (!list.is_empty() || !pieces.is_empty()).then_some(Offer { list, pieces, is_whole: holding.is_whole })
    }
}
