//! Counters of a disk: requests, bytes, and how long requests took by kind.
//!
//! The time of a request begins when it is passed to the backing, so it does not include a wait for the rate
//! limit. It ends when the status is written. Requests of one turn that are in flight together share both
//! clock readings. A request that finishes at once starts at the reading that ended the one before it. So a
//! request costs at most one reading, without a system call where the kernel lets processes read its clock.

use crate::stats::{Histogram, Samples};
use crate::virtio::clock::now;

const NANOSECONDS_PER_MICROSECOND: u64 = 1000;

/// Kind of a timed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write,
    Flush,
    Discard,
    WriteZeroes,
}

impl Kind {
    const ALL: [(Self, &'static str); 5] = [
        (Self::Read, "read_us"),
        (Self::Write, "write_us"),
        (Self::Flush, "flush_us"),
        (Self::Discard, "discard_us"),
        (Self::WriteZeroes, "write_zeroes_us"),
    ];
}

/// Kind and start time of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Begun {
    kind: Kind,
    at: u64,
}

/// Counters of one disk.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub write_bytes: u64,
    pub flushes: u64,
    pub discards: u64,
    pub write_zeroes: u64,
    pub errors: u64,
    /// Durations in microseconds, in the order of [`Kind::ALL`].
    took: [Histogram; Kind::ALL.len()],
    /// The last reading of the clock.
    clock: u64,
}

impl Counts {
    /// Reads the clock. To be called before requests are begun, and before finished ones are counted.
    pub fn read_clock(&mut self) {
        self.clock = now();
    }

    /// Counts a request that is passed to the backing.
    pub fn begin(&mut self, kind: Kind) -> Begun {
        match kind {
            Kind::Read => self.reads += 1,
            Kind::Write => self.writes += 1,
            Kind::Flush => self.flushes += 1,
            Kind::Discard => self.discards += 1,
            Kind::WriteZeroes => self.write_zeroes += 1,
        }
        Begun { kind, at: self.clock }
    }

    /// Nanoseconds from the start of a request to the last reading of the clock.
    pub fn since(&self, begun: Begun) -> u64 {
        self.clock.saturating_sub(begun.at)
    }

    /// Records the duration of a request that ended at the last reading of the clock.
    pub fn end(&mut self, begun: Begun) {
        let took = self.since(begun) / NANOSECONDS_PER_MICROSECOND;
        let histograms = Kind::ALL.iter().zip(&mut self.took);
        for (_, histogram) in histograms.filter(|((kind, _), _)| *kind == begun.kind) {
            histogram.record(took);
        }
    }

    /// Adds the histograms, one per kind.
    pub fn spread(&self, samples: &mut Samples) {
        for ((_, name), histogram) in Kind::ALL.iter().zip(&self.took) {
            samples.histogram(None, name, histogram);
        }
    }
}
