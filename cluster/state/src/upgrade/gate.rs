//! Keeps commands out of the log that members with the last release would refuse or misread.
//!
//! The gate lists what that release knows. So a new command, variant or field needs no code here. A new field
//! must be left out of the JSON while it has its default.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

use super::SHARED_LEVEL;
use crate::{Command, State};

/// A command needs today's program on all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cluster is being upgraded, and this works only once all hosts have the new version")]
pub struct Unfinished;

impl Unfinished {
    /// What the operator can do.
    pub const SUGGESTION: &str =
        "install the new version on all hosts; `blixard node ls` shows their versions";
}

/// Whether all members run this program.
pub fn is_finished(state: &State) -> bool {
    state.cluster().is_none_or(|cluster| cluster.feature_level > SHARED_LEVEL)
}

/// Checks whether a command may be proposed. An old state has no member with another program that could work
/// with this one, so it refuses nothing.
///
/// # Errors
/// A member may not know the command.
pub fn check(state: &State, command: &Command) -> Result<(), Unfinished> {
    // The proposer of a hand-over has asked the members for their programs.
    let is_known = || {
        matches!(command, Command::Handover(_))
            || serde_json::to_value(command).is_ok_and(|json| fits(&json, "Command"))
    };
    if state.feature_level() != SHARED_LEVEL || is_known() { Ok(()) } else { Err(Unfinished) }
}

/// For each shape its members, and the shapes of their values. An empty shape allows any value.
static SHAPES: LazyLock<BTreeMap<&str, BTreeMap<&str, &str>>> = LazyLock::new(|| {
    let (mut shapes, mut name) = (BTreeMap::<_, BTreeMap<_, _>>::new(), "");
    for line in include_str!("level_18.txt").lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split_whitespace();
        if !line.starts_with(' ') {
            name = words.next().unwrap_or_default();
        }
        shapes.entry(name).or_default().extend(words.map(|word| word.split_once(':').unwrap_or((word, ""))));
    }
    shapes
});

fn fits(value: &Value, shape: &str) -> bool {
    if shape.is_empty() {
        return true;
    }
    let member = |name: &str| SHAPES.get(shape)?.get(name).copied();
    match (value, shape.strip_prefix('*')) {
        (Value::Array(items), Some(each)) => items.iter().all(|item| fits(item, each)),
        (Value::Object(map), Some(each)) => map.values().all(|item| fits(item, each)),
        (Value::Array(items), None) => shape.strip_circumfix('(', ')').is_some_and(|parts| {
            parts.split(',').count() == items.len()
                && items.iter().zip(parts.split(',')).all(|(item, part)| fits(item, part))
        }),
        (Value::Object(fields), None) => {
            fields.iter().all(|(name, value)| member(name).is_some_and(|shape| fits(value, shape)))
        }
        (Value::String(variant), _) => member(variant).is_some(),
        (other, _) => other.is_null(),
    }
}

#[cfg(test)]
#[path = "gate_test.rs"]
mod tests;
