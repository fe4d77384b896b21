//! Options of `run` and `update` for the limits and privileges of the workload, with Docker's names.

use blixard_api::process::{ProcessSettings, Ulimit};
use blixard_vmm_api::process::{capability_bits, sysctl_path};
use blixard_vmm_api::signal;
use clap::Args;

/// Settings for the workload, its health check and `exec`.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Process")]
pub struct ProcessOptions {
    /// Resource limit, for example nofile=65536, nofile=1024:65536 (soft and hard), or memlock=-1 for none
    ///
    /// New VMs have nofile=1024:524288. More than 1048576 open files are not possible.
    #[arg(long, value_name = "NAME=LIMIT", value_parser = parse_ulimit)]
    pub ulimit: Vec<Ulimit>,
    /// Capability to remove, or ALL; root in a VM has all others
    #[arg(long, value_name = "NAME", value_parser = parse_capability)]
    pub cap_drop: Vec<String>,
    /// Capability that stays in spite of --cap-drop
    #[arg(long, value_name = "NAME", value_parser = parse_capability)]
    pub cap_add: Vec<String>,
    /// Keep all capabilities in spite of --cap-drop; this gives no rights or devices of the host
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL",
        hide_possible_values = true)]
    pub privileged: Option<bool>,
    /// With `no-new-privileges`, programs gain no rights from setuid bits
    ///
    /// `seccomp`, `apparmor`, `label` and `systempaths` have no effect, because they protect a shared kernel.
    #[arg(long, value_name = "OPTION", value_parser = parse_security)]
    pub security_opt: Vec<Security>,
    /// Further group of the user, by name or number
    #[arg(long, value_name = "GROUP")]
    pub group_add: Vec<String>,
    /// Setting of the guest's kernel, for example net.core.somaxconn=1024
    ///
    /// The start fails if the kernel refuses it.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_sysctl)]
    pub sysctl: Vec<(String, String)>,
    /// Signal that asks the workload to end [new VMs: that of the image, or TERM]
    #[arg(long, value_name = "SIGNAL", value_parser = parse_signal)]
    pub stop_signal: Option<String>,
    /// Most processes and threads together; -1 means no limit
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub pids_limit: Option<i64>,
    /// How readily the guest's kernel kills the workload when memory runs out, from -1000 to 1000
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub oom_score_adj: Option<i32>,
}

/// A value of `--security-opt`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    /// `no-new-privileges`.
    NoNewPrivileges(bool),
    /// An option that protects the kernel of the host.
    OfHost,
}

impl ProcessOptions {
    /// Adds what was asked for. Other settings keep their values.
    pub fn change(&self, process: &mut ProcessSettings) {
        for limit in &self.ulimit {
            process.ulimits.retain(|known| known.name != limit.name);
            process.ulimits.push(limit.clone());
            // Another order in a file is no change.
            process.ulimits.sort_by(|one, other| one.name.cmp(&other.name));
        }
        // An earlier addition would win.
        process.cap_add.retain(|name| !self.cap_drop.contains(name));
        for (known, given) in [
            (&mut process.cap_drop, &self.cap_drop),
            (&mut process.cap_add, &self.cap_add),
            (&mut process.group_add, &self.group_add),
        ] {
            if !given.is_empty() {
                known.extend_from_slice(given);
                known.sort();
                known.dedup();
            }
        }
        process.privileged = self.privileged.unwrap_or(process.privileged);
        for option in &self.security_opt {
            if let Security::NoNewPrivileges(is_set) = option {
                process.no_new_privileges = *is_set;
            }
        }
        process.sysctls.extend(self.sysctl.iter().cloned());
        process.stop_signal = self.stop_signal.clone().or(process.stop_signal.take());
        if let Some(most) = self.pids_limit {
            process.pids_limit = u32::try_from(most).ok().filter(|most| *most > 0);
        }
        process.oom_score_adj = self.oom_score_adj.or(process.oom_score_adj).filter(|score| *score != 0);
    }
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
