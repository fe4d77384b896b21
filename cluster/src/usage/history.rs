//! Bounded series of samples of this host and its VMs.

use std::collections::{HashMap, VecDeque};

use blixard_api::VmId;
use blixard_api::stats::{NodeStats, StatsList, UsageHistory, UsageSample, VmStats};

use super::speed::Speed;

/// The history of a VM covers this many of the configured intervals: an hour by default.
pub const VM_INTERVALS: u64 = 120;
/// That of the host covers a day by default.
const HOST_INTERVALS: u64 = 2880;
/// A host with more VMs than this is read less often, in proportion. So processor time and memory stop
/// growing with the number of VMs.
const VMS_PER_INTERVAL: u64 = 1000;
/// A series covers at least this many samples, which trends need.
const SAMPLES_MIN: u64 = 24;

/// The units of the values of a [`Sample`], in the order of the fields of [`UsageSample`].
const UNITS: [u64; 8] = [1, 16 << 10, 1, 1 << 20, 8, 8, 8, 8];
const UNKNOWN: u32 = u32::MAX;

/// A [`UsageSample`] in a third of the memory.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at_ms: u64,
    values: [u32; 8],
}

impl Sample {
    fn new(at_ms: u64, exact: [Option<u64>; 8]) -> Self {
        let mut values = [UNKNOWN; 8];
        for ((value, exact), unit) in values.iter_mut().zip(exact).zip(UNITS) {
            *value = exact.and_then(|exact| u32::try_from(exact.div_ceil(unit)).ok()).unwrap_or(UNKNOWN);
        }
        Self { at_ms, values }
    }

    fn view(&self) -> UsageSample {
        let mut values = self.values.iter().zip(UNITS);
        let mut next =
            || values.next().filter(|(it, _)| **it != UNKNOWN).map(|(it, unit)| u64::from(*it) * unit);
        UsageSample {
            at_ms: self.at_ms,
            cpu_milli: next(),
            memory_used_bytes: next(),
            memory_full_permille: next(),
            disk_used_bytes: next(),
            read_bps: next(),
            written_bps: next(),
            received_bps: next(),
            sent_bps: next(),
        }
    }
}

/// What the kernel has counted up to one moment.
#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    /// The start of the VM with which the counters begin.
    start: u64,
    at_us: u64,
    /// Processor time in microseconds, and the bytes read, written, received and sent.
    values: [Option<u64>; 5],
}

impl Counters {
    fn of_host(it: &NodeStats) -> Self {
        let values = [it.cpu_us, it.read_bytes, it.written_bytes, it.received_bytes, it.sent_bytes];
        Self { start: 0, at_us: it.at_us, values }
    }

    fn of_vm(it: &VmStats) -> Self {
        let values = [it.cpu_us, it.read_bytes, it.written_bytes, it.received_bytes, it.sent_bytes];
        Self { start: it.start, at_us: it.at_us, values }
    }

    /// The increase of each counter per second. A counter that began again has none.
    fn rates_since(&self, before: &Self) -> [Option<u64>; 5] {
        let passed_us = self.at_us.checked_sub(before.at_us).filter(|_| self.start == before.start);
        let per_second = |now: Option<u64>, before: Option<u64>| {
            let increase = u128::from(now?.checked_sub(before?)?);
            u64::try_from((increase * 1_000_000).checked_div(passed_us?.into())?).ok()
        };
        let mut rates = [None; 5];
        for ((rate, now), before) in rates.iter_mut().zip(self.values).zip(before.values) {
            *rate = per_second(now, before);
        }
        rates
    }
}

/// The samples of the host or of one VM, oldest first.
#[derive(Debug, Default)]
pub struct Series {
    last: Counters,
    samples: VecDeque<Sample>,
}

impl Series {
    fn add(&mut self, now_ms: u64, counters: Counters, levels: [Option<u64>; 3]) {
        let [memory_bytes, memory_permille, disk_bytes] = levels;
        let [cpu_us, read, written, received, sent] = counters.rates_since(&self.last);
        let cpu_milli = cpu_us.map(|us| us / 1000);
        self.last = counters;
        // The clock may have been set back.
        while self.samples.pop_back_if(|newest| newest.at_ms >= now_ms).is_some() {}
        let values = [cpu_milli, memory_bytes, memory_permille, disk_bytes, read, written, received, sent];
        self.samples.push_back(Sample::new(now_ms, values));
    }

    fn forget_before(&mut self, first_ms: u64) {
        while self.samples.pop_front_if(|oldest| oldest.at_ms < first_ms).is_some() {}
    }

    /// All samples, oldest first.
    pub fn samples(&self) -> impl DoubleEndedIterator<Item = UsageSample> {
        self.samples.iter().map(Sample::view)
    }
}

/// All that a node remembers of its host.
#[derive(Debug, Default)]
pub struct History {
    /// The host.
    pub host: Series,
    vms: HashMap<VmId, Series>,
    /// Time until the next reading in milliseconds.
    pub interval_ms: u64,
    /// How fast disks and starts are.
    pub speed: Speed,
}

impl History {
    /// Adds a reading, and forgets old samples. `setting_ms` is the interval that the settings ask for.
    pub fn add(&mut self, now_ms: u64, reading: &StatsList, setting_ms: u64) {
        let count = u64::try_from(reading.vms.len()).unwrap_or(u64::MAX);
        self.interval_ms = setting_ms.max(setting_ms.saturating_mul(count) / VMS_PER_INTERVAL);
        for host in &reading.nodes {
            self.host.add(
                now_ms,
                Counters::of_host(host),
                [host.memory_used_bytes, None, host.disk_used_bytes],
            );
        }
        for vm in &reading.vms {
            let series = self.vms.entry(vm.id).or_default();
            let levels = [vm.memory_used_bytes, vm.memory_full_permille, vm.disk_used_bytes];
            series.add(now_ms, Counters::of_vm(vm), levels);
        }
        let least_ms = self.interval_ms.saturating_mul(SAMPLES_MIN);
        let first_ms = |intervals| now_ms.saturating_sub(setting_ms.saturating_mul(intervals).max(least_ms));
        self.host.forget_before(first_ms(HOST_INTERVALS));
        self.vms.retain(|_, series| {
            series.forget_before(first_ms(VM_INTERVALS));
            !series.samples.is_empty()
        });
    }

    /// The series of a VM that has run here recently.
    pub fn vm(&self, id: VmId) -> Option<&Series> {
        self.vms.get(&id)
    }

    /// What clients get of a VM, or of the host.
    pub fn view(&self, vm: Option<VmId>) -> UsageHistory {
        let series = vm.map_or(Some(&self.host), |id| self.vm(id));
        let samples = series.map(|series| series.samples().collect()).unwrap_or_default();
        UsageHistory { interval_ms: self.interval_ms, samples }
    }
}
