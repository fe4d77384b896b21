//! Specifications as version 0.1.0 has stored them, for comparisons with its VMs and digests.

use serde_json::{Value, json};

use super::spelling::store;
use crate::health::HealthSpec;
use crate::vm::VmSpec;

/// The fields of an object, or of each object in a list.
struct Fields {
    /// Those whose values have no fields that 0.1.0 checks, separated by spaces.
    plain: &'static str,
    nested: &'static [(&'static str, Fields)],
}

const fn plain(plain: &'static str) -> Fields {
    Fields { plain, nested: &[] }
}

const PLACEMENT: Fields = Fields {
    plain: "arch accelerators priority strategy on_node_loss",
    nested: &[
        ("constraints", plain("key op value")),
        ("tolerations", plain("key value")),
        ("anti_affinity", plain("group scope soft")),
        ("preemption", plain("policy grace_ms")),
    ],
};
const SPEC: Fields = Fields {
    plain: "image kernel vcpus memory_mib disk_mib entrypoint command env cwd user network cmdline labels",
    nested: &[
        ("placement", PLACEMENT),
        ("restart", plain("when backoff_ms backoff_max_ms limit")),
        ("health", plain("command interval_ms timeout_ms retries start_period_ms")),
    ],
};

impl Fields {
    /// Removes all other fields.
    fn restrict(&self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.restrict(item)),
            Value::Object(members) => members.retain(|name, member| {
                let inner = self.nested.iter().find(|(known, _)| *known == name.as_str());
                if let Some((_, fields)) = inner {
                    fields.restrict(member);
                }
                inner.is_some() || self.plain.split(' ').any(|known| known == name.as_str())
            }),
            _ => {}
        }
    }
}

/// Gives a specification the form that 0.1.0 has. Fields without an old spelling are dropped.
pub fn downgrade(spec: &mut VmSpec) {
    store(spec);
    let mut value = json!(spec);
    SPEC.restrict(&mut value);
    // This fails only for a value from a later version, which has no such form.
    if let Ok(released) = serde_json::from_value(value) {
        *spec = released;
    }
}

/// The kernel parameter that sets a sysctl, if it has one.
pub fn sysctl_parameter(name: &str, value: &str) -> Option<String> {
    let is_word = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
    (is_word(name) && is_word(value)).then(|| format!("sysctl.{name}={value}"))
}

/// Gives the service of a compose file the form that it has in 0.1.0. Returns what is left out.
pub fn lower(spec: &mut VmSpec) -> Vec<&'static str> {
    let mut process = std::mem::take(&mut spec.process);
    process.sysctls.retain(|name, value| {
        let Some(word) = sysctl_parameter(name, value) else { return true };
        spec.cmdline = format!("{word} {}", spec.cmdline).trim_end().to_owned();
        false
    });
    let mut left_out = process.for_init();
    left_out.extend((!process.unset_env.is_empty()).then_some("the removal of variables of the image"));
    left_out.extend(process.stop_signal.map(|_| "stop_signal"));
    if spec.health.as_mut().and_then(|health| health.start_interval_ms.take()).is_some() {
        left_out.push("start_interval");
        spec.health = spec.health.take().filter(|health| *health != HealthSpec::default());
    }
    let count = spec.labels.len();
    spec.labels.retain(|key, value| is_short(key) && is_short(value));
    left_out.extend((spec.labels.len() < count).then_some("long labels"));
    left_out
}

/// Whether 0.1.0 has accepted this key or value of a label.
fn is_short(text: &str) -> bool {
    text.chars().count() <= 128 && !text.contains(char::is_control)
}
