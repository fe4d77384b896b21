//! Changing a VM in place: the JSON merge patch (RFC 7396) of its name, specification and attachments.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub use crate::vm::RunningConfig;
use crate::vm::VmSpec;

/// How an update is done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UpdateOptions {
    /// Restart the VM if some change takes effect only then. The value is the time that the guest has to shut
    /// down, in milliseconds.
    pub restart_grace_ms: Option<u64>,
    /// Refuse the update if the VM has another generation.
    pub if_generation: Option<u64>,
}

/// What an update would change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdatePlan {
    /// Fields that would change, with their paths: `name`, `spec.memory_mib`, `spec.labels`.
    pub changed: Vec<String>,
    /// Fields that would differ from what runs now until the VM is started again.
    pub next_start: Vec<String>,
}

/// Applies a merge patch: `null` removes a member, an object is merged, everything else replaces.
pub fn merge(target: &mut Value, patch: Value) {
    json_patch::merge(target, &patch);
}

/// The merge patch that turns `from` into `to`; an empty object if they are equal.
pub fn difference(from: &Value, to: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (from, to) else { return to.clone() };
    let removed = old.keys().filter(|name| !new.contains_key(*name)).map(|name| (name.clone(), Value::Null));
    let changed = new.iter().filter(|(name, value)| old.get(*name) != Some(*value)).map(|(name, value)| {
        let before = old.get(name).unwrap_or(&Value::Null);
        (name.clone(), difference(before, value))
    });
    let mut patch: Map<String, Value> = removed.chain(changed).collect();
    // Users see the fields in this order, and serde_json may be built to keep that of insertion.
    patch.sort_keys();
    Value::Object(patch)
}

/// The merge patch between two specifications. It names single fields even if a whole object returns to its
/// default, because that object may have fields that this version does not know.
pub fn spec_difference(from: &VmSpec, to: &VmSpec) -> Value {
    let complete = |spec: &VmSpec| {
        let VmSpec { placement, restart, cloud_init, process, .. } = spec;
        let mut value = json!({
            "placement": placement, "restart": restart, "cloud_init": cloud_init, "process": process,
        });
        merge(&mut value, json!(spec));
        value
    };
    difference(&complete(from), &complete(to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_is_merged_as_in_the_standard() {
        // From appendix A of RFC 7396.
        for (mut target, patch, result) in [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
            (json!({"a": "b", "b": "c"}), json!({"a": null}), json!({"b": "c"})),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": {"b": "c"}}), json!({"a": {"b": "d", "c": null}}), json!({"a": {"b": "d"}})),
            (json!({"a": [{"b": "c"}]}), json!({"a": [1]}), json!({"a": [1]})),
            (json!(["a"]), json!(["c"]), json!(["c"])),
            (json!({"a": "foo"}), json!("bar"), json!("bar")),
            (json!({"e": null}), json!({"a": 1}), json!({"e": null, "a": 1})),
            (json!([1, 2]), json!({"a": "b", "c": null}), json!({"a": "b"})),
            (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
        ] {
            merge(&mut target, patch);
            assert_eq!(target, result);
        }
    }

    #[test]
    fn the_difference_turns_one_value_into_the_other() {
        for (from, to, patch) in [
            (json!({"a": 1, "b": {"c": 1, "d": 2}}), json!({"b": {"c": 1, "e": 3}}), {
                json!({"a": null, "b": {"d": null, "e": 3}})
            }),
            (json!({"a": 1}), json!({"a": 1}), json!({})),
            (json!({"a": [1]}), json!({"a": [2]}), json!({"a": [2]})),
            (json!({"a": 1}), json!({"a": {"b": 2}}), json!({"a": {"b": 2}})),
        ] {
            let found = difference(&from, &to);
            assert_eq!(found, patch);
            let mut merged = from;
            merge(&mut merged, found);
            assert_eq!(merged, to);
        }
    }
}
