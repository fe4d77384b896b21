//! Whether this host can use the storages of its plan, and when each is checked next.

use std::collections::BTreeMap;
use std::time::Instant;

use blixard_agent_api::storage::{Pool, StorageState};

/// The checks of the planned pools.
#[derive(Debug, Default)]
pub struct Checks(pub BTreeMap<(String, Pool), Check>);

/// The check of one pool.
#[derive(Debug, Default)]
pub struct Check {
    /// Its last result.
    pub state: Option<StorageState>,
    /// When the next one is due; `None` while one runs.
    pub due: Option<Instant>,
}

impl Checks {
    /// The results for the report.
    pub fn report(&self) -> BTreeMap<String, StorageState> {
        self.0.iter().filter_map(|((name, _), check)| Some((name.clone(), check.state.clone()?))).collect()
    }

    /// The problem that the last check of a pool has found.
    pub fn problem(&self, pool: &Pool) -> Option<&str> {
        self.0.iter().filter(|((_, of), _)| of == pool).find_map(|(_, check)| match check.state.as_ref()? {
            StorageState::Ready(_) => None,
            StorageState::Away(problem) | StorageState::Unusable(problem) => Some(problem.as_str()),
        })
    }

    /// Takes over the pools of a new plan.
    pub fn set_plan(&mut self, pools: &BTreeMap<String, Pool>) {
        self.0.retain(|(name, pool), _| pools.get(name) == Some(pool));
        for (name, pool) in pools {
            let first = || Check { state: None, due: Some(Instant::now()) };
            self.0.entry((name.clone(), pool.clone())).or_insert_with(first);
        }
    }

    /// When the next check is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|check| check.due).min()
    }
}
