//! Checks what belongs to no single VM.

mod networks;

use std::time::{Duration, Instant};

use crate::host::templates::Task;
use blixard_netd_api::NetdError;

use crate::error::sentence;
use crate::host::{Host, HostCheck, NETD_UNREACHABLE};
use crate::{oversized, snapshot, template};

/// Time between two checks of one kind when nothing happens.
const PAUSE: Duration = Duration::from_secs(60);
/// Time until the next check when netd has failed or more templates may have to go.
const SHORT_PAUSE: Duration = Duration::from_secs(1);

/// Carries out a check that has begun, and schedules the one that follows from it.
pub fn run(host: &Host, check: HostCheck) {
    let next = match check {
        HostCheck::Networks => {
            let problem = networks::check_all(host).err();
            let pause = if problem.is_some() { SHORT_PAUSE } else { PAUSE };
            let is_away = matches!(problem, Some(NetdError::Unreachable(_)));
            let text = problem.map(|error| sentence(&error));
            host.problem(NETD_UNREACHABLE, text.clone().filter(|_| is_away));
            host.problem("netd", text.filter(|_| !is_away));
            Some((HostCheck::Networks, pause))
        }
        // The check of the networks finds the cause of a failure, and repairs or reports it.
        HostCheck::Nics => (!networks::republish(host)).then_some((HostCheck::Networks, Duration::ZERO)),
        HostCheck::Storage => {
            Some((HostCheck::Storage, if clean_storage(host) { SHORT_PAUSE } else { PAUSE }))
        }
        HostCheck::Vms => {
            oversized::kill_writers(host);
            host.core().check_all_vms();
            Some((HostCheck::Vms, PAUSE))
        }
    };
    let mut core = host.core();
    core.checks.end();
    if let Some((check, pause)) = next {
        core.checks.schedule(check, Instant::now() + pause);
    }
    host.wake.notify_one();
}

/// Removes old snapshots and templates, and unnamed content. Returns whether more may have to go once the
/// freed space is visible.
fn clean_storage(host: &Host) -> bool {
    snapshot::clean(host);
    host.templates.add_task(Task::LookAhead);
    host.problem("pool", host.disks.problem());
    let has_freed = template::clean(host);
    let named = {
        let core = host.core();
        (core.plan.is_some() && !core.keeps_all()).then(|| host.needed_digests(&core))
    };
    if let Some(named) = named
        && host.store.clean(|digest| named.contains(digest), Instant::now())
    {
        host.content_changed();
    }
    has_freed
}
