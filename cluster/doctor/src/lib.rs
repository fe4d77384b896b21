//! Host checks that need no privileges. The command line runs them on its own host, and each node on request,
//! because the agent is in another network namespace.
//!
//! Checks read files under `root`, which is `/` except in tests. Those in [`tools`] also run system programs.
//!
//! * [`limits`]: limits of the kernel that a thousand VMs would reach
//! * `network`: what keeps VMs from reaching other hosts or resolving names
//! * [`route_tables`]: routes of VPNs outside the main table
//! * `memory`: settings that cost VMs memory or speed
//! * `daemons`: programs that configure interfaces, and the unit that stops VMs at a shutdown
//! * [`tools`]: nft, SELinux labels and the clock; [`program`] runs the programs for these
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic))]

mod daemons;
pub mod limits;
mod memory;
mod network;
pub mod program;
pub mod route_tables;
pub mod tools;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use blixard_api::server::Finding;
pub use network::{guests_reach, has_name_server};

/// State of a finding: nothing to do.
pub const OK: &str = "ok";
/// State of a finding: VMs run, with restrictions.
pub const WARNING: &str = "warning";
/// State of a finding: VMs cannot run, or reach nothing.
pub const BAD: &str = "bad";

/// Most bytes of a file that are read. A routing table can be long.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// Runs all checks that need no external program.
pub fn examine(root: &Path) -> Vec<Finding> {
    let limits = limits::LIMITS.iter().filter_map(|limit| limit.check(root));
    limits.chain(network::examine(root)).chain(memory::examine(root)).chain(daemons::examine(root)).collect()
}

/// A finding. `fix` is a command or a sentence.
pub fn finding(check: &str, state: &str, found: impl Into<String>, fix: Option<&str>) -> Finding {
    Finding {
        check: check.into(),
        state: state.into(),
        found: found.into(),
        fix: fix.map(Into::into),
        code: None,
    }
}

/// The beginning of a file below `root`; `None` if it cannot be read.
pub fn read(root: &Path, path: &str) -> Option<String> {
    let mut bytes = Vec::new();
    File::open(root.join(path)).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy_owned(bytes))
}

/// The file of a setting that `sysctl` knows by this name, below a folder `root`.
pub fn setting_file(name: &str) -> String {
    format!("proc/sys/{}", name.replace('.', "/"))
}

/// The number in a file below `root`.
pub fn number(root: &Path, path: &str) -> Option<u64> {
    read(root, path)?.trim().parse().ok()
}

#[cfg(test)]
pub(crate) mod testing {
    //! Hosts that consist of a few files.

    use std::fs;

    use blixard_api::server::Finding;

    pub fn host(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    pub fn of<'a>(findings: &'a [Finding], check: &str) -> &'a Finding {
        findings.iter().find(|f| f.check == check).unwrap_or_else(|| panic!("no {check}: {findings:?}"))
    }
}
