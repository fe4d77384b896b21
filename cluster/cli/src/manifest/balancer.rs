//! Reads the field `service`, which gives the VMs of an entry one address.

use blixard_api::service::{Balancer, DRAIN_MS_MAX};

use super::fields::{milliseconds, truth, unknown};
use super::tree::{Node, Problem, Value, problem};

/// Reads `true`, `false` or the settings.
pub fn read(node: &Node) -> Result<Option<Balancer>, Problem> {
    let Value::Map(entries) = &node.value else { return Ok(truth(node, "service")?.then(Balancer::default)) };
    if let Some(entry) = entries.iter().find(|entry| entry.key != "drain") {
        return Err(problem(entry.line, unknown(&entry.key, "service", &["drain"])));
    }
    let drain_ms = node.get("drain").map(|node| milliseconds(node, "drain")).transpose()?;
    if drain_ms > Some(DRAIN_MS_MAX) {
        let text =
            format!("drain: at most {}s are allowed; use `stop_grace_period` for more", DRAIN_MS_MAX / 1000);
        return Err(problem(node.line, text));
    }
    Ok(Some(Balancer { drain_ms }))
}
