//! Options of `run` and `update` for the limits and privileges of the workload, with Docker's names.

use blixard_api::process::{ProcessSettings, Ulimit};
use blixard_manifest::syntax::process::{
    Security, parse_capability, parse_security, parse_signal, parse_sysctl, parse_ulimit, pids_limit,
};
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

impl ProcessOptions {
    /// Adds what was asked for. Other settings keep their values.
    pub fn change(&self, process: &mut ProcessSettings) {
        for limit in &self.ulimit {
            process.ulimits.retain(|known| known.name != limit.name);
            process.ulimits.push(limit.clone());
            // A file gives them this order too, so that they are no change.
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
            process.pids_limit = pids_limit(most);
        }
        process.oom_score_adj = self.oom_score_adj.or(process.oom_score_adj).filter(|score| *score != 0);
    }
}
