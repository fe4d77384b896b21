//! Takes back a change, except for what another user has changed since.

use blixard_api::application_spec::DATA;
use blixard_api::update::RunningConfig;
use blixard_api::vm::VmView;
use serde_json::{Map, Value, json};

/// The wanted configuration of a VM, with its secrets.
pub fn config(view: &VmView) -> RunningConfig {
    let attachments = view.attachments.with_secrets(&view.secrets);
    RunningConfig { spec: view.spec.clone(), attachments, image_digest: view.image_digest.clone() }
}

/// The merge patch that gives a VM its earlier configuration again. `changed` is the VM just after the
/// change, and `image` what refers to its earlier image. Fields that differ from `changed` by now stay as
/// they are.
pub fn reverse(old: &RunningConfig, changed: &RunningConfig, now: &RunningConfig, image: &str) -> Value {
    let value = |config: &RunningConfig| json!({ "spec": config.spec, "attachments": config.attachments });
    let mut patch = taken_back(&value(old), &value(changed), &value(now));
    let images = |config: &RunningConfig| (config.spec.image.clone(), config.image_digest.clone());
    if let Some(spec) = patch.pointer_mut("/spec").and_then(Value::as_object_mut) {
        spec.remove("image");
    }
    // The VM may have written data since the change.
    if let Some(labels) = patch.pointer_mut("/spec/labels").and_then(Value::as_object_mut) {
        labels.remove(DATA);
    }
    if images(old) != images(changed) && images(now) == images(changed) {
        blixard_api::update::merge(&mut patch, json!({ "spec": { "image": image } }));
    }
    patch
}

/// The merge patch that gives members of `now` their value in `old` if they have that of `changed`.
fn taken_back(old: &Value, changed: &Value, now: &Value) -> Value {
    let none = Map::new();
    let members = |value: &Value| value.as_object().unwrap_or(&none).clone();
    let (old, changed, now) = (members(old), members(changed), members(now));
    let mut patch = Map::new();
    for name in old.keys().chain(changed.keys()) {
        let (before, after, present) = (old.get(name), changed.get(name), now.get(name));
        match (before, after, present) {
            _ if before == after => {}
            (Some(before @ Value::Object(_)), Some(after @ Value::Object(_)), Some(present)) => {
                let inner = taken_back(before, after, present);
                if inner != json!({}) {
                    patch.insert(name.clone(), inner);
                }
            }
            _ if present == after => drop(patch.insert(name.clone(), before.cloned().unwrap_or_default())),
            _ => {}
        }
    }
    Value::Object(patch)
}

#[cfg(test)]
mod tests {
    use blixard_api::update::merge;

    use super::*;

    #[test]
    fn a_rollback_restores_only_values_that_have_not_changed_since() {
        let old = json!({ "a": 1, "b": 1, "env": { "X": "1", "Y": "1" }, "gone": [1] });
        let changed = json!({ "a": 2, "b": 2, "env": { "X": "2", "Y": "1", "Z": "2" }, "new": { "c": 1 } });
        for (others, result) in [
            (json!({}), old.clone()),
            (json!({ "b": 3 }), json!({ "a": 1, "b": 3, "env": { "X": "1", "Y": "1" }, "gone": [1] })),
            (
                json!({ "env": { "X": "3", "W": "3" }, "other": 3 }),
                json!({ "a": 1, "b": 1, "env": { "X": "3", "Y": "1", "W": "3" }, "gone": [1], "other": 3 }),
            ),
        ] {
            let mut now = changed.clone();
            merge(&mut now, others);
            let patch = taken_back(&old, &changed, &now);
            merge(&mut now, patch);
            assert_eq!(now, result);
        }
    }
}
