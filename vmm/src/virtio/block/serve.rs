//! Serves the queue of a disk: begins requests, completes finished ones, and keeps those that must wait.

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use super::BlockFailure;
use super::changed::Changed;
use super::counts::{Begun, Counts, Kind};
use super::engine::{Engine, Finished, Operation};
use super::gather::Gather;
use super::request::{ID_LENGTH, Limits, Range, Request, Status, parse};
use super::tracked::Tracked;
use super::written::Written;
use crate::virtio::chain::Chain;
use crate::virtio::device::{GuestMemory, Interrupt};
use crate::virtio::iovec::{self, IoVecs};
use crate::virtio::queue::Queue;
use crate::virtio::rate::Limiter;

/// Requests begun before other devices get their turn.
const REQUESTS_PER_TURN: usize = 64;
/// Bytes of requests begun before other devices get their turn.
const BYTES_PER_TURN: u64 = 4 << 20;
/// Bytes transferred before finished requests are published. Many small requests thus share one interrupt,
/// and none waits for longer than it takes to copy this much.
const BYTES_PER_ANSWER: u64 = 512 << 10;

/// The queue of a disk whose driver is ready.
pub(super) struct Active {
    memory: Arc<GuestMemory>,
    pub queue: Queue,
    pub interrupt: Arc<dyn Interrupt>,
    /// The newest request, held back by the rate limit, by the standby, or because the backing has no room
    /// for its zeroes. In the last case it has been admitted and counted, and has a start time.
    held: Option<(Chain, Option<Paid>)>,
    /// The backing has no room, so no request is started.
    pub full: bool,
    /// The newest request was a discard or wrote zeroes. These block the thread, so each ends the turn.
    has_blocked: bool,
    /// The standby has held a request back.
    is_gated: bool,
    /// A write or a flush is among the answers that are not published.
    has_answered_write: bool,
    /// These answers wait, because the standby's bound is exceeded.
    withholds: bool,
    /// Writes and flushes that wait for room.
    waiting: Vec<Finished>,
    /// Requests that the engine works on, by the head of their chain.
    in_flight: Vec<Option<InFlight>>,
    spare: Vec<IoVecs>,
    /// Kept for its allocation.
    done: Vec<Finished>,
    /// The driver did not negotiate FLUSH, so a finished write must be durable (virtio 1.3 section 5.2.6.2).
    durable: bool,
    gather: Gather,
}

/// A write-zeroes request that was charged and counted before it had to wait for room.
struct Paid {
    begun: Begun,
    /// The bytes and operations it was charged for.
    cost: (u64, u64),
}

struct InFlight {
    chain: Chain,
    /// Bytes filled in before the status if the request succeeds.
    filled: u32,
    /// What it writes: offset and length.
    writes: (u64, u64),
    begun: Begun,
}

/// What serving the queue needs besides [`Active`].
pub(super) struct Work<'a> {
    pub id: &'a [u8; ID_LENGTH],
    pub limits: Limits,
    pub engine: &'a mut Engine,
    pub limiter: Option<&'a mut Limiter>,
    pub counts: &'a mut Counts,
    pub written: &'a mut Written,
    pub changed: &'a mut Changed,
    pub standby: Option<&'a Tracked>,
}

impl Work<'_> {
    /// Records a write that has finished or failed.
    fn wrote(&mut self, offset: u64, length: u64) {
        self.written.add(offset, length);
        self.standby.iter().for_each(|standby| standby.wrote(offset, length));
    }
}

impl Active {
    /// Begins with nothing in flight. With `durable` the driver did not negotiate FLUSH.
    pub fn new(memory: GuestMemory, queue: Queue, interrupt: Arc<dyn Interrupt>, durable: bool) -> Self {
        Self {
            memory: Arc::new(memory),
            in_flight: (0..queue.size()).map(|_| None).collect(),
            queue,
            interrupt,
            held: None,
            full: false,
            has_blocked: false,
            is_gated: false,
            has_answered_write: false,
            withholds: false,
            waiting: Vec::new(),
            spare: Vec::new(),
            done: Vec::new(),
            durable,
            gather: Gather::new(),
        }
    }

    /// Ignores the queue until the next reset.
    pub fn stop(&mut self) {
        self.queue = Queue::disabled(0);
        self.held = None;
        self.full = false;
        self.waiting.clear();
    }

    /// Offset and length of each write that has begun and is not complete, also if it waits for room.
    pub fn writes_in_flight(&self) -> impl Iterator<Item = (u64, u64)> {
        self.in_flight.iter().flatten().map(|request| request.writes)
    }

    /// Whether the standby has kept something waiting, and no longer does. True only once.
    pub fn may_go_on(&mut self, standby: Option<&Tracked>) -> bool {
        let may = (self.is_gated && standby.is_none_or(Tracked::may_write))
            || (self.withholds && !standby.is_some_and(Tracked::is_late));
        if may {
            (self.is_gated, self.withholds) = (false, false);
        }
        may
    }

    /// Begins requests and completes finished ones. Returns true if work is left for another turn.
    pub fn serve(&mut self, work: &mut Work<'_>) -> Result<bool, BlockFailure> {
        let more = self.begin_all(work)?;
        let mut done = std::mem::take(&mut self.done);
        let again = work.engine.poll(&mut done).map_err(BlockFailure::Engine)?;
        let room = more && !work.engine.is_full();
        self.finish_all(&mut done, work)?;
        self.done = done;
        // A full engine wakes us when it has room.
        Ok(room || again)
    }

    fn begin_all(&mut self, work: &mut Work<'_>) -> Result<bool, BlockFailure> {
        work.counts.read_clock();
        let transferred = |counts: &Counts| counts.read_bytes + counts.write_bytes;
        let before = transferred(work.counts);
        let mut published = before;
        for _ in 0..REQUESTS_PER_TURN {
            if self.full {
                return Ok(false);
            }
            if work.engine.is_full() {
                break;
            }
            let (chain, begun) = match self.held.take() {
                Some(held) => held,
                None => match self.next(work)? {
                    Some(chain) => (chain, None),
                    None if self.queue.enable_kicks()? => continue,
                    None => return Ok(false),
                },
            };
            self.begin(chain, begun, work)?;
            let has_blocked = std::mem::take(&mut self.has_blocked);
            if self.held.is_some() {
                // The limiter's timer, the standby or `try_again` continues with it.
                return Ok(false);
            }
            if has_blocked {
                return Ok(self.queue.enable_kicks()?);
            }
            let now = transferred(work.counts);
            if now - published >= BYTES_PER_ANSWER {
                self.publish(work.standby)?;
                published = now;
            }
            if now - before >= BYTES_PER_TURN {
                break;
            }
        }
        Ok(true)
    }

    /// Takes the next request. Waits a moment for it if that may save the guest an interrupt.
    fn next(&mut self, work: &mut Work<'_>) -> Result<Option<Chain>, BlockFailure> {
        // The engine submits its requests after the turn, so a wait would delay them.
        let may_wait = self.queue.has_unpublished() && work.engine.in_flight() == 0;
        if may_wait && !self.queue.has_available()? {
            let has_arrived = self.gather.wait(|limit| self.queue.poll(limit))?;
            if !has_arrived {
                self.publish(work.standby)?;
            }
            work.counts.read_clock();
        }
        Ok(self.queue.pop()?)
    }

    /// Restarts the requests that wait for room.
    pub fn try_again(&mut self, work: &mut Work<'_>) -> Result<bool, BlockFailure> {
        self.full = false;
        work.counts.read_clock();
        let has_waited = !self.waiting.is_empty();
        for write in std::mem::take(&mut self.waiting) {
            if self.full {
                self.waiting.push(write);
            } else if let Some(finished) = work.engine.start(write.id, write.operation, write.buffers) {
                self.finish(finished, work)?;
            }
        }
        if has_waited {
            // Otherwise the VM would count as running until the ring reports that there is still no room.
            self.drain(work)?;
        }
        self.serve(work)
    }

    /// Waits until nothing is in flight, and completes those requests.
    pub fn drain(&mut self, work: &mut Work<'_>) -> Result<bool, BlockFailure> {
        let mut done = Vec::new();
        work.engine.drain(&mut done);
        self.finish_all(&mut done, work)?;
        Ok(false)
    }

    /// Drains the queue of a paused VM. A snapshot has no place for answers that the standby withholds, so
    /// they are published. Their requests have begun within the bound.
    pub fn settle(&mut self, work: &mut Work<'_>) -> Result<bool, BlockFailure> {
        self.drain(work)?;
        self.publish(None).map(|()| false)
    }

    fn finish_all(&mut self, done: &mut Vec<Finished>, work: &mut Work<'_>) -> Result<(), BlockFailure> {
        if !done.is_empty() {
            work.counts.read_clock();
        }
        for finished in done.drain(..) {
            self.finish(finished, work)?;
        }
        self.publish(work.standby)
    }

    fn publish(&mut self, standby: Option<&Tracked>) -> Result<(), BlockFailure> {
        self.withholds = self.has_answered_write && standby.is_some_and(Tracked::is_late);
        if self.withholds {
            return Ok(());
        }
        self.has_answered_write = false;
        if self.queue.publish()? {
            self.interrupt.used(self.queue.index());
        }
        Ok(())
    }

    /// Begins a request. `paid` is set if it waited for room.
    fn begin(&mut self, chain: Chain, paid: Option<Paid>, work: &mut Work<'_>) -> Result<(), BlockFailure> {
        let request = parse(&chain, &self.memory, work.limits)?;
        let only_reads = matches!(request, Ok(Request::Read(..) | Request::Id) | Err(_));
        if !only_reads && work.standby.is_some_and(|standby| !standby.may_write()) {
            (self.held, self.is_gated) = (Some((chain, paid)), true);
            return Ok(());
        }
        // The guest may have changed the request while it waited. One that costs more, or is of another kind,
        // is charged and counted like a new one.
        let covers = |paid: &Paid, (bytes, operations)| bytes <= paid.cost.0 && operations <= paid.cost.1;
        let paid = paid.filter(
            |paid| matches!(&request, Ok(zeroes @ Request::WriteZeroes(_)) if covers(paid, zeroes.cost())),
        );
        if let (None, Some(limiter)) = (&paid, &mut work.limiter) {
            // A held request is parsed again when its time has come. If the guest has changed it, the new
            // content is charged and executed.
            let (bytes, operations) = request.as_ref().map_or((0, 1), Request::cost);
            if !limiter.admit(bytes, operations).map_err(BlockFailure::Limit)? {
                self.held = Some((chain, None));
                return Ok(());
            }
        }
        let request = match request {
            Ok(request) => request,
            Err(status) => return self.answer(chain, 0, status, work.counts),
        };
        let mut buffers = self.spare.pop().unwrap_or_else(|| IoVecs::new(&self.memory));
        buffers.clear();
        let mut writes = (0, 0);
        let (operation, filled, kind) = match request {
            Request::Id => {
                let mut writer = chain.writer(&self.memory);
                writer.write(work.id)?;
                return self.answer(chain, ID_LENGTH, Status::Ok, work.counts);
            }
            Request::Discard(ranges) => {
                // This may take long: publish what is finished.
                self.publish(work.standby)?;
                self.has_blocked = true;
                let begun = work.counts.begin(Kind::Discard);
                let discard = |r: &Range| work.engine.backing().discard(r.offset, r.length);
                ranges.iter().for_each(|r| work.changed.add(r.offset, r.length));
                let status = each(&ranges, discard);
                ranges.iter().for_each(|r| work.wrote(r.offset, r.length));
                self.has_answered_write = true;
                work.counts.read_clock();
                work.counts.end(begun);
                return self.answer(chain, 0, status, work.counts);
            }
            Request::WriteZeroes(ranges) => {
                self.publish(work.standby)?;
                self.has_blocked = true;
                let begun = paid.map_or_else(|| work.counts.begin(Kind::WriteZeroes), |paid| paid.begun);
                let full = Cell::new(false);
                let zero = |r: &Range| {
                    let result = work.engine.write_zeroes(r.offset, r.length, r.unmap);
                    result.inspect_err(|error| full.set(work.engine.backing().write_must_wait(error)))
                };
                ranges.iter().for_each(|r| work.changed.add(r.offset, r.length));
                let mut status = each(&ranges, zero);
                ranges.iter().for_each(|r| work.wrote(r.offset, r.length));
                self.has_answered_write = true;
                if self.durable && status == Status::Ok && work.engine.flush().is_err() {
                    status = Status::IoError;
                }
                if full.get() {
                    // The whole request is repeated later. Zeroing a range twice is harmless.
                    self.full = true;
                    let cost = Request::WriteZeroes(ranges).cost();
                    self.held = Some((chain, Some(Paid { begun, cost })));
                    return Ok(());
                }
                work.counts.read_clock();
                work.counts.end(begun);
                return self.answer(chain, 0, status, work.counts);
            }
            Request::Read(offset, length) => {
                work.counts.read_bytes += length as u64;
                buffers.add_writable(chain.writer(&self.memory).split(length)?)?;
                (Operation::Read(offset), length, Kind::Read)
            }
            Request::Write(offset, length) => {
                work.counts.write_bytes += length as u64;
                writes = (offset, length as u64);
                work.changed.add(offset, length as u64);
                let mut reader = chain.reader(&self.memory);
                reader.split(reader.left() - length)?;
                buffers.add_readable(reader)?;
                (Operation::Write { offset, durable: self.durable }, 0, Kind::Write)
            }
            Request::Flush => (Operation::Flush, 0, Kind::Flush),
        };
        let id = chain.head();
        let Some(slot) = self.in_flight.get_mut(usize::from(id)) else { return Ok(()) };
        let begun = work.counts.begin(kind);
        *slot = Some(InFlight { chain, filled: u32::try_from(filled).unwrap_or(0), writes, begun });
        let bytes = buffers.left();
        match work.engine.start(id, operation, buffers) {
            Some(finished) => {
                work.counts.read_clock();
                if work.engine.backing().is_cached() {
                    self.gather.served(bytes, work.counts.since(begun));
                }
                self.finish(finished, work)
            }
            None => Ok(()),
        }
    }

    fn finish(&mut self, finished: Finished, work: &mut Work<'_>) -> Result<(), BlockFailure> {
        if finished.operation.must_wait(work.engine.backing(), &finished.result) {
            self.full = true;
            self.waiting.push(finished);
            return Ok(());
        }
        let Finished { id, buffers, result, operation } = finished;
        self.has_answered_write |= !matches!(operation, Operation::Read(_));
        self.spare.push(buffers);
        let request = self.in_flight.get_mut(usize::from(id)).and_then(Option::take);
        let Some(InFlight { chain, filled, writes: (offset, length), begun }) = request else {
            return Ok(());
        };
        work.wrote(offset, length);
        // The memory was marked when the read began, but a copy of the running VM may have taken those marks.
        iovec::mark_filled(&self.memory, chain.writer(&self.memory).split(filled as usize)?)?;
        let counts = &mut *work.counts;
        counts.end(begun);
        match result {
            Ok(()) => self.answer(chain, filled as usize, Status::Ok, counts),
            Err(_) => self.answer(chain, 0, Status::IoError, counts),
        }
    }

    /// Writes the status and gives the chain back. `filled` bytes of the data were filled in.
    fn answer(
        &mut self,
        chain: Chain,
        filled: usize,
        status: Status,
        counts: &mut Counts,
    ) -> Result<(), BlockFailure> {
        if status != Status::Ok {
            counts.errors += 1;
        }
        let mut writer = chain.writer(&self.memory);
        let space = writer.left().saturating_sub(1);
        writer.split(space)?;
        writer.write(&[status as u8])?;
        // The used length only covers bytes written without a gap from the first one on (section 2.7.8.2).
        let written = if filled == space { filled + 1 } else { filled };
        self.queue.add_used(chain, u32::try_from(written).unwrap_or(u32::MAX))?;
        Ok(())
    }
}

fn each(ranges: &[Range], mut act: impl FnMut(&Range) -> io::Result<()>) -> Status {
    let mut wanted = ranges.iter().filter(|range| range.length > 0);
    if wanted.all(|range| act(range).is_ok()) { Status::Ok } else { Status::IoError }
}
