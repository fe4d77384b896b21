//! Reads the memory, vCPUs and disk of a service. What a file does not state is filled in before a rollout.

use blixard_api::sizes::Unstated;
use blixard_api::vm::VmSpec;
use blixard_vmm_api::config::VCPUS_MAX;

use super::fields::{mib, parsed, vcpus};
use super::notes::Notes;
use super::tree::{Entry, Node, Problem, problem};
use crate::syntax::tmpfs::parse_bytes;
use crate::syntax::units::parse_vcpus;

/// The memory in MiB of a compose service in a cluster without a default.
pub const COMPOSE_MEMORY_MIB: u32 = 512;
/// Least memory in MiB for the limit of a container, which did not have to hold a kernel.
const LIMIT_MIB_MIN: u32 = 128;
/// The default of `cpu_period` in microseconds.
const PERIOD_US: u64 = 100_000;
/// The fields that [`begin_compose`] reads.
const OF_DOCKER: [&str; 7] =
    ["cpus", "cpu_count", "cpu_quota", "cpu_period", "mem_limit", "mem_reservation", "storage_opt"];

/// Reads the sizes of a compose service. Several fields set each one, so their order must not matter.
///
/// # Errors
/// A value has the wrong form.
pub fn begin_compose(spec: &mut VmSpec, service: &Node, notes: &mut Notes) -> Result<(), Problem> {
    let quota = first(service, &["cpu_quota"], microseconds)?;
    let period = first(service, &["cpu_period"], microseconds)?.unwrap_or(PERIOD_US);
    let cpus = first(service, &["deploy.resources.limits.cpus", "cpus", "cpu_count"], processors)?;
    let cpus = cpus.or(quota.map(|quota| quota.div_ceil(period)));
    let limit = first(service, &["deploy.resources.limits.memory", "mem_limit"], whole_mib)?;
    let disk = first(service, &["storage_opt.size"], whole_mib)?;
    let least_cpus = first(service, &["deploy.resources.reservations.cpus"], processors)?;
    let least_mib = first(service, &["deploy.resources.reservations.memory", "mem_reservation"], whole_mib)?;

    let count = |cpus: u64| u8::try_from(cpus).unwrap_or(u8::MAX).min(VCPUS_MAX);
    // The node refuses too much memory, and says how much is possible.
    let memory = |mib: u64| u32::try_from(mib).unwrap_or(u32::MAX);
    if limit.is_some_and(|mib| memory(mib) < LIMIT_MIB_MIN) {
        let note = format!("is raised to {LIMIT_MIB_MIN} MiB, because a VM also holds a kernel");
        notes.add(service.line, "the memory limit", &note);
    }
    spec.vcpus = cpus.map_or(spec.vcpus, count);
    spec.memory_mib = limit.map_or(COMPOSE_MEMORY_MIB, memory).max(LIMIT_MIB_MIN);
    spec.disk_mib = disk.unwrap_or(spec.disk_mib);
    spec.unstated = Unstated {
        vcpus: cpus.is_none().then(|| least_cpus.map_or(0, count)),
        memory_mib: limit.is_none().then(|| least_mib.map_or(0, memory)),
        disk: disk.is_none(),
    };
    Ok(())
}

/// Reads a field of our own that sets a size. Returns false for a field that is not about sizes.
///
/// # Errors
/// The value has the wrong form.
pub fn read(spec: &mut VmSpec, entry: &Entry, is_compose: bool) -> Result<bool, Problem> {
    let (key, node) = (entry.key.as_str(), &entry.node);
    match key {
        _ if is_compose && OF_DOCKER.contains(&key) => {}
        "vcpus" | "cpus" => (spec.vcpus, spec.unstated.vcpus) = (vcpus(node, key)?, None),
        "memory" => {
            let size =
                u32::try_from(mib(node, key)?).map_err(|_| problem(node.line, "memory is too large"))?;
            (spec.memory_mib, spec.unstated.memory_mib) = (size, None);
        }
        "disk" | "x-disk" => (spec.disk_mib, spec.unstated.disk) = (mib(node, key)?, false),
        _ => return Ok(false),
    }
    Ok(true)
}

/// The first of these fields that has a value. As in Docker, 0 and -1 mean that it has none.
fn first(
    service: &Node,
    paths: &[&str],
    read: fn(&str) -> Result<u64, String>,
) -> Result<Option<u64>, Problem> {
    let mut found = None;
    for path in paths {
        let Some(node) = path.split('.').try_fold(service, Node::get) else { continue };
        let value = parsed(node, path, |text| if text == "-1" { Ok(0) } else { read(text) })?;
        found = found.or((value > 0).then_some(value));
    }
    Ok(found)
}

fn whole_mib(text: &str) -> Result<u64, String> {
    parse_bytes(text).map(|bytes| bytes.div_ceil(1 << 20))
}

fn processors(text: &str) -> Result<u64, String> {
    parse_vcpus(text).map(u64::from)
}

fn microseconds(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a number of microseconds".to_owned())
}
