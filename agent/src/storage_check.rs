//! Checks whether this host can use the storages of its plan, for the report.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::storage::{Pool, StorageState};
use blixard_rbd_api::ProblemKind;

use crate::host::{Core, Host};

/// Time between two checks of a pool that is ready, and of one that is not.
const READY_PAUSE: Duration = Duration::from_secs(30);
const PROBLEM_PAUSE: Duration = Duration::from_secs(3);

/// Starts a thread for each check that is due, because a pool may not answer for a long time.
pub fn dispatch(host: &Arc<Host>, core: &mut Core) {
    let now = Instant::now();
    for (storage, check) in
        core.storages.0.iter_mut().filter(|(_, check)| check.due.is_some_and(|at| at <= now))
    {
        let (host, storage) = (Arc::clone(host), storage.clone());
        let spawned = thread::Builder::new().name("storage".into()).spawn(move || run(&host, &storage));
        check.due = spawned.is_err().then(|| now + PROBLEM_PAUSE);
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
