//! Prepares the kernel for the process settings of the workload: its sysctls and its limit of processes.

use std::io;
use std::path::Path;

use blixard_vmm_api::process::{ProcessSettings, sysctl_path};

use crate::{confine, modprobe};

/// Settings that exist only after a module has been loaded, by the beginning of their path.
const MODULES: [(&str, &str); 7] = [
    ("net/netfilter/", "nf_conntrack"),
    ("net/nf_conntrack", "nf_conntrack"),
    ("net/bridge/", "br_netfilter"),
    ("net/ipv4/vs/", "ip_vs"),
    ("net/mpls/", "mpls_router"),
    ("net/sctp/", "sctp"),
    ("sunrpc/", "sunrpc"),
];

/// Why the workload cannot have its settings.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The kernel lacks a sysctl.
    #[error("the guest's kernel has no sysctl {0}; correct its name, or remove it")]
    NoSysctl(String),
    /// The kernel refuses the value.
    #[error("cannot set the sysctl {0} to {1:?}")]
    Sysctl(String, String, #[source] io::Error),
    /// The kernel cannot count processes.
    #[error("cannot apply pids_limit; use a kernel with the cgroup controller `pids`")]
    Pids(#[source] io::Error),
}

/// Applies the settings that concern the whole guest. The nics must be up, because they have sysctls too.
///
/// # Errors
/// The kernel refuses one.
pub fn set_up(settings: &ProcessSettings) -> Result<(), ProcessError> {
    for (name, value) in &settings.sysctls {
        let missing = || ProcessError::NoSysctl(name.clone());
        let path = sysctl_path(name).map_err(|_| missing())?;
        let file = Path::new("/proc/sys").join(&path);
        if let Some((_, module)) = MODULES.iter().find(|(start, _)| path.starts_with(start) && !file.exists())
        {
            // Without the module the setting is missing, which is reported below.
            let _absent = modprobe::folder().and_then(|folder| modprobe::load(&folder, module));
        }
        if !file.is_file() {
            return Err(missing());
        }
        std::fs::write(file, value)
            .map_err(|error| ProcessError::Sysctl(name.clone(), value.clone(), error))?;
    }
    settings.pids_limit.map_or(Ok(()), confine::limit_processes).map_err(ProcessError::Pids)
}
