//! The changes of the plan since it was last written to its file, one line of JSON each.
//!
//! A line counts only if it follows from the plan before it. So the journal does no harm if the agent dies
//! after it has written that file, and before it has removed the journal.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use blixard_agent_api::{HostPlan, PlanChange, reserve};
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::durable;

/// Name of the journal in the state folder.
pub(crate) const FILE: &str = "plan-journal.jsonl";
/// The journal may have this many bytes, and this many more for each VM. Writing the whole plan then costs
/// less than the changes before it.
const BYTES_MAX: (u64, u64) = (1 << 20, 4 << 10);

#[derive(Serialize, Deserialize)]
pub(crate) struct Line<C = PlanChange, N = BTreeMap<VmId, String>> {
    change: C,
    /// Names of VMs that are here but no longer in the plan.
    names: N,
}

/// A journal that is being written.
#[derive(Debug)]
pub struct Journal {
    file: File,
    bytes: u64,
}

impl Journal {
    /// Begins a journal. The file of the plan must be current.
    ///
    /// # Errors
    /// An I/O error.
    pub fn create(state: &Path) -> io::Result<Self> {
        let (path, mut options) = (state.join(FILE), OpenOptions::new());
        options.write(true).create(true).truncate(true).mode(0o600);
        let file = reserve::write(state, || options.open(&path))?;
        durable::sync_folder_of(&path).map(|()| Self { file, bytes: 0 })
    }

    /// Adds a change. It must be [flushed](Self::flush) before the next one: only the last line may be torn.
    ///
    /// # Errors
    /// An I/O error. The journal may end with a part of the line, so nothing may be added to it.
    pub fn append(
        mut self,
        state: &Path,
        change: &PlanChange,
        names: &BTreeMap<VmId, String>,
    ) -> io::Result<Self> {
        let mut line = serde_json::to_vec(&Line { change, names })?;
        line.push(b'\n');
        reserve::write(state, || self.file.write_all_at(&line, self.bytes))?;
        self.bytes += line.len() as u64;
        Ok(self)
    }

    /// Waits until the last change survives a power loss.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn flush(self) -> io::Result<Self> {
        self.file.sync_data().map(|()| self)
    }

    /// Whether it is time to write a plan with this many VMs to its file.
    pub fn is_full(&self, vms: usize) -> bool {
        self.bytes > BYTES_MAX.0 + BYTES_MAX.1 * vms as u64
    }
}

/// Whether there may be changes that the file of the plan lacks.
pub fn exists(state: &Path) -> bool {
    state.join(FILE).try_exists().unwrap_or(true)
}

/// Removes the journal. The file of the plan must be current.
///
/// # Errors
/// An I/O error.
pub fn remove(state: &Path) -> io::Result<()> {
    let path = state.join(FILE);
    durable::remove_file(&path).and_then(|()| durable::sync_folder_of(&path))
}

/// Applies the journal at `path` to the plan from its file, and to the names of the VMs that are `leaving`.
pub(crate) fn replay(
    path: &Path,
    plan: &mut HostPlan,
    leaving: &mut BTreeMap<VmId, String>,
    parse: impl Fn(&[u8]) -> serde_json::Result<Line>,
) -> Result<(), String> {
    let wrong = |error: &dyn std::fmt::Display| format!("cannot read {}: {error}", path.display());
    // The previous agent may have died before it flushed the last line, on which this one is going to act.
    let mut lines = match File::open(path).and_then(|file| file.sync_data().map(|()| file)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => BufReader::new(file.map_err(|error| wrong(&error))?).split(b'\n').peekable(),
    };
    while let Some(line) = lines.next() {
        match parse(&line.map_err(|error| wrong(&error))?) {
            Ok(Line { change, names }) if change.base == plan.generation => {
                change.apply_to(plan);
                *leaving = names;
            }
            Ok(_) => {}
            // The agent died while it wrote the last line, so it has not confirmed that change.
            Err(error) if !error.is_data() && lines.peek().is_none() => {}
            Err(error) => return Err(wrong(&error)),
        }
    }
    Ok(())
}
