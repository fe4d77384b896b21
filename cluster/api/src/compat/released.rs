//! The fields of VMs and jobs in version 0.1.0, whose programs refuse all others. These lists never change.

use serde_json::{Value, json};

use super::spelling::store;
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
const MOUNT: Fields = plain("volume path read_only size_mib");
const SECRET: Fields = plain("name env file signal");
const ATTACHMENTS: Fields = Fields {
    plain: "publish_exposed address hostname aliases dns hosts",
    nested: &[
        ("ports", plain("address host choice vm count protocol")),
        ("mounts", MOUNT),
        ("limits", plain("disk_bps disk_iops net_bps")),
        ("secrets", SECRET),
    ],
};
/// The strict members of an object that describes a VM or a job. The object itself may have any others.
const PARTS: [(&str, Fields); 5] = [
    ("spec", SPEC),
    ("attachments", ATTACHMENTS),
    ("secrets", SECRET),
    ("saved_volumes", MOUNT),
    ("settings", plain("schedule timezone retries deadline_ms overlap keep_runs")),
];

impl Fields {
    fn inner(&self, name: &str) -> Option<&Self> {
        self.nested.iter().find(|(known, _)| *known == name).map(|(_, fields)| fields)
    }

    fn is_plain(&self, name: &str) -> bool {
        self.plain.split(' ').any(|known| known == name)
    }

    /// Removes all other fields, and returns their paths.
    fn restrict(&self, value: &mut Value) -> Vec<String> {
        let mut removed = Vec::new();
        match value {
            Value::Array(items) => removed.extend(items.iter_mut().flat_map(|item| self.restrict(item))),
            Value::Object(members) => members.retain(|name, member| {
                if let Some(inner) = self.inner(name) {
                    removed.extend(inner.restrict(member).iter().map(|path| format!("{name}.{path}")));
                } else if !self.is_plain(name) {
                    removed.push(name.clone());
                    return false;
                }
                true
            }),
            _ => {}
        }
        removed
    }
}

fn restrict_parts(config: &mut Value) -> Vec<String> {
    let mut removed = Vec::new();
    for (name, fields) in &PARTS {
        let paths = config.get_mut(name).map(|part| fields.restrict(part)).unwrap_or_default();
        removed.extend(paths.iter().map(|path| format!("{name}.{path}")));
    }
    removed
}

/// The paths of the fields of a VM or job that 0.1.0 does not know, such as `spec.stop_grace_ms`.
pub fn newer_fields(mut config: Value) -> Vec<String> {
    restrict_parts(&mut config)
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
