//! The limits for the annotations of VMs and networks.

use std::collections::BTreeMap;

/// The annotation that makes a VM a sandbox. Nodes encrypt it in their files if its JSON has `env`.
pub const SANDBOX: &str = "blixard.sandbox";
/// Most annotations.
pub const COUNT_MAX: usize = 1024;
/// Most bytes of all keys and values together.
pub const BYTES_MAX: usize = 64 << 10;

/// What is wrong with these annotations: the code and message for the details of an error.
pub fn problem(annotations: &BTreeMap<String, String>) -> Option<(&'static str, String)> {
    let count = annotations.len();
    let bytes: usize = annotations.iter().map(|(key, value)| key.len() + value.len()).sum();
    if count > COUNT_MAX {
        Some(("out_of_range", format!("{count} annotations, at most {COUNT_MAX} are allowed")))
    } else if bytes > BYTES_MAX {
        Some(("out_of_range", format!("{bytes} bytes of annotations, at most {BYTES_MAX} are allowed")))
    } else if annotations.keys().any(|key| key.is_empty() || key.contains(char::is_control)) {
        Some(("bad_format", "keys must not be empty, and must have no control characters".into()))
    } else {
        None
    }
}
