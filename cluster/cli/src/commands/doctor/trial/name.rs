//! The name of a trial. It identifies the trial's process, so that a later trial can tell what a killed one
//! has left from what a running one uses.

use std::time::Duration;

use blixard_api::client;
use nix::errno::Errno;
use nix::unistd::Pid;
use sha2::{Digest, Sha256};

use crate::error::CliError;

/// The label that holds the name, and the beginning of the name. Forks would lose a label with `blixard.`.
pub const LABEL: &str = "blixard-trial";
/// How the name of the witness ends.
pub const WITNESS: &str = "witness";
/// The VMs of a trial end by themselves after this time.
pub const LIFETIME: Duration = Duration::from_secs(3 * 3600);

/// A name for a trial of this process.
pub fn new() -> Result<String, CliError> {
    Ok(format!("{LABEL}-{}-{}-{:04x}", scope(), std::process::id(), client::random()? & 0xffff))
}

/// Identifies the boot and the namespace in which the ids of processes are valid.
fn scope() -> String {
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let digest = Sha256::digest([&boot, namespace.as_os_str().as_encoded_bytes()].concat());
    blixard_util::hex::of(digest.get(..4).unwrap_or_default())
}

/// Whether this is the name of a trial that has ended. `age` is that of one of its objects.
pub fn has_ended(name: &str, age: Duration) -> bool {
    let is_hex = |text: &str, length| text.len() == length && text.bytes().all(|b| b.is_ascii_hexdigit());
    let parts: Vec<&str> = name.strip_prefix(LABEL).unwrap_or_default().split('-').collect();
    let ["", its_scope, pid, random] = *parts.as_slice() else { return false };
    let Ok(pid) = pid.parse() else { return false };
    let is_dead = || nix::sys::signal::kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH);
    is_hex(its_scope, 8) && is_hex(random, 4) && (age > LIFETIME || (its_scope == scope() && is_dead()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_of_another_host_ends_only_by_its_age_and_other_names_never_do() {
        let elsewhere = "blixard-trial-00000000-99999999-00af";
        assert!(!has_ended(elsewhere, LIFETIME / 2) && has_ended(elsewhere, LIFETIME * 2));
        for name in ["web", LABEL, "blixard-trial-my-2-test", &format!("{elsewhere}:mine")] {
            assert!(!has_ended(name, LIFETIME * 2), "{name}");
        }
    }
}
