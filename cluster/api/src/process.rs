//! Process settings of a VM, and what becomes of them where cluster or kernel are too old.

use blixard_vmm_api::guest::RELEASED_WORDS_MAX;
use blixard_vmm_api::health::RELEASED_RETRIES_MAX;
pub use blixard_vmm_api::process::{ProcessSettings, Ulimit};

use crate::health::HealthSpec;
use crate::labels;
use crate::vm::VmSpec;

/// The fields whose values are above the limits of released versions.
pub fn above_released_limits(spec: &VmSpec) -> Vec<&'static str> {
    let arguments: usize = spec.entrypoint.iter().chain(&spec.command).map(Vec::len).sum();
    let retries = spec.health.as_ref().and_then(|health| health.retries).unwrap_or(0);
    let larger = if arguments > spec.env.len() { "command" } else { "env" };
    let words = (arguments + spec.env.len() > RELEASED_WORDS_MAX).then_some(larger);
    words.into_iter().chain((retries > RELEASED_RETRIES_MAX).then_some("health.retries")).collect()
}

/// The kernel parameter that sets a sysctl, if it has one.
pub fn sysctl_parameter(name: &str, value: &str) -> Option<String> {
    let is_word = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
    (is_word(name) && is_word(value)).then(|| format!("sysctl.{name}={value}"))
}

/// Gives the service of a compose file the form that it has in released versions. Returns what is left out.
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
    spec.labels.retain(|key, value| labels::is_short(key) && labels::is_short(value));
    left_out.extend((spec.labels.len() < count).then_some("long labels"));
    left_out
}
