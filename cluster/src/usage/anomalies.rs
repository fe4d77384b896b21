//! Finds the anomalies of a host and its VMs, and decides which are reported.

use std::collections::BTreeMap;

use blixard_api::anomaly::AnomalyKind;
use blixard_api::stats::{NodeStats, UsageSample};
use blixard_api::vm::Desired;
use blixard_api::{ProjectStr, VmId};

use super::history::{History, Series};
use super::speed::Paces;
use super::trend::{self, Filling};
use crate::state::{ANOMALIES_MAX, AnomalyRecord, NodeId, State, VmRecord};

/// A VM is in a restart loop after this many automatic restarts in a row.
const RESTARTS_MIN: u32 = 5;
/// An anomaly ends when this many readings in a row do not show it. Otherwise one near its limit would
/// cause an event at each reading.
const MISSES_MAX: u32 = 10;
/// Most anomalies of one project on a node, so that it cannot hide those of others.
const PROJECT_MAX: usize = 20;

/// The kind of an anomaly, and its VM.
type Key = (AnomalyKind, Option<VmId>);

/// What one reading shows.
pub struct Evidence<'a> {
    /// The history, with this reading.
    pub history: &'a History,
    /// The host at this reading.
    pub host: &'a NodeStats,
    /// The speeds of other hosts.
    pub others: &'a [Paces],
    /// When it was taken, in milliseconds of Unix time.
    pub now_ms: u64,
    /// What will be full within this many milliseconds is reported.
    pub horizon_ms: u64,
}

impl Evidence<'_> {
    /// The anomalies of the host with their messages.
    pub fn of_host(&self) -> impl Iterator<Item = (AnomalyKind, String)> {
        let (series, paces) = (&self.history.host, self.history.speed.paces());
        let memory = self.filling(series, |it| it.memory_used_bytes, self.host.memory_bytes);
        let space = self.filling(series, |it| it.disk_used_bytes, self.host.disk_bytes);
        let all = [
            (AnomalyKind::MemoryFilling, memory.map(|it| format!("the host's memory is {it}"))),
            (AnomalyKind::DiskFilling, space.map(|it| format!("the host's space for disks is {it}"))),
            (AnomalyKind::SlowDisk, paces.slow_disk(self.others)),
            (AnomalyKind::SlowStarts, paces.slow_starts(self.others)),
        ];
        all.into_iter().filter_map(|(kind, message)| Some((kind, message?)))
    }

    fn of_vm(&self, vm: &VmRecord) -> impl Iterator<Item = (AnomalyKind, String)> + use<> {
        let size_bytes = (!vm.spec.disk_grows()).then(|| vm.spec.disk_mib.saturating_mul(1 << 20));
        let series = self.history.vm(vm.id).filter(|_| !vm.has_ended());
        let disk = series.and_then(|series| self.filling(series, |it| it.disk_used_bytes, size_bytes));
        let memory = series.and_then(|series| self.filling(series, |it| it.memory_full_permille, Some(1000)));
        let all = [
            (AnomalyKind::RestartLoop, restart_loop(vm, self.now_ms)),
            (AnomalyKind::MemoryFilling, memory.map(|it| format!("its memory is {it}"))),
            (AnomalyKind::DiskFilling, disk.map(|it| format!("its disk is {it}"))),
        ];
        all.into_iter().filter_map(|(kind, message)| Some((kind, message?)))
    }

    fn filling(
        &self,
        series: &Series,
        used: fn(&UsageSample) -> Option<u64>,
        size_bytes: Option<u64>,
    ) -> Option<Filling> {
        let samples = series.samples().rev().map_while(|sample| Some((sample.at_ms, used(&sample)?)));
        trend::filling(samples, size_bytes?, self.horizon_ms)
    }
}

fn restart_loop(vm: &VmRecord, now_ms: u64) -> Option<String> {
    let (restarts, steady_ms) = (vm.upkeep.restarts, vm.spec.restart.backoff_max_ms);
    let until_ms = vm.observed.ended_at_ms.unwrap_or(now_ms);
    let is_steady = vm.observed.started_at_ms.is_some_and(|ms| until_ms.saturating_sub(ms) >= steady_ms);
    let continues = !vm.has_ended() || vm.restarts_by_itself();
    (restarts >= RESTARTS_MIN && continues && !is_steady).then(|| {
        let seconds = steady_ms.div_ceil(1000);
        format!("it was restarted {restarts} times in a row, each time less than {seconds} s after its start")
    })
}

/// For how many readings in a row each reported anomaly was not seen.
#[derive(Debug, Default)]
pub struct Misses(BTreeMap<Key, u32>);

impl Misses {
    /// The anomalies that the node should report after a reading. One that it has reported keeps its time and
    /// its message, so only its beginning and its end enter the log.
    pub fn report(&mut self, state: &State, node: NodeId, evidence: &Evidence<'_>) -> Vec<AnomalyRecord> {
        let is_watched = |vm: &VmRecord| vm.node == node && vm.desired == Desired::Running;
        let record = |vm, (kind, message)| AnomalyRecord { kind, vm, since_ms: evidence.now_ms, message };
        let mut found: Vec<AnomalyRecord> = evidence.of_host().map(|it| record(None, it)).collect();
        for vm in state.vms_on(node).filter(|vm| is_watched(vm)) {
            found.extend(evidence.of_vm(vm).map(|it| record(Some(vm.id), it)));
        }
        let mut new: BTreeMap<Key, AnomalyRecord> = found.into_iter().map(|it| (it.key(), it)).collect();
        let before = std::mem::take(&mut self.0);
        let mut all = state.node(node).map(|node| node.offer.anomalies.clone()).unwrap_or_default();
        all.retain(|known| {
            let missed = before.get(&known.key()).copied().unwrap_or(0) + 1;
            let missed = if new.remove(&known.key()).is_some() { 0 } else { missed };
            self.0.insert(known.key(), missed);
            missed < MISSES_MAX && known.vm.is_none_or(|id| state.vm(id).is_some_and(|vm| is_watched(vm)))
        });
        all.extend(new.into_values());
        all.sort_by_key(|it| it.vm.is_some());
        let mut counts = BTreeMap::<&ProjectStr, usize>::new();
        all.retain(|it| {
            let project =
                it.vm.and_then(|id| state.vm(id)).map_or(ProjectStr::NONE, |vm| vm.project.borrowed());
            *counts.entry(project).and_modify(|count| *count += 1).or_insert(1) <= PROJECT_MAX
        });
        all.truncate(ANOMALIES_MAX);
        all
    }
}
