//! Which VMs keep running when the lease ends, in a file for the guard.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use blixard_agent_api::{Generation, HostPlan, PlanChange};
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::durable;

/// Name of the file in the run folder with the newest [`Terms`], for the guard.
const TERMS_FILE: &str = "terms.json";
/// Largest size of the file in bytes: each of 10,000 VMs needs 29.
const TERMS_BYTES_MAX: usize = 1 << 20;

/// What the stored plan says about the end of the lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Generation of the plan.
    pub generation: Generation,
    /// VMs that keep running. All others are frozen.
    pub run_on: BTreeSet<VmId>,
}

impl Terms {
    /// The terms of a plan.
    pub fn of(plan: &HostPlan) -> Self {
        let run_on = plan.vms.iter().filter(|vm| !vm.freezes());
        Self { generation: plan.generation, run_on: run_on.map(|vm| vm.vm).collect() }
    }

    /// The terms after a change of their plan.
    #[must_use]
    pub fn after(self, change: &PlanChange) -> Self {
        self.amended(Amendment::of(change))
    }

    fn amended(mut self, Amendment { generation, run_on, others }: Amendment) -> Self {
        for vm in &others {
            self.run_on.remove(vm);
        }
        self.run_on.extend(run_on);
        Self { generation, ..self }
    }

    /// Writes the terms for the guard. It does not read the plan itself, because the state folder may be on a
    /// disk that hangs.
    ///
    /// # Errors
    /// An I/O error.
    pub fn publish(&self, run: &Path) -> io::Result<()> {
        durable::put(&run.join(TERMS_FILE), &serde_json::to_vec(self)?)
    }

    /// Publishes the terms after a change of the published ones. It appends the difference, so that a start
    /// costs no more on a host with many VMs.
    ///
    /// # Errors
    /// An I/O error. The next call must then be [`Self::publish`].
    pub fn publish_change(&self, run: &Path, change: &PlanChange) -> io::Result<()> {
        let text = serde_json::to_vec(&Amendment::of(change))?;
        let has_room = |file: &File| {
            let used = file.metadata().ok().and_then(|it| usize::try_from(it.len()).ok());
            used.is_some_and(|used| used.saturating_add(text.len()) <= TERMS_BYTES_MAX / 2)
        };
        match File::options().append(true).open(run.join(TERMS_FILE)).ok().filter(has_room) {
            Some(mut file) => file.write_all(&text),
            None => self.publish(run),
        }
    }

    /// The terms that were published last in this boot.
    ///
    /// # Errors
    /// An I/O error; `NotFound` if there are none.
    pub fn read(run: &Path) -> io::Result<Self> {
        let text = durable::read_bounded(&run.join(TERMS_FILE), TERMS_BYTES_MAX)?.unwrap_or_default();
        let mut parts = serde_json::Deserializer::from_slice(&text).into_iter::<Amendment>();
        let mut terms = Self::default().amended(parts.next().ok_or(io::ErrorKind::NotFound)??);
        // The plan of an unfinished amendment is not acknowledged yet.
        for part in parts.take_while(|part| !part.as_ref().is_err_and(serde_json::Error::is_eof)) {
            terms = terms.amended(part?);
        }
        Ok(terms)
    }
}

/// What a change of the plan does to its [`Terms`]. Those read as the amendment of empty ones.
#[derive(Debug, Serialize, Deserialize)]
struct Amendment {
    generation: Generation,
    run_on: BTreeSet<VmId>,
    /// The VMs that are frozen from now on.
    #[serde(default)]
    others: Vec<VmId>,
}

impl Amendment {
    fn of(change: &PlanChange) -> Self {
        let Terms { generation, run_on } = Terms::of(&change.plan);
        let named = change.plan.vms.iter().map(|vm| &vm.vm).chain(&change.dropped);
        Self { generation, others: named.filter(|vm| !run_on.contains(vm)).copied().collect(), run_on }
    }
}
