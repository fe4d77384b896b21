//! Reads the memory, vCPUs and disk of a service.

use blixard_api::vm::VmSpec;

use super::fields::{mib, vcpus};
use super::tree::{Entry, Node, Problem, problem};

/// Sets the sizes of a compose service that states none.
pub fn set_compose_defaults(spec: &mut VmSpec) {
    // Containers have no limit. What a guest does not use costs nothing.
    spec.memory_mib = 512;
}

/// Reads a field that sets a size. Returns false for anything else.
///
/// # Errors
/// The value has the wrong form.
pub fn read(spec: &mut VmSpec, entry: &Entry) -> Result<bool, Problem> {
    let (key, node) = (entry.key.as_str(), &entry.node);
    match key {
        "vcpus" | "cpus" => spec.vcpus = vcpus(node, key)?,
        "memory" | "mem_limit" => spec.memory_mib = memory(node, key)?,
        "disk" => spec.disk_mib = mib(node, key)?,
        _ => return Ok(false),
    }
    Ok(true)
}

/// Reads `deploy.resources`.
///
/// # Errors
/// A value has the wrong form, or the service needs devices.
pub fn resources(spec: &mut VmSpec, place: &str, node: &Node) -> Result<(), Problem> {
    let limit = |kind: &str, name: &str| node.get(kind).and_then(|part| part.get(name));
    if let Some(cpus) = limit("limits", "cpus").or_else(|| limit("reservations", "cpus")) {
        spec.vcpus = vcpus(cpus, "cpus")?;
    }
    if let Some(size) = limit("limits", "memory").or_else(|| limit("reservations", "memory")) {
        spec.memory_mib = memory(size, "memory")?;
    }
    if let Some(devices) = limit("reservations", "devices") {
        let text = format!("{place}.resources: a VM does not see devices of the host");
        return Err(problem(devices.line, text));
    }
    Ok(())
}

/// Memory in MiB.
fn memory(node: &Node, what: &str) -> Result<u32, Problem> {
    u32::try_from(mib(node, what)?).map_err(|_| problem(node.line, format!("{what} is too large")))
}
