//! The newest whole plan on disk. The [journal](crate::plan_journal) has the changes since.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::Path;

use blixard_agent_api::{Generation, HostPlan};
use blixard_ipc::MESSAGE_BYTES_MAX;
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::{durable, plan_journal};

/// Name of the file in the state folder.
pub(crate) const FILE: &str = "plan.json";
/// A plan fits into a message, and so did the names of the VMs that have left it.
const FILE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// Increase it if an agent that reads this format would misread the file.
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Content<P, N> {
    /// An agent that knows no formats refuses the file, and prints the name of its first field.
    #[serde(rename = "written_by_a_newer_agent__see_upgrade_in_the_manual")]
    format: u32,
    plan: P,
    names: N,
}

/// The content of the file, with the changes in the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredPlan {
    /// The newest plan.
    pub plan: HostPlan,
    /// Names of VMs that are here but no longer in the plan.
    pub names: BTreeMap<VmId, String>,
}

/// Writes the file. The caller removes the journal afterwards.
///
/// # Errors
/// An I/O error. The file then has this plan or the previous one.
pub fn store(state: &Path, plan: &HostPlan, names: &BTreeMap<VmId, String>) -> io::Result<()> {
    durable::replace(&state.join(FILE), &serde_json::to_vec(&Content { format: FORMAT, plan, names })?)
}

/// Writes the plan to which the journal has led, and removes the journal.
///
/// # Errors
/// An I/O error. File and journal still give the same plan.
pub fn end_journal(state: &Path, plan: &HostPlan, names: &BTreeMap<VmId, String>) -> io::Result<()> {
    store(state, plan, names).and_then(|()| plan_journal::remove(state))
}

/// The stored plan; `None` before the first one.
///
/// # Errors
/// Which file cannot be read or parsed, and why.
pub fn load(state: &Path) -> Result<Option<StoredPlan>, String> {
    let path = state.join(FILE);
    let Some(text) = read(&path)? else { return Ok(None) };
    let Content::<HostPlan, _> { format, mut plan, mut names } =
        serde_json::from_slice(&text).map_err(|error| unreadable(&path, &error))?;
    if format != FORMAT {
        return Err(unreadable(&path, &"a newer agent has written it: see docs/how-to/upgrade.md"));
    }
    let parse = |line: &[u8]| serde_json::from_slice(line);
    plan_journal::replay(&state.join(plan_journal::FILE), &mut plan, &mut names, parse)?;
    // After a restart these deadlines count as missed.
    plan.copy_by.values_mut().for_each(|at_ms| *at_ms = 0);
    Ok(Some(StoredPlan { plan, names }))
}

/// Forgets to which cluster the stored plan belongs, so that the agent accepts the plan of any cluster.
/// Returns whether there is a stored plan.
///
/// # Errors
/// As [`load`], or a file cannot be written.
pub fn release(state: &Path) -> Result<bool, String> {
    let not_written = |e| format!("cannot write the plan in {}: {e}", state.display());
    let Some(StoredPlan { plan, names }) = load(state)? else { return Ok(false) };
    end_journal(state, &plan, &names).map_err(not_written)?;
    // The plans of another cluster may have lower generations.
    let plan = HostPlan { cluster: 0, generation: Generation(0), ..plan };
    store(state, &plan, &names).map(|()| true).map_err(not_written)
}

/// The text of a file with a plan; `None` if there is no such file.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, String> {
    durable::read_bounded(path, FILE_BYTES_MAX).map_err(|error| unreadable(path, &error))
}

pub(crate) fn unreadable(path: &Path, why: &dyn Display) -> String {
    format!("cannot read {}: {why}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(state: &Path) -> StoredPlan {
        let vm = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        let (gone, generation) = (VmId::from_u128(3), Generation(5));
        let plan =
            HostPlan { generation, cluster: 77, vms: vec![vm], removed: vec![gone], ..HostPlan::default() };
        let names = BTreeMap::from([(gone, "web".to_owned())]);
        store(state, &plan, &names).unwrap();
        StoredPlan { plan, names }
    }

    #[test]
    fn a_plan_returns_whole_except_for_its_deadlines() {
        let state = tempfile::tempdir().unwrap();
        assert_eq!(load(state.path()).unwrap(), None);
        let StoredPlan { plan, names } = stored(state.path());
        let with_deadline =
            |at_ms| HostPlan { copy_by: [(VmId::from_u128(8), at_ms)].into(), ..plan.clone() };
        store(state.path(), &with_deadline(u64::MAX), &names).unwrap();
        assert_eq!(load(state.path()).unwrap(), Some(StoredPlan { plan: with_deadline(0), names }));
    }

    #[test]
    fn a_later_format_is_refused() {
        let state = tempfile::tempdir().unwrap();
        let StoredPlan { plan, names } = stored(state.path());
        let text = serde_json::to_vec(&Content { format: FORMAT + 1, plan, names }).unwrap();
        std::fs::write(state.path().join(FILE), text).unwrap();
        assert!(load(state.path()).unwrap_err().contains("a newer agent"));
    }

    #[test]
    fn a_released_host_takes_the_plan_of_any_cluster_and_forgets_nothing_else() {
        let state = tempfile::tempdir().unwrap();
        assert!(!release(state.path()).unwrap());
        let StoredPlan { plan, names } = stored(state.path());
        assert!(release(state.path()).unwrap());
        let plan = HostPlan { cluster: 0, generation: Generation(0), ..plan };
        assert_eq!(load(state.path()).unwrap(), Some(StoredPlan { plan, names }));
    }
}
