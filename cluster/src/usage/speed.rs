//! How long the requests of disks and the starts of VMs take, and whether that is much longer than usual.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// The present speed is the median of this many times.
const RECENT: usize = 9;
/// Fewest earlier times from which the usual speed follows.
const EARLIER_MIN: usize = 20;
/// Most times that are kept.
const KEPT: usize = 2880;
/// A host is slow if it takes this many times as long as usual.
const FACTOR: u64 = 5;
/// A healthy rotating disk takes up to about 12 ms for a request.
const DISK_FLOOR_US: u64 = 20_000;
/// A busy host that is healthy starts a VMM in less time.
const START_FLOOR_US: u64 = 500_000;
/// A large request counts as one request per this many bytes, because the transfer takes most of its time.
const REQUEST_BYTES: u64 = 64 << 10;
/// Fewest requests between two readings that give a time.
const REQUESTS_MIN: u64 = 20;

/// The times of one kind of operation: when each was measured in milliseconds, and its microseconds.
#[derive(Debug, Default)]
struct Times(VecDeque<(u64, u64)>);

impl Times {
    fn add(&mut self, now_ms: u64, us: u64) {
        if self.0.len() >= KEPT {
            self.0.pop_front();
        }
        self.0.push_back((now_ms, us));
    }

    fn pace(&self, first_ms: u64) -> Option<Pace> {
        let earlier = self.0.len().checked_sub(RECENT)?;
        let sorted = |times: &mut dyn Iterator<Item = &(u64, u64)>| {
            let mut times: Vec<u64> = times.map(|(_, us)| *us).collect();
            times.sort_unstable();
            times
        };
        self.0.get(earlier).filter(|(at_ms, _)| *at_ms >= first_ms)?;
        let now_us = *sorted(&mut self.0.iter().skip(earlier)).get(RECENT / 2)?;
        // The lower quartile still describes the healthy host when it has been slow for a long time.
        let usual_us = sorted(&mut self.0.iter().take(earlier)).get(earlier / 4).copied();
        Some(Pace { now_us, usual_us: usual_us.filter(|_| earlier >= EARLIER_MIN) })
    }
}

/// How long one kind of operation takes on a host, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pace {
    now_us: u64,
    usual_us: Option<u64>,
}

impl Pace {
    /// Says how much slower it is than before or than the median of other hosts, if it is slow.
    fn slowness(self, floor_us: u64, others: impl Iterator<Item = Self>) -> Option<String> {
        let mut others: Vec<u64> = others.map(|other| other.now_us).collect();
        others.sort_unstable();
        let compared = [(self.usual_us, "before"), (others.get(others.len() / 2).copied(), "on other hosts")];
        let is_faster = |us: &u64| self.now_us >= floor_us.max(us.saturating_mul(FACTOR));
        let (us, place) =
            compared.into_iter().find_map(|(us, place)| Some((us.filter(is_faster)?, place)))?;
        let [now_ms, other_ms] = [self.now_us, us].map(|us| us as f64 / 1000.0);
        Some(format!("{now_ms:.0} ms (median of {RECENT}), compared with {other_ms:.1} ms {place}"))
    }
}

/// What the kernel has counted for a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Completed reads and writes.
    pub requests: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The sum of their times in milliseconds.
    pub waited_ms: u64,
    /// The time in milliseconds in which at least one request was under way.
    pub busy_ms: u64,
}

impl DiskCounters {
    /// The time that the disk has worked for each request. The sum of the times grows with the queue, and the
    /// kernel rounds the busy time of a lone request up to a tick. So the smaller one counts.
    fn request_us(&self, before: &Self) -> Option<u64> {
        let requests = self.requests.checked_sub(before.requests).filter(|count| *count >= REQUESTS_MIN)?;
        let work = requests.max(self.bytes.checked_sub(before.bytes)? / REQUEST_BYTES);
        let ms = self.waited_ms.checked_sub(before.waited_ms)?.min(self.busy_ms.checked_sub(before.busy_ms)?);
        ms.saturating_mul(1000).checked_div(work)
    }
}

/// A start of a VM, from the launch of its VMM until its guest runs, in microseconds of CLOCK_MONOTONIC.
/// What follows depends on the guest, so a user could make a host look slow.
#[derive(Debug, Clone, Copy)]
pub struct Launch {
    /// When it began.
    pub begin_us: u64,
    /// When it ended.
    pub end_us: u64,
    /// The VM has continued from a template.
    pub is_warm: bool,
}

/// The times of a host's disks and starts.
#[derive(Debug, Default)]
pub struct Speed {
    disks: BTreeMap<String, (DiskCounters, Times)>,
    /// The launches since the last reading.
    launches: Vec<Launch>,
    cold: Times,
    warm: Times,
    /// The result of the last reading.
    paces: Paces,
}

impl Speed {
    /// Notes a start. It counts from the next reading on.
    pub fn launched(&mut self, launch: Launch) {
        if self.launches.len() < KEPT {
            self.launches.push(launch);
        }
    }

    /// Adds a reading of all disks, and the starts since the last one. Times that are older than
    /// `recent_ms` do not show the present speed.
    pub fn add(&mut self, now_ms: u64, recent_ms: u64, disks: BTreeMap<String, DiskCounters>) {
        self.disks.retain(|name, _| disks.contains_key(name));
        for (name, counters) in disks {
            let (before, times) = self.disks.entry(name).or_insert_with(|| (counters, Times::default()));
            if let Some(us) = counters.request_us(&std::mem::replace(before, counters)) {
                times.add(now_ms, us);
            }
        }
        // Starts at the same time slow each other down. So only lone ones count, and one of each kind per
        // reading, so that a short burst of load cannot fill the median.
        let mut launches = std::mem::take(&mut self.launches);
        launches.sort_unstable_by_key(|launch| launch.begin_us);
        let (mut busy_until_us, mut lone) = (0, BTreeMap::new());
        for (index, launch) in launches.iter().enumerate() {
            let ends_alone = launches.get(index + 1).is_none_or(|next| next.begin_us >= launch.end_us);
            if launch.begin_us >= busy_until_us && ends_alone {
                let us = launch.end_us.saturating_sub(launch.begin_us);
                lone.entry(launch.is_warm)
                    .and_modify(|least: &mut u64| *least = us.min(*least))
                    .or_insert(us);
            }
            busy_until_us = busy_until_us.max(launch.end_us);
        }
        for (is_warm, us) in lone {
            (if is_warm { &mut self.warm } else { &mut self.cold }).add(now_ms, us);
        }
        self.paces = self.paces_since(now_ms.saturating_sub(recent_ms));
    }

    /// The speeds at the last reading.
    pub fn paces(&self) -> &Paces {
        &self.paces
    }

    fn paces_since(&self, first_ms: u64) -> Paces {
        let disk = |(name, (_, times)): (&String, &(_, Times))| Some((name.clone(), times.pace(first_ms)?));
        Paces {
            disks: self.disks.iter().filter_map(disk).collect(),
            cold: self.cold.pace(first_ms),
            warm: self.warm.pace(first_ms),
        }
    }
}

/// The present speeds of a host. Nodes send them to each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Paces {
    disks: BTreeMap<String, Pace>,
    cold: Option<Pace>,
    warm: Option<Pace>,
}

impl Paces {
    /// Whether anything takes so long that a comparison with other hosts could show an anomaly.
    pub fn may_be_slow(&self) -> bool {
        self.disks.values().any(|pace| pace.now_us >= DISK_FLOOR_US)
            || self.cold.iter().chain(&self.warm).any(|pace| pace.now_us >= START_FLOOR_US)
    }

    /// Describes the first disk that is slow. Each other host counts with its slowest disk.
    pub fn slow_disk(&self, others: &[Self]) -> Option<String> {
        let slowest = |other: &Self| other.disks.values().max_by_key(|pace| pace.now_us).copied();
        self.disks.iter().find_map(|(name, pace)| {
            let figures = pace.slowness(DISK_FLOOR_US, others.iter().filter_map(slowest))?;
            Some(format!("a request to the disk {name} takes {figures}"))
        })
    }

    /// Describes the starts, if they are slow.
    pub fn slow_starts(&self, others: &[Self]) -> Option<String> {
        let of = |kind: &str, pace: fn(&Self) -> Option<Pace>| {
            let figures = pace(self)?.slowness(START_FLOOR_US, others.iter().filter_map(pace))?;
            Some(format!("the host's part of a {kind} start takes {figures}"))
        };
        of("warm", |it| it.warm).or_else(|| of("cold", |it| it.cold))
    }
}
