//! The source's end of a connection: comparisons, passes and cuts.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::blocks::{self, CHUNK, Chunks, Record, Sum, ZEROS, sum};
use crate::disk::{Disk, Extent, PIECE, invalid, nth};
use crate::head::Cut;
use crate::wire::{BYTES, Link, Reply, Request, State, WINDOW, json};

/// A hold follows a pass of at most this many bytes. Holds that end too late lower it, down to the first.
const LAST_PASS: (u64, u64) = (64 << 10, 4 << 20);
/// Most bytes that a hold reads into memory.
const HELD_MAX: u64 = 4 << 20;
/// The standby must flush after this many bytes. So its failures show early, and a commit is quick.
const UNFLUSHED_MAX: usize = 32 << 20;
/// Passes that do not shrink must have taken this long before the guest is slowed.
const PATIENCE: Duration = Duration::from_millis(200);
/// The lowest limit for a guest's writes in bytes per second, and the one above which it has none.
const LIMITS: (u64, u64) = (256 << 10, 4 << 30);

/// What writes to the disks.
pub trait Guest {
    /// The ranges that were written since the last call. On a new connection: since the last confirmed cut.
    fn take(&mut self) -> io::Result<Vec<Extent>>;
    /// Keeps back new writes, and waits for those in flight. The hold may end by itself.
    fn hold(&mut self) -> io::Result<()>;
    /// Ends the hold. Returns whether it has lasted until now.
    fn release(&mut self) -> io::Result<bool>;
    /// Limits writes to this many bytes per second.
    fn slow(&mut self, limit: Option<u64>) -> io::Result<()>;
}

/// The result of an attempt at a cut.
#[derive(Debug)]
pub struct Made {
    /// The standby has confirmed this. `None`: the hold was void, and the next attempt continues.
    pub cut: Option<Cut>,
    /// How long writes were held.
    pub held: Duration,
}

/// Sends disks to their standby. After an error it must be dropped, and the guest freed from its limit.
pub struct Sender {
    link: Box<dyn Link>,
    disks: Vec<Arc<dyn Disk>>,
    there: State,
    /// Records that are not sent yet, after the first byte of their frame.
    frame: Vec<u8>,
    unflushed: usize,
    last_pass: u64,
    limit: Option<u64>,
}

impl Sender {
    /// Asks the standby what it has. `disks` are in the order of its copies.
    ///
    /// # Errors
    /// The link or the standby fails, or that has other disks.
    pub fn new(mut link: Box<dyn Link>, disks: Vec<Arc<dyn Disk>>) -> io::Result<Self> {
        let Reply::State(there) = ask(&mut *link, &Request::State)? else { return Err(confused()) };
        if there.disks.len() != disks.len() {
            return Err(invalid("the standby expects other disks"));
        }
        Ok(Self { link, disks, there, frame: vec![BYTES], unflushed: 0, last_pass: LAST_PASS.1, limit: None })
    }

    /// The last cut that the standby has.
    pub fn cut_there(&self) -> Option<&Cut> {
        self.there.cut.as_ref()
    }

    /// Sends all that differs. A first copy is a comparison with blank disks.
    ///
    /// This must be the first use of the connection, and the guest's writes must be tracked already.
    ///
    /// # Errors
    /// A disk, the link or the standby fails.
    pub fn compare(&mut self) -> io::Result<()> {
        for (index, disk) in self.disks.clone().into_iter().enumerate() {
            // Beyond the end of a smaller disk the copy needs zeros, because the disk may grow.
            let size = nth(&self.there.disks, index)?.1;
            if size < disk.size()? {
                return Err(io::Error::other("the copy has not grown yet"));
            }
            let mut chunks = Chunks::new(&*disk)?;
            let mut sums = self.sums(index, 0).and_then(|()| self.sums_there())?;
            let mut window = 0;
            while window < size {
                // The standby reads its next window while this host reads the present one.
                let next = window + WINDOW;
                self.sums(index, next)?;
                for (offset, theirs) in (window..next.min(size)).step_by(CHUNK).zip(sums) {
                    let length = usize::try_from(size - offset).unwrap_or(CHUNK).min(CHUNK);
                    match chunks.at(offset)? {
                        None if theirs == ZEROS => {}
                        None => Record { disk: index, offset, length, data: None }.put(&mut self.frame)?,
                        Some(chunk) if is_same(chunk, theirs) => {}
                        Some(chunk) => blocks::put(&mut self.frame, index, offset, chunk.split_at(length).0)?,
                    }
                    self.send_frame(PIECE)?;
                }
                (sums, window) = (self.sums_there()?, next);
                self.pace()?;
            }
        }
        self.send_frame(1)
    }

    fn sums(&mut self, disk: usize, offset: u64) -> io::Result<()> {
        self.link.send(&json(&Request::Sums { disk, offset })?)
    }

    fn sums_there(&mut self) -> io::Result<Vec<Sum>> {
        let frame = self.link.receive()?;
        match frame.split_first() {
            Some((&BYTES, sums)) if sums.len() as u64 == WINDOW / CHUNK as u64 * 16 => {
                Ok(sums.as_chunks().0.to_vec())
            }
            _ => Err(reply(&frame).err().unwrap_or_else(confused)),
        }
    }

    /// Sends what the guest has written, and tries to end that with a cut above the number `after`.
    ///
    /// # Errors
    /// A disk, the guest, the link or the standby fails.
    pub fn cut(&mut self, guest: &mut dyn Guest, after: u64, token: u64) -> io::Result<Made> {
        self.passes(guest)?;
        let began = Instant::now();
        guest.hold()?;
        let at_ms = UNIX_EPOCH.elapsed().map_or(0, |it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
        let rest = guest.take()?;
        let fits = bytes_of(&rest) <= HELD_MAX;
        if fits {
            self.read(&rest, |_| Ok(()))?;
        }
        let sizes = self.there.disks.iter().zip(&self.disks);
        let disks =
            sizes.map(|((name, _), disk)| Ok((name.clone(), disk.size()?))).collect::<io::Result<_>>()?;
        let is_whole = guest.release()? && fits;
        let held = began.elapsed();
        self.send_frame(1)?;
        if !is_whole {
            self.send(if fits { &[] } else { &rest })?;
            self.last_pass = (self.last_pass / 2).max(LAST_PASS.0);
            return Ok(Made { cut: None, held });
        }
        let cut = Cut { number: self.there.number.max(after) + 1, token, at_ms, disks };
        ask(&mut *self.link, &Request::Commit(cut.clone()))?;
        (self.there.number, self.there.cut) = (cut.number, Some(cut.clone()));
        (self.unflushed, self.frame) = (0, vec![BYTES]);
        self.last_pass = (self.last_pass * 2).min(LAST_PASS.1);
        Ok(Made { cut: Some(cut), held })
    }

    /// Waits until the standby's disks have the last cut, and need no journal for it.
    ///
    /// # Errors
    /// The link or the standby fails.
    pub fn until_applied(&mut self) -> io::Result<()> {
        ask(&mut *self.link, &Request::State).map(drop)
    }

    /// Sends until little is left. Slows a guest that writes faster than that, and frees it step by step.
    fn passes(&mut self, guest: &mut dyn Guest) -> io::Result<()> {
        let (mut before, mut since, mut sent, mut has_slowed) = (u64::MAX, Instant::now(), 0_u64, false);
        loop {
            let extents = guest.take()?;
            let bytes = bytes_of(&extents);
            let is_last = bytes <= self.last_pass;
            if !is_last && bytes > before / 4 * 3 && since.elapsed() >= PATIENCE {
                let millis = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
                let rate = (sent.saturating_mul(1000) / millis).min(self.limit.unwrap_or(u64::MAX));
                self.limit = Some((rate / 2).max(LIMITS.0));
                guest.slow(self.limit)?;
                (since, sent, has_slowed) = (Instant::now(), 0, true);
            }
            self.send(&extents)?;
            (before, sent) = (bytes, sent.saturating_add(bytes));
            if is_last {
                break;
            }
        }
        if let Some(limit) = self.limit.filter(|_| !has_slowed) {
            self.limit = Some(limit * 2).filter(|limit| *limit < LIMITS.1);
            guest.slow(self.limit)?;
        }
        Ok(())
    }

    fn send(&mut self, extents: &[Extent]) -> io::Result<()> {
        self.read(extents, |sender| sender.send_frame(PIECE).and_then(|()| sender.pace()))?;
        self.send_frame(1)
    }

    /// Adds ranges to the frame, and calls `between` after each piece.
    fn read(&mut self, extents: &[Extent], between: fn(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let sizes = self.disks.iter().map(|disk| disk.size()).collect::<io::Result<Vec<u64>>>()?;
        let mut buffer = Vec::new();
        for extent in extents {
            let length = extent.length.min(nth(&sizes, extent.disk)?.saturating_sub(extent.offset));
            for (offset, length) in (Extent { length, ..*extent }).pieces(PIECE) {
                buffer.resize(length, 0);
                nth(&self.disks, extent.disk)?.read(&mut buffer, offset)?;
                blocks::put(&mut self.frame, extent.disk, offset, &buffer)?;
                between(self)?;
            }
        }
        Ok(())
    }

    /// Sends the records if they have at least this many bytes.
    fn send_frame(&mut self, least: usize) -> io::Result<()> {
        if self.frame.len() > least {
            self.link.send(&self.frame)?;
            self.unflushed += self.frame.len();
            self.frame.truncate(1);
        }
        Ok(())
    }

    fn pace(&mut self) -> io::Result<()> {
        if self.unflushed >= UNFLUSHED_MAX {
            ask(&mut *self.link, &Request::Flush)?;
            self.unflushed = 0;
        }
        Ok(())
    }
}

/// Against a blank copy, this needs no checksum.
fn is_same(chunk: &[u8], theirs: Sum) -> bool {
    if theirs == ZEROS { crate::disk::is_zero(chunk) } else { sum(chunk) == theirs }
}

fn bytes_of(extents: &[Extent]) -> u64 {
    extents.iter().fold(0, |sum, extent| sum.saturating_add(extent.length))
}

fn ask(link: &mut dyn Link, request: &Request) -> io::Result<Reply> {
    link.send(&json(request)?)?;
    reply(&link.receive()?)
}

fn reply(frame: &[u8]) -> io::Result<Reply> {
    match serde_json::from_slice(frame.get(1..).unwrap_or_default())? {
        Reply::Failed(reason) => Err(io::Error::other(reason)),
        reply => Ok(reply),
    }
}

fn confused() -> io::Error {
    invalid("the standby's reply does not fit the request")
}
