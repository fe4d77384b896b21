//! Feeds the history with the readings of invented hosts.

use std::collections::BTreeMap;

use blixard_api::VmId;
use blixard_api::anomaly::AnomalyKind;
use blixard_api::stats::{NodeStats, StatsList, VmStats};

use super::anomalies::Evidence;
use super::history::History;
use super::speed::{DiskCounters, Launch, Paces};

const INTERVAL_MS: u64 = 30_000;
const GIB: u64 = 1 << 30;

/// A host with 100 GiB of memory, and one disk.
#[derive(Default)]
struct Host {
    history: History,
    now_ms: u64,
    disk: DiskCounters,
    others: Vec<Paces>,
}

impl Host {
    /// The disk serves requests of this size that take `us` each, `depth` of them at a time.
    fn work(&mut self, requests: u64, bytes: u64, us: u64, depth: u64) -> &mut Self {
        self.disk.requests += requests;
        self.disk.bytes += requests * bytes;
        self.disk.busy_ms += requests * us / 1000;
        self.disk.waited_ms += requests * us * depth / 1000;
        self
    }

    /// So many VMs start at the same time, and take `ms` each.
    fn start(&mut self, count: u64, ms: u64) -> &mut Self {
        for begin_us in (0..count).map(|number| self.now_ms * 1000 + number) {
            self.history.speed.launched(Launch { begin_us, end_us: begin_us + ms * 1000, is_warm: true });
        }
        self
    }

    fn read(&mut self, memory_used_bytes: u64) -> Vec<(AnomalyKind, String)> {
        self.now_ms += INTERVAL_MS;
        let (memory_bytes, memory_used_bytes) = (Some(100 * GIB), Some(memory_used_bytes));
        let host = NodeStats { memory_bytes, memory_used_bytes, ..NodeStats::default() };
        let reading = StatsList { nodes: vec![host.clone()], ..StatsList::default() };
        self.history.add(self.now_ms, &reading, INTERVAL_MS);
        self.history.speed.add(self.now_ms, 3_600_000, BTreeMap::from([("sda".into(), self.disk)]));
        let (history, others) = (&self.history, &self.others);
        let evidence = Evidence { history, host: &host, others, now_ms: self.now_ms, horizon_ms: 3_600_000 };
        evidence.of_host().collect()
    }
}

/// The number of the first of 200 readings that shows an anomaly, and its message.
fn first_alarm(mut read: impl FnMut(u64) -> Vec<(AnomalyKind, String)>) -> Option<(u64, String)> {
    (0..200).find_map(|number| Some((number, read(number).pop()?.1)))
}

#[test]
fn memory_that_grows_steadily_is_reported_before_it_is_full() {
    let mut host = Host::default();
    let text = "the host's memory is 85 % full and has grown steadily for 8 min; at that rate it is full within 14 min";
    assert_eq!(first_alarm(|number| host.read(60 * GIB + number * GIB / 2)).unwrap(), (52, text.into()));
}

#[test]
fn steps_peaks_and_slow_growth_are_no_trend_but_a_full_memory_is_reported() {
    let alarm = |percent: fn(u64) -> u64| {
        let mut host = Host::default();
        first_alarm(|number| host.read(percent(number) * GIB))
    };
    assert_eq!(alarm(|number| if number < 50 { 40 } else { 92 }), None);
    assert_eq!(alarm(|number| if number % 7 < 2 { 99 } else { 88 }), None);
    assert_eq!(alarm(|number| 86 + number / 40), None);
    assert_eq!(alarm(|_| 98), Some((4, "the host's memory is 98 % full".into())));
}

#[test]
fn a_disk_is_slow_by_its_own_history_or_beside_other_hosts_but_not_by_its_load() {
    let mut host = Host::default();
    let slower =
        first_alarm(|number| host.work(100, 4096, if number < 50 { 500 } else { 40_000 }, 1).read(0));
    let text = "a request to the disk sda takes 40 ms (median of 9), compared with 0.5 ms before";
    assert_eq!(slower, Some((54, text.into())));

    let mut busy = Host::default();
    let loads =
        [(100, 4096, 500, 1), (3000, 4096, 9000, 64), (600, 4 << 20, 45_000, 32), (5, 4096, 900_000, 1)];
    let load = |number: u64| loads[usize::try_from(number / 50).unwrap()];
    assert_eq!(first_alarm(|n| busy.work(load(n).0, load(n).1, load(n).2, load(n).3).read(0)), None);

    let mut always = Host::default();
    assert_eq!(first_alarm(|_| always.work(100, 4096, 40_000, 1).read(0)), None);
    let mut fast = Host::default();
    assert_eq!(first_alarm(|_| fast.work(100, 4096, 1000, 1).read(0)), None);
    always.others = vec![fast.history.speed.paces().clone()];
    let (_, message) = always.work(100, 4096, 40_000, 1).read(0).pop().unwrap();
    assert!(message.ends_with("compared with 1.0 ms on other hosts"), "{message}");
}

#[test]
fn only_lone_starts_show_that_a_host_is_slow_and_old_ones_expire() {
    let alarm = |at_once| {
        let mut host = Host::default();
        let found =
            first_alarm(|n| if n < 50 { host.start(1, 10) } else { host.start(at_once, 900) }.read(0));
        (found, (0..121).map(|_| host.read(0)).last().unwrap())
    };
    let text = "the host's part of a warm start takes 900 ms (median of 9), compared with 10.0 ms before";
    assert_eq!(alarm(1), (Some((54, text.into())), vec![]));
    assert_eq!(alarm(50), (None, vec![]));
}

fn vm(number: u128, start: u64, seconds: u64) -> VmStats {
    let json = serde_json::json!({
        "id": VmId::from_u128(number), "name": "vm", "project": "p", "node": "n", "start": start, "vcpus": 1,
        "at_us": seconds * 1_000_000, "cpu_us": seconds * 250_000, "sent_bytes": seconds * 800,
        "memory_limit_bytes": GIB, "disk_bytes": GIB, "memory_used_bytes": 1 << 20,
    });
    serde_json::from_value(json).unwrap()
}

#[test]
fn rates_follow_from_two_readings_of_the_same_start() {
    let mut history = History::default();
    for (start, seconds) in [(1, 30), (1, 60), (2, 90), (2, 120)] {
        let reading = StatsList { vms: vec![vm(1, start, seconds)], ..StatsList::default() };
        history.add(seconds * 1000, &reading, INTERVAL_MS);
    }
    let samples = history.view(Some(VmId::from_u128(1))).samples;
    let rates: Vec<_> = samples.iter().map(|it| (it.cpu_milli, it.sent_bps, it.read_bps)).collect();
    let (none, known) = ((None, None, None), (Some(250), Some(800), None));
    assert_eq!(rates, [none, known, none, known]);
    assert!(samples.iter().all(|it| it.memory_used_bytes == Some(1 << 20)));
}

#[test]
fn the_history_is_bounded_and_a_full_host_is_read_less_often() {
    let kept = |count: u128| {
        let (mut history, mut now_ms) = (History::default(), 0);
        let reading = StatsList { vms: (0..count).map(|it| vm(it, 1, 0)).collect(), ..StatsList::default() };
        while now_ms < 3 * 3_600_000 {
            history.add(now_ms, &reading, INTERVAL_MS);
            now_ms += history.interval_ms;
        }
        let view = history.view(Some(VmId::from_u128(0)));
        history.add(now_ms + 3 * 3_600_000, &StatsList::default(), INTERVAL_MS);
        assert!(history.vm(VmId::from_u128(0)).is_none(), "a VM that has ended is forgotten");
        (view.interval_ms, view.samples.len())
    };
    assert_eq!([kept(10), kept(4000)], [(30_000, 121), (120_000, 31)]);
}
