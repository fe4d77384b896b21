//! `x-blixard` in a service of a compose file: fields of our own format for which Docker has none. Docker
//! ignores the block, so the file still works there.

use super::fields::{map, unknown};
use super::health;
use super::tree::{Entry, Node, Problem, problem};

/// The name of the block.
pub const KEY: &str = "x-blixard";
/// Its fields.
pub const FIELDS: [&str; 23] = [
    "vcpus",
    "memory",
    "disk",
    "storage",
    "disk_bps",
    "disk_iops",
    "net_bps",
    "outbound",
    "isolated",
    "kernel",
    "cold",
    "idle_suspend",
    "health",
    "constraints",
    "on_node_loss",
    "standby",
    "service",
    "schedule",
    "timezone",
    "retries",
    "deadline",
    "overlap",
    "keep_runs",
];

/// The entries of a service, and then those of its block, which therefore take precedence.
///
/// # Errors
/// The block has an unknown field.
pub fn entries<'a>(service: &'a Node, place: &str) -> Result<Vec<&'a Entry>, Problem> {
    let inner = format!("{place}.{KEY}");
    let added = service.get(KEY).map(|block| map(block, &inner)).transpose()?.unwrap_or_default();
    if let Some(entry) = added.iter().find(|entry| !FIELDS.contains(&entry.key.as_str())) {
        return Err(problem(entry.line, unknown(&entry.key, &inner, &FIELDS)));
    }
    // The reader of compose files tolerates unknown fields in a health check.
    for entry in added.iter().filter(|entry| entry.key == "health") {
        health::read(&entry.node, &entry.key, true)?;
    }
    Ok(map(service, place)?.iter().chain(added).collect())
}
