//! The stored form of changes for watchers.
//!
//! Most changes of a VM are steps of its life cycle, which leave nine tenths of its record as they were. Such
//! a change is stored as the difference to the previous change of that VM.

use std::collections::HashMap;
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::vm::Desired;
use serde::{Deserialize, Serialize};

use crate::state::changes::{Change, Changed};
use crate::state::{Observed, VmRecord};

/// A change in a file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Stored {
    /// The revision after the change.
    pub revision: u64,
    /// The whole change, unless there is a `step`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    what: Option<Changed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    step: Option<Step>,
}

/// The fields of a VM that its life cycle changes. The names are short, because every node writes them for
/// every change.
#[derive(Debug, Serialize, Deserialize)]
struct Step {
    id: VmId,
    #[serde(rename = "gen")]
    generation: u64,
    desired: Desired,
    #[serde(rename = "grace")]
    grace_ms: u64,
    start: u64,
    #[serde(rename = "unlisted")]
    unlisted_since: u64,
    #[serde(rename = "volume")]
    has_volume: bool,
    /// Absent if it is as before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    observed: Option<Box<Observed>>,
}

impl Step {
    fn between(before: &VmRecord, vm: &VmRecord) -> Self {
        let VmRecord { id, generation, desired, grace_ms, start, unlisted_since, has_volume, .. } = *vm;
        let observed = (before.observed != vm.observed).then(|| Box::new(vm.observed.clone()));
        Self { id, generation, desired, grace_ms, start, unlisted_since, has_volume, observed }
    }

    fn apply(&self, vm: &mut VmRecord) {
        vm.generation = self.generation;
        vm.desired = self.desired;
        vm.grace_ms = self.grace_ms;
        vm.start = self.start;
        vm.unlisted_since = self.unlisted_since;
        vm.has_volume = self.has_volume;
        if let Some(observed) = &self.observed {
            vm.observed.clone_from(observed);
        }
    }
}

/// The newest record of each VM in a sequence of changes.
#[derive(Debug, Default)]
pub(super) struct Deltas(HashMap<VmId, Arc<VmRecord>>);

impl Deltas {
    /// The stored form of the next change.
    pub fn shorten(&mut self, change: &Change) -> Stored {
        let revision = change.revision;
        if let Changed::Vm(vm) = &change.what {
            if let Some(before) = self.0.get_mut(&vm.id).map(Arc::make_mut) {
                let step = Step::between(before, vm);
                step.apply(before);
                // The whole records are compared, so a new field of theirs cannot get lost here.
                if *before == **vm {
                    return Stored { revision, what: None, step: Some(step) };
                }
            }
            self.0.insert(vm.id, Arc::clone(vm));
        }
        Stored { revision, what: Some(change.what.clone()), step: None }
    }

    /// The next change. Returns `None` if it is damaged, or the change that it refers to is missing.
    pub fn restore(&mut self, stored: Stored) -> Option<Change> {
        let what = match (stored.what, stored.step) {
            (Some(what), None) => what,
            (None, Some(step)) => {
                let mut vm = self.0.remove(&step.id)?;
                step.apply(Arc::make_mut(&mut vm));
                Changed::Vm(vm)
            }
            _ => return None,
        };
        if let Changed::Vm(vm) = &what {
            self.0.insert(vm.id, Arc::clone(vm));
        }
        Some(Change { revision: stored.revision, what })
    }
}
