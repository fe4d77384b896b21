//! Standby copies, for people.

use blixard_api::moment;
use blixard_api::standby::{StandbyState, StandbyView};

use crate::units::show_age;

/// The cell of a table: the node of a copy, its state, and what it lacks.
pub fn cell(copy: Option<&StandbyView>, now_ms: u64) -> String {
    let Some(copy) = copy else { return String::new() };
    let Some(node) = &copy.node else { return "no node".to_owned() };
    let age = match (copy.age_ms, copy.copy_at_ms) {
        _ if !copy.usable => "incomplete".to_owned(),
        (Some(ms), _) => lag(ms),
        (None, Some(at_ms)) => format!("from {} ago", show_age(now_ms.saturating_sub(at_ms))),
        (None, None) => "age unknown".to_owned(),
    };
    match copy.state {
        StandbyState::Current => format!("{node} ({age})"),
        state => format!("{node} ({state}, {age})"),
    }
}

fn lag(ms: u64) -> String {
    if ms < 10_000 { format!("{}.{}s", ms / 1000, ms % 1000 / 100) } else { show_age(ms) }
}

/// What a person must agree to before a VM starts from a copy that is behind.
pub fn question(vm: &str, copy: &StandbyView, now_ms: u64) -> String {
    let instant = copy.copy_at_ms.map_or_else(
        || "at an unknown time".to_owned(),
        |at_ms| format!("at {}, {} ago", moment::show(at_ms), show_age(now_ms.saturating_sub(at_ms))),
    );
    let node = copy.node.as_deref().unwrap_or_default();
    format!("The copy of {vm} on {node} is behind. It has the disks as they were {instant}.")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn copy(fields: serde_json::Value) -> StandbyView {
        let mut all = json!({ "node": "b", "bound_ms": 5000, "state": "current", "usable": true });
        blixard_api::update::merge(&mut all, fields);
        serde_json::from_value(all).unwrap()
    }

    #[test]
    fn a_cell_shows_the_age_or_that_nobody_knows_it() {
        for (fields, shown) in [
            (json!({ "age_ms": 0, "copy_at_ms": 1000 }), "b (0.0s)"),
            (json!({ "age_ms": 1290 }), "b (1.2s)"),
            (json!({ "state": "behind", "age_ms": 180_000 }), "b (behind, 3m)"),
            (json!({ "state": "behind", "copy_at_ms": 10_000 }), "b (behind, from 90s ago)"),
            (json!({ "state": "behind", "usable": false, "age_ms": 5 }), "b (behind, incomplete)"),
            (json!({}), "b (age unknown)"),
            (json!({ "node": null, "state": "behind" }), "no node"),
        ] {
            assert_eq!(cell(Some(&copy(fields)), 100_000), shown);
        }
    }

    #[test]
    fn the_question_has_the_age() {
        assert!(question("db", &copy(json!({ "copy_at_ms": 10_000 })), 100_000).ends_with("90s ago."));
        assert!(question("db", &copy(json!({})), 100_000).contains("unknown time"));
    }
}
