//! Metrics of this host and its VMs. A task reads them at an interval and a scrape shows the newest reading,
//! so that neither a VM nor an agent that hangs delays a scrape.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_agent_api::Phase;
use blixard_api::VmId;
use blixard_api::stats::{NodeStats, StatsList, VmStats};
use blixard_vmm_api::locks::ignore_poison;
use blixard_vmm_api::stats::{Histogram, Sample, Value};

use super::{Api, Shared};
use crate::telemetry::settings::MetricsSettings;
use crate::telemetry::text::{Bucket, Labels, Text, from_us};

/// Number of VMs that are queried in parallel. The agent waits up to 2 s for one that does not respond.
const ASKED_AT_ONCE: usize = 8;
/// Time after which no further VM is queried.
const ASKING_MAX: Duration = Duration::from_secs(10);
/// How long the first reading waits for the agent's first report.
const REPORT_MAX: Duration = Duration::from_secs(2);

/// Name and help of a family, and how its value is found.
type Family<T> = (&'static str, &'static str, fn(&T) -> Option<u64>);

/// Values of families whose name ends in `_seconds_total` are in microseconds.
const OF_HOST: [Family<NodeStats>; 10] = [
    ("blixard_host_cpus", "Processors of the host", |host| host.cpus.map(u64::from)),
    ("blixard_host_cpu_seconds_total", "Processor time that the host has used", |host| host.cpu_us),
    ("blixard_host_memory_bytes", "Memory of the host", |host| host.memory_bytes),
    ("blixard_host_memory_used_bytes", "Memory that cannot be reclaimed", |host| host.memory_used_bytes),
    ("blixard_host_disk_bytes", "Space for disks of VMs", |host| host.disk_bytes),
    ("blixard_host_disk_used_bytes", "Used space for disks of VMs", |host| host.disk_used_bytes),
    ("blixard_host_disk_read_bytes_total", "Read from the host's disks", |host| host.read_bytes),
    ("blixard_host_disk_written_bytes_total", "Written to the host's disks", |host| host.written_bytes),
    ("blixard_host_network_received_bytes_total", "Received by the host", |host| host.received_bytes),
    ("blixard_host_network_sent_bytes_total", "Sent by the host", |host| host.sent_bytes),
];

const OF_VM: [Family<VmStats>; 11] = [
    ("blixard_vm_cpus", "vCPUs of a VM", |vm| Some(vm.vcpus.into())),
    ("blixard_vm_cpu_seconds_total", "Processor time of a VM and its VMM", |vm| vm.cpu_us),
    ("blixard_vm_memory_limit_bytes", "Memory that a guest may use", |vm| Some(vm.memory_limit_bytes)),
    ("blixard_vm_memory_used_bytes", "Memory that a guest has used", |vm| vm.memory_used_bytes),
    ("blixard_vm_memory_host_bytes", "All memory that the host spends on a VM", |vm| vm.memory_bytes),
    ("blixard_vm_disk_bytes", "Size of a VM's disk", |vm| Some(vm.disk_bytes)),
    ("blixard_vm_disk_used_bytes", "Space that a VM's disk takes on the host", |vm| vm.disk_used_bytes),
    ("blixard_vm_disk_read_bytes_total", "Read by a VM from the host's disks", |vm| vm.read_bytes),
    ("blixard_vm_disk_written_bytes_total", "Written by a VM to the host's disks", |vm| vm.written_bytes),
    ("blixard_vm_network_received_bytes_total", "Received by a VM", |vm| vm.received_bytes),
    ("blixard_vm_network_sent_bytes_total", "Sent by a VM", |vm| vm.sent_bytes),
];

/// The newest readings.
#[derive(Debug, Default)]
pub(super) struct Readings {
    usage: Mutex<Option<(Instant, Arc<StatsList>)>>,
    devices: Mutex<Arc<Devices>>,
}

/// The counters that VMMs keep.
#[derive(Debug, Default)]
struct Devices {
    vms: Vec<(VmId, Vec<Sample>)>,
    /// Running VMs that did not respond, or were beyond the limit.
    left_out: usize,
}

/// Reads the host and its VMs until the node stops.
pub(super) async fn read(api: Shared, settings: MetricsSettings) {
    let (interval, readings) = (Duration::from_millis(settings.interval_ms), &api.metrics.readings);
    let most = usize::try_from(settings.device_vms).unwrap_or(usize::MAX);
    // The kernel counts the usage, so it is read apart from the VMMs, which may hang.
    let usage = async {
        loop {
            let list = Arc::new(api.stats_here().await);
            *ignore_poison(readings.usage.lock()) = Some((Instant::now(), list));
            api.consensus.clock().beat(interval).await;
        }
    };
    let devices = async {
        loop {
            let devices = Arc::new(read_devices(&api, most).await);
            *ignore_poison(readings.devices.lock()) = devices;
            api.consensus.clock().beat(interval).await;
        }
    };
    let both = async {
        let mut reports = api.local.changes();
        tokio::time::timeout(REPORT_MAX, reports.wait_for(|host| host.seen.is_some())).await.ok();
        tokio::join!(usage, devices)
    };
    api.stop.run_until_cancelled(both).await;
}

async fn read_devices(api: &Api, most: usize) -> Devices {
    let running: Vec<VmId> = api.local.host().seen.map_or_else(Vec::new, |seen| {
        seen.report.vms.iter().filter(|vm| vm.phase == Phase::Running).map(|vm| vm.vm).collect()
    });
    let asked: Vec<VmId> = running.iter().copied().take(most).collect();
    let vms =
        api.ask_agent(move |agent| Ok(each(&asked, |vm| agent.metrics(vm).ok()))).await.unwrap_or_default();
    Devices { left_out: running.len().saturating_sub(vms.len()), vms }
}

/// Calls `ask` for each of `vms` within a limited time, and returns the results in the order of `vms`.
fn each<T: Send>(vms: &[VmId], ask: impl Fn(VmId) -> Option<T> + Sync) -> Vec<(VmId, T)> {
    let (begin, next, answers) = (Instant::now(), AtomicUsize::new(0), Mutex::new(vec![]));
    std::thread::scope(|scope| {
        for _ in 0..ASKED_AT_ONCE.min(vms.len()) {
            scope.spawn(|| {
                while begin.elapsed() < ASKING_MAX {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(vm) = vms.get(number) else { return };
                    let answer = ask(*vm);
                    let mut answers = ignore_poison(answers.lock());
                    answers.extend(answer.map(|answer| (number, *vm, answer)));
                }
            });
        }
    });
    let mut answers = ignore_poison(answers.into_inner());
    answers.sort_unstable_by_key(|(number, ..)| *number);
    answers.into_iter().map(|(_, vm, answer)| (vm, answer)).collect()
}

/// Writes the newest readings.
pub(super) fn write(api: &Api, text: &mut Text) {
    let (at, usage) = ignore_poison(api.metrics.readings.usage.lock()).clone().unzip();
    let help = "Time since the host and its VMs were read";
    text.if_known("blixard_usage_age_seconds", help, at.map(|at| at.elapsed().as_secs_f64()));
    write_usage(&usage.unwrap_or_default(), text);
    let devices = Arc::clone(&*ignore_poison(api.metrics.readings.devices.lock()));
    write_devices(&devices, text);
}

fn write_usage(usage: &StatsList, text: &mut Text) {
    let sample = |text: &mut Text, name: &str, labels: Labels<'_>, value: Option<u64>| match value {
        Some(us) if name.ends_with("_seconds_total") => text.sample(name, labels, from_us(us)),
        Some(value) => text.sample(name, labels, value),
        None => {}
    };
    for (name, help, value) in OF_HOST {
        text.family(name, help);
        sample(text, name, &[], usage.nodes.first().and_then(value));
    }
    let ids: Vec<String> = usage.vms.iter().map(|vm| vm.id.to_string()).collect();
    for (name, help, value) in OF_VM {
        text.family(name, help);
        for (vm, id) in usage.vms.iter().zip(&ids) {
            sample(text, name, &[("name", &vm.name), ("project", &vm.project), ("vm", id)], value(vm));
        }
    }
}

fn write_devices(devices: &Devices, text: &mut Text) {
    const COUNTERS: &str = "blixard_vm_device_total";
    const HISTOGRAMS: &str = "blixard_vm_device_histogram";
    let help = "Running VMs of this node without metrics of their devices";
    text.single("blixard_vms_without_numbers", help, devices.left_out);
    let for_each = |write: &mut dyn FnMut(Labels<'_>, &Value)| {
        for (vm, samples) in &devices.vms {
            let vm = vm.to_string();
            for Sample { device, queue, name, value } in samples {
                let queue = queue.map(|queue| queue.to_string()).unwrap_or_default();
                write(&[("device", device), ("queue", &queue), ("vm", &vm), ("what", name)], value);
            }
        }
    };
    text.family(COUNTERS, "Counters of VMMs, by device and queue");
    for_each(&mut |labels, value| {
        if let Value::Count(count) = value {
            text.sample(COUNTERS, labels, count);
        }
    });
    text.histograms(HISTOGRAMS, "Distributions that VMMs record, by device and queue");
    for_each(&mut |labels, value| {
        if let Value::Histogram(histogram) = value {
            text.histogram(HISTOGRAMS, labels, cumulative(histogram), histogram.sum);
        }
    });
}

/// Returns each bucket in use with the number of values up to its bound, and at last that of all values.
fn cumulative(histogram: &Histogram) -> impl Iterator<Item = Bucket> {
    let bounded = histogram.buckets.iter().enumerate().scan(0_u64, |sum, (index, count)| {
        *sum = sum.saturating_add(*count);
        Some((Histogram::bound(index)? as f64, *sum))
    });
    let all = bounded.chain([(f64::INFINITY, histogram.count())]);
    all.map(|(bound, count)| Bucket { bound, count, exemplar: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::text::Format;

    #[test]
    fn vms_that_do_not_respond_do_not_hide_many_others() {
        let vms: Vec<VmId> = (0..100).map(VmId::from_u128).collect();
        let begin = Instant::now();
        let answers = each(&vms, |vm| {
            let silent = vms.iter().position(|other| *other == vm).unwrap() % 10 == 0;
            if silent {
                std::thread::sleep(Duration::from_millis(500));
            }
            (!silent).then_some(())
        });
        assert!(begin.elapsed() < Duration::from_secs(3), "one after the other it takes 5 s");
        assert_eq!(answers.len(), 90);
        assert!(answers.is_sorted());
    }

    #[test]
    fn counters_and_cumulative_histograms_have_their_labels() {
        let vm = VmId::from_u128(7);
        let sample =
            |queue, name: &str, value| Sample { device: "net.nic0".into(), queue, name: name.into(), value };
        let histogram = Histogram { sum: 9, buckets: vec![1, 0, 3] };
        let samples = vec![
            sample(None, "sent_bytes", Value::Count(12)),
            sample(Some(1), "batch", Value::Histogram(histogram)),
        ];
        let mut text = Text::new(Format::Prometheus, 0);
        write_devices(&Devices { vms: vec![(vm, samples)], left_out: 2 }, &mut text);
        let (text, batch) = (text.finish(), format!(r#"device="net.nic0",queue="1",vm="{vm}",what="batch""#));
        for line in [
            format!(
                r#"blixard_vm_device_total{{device="net.nic0",queue="",vm="{vm}",what="sent_bytes"}} 12"#
            ),
            format!(r#"blixard_vm_device_histogram_bucket{{{batch},le="0"}} 1"#),
            format!(r#"blixard_vm_device_histogram_bucket{{{batch},le="3"}} 4"#),
            format!(r#"blixard_vm_device_histogram_bucket{{{batch},le="+Inf"}} 4"#),
            format!("blixard_vm_device_histogram_sum{{{batch}}} 9"),
            "blixard_vms_without_numbers 2".to_owned(),
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
    }
}
