//! The limits and privileges of a workload, as Docker writes them.

use blixard_api::process::Ulimit;
use blixard_vmm_api::process::{capability_bits, sysctl_path};
use blixard_vmm_api::signal;

/// A value of `--security-opt`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    /// `no-new-privileges`.
    NoNewPrivileges(bool),
    /// An option that protects the kernel of the host.
    OfHost,
}

/// Parses `NAME=LIMIT` or `NAME=SOFT:HARD`.
pub fn parse_ulimit(text: &str) -> Result<Ulimit, String> {
    const FORM: &str = "expected NAME=LIMIT or NAME=SOFT:HARD with numbers, or -1 for no limit";
    let (name, values) = text.split_once('=').ok_or(FORM)?;
    let (soft, hard) = values.split_once(':').unwrap_or((values, values));
    let number = |text: &str| text.parse::<i64>().map_err(|_| FORM);
    let limit = Ulimit { name: name.to_owned(), soft: number(soft)?, hard: number(hard)? };
    limit.check().map(|()| limit)
}

/// Returns the name of a capability in upper case and without `CAP_`.
pub fn parse_capability(text: &str) -> Result<String, String> {
    capability_bits(text).map(|_| text.to_ascii_uppercase().trim_start_matches("CAP_").to_owned())
}

/// Parses a security option. Its value follows `=` or `:`.
pub fn parse_security(text: &str) -> Result<Security, String> {
    let (name, value) = text.split_once(['=', ':']).unwrap_or((text, "true"));
    match (name, value.to_ascii_lowercase().as_str()) {
        ("no-new-privileges", "true" | "t" | "1") => Ok(Security::NoNewPrivileges(true)),
        ("no-new-privileges", "false" | "f" | "0") => Ok(Security::NoNewPrivileges(false)),
        ("seccomp" | "apparmor" | "label" | "disable" | "systempaths" | "writable-cgroups", _) => {
            Ok(Security::OfHost)
        }
        _ => Err("expected no-new-privileges[=BOOL], seccomp=…, apparmor=…, label=… or systempaths=…".into()),
    }
}

/// Parses `NAME=VALUE`.
pub fn parse_sysctl(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    sysctl_path(name.trim()).map(|_| (name.trim().to_owned(), value.trim().to_owned()))
}

/// Checks the name or number of a signal.
pub fn parse_signal(text: &str) -> Result<String, String> {
    signal::parse(text).map(|_| text.to_owned())
}

/// The limit of processes that a number stands for. As in Docker, 0 and -1 are no limit.
pub fn pids_limit(most: i64) -> Option<u32> {
    u32::try_from(most).ok().filter(|most| *most > 0)
}
