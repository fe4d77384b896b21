//! What this host and its VMs use. The agent reads the counters of VMs, which are root's. Those of the host
//! and of network cards are open to all, so this process reads them: one file has those of all nics.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::usage::{HostUsage, Scope, zfs_cache_bytes};
use blixard_api::VmId;
use blixard_api::stats::NodeStats;
use blixard_netd_api::NicId;
use blixard_netd_api::spec::INTERFACE_PREFIX;
use tokio::time::Instant;

use super::Agent;
use super::disks::{self, Disk};
use crate::clock::Clock;
use crate::errors::chain;

/// Microseconds of a tick, in which `/proc/stat` counts (`USER_HZ` is 100 on all architectures that we have).
const TICK_US: u64 = 10_000;
/// How much of the pause between readings may be put off. Rates need two readings in a row.
const OWED_MAX: Duration = Duration::from_millis(50);

/// The counters of one moment.
#[derive(Debug, Default)]
pub struct Reading {
    /// Which counters it has.
    scope: Scope,
    /// The host, without its name and its space for disks.
    pub host: NodeStats,
    /// What the agent has read; `None` if it does not answer.
    pub vms: Option<HostUsage>,
    /// Bytes received and sent by each network interface, as the host sees it.
    interfaces: HashMap<String, (u64, u64)>,
}

impl Reading {
    fn now(agent: &dyn Agent, clock: &Clock, scope: Scope) -> Self {
        let vms = agent.usage(scope);
        if let Err(error) = &vms {
            tracing::debug!("cannot read the use of VMs: {}", chain(error));
        }
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let mut host = NodeStats { at_us: clock.monotonic_us(), ..NodeStats::default() };
        add_processors(&mut host, &text("/proc/stat"));
        // A reading without the agent is always complete, so that all requests can share it: an agent that
        // hangs makes it slow.
        if scope == Scope::Cpu && vms.is_ok() {
            return Self { scope, host, vms: vms.ok(), interfaces: HashMap::new() };
        }
        let interfaces = interfaces(&text("/proc/net/dev"));
        add_memory(&mut host, &text("/proc/meminfo"));
        host.memory_used_bytes = host.memory_used_bytes.map(|used| used.saturating_sub(zfs_cache_bytes()));
        add_disks(&mut host, &disks::read());
        // Bridges and the like pass on what a device has counted already.
        let is_device = |name: &str| Path::new("/sys/class/net").join(name).join("device").exists();
        let own =
            interfaces.iter().filter(|(name, _)| !name.starts_with(INTERFACE_PREFIX) && is_device(name));
        for (_, (received, sent)) in own {
            host.received_bytes = Some(host.received_bytes.unwrap_or(0).saturating_add(*received));
            host.sent_bytes = Some(host.sent_bytes.unwrap_or(0).saturating_add(*sent));
        }
        Self { scope: Scope::All, host, vms: vms.ok(), interfaces }
    }

    /// Bytes that a VM has received and sent.
    pub fn traffic(&self, vm: VmId) -> Option<(u64, u64)> {
        // The host receives from the TAP what the VM has sent.
        self.interfaces.get(NicId::new(vm, 0).interface()).map(|(received, sent)| (*sent, *received))
    }
}

/// The newest reading. Requests that come at the same time share it. Each reading must be followed by a pause
/// of half its time. So readings use at most two thirds of a processor.
#[derive(Debug, Default)]
pub struct Recent(tokio::sync::Mutex<Option<Kept>>);

#[derive(Debug)]
struct Kept {
    reading: Arc<Reading>,
    at: Instant,
    /// The pause that was owed when the reading ended.
    owed: Duration,
}

impl Kept {
    fn owed(&self, now: Instant) -> Duration {
        self.owed.saturating_sub(now.saturating_duration_since(self.at))
    }

    /// How long a request that came at `asked` waits before it reads. `None` if it gets this reading.
    fn wait(&self, scope: Scope, asked: Instant, now: Instant) -> Option<Duration> {
        let wait = self.owed(now).saturating_sub(OWED_MAX);
        let suffices = self.reading.scope == Scope::All || scope == Scope::Cpu;
        let is_shared = suffices && (self.at > asked || !wait.is_zero());
        (!is_shared).then_some(wait)
    }
}

impl Recent {
    /// The newest reading, or a new one. It has at least the counters of `scope`.
    pub async fn read(&self, agent: &Arc<dyn Agent>, clock: &Clock, scope: Scope) -> Arc<Reading> {
        let asked = Instant::now();
        let mut kept = self.0.lock().await;
        if let Some(kept) = kept.as_ref() {
            let Some(wait) = kept.wait(scope, asked, Instant::now()) else {
                return Arc::clone(&kept.reading);
            };
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
        }
        let (agent, clock, begin) = (Arc::clone(agent), clock.clone(), Instant::now());
        let read = tokio::task::spawn_blocking(move || Reading::now(agent.as_ref(), &clock, scope));
        let reading = Arc::new(read.await.unwrap_or_default());
        let owed = kept.as_ref().map_or(Duration::ZERO, |kept| kept.owed(begin)) + begin.elapsed() / 2;
        *kept = Some(Kept { reading: Arc::clone(&reading), at: Instant::now(), owed });
        reading
    }
}

/// Reads `/proc/stat`: `cpu USER NICE SYSTEM IDLE IOWAIT IRQ SOFTIRQ …`, then a line for each processor.
fn add_processors(host: &mut NodeStats, text: &str) {
    let Some(all) = text.lines().next().and_then(|line| line.strip_prefix("cpu ")) else { return };
    let ticks: Vec<u64> = all.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect();
    if let [user, nice, system, _, _, irq, softirq, ..] = ticks.as_slice() {
        let busy =
            [user, nice, system, irq, softirq].into_iter().fold(0u64, |sum, part| sum.saturating_add(*part));
        host.cpu_us = Some(busy.saturating_mul(TICK_US));
    }
    let count = text.lines().skip(1).take_while(|line| line.starts_with("cpu")).count();
    host.cpus = u32::try_from(count).ok().filter(|count| *count > 0);
}

/// Reads `/proc/meminfo`.
fn add_memory(host: &mut NodeStats, text: &str) {
    let bytes = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
    };
    host.memory_bytes = bytes("MemTotal");
    let free = bytes("MemAvailable");
    host.memory_used_bytes = host.memory_bytes.zip(free).map(|(all, free)| all.saturating_sub(free));
}

fn add_disks(host: &mut NodeStats, disks: &BTreeMap<String, Disk>) {
    host.read_bytes = disks.values().map(|disk| disk.read_bytes).reduce(u64::saturating_add);
    host.written_bytes = disks.values().map(|disk| disk.written_bytes).reduce(u64::saturating_add);
}

/// Reads `/proc/net/dev`: two lines of titles, then `NAME: BYTES PACKETS …` with 8 numbers of what was
/// received and 8 of what was sent.
fn interfaces(text: &str) -> HashMap<String, (u64, u64)> {
    let lines = text.lines().skip(2).filter_map(|line| line.split_once(':'));
    let read = |(name, numbers): (&str, &str)| {
        let mut numbers = numbers.split_ascii_whitespace().map(str::parse);
        let (received, sent) = (numbers.next()?.ok()?, numbers.nth(7)?.ok()?);
        Some((name.trim().to_owned(), (received, sent)))
    };
    lines.filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_shares_a_reading_with_its_counters_or_waits_for_a_new_one() {
        let (begin, ms) = (Instant::now(), Duration::from_millis);
        // The reading takes from 0 to `took`. The request comes at `asked`.
        let wait = |has, took, wants, asked: u64| {
            let reading = Arc::new(Reading { scope: has, ..Reading::default() });
            let kept = Kept { reading, at: begin + ms(took), owed: ms(took / 2) };
            kept.wait(wants, begin + ms(asked), begin + ms(asked.max(took)))
        };
        assert_eq!(wait(Scope::All, 60, Scope::All, 10), None, "it came during the reading");
        assert_eq!(wait(Scope::All, 60, Scope::Cpu, 10), None);
        assert_eq!(wait(Scope::Cpu, 60, Scope::All, 10), Some(ms(0)), "counters are missing");
        assert_eq!(wait(Scope::Cpu, 160, Scope::All, 10), Some(ms(30)), "too much of a pause is owed");
        assert_eq!(wait(Scope::All, 60, Scope::All, 61), Some(ms(0)), "a second reading follows at once");
        assert_eq!(wait(Scope::All, 160, Scope::All, 161), None);
        assert_eq!(wait(Scope::All, 160, Scope::All, 500), Some(ms(0)));
        assert_eq!(wait(Scope::All, 20_000, Scope::All, 21_000), None, "the agent hangs");
    }

    #[test]
    fn the_usage_of_a_host_counts_each_device_once() {
        let mut host = NodeStats::default();
        add_processors(&mut host, "cpu  10 1 5 100 7 2 2 9 4 0\ncpu0 5 1 2\ncpu1 5 0 3\nintr 5\n");
        add_memory(&mut host, "MemTotal:       1000 kB\nMemFree: 10 kB\nMemAvailable:    400 kB\n");
        let disks = " 259 0 nvme0n1 5 0 10 1 6 0 20 3 0 0\n 259 1 nvme0n1p1 5 0 10 1 6 0 20 3 0 0\n 8 0 sda 1 0 1 1 1 0 1 1 0 0\n";
        add_disks(&mut host, &disks::parse(disks, |name| ["nvme0n1", "sda"].contains(&name)));
        let expected = NodeStats {
            cpus: Some(2),
            cpu_us: Some(200_000),
            memory_bytes: Some(1_024_000),
            memory_used_bytes: Some(614_400),
            read_bytes: Some(11 * 512),
            written_bytes: Some(21 * 512),
            ..NodeStats::default()
        };
        assert_eq!(host, expected);
    }

    #[test]
    fn a_vm_has_received_what_its_tap_has_sent() {
        let vm = VmId::from_u128(7);
        let text = format!(
            "Inter-|   Receive\n face |bytes\n    lo: 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\n{}:100 1 0 0 0 0 0 0 2000 1 0 0 0 0 0 0\n",
            NicId::new(vm, 0).interface()
        );
        let reading = Reading { interfaces: interfaces(&text), ..Reading::default() };
        assert_eq!(reading.traffic(vm), Some((2000, 100)));
        assert_eq!(reading.traffic(VmId::from_u128(8)), None);
    }

    #[test]
    fn unknown_formats_of_kernel_files_give_no_values() {
        let mut host = NodeStats::default();
        for text in ["", "cpu", "cpu \n", "x y\n", "MemTotal: much kB\n", "1 2\n1 2 sda x\n"] {
            add_processors(&mut host, text);
            add_memory(&mut host, text);
            add_disks(&mut host, &disks::parse(text, |_| true));
            assert!(interfaces(text).is_empty());
        }
        assert_eq!(host, NodeStats::default());
    }

    #[test]
    fn the_usage_of_this_machine_can_be_read() {
        let text = |path| fs::read_to_string(path).unwrap();
        let mut host = NodeStats::default();
        add_processors(&mut host, &text("/proc/stat"));
        add_memory(&mut host, &text("/proc/meminfo"));
        assert!(
            host.cpus >= Some(1) && host.cpu_us > Some(0) && host.memory_used_bytes > Some(0),
            "{host:?}"
        );
        assert!(host.memory_used_bytes < host.memory_bytes);
    }
}
