//! Reads `HostConfig`, apart from mounts and networks.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::line::Line;
use crate::error::Result;
use crate::fields::Fields;

/// Each field with its option.
const TEXTS: &str = "CapAdd cap-add  CapDrop cap-drop  Dns dns  DnsOptions dns-option  DnsSearch dns-search \
    ExtraHosts add-host  GroupAdd group-add  SecurityOpt security-opt  IpcMode ipc  PidMode pid  UTSMode uts \
    Runtime runtime  VolumeDriver volume-driver";
/// The fields of the options that `run` accepts with any value, and those that only clients read.
const HARMLESS: &str = "Init CgroupnsMode Isolation UsernsMode ContainerIDFile Annotations";
/// The same among those that `update` has too.
const HARMLESS_RESOURCES: &str = "BlkioWeight BlkioWeightDevice CgroupParent CpuRealtimePeriod \
    CpuRealtimeRuntime CpuShares CpuPercent CpusetCpus CpusetMems DeviceCgroupRules KernelMemory \
    KernelMemoryTCP MemoryReservation MemorySwap MemorySwappiness OomKillDisable";
/// Docker's period for `CpuQuota`, in microseconds.
const PERIOD: i64 = 100_000;

pub fn read(host: &mut Fields, line: &mut Line) -> Result<()> {
    resources(host, line)?;
    host.ignore(HARMLESS);
    line.texts(host, TEXTS)?;
    line.flag(host, "Privileged", "privileged")?;
    line.flag(host, "PublishAllPorts", "publish-all")?;
    line.flag(host, "ReadonlyRootfs", "read-only")?;
    line.number(host, "OomScoreAdj", "oom-score-adj", |score| score)?;
    line.number(host, "ShmSize", "shm-size", |bytes| bytes)?;
    for (name, value) in host.take::<BTreeMap<String, String>>("Sysctls")? {
        line.add(&host.path("Sysctls"), "sysctl", format!("{name}={value}"));
    }
    let mut log = host.part("LogConfig")?;
    line.texts(&mut log, "Type log-driver")?;
    let mut storage = host.part("StorageOpt")?;
    line.texts(&mut storage, "size disk")?;
    storage.finish()?;
    for mut limit in host.parts("Ulimits")? {
        let (soft, hard) = (limit.take::<i64>("Soft")?, limit.take::<i64>("Hard")?);
        line.add(&host.path("Ulimits"), "ulimit", format!("{}={soft}:{hard}", limit.take::<String>("Name")?));
    }
    devices(host, line)?;
    ports(host, line)
}

/// Reads what `update` can change.
pub fn resources(host: &mut Fields, line: &mut Line) -> Result<()> {
    host.ignore(HARMLESS_RESOURCES);
    line.number(host, "Memory", "memory", |bytes| format!("{}M", whole(bytes, 1 << 20)))?;
    line.number(host, "PidsLimit", "pids-limit", |most| most)?;
    let period = host.number("CpuPeriod")?.unwrap_or(PERIOD);
    // A negative quota means none.
    let quota = host.number("CpuQuota")?.filter(|quota| *quota > 0).map(|quota| whole(quota, period));
    let nanos = host.number("NanoCpus")?.map(|nanos| whole(nanos, 1_000_000_000));
    if let Some(vcpus) = nanos.or(quota).or(host.number("CpuCount")?) {
        line.add(&host.path("NanoCpus"), "vcpus", vcpus);
    }
    let mut policy = host.part("RestartPolicy")?;
    if let Some(name) = policy.text("Name")? {
        let count = policy.number("MaximumRetryCount")?.map(|count| format!(":{count}"));
        line.add(&host.path("RestartPolicy"), "restart", name + &count.unwrap_or_default());
    }
    Ok(())
}

/// How many units cover this amount. The parser of the option refuses a result below one.
fn whole(amount: i64, unit: i64) -> i64 {
    amount.saturating_add(unit.saturating_sub(1)).checked_div(unit).unwrap_or(-1)
}

fn devices(host: &mut Fields, line: &mut Line) -> Result<()> {
    for mut device in host.parts("Devices")? {
        let (from, to) = (device.take::<String>("PathOnHost")?, device.take::<String>("PathInContainer")?);
        line.add(&host.path("Devices"), "device", format!("{from}:{to}"));
    }
    for mut request in host.parts("DeviceRequests")? {
        let kinds = request.take::<Vec<Vec<String>>>("Capabilities")?.concat();
        if request.text("Driver")?.as_deref() != Some("nvidia") && !kinds.iter().any(|kind| kind == "gpu") {
            return Err(host.wrong("DeviceRequests", &"a VM can get only GPUs in this way"));
        }
        let cards = request.take::<Vec<String>>("DeviceIDs")?.first().map(|id| format!("device={id}"));
        let count = request.take::<i64>("Count")?.to_string();
        line.add(&host.path("DeviceRequests"), "gpus", cards.unwrap_or(count));
    }
    Ok(())
}

fn ports(host: &mut Fields, line: &mut Line) -> Result<()> {
    for (port, bindings) in host.take::<BTreeMap<String, Vec<Map<String, Value>>>>("PortBindings")? {
        // A port without a binding gets a free one.
        let free = bindings.is_empty().then(Map::new);
        for mut binding in bindings.into_iter().chain(free).map(|it| host.below("PortBindings", it)) {
            let (address, from) = (binding.take::<String>("HostIp")?, binding.take::<String>("HostPort")?);
            line.add(&host.path("PortBindings"), "publish", format!("{address}:{from}:{port}"));
        }
    }
    Ok(())
}
