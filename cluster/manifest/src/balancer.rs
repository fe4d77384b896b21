//! Reads the field `service`, which gives the VMs of an entry one address.

use blixard_api::service::{Balancer, DRAIN_MS_MAX};

use super::fields::{milliseconds, truth, unknown};
use super::tree::{Node, Problem, Value, problem};

const FIELDS: [&str; 2] = ["drain", "prefer_zone"];

/// Reads `true`, `false` or the settings.
pub fn read(node: &Node) -> Result<Option<Balancer>, Problem> {
    let Value::Map(entries) = &node.value else { return Ok(truth(node, "service")?.then(Balancer::default)) };
    if let Some(entry) = entries.iter().find(|entry| !FIELDS.contains(&entry.key.as_str())) {
        return Err(problem(entry.line, unknown(&entry.key, "service", &FIELDS)));
    }
    let drain_ms = node.get("drain").map(|node| milliseconds(node, "drain")).transpose()?;
    if drain_ms > Some(DRAIN_MS_MAX) {
        let text =
            format!("drain: at most {}s are allowed; use `stop_grace_period` for more", DRAIN_MS_MAX / 1000);
        return Err(problem(node.line, text));
    }
    let prefer_zone = node.get("prefer_zone").map(|node| truth(node, "prefer_zone")).transpose()?;
    Ok(Some(Balancer { drain_ms, prefer_zone }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::yaml;

    #[test]
    fn a_file_can_turn_off_the_preference_for_zones() {
        let prefers = |text| read(&yaml(text).unwrap()[0]).ok().flatten().map(|it| it.prefer_zone);
        let texts = ["true", "{drain: 1s}", "{prefer_zone: false}", "{prefer_zone: near}"];
        assert_eq!(texts.map(prefers), [Some(None), Some(None), Some(Some(false)), None]);
    }
}
