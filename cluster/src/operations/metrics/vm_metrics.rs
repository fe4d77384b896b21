//! Metrics of this host and its VMs. `background/vm_metrics.rs` reads them at an interval and a scrape shows
//! the newest reading, so that neither a VM nor an agent that hangs delays a scrape. Reading stops when there
//! are no scrapes, and the next scrape waits briefly for a new reading.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_api::VmId;
use blixard_api::stats::{NodeStats, StatsList, VmStats};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::stats::{Histogram, Sample, Value};

use crate::operations::Api;
use crate::telemetry::sample::{Bucket, Labels, from_us};
use crate::telemetry::text::Text;
use crate::watch;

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

/// Longest wait of a scrape for readers that have rested.
const WAKING_MAX: Duration = Duration::from_secs(2);

/// The newest readings.
#[derive(Debug)]
pub(crate) struct Readings {
    pub(crate) usage: Mutex<Option<(Instant, Arc<StatsList>)>>,
    pub(crate) devices: Mutex<Arc<Devices>>,
    /// Notified of each scrape.
    pub(crate) scrapes: watch::Sender<()>,
    /// The number of readers that have not read since they began to rest.
    pub(crate) resting: watch::Sender<u32>,
}

impl Default for Readings {
    fn default() -> Self {
        let (scrapes, resting) = (watch::Sender::new(()), watch::Sender::new(0));
        Self { usage: Mutex::default(), devices: Mutex::default(), scrapes, resting }
    }
}

impl Readings {
    /// Keeps the readers at work, and waits for a new reading if they have rested.
    pub(in crate::operations) async fn want(&self) {
        self.scrapes.send_replace(());
        let mut resting = self.resting.subscribe();
        tokio::time::timeout(WAKING_MAX, async { resting.wait_for(|it| *it == 0).await.is_ok() }).await.ok();
    }
}

/// The counters that VMMs keep.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    pub(crate) vms: Vec<(VmId, Vec<Sample>)>,
    /// Running VMs that did not respond, or were beyond the limit.
    pub(crate) left_out: usize,
}

/// Writes the newest readings.
pub(in crate::operations) fn write(api: &Api, text: &mut Text) {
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
