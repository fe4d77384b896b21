//! Checks whether this host can use the storages of its plan, for the report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::storage::{Pool, StorageState};
use blixard_rbd_api::ProblemKind;

use crate::host::Host;

/// Time between two checks of a pool that is ready, and of one that is not.
const READY_PAUSE: Duration = Duration::from_secs(30);
const PROBLEM_PAUSE: Duration = Duration::from_secs(3);

/// The checks of the planned pools.
#[derive(Debug, Default)]
pub struct Checks(BTreeMap<(String, Pool), Check>);

#[derive(Debug, Default)]
struct Check {
    state: Option<StorageState>,
    /// When the next one is due; `None` while one runs.
    due: Option<Instant>,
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

    /// Starts a thread for each check that is due, because a pool may not answer for a long time.
    pub fn dispatch(&mut self, host: &Arc<Host>) {
        let now = Instant::now();
        for (storage, check) in self.0.iter_mut().filter(|(_, check)| check.due.is_some_and(|at| at <= now)) {
            let (host, storage) = (Arc::clone(host), storage.clone());
            let spawned = thread::Builder::new().name("storage".into()).spawn(move || run(&host, &storage));
            check.due = spawned.is_err().then(|| now + PROBLEM_PAUSE);
        }
    }
}

fn run(host: &Host, storage: &(String, Pool)) {
    let (name, pool) = storage;
    let (state, pause) = match host.storages.rbd.check(pool) {
        Ok(space) => (StorageState::Ready(space), READY_PAUSE),
        Err(it) if it.kind == ProblemKind::Unusable => (StorageState::Unusable(it.message), PROBLEM_PAUSE),
        Err(it) => (StorageState::Away(it.message), PROBLEM_PAUSE),
    };
    let mut core = host.core();
    let Some(check) = core.storages.0.get_mut(storage) else { return };
    check.due = Some(Instant::now() + pause);
    if check.state.replace(state.clone()).as_ref() != Some(&state) {
        if let StorageState::Away(problem) | StorageState::Unusable(problem) = &state {
            tracing::warn!(storage = name, problem, "cannot use a storage");
        }
        core.count_change();
        host.notify_report();
    }
    host.wake.notify_one();
}
