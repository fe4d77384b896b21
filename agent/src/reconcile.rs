//! The reconcile loop. It is woken by a plan, the end or an event of a VMM, new content, or a timer. Its only
//! input is the shared state. It hands VMs with work to a few workers, so that many VMs start at the same
//! time. At most one worker handles a VM.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::{HostPlan, Run, VmPlan};
use blixard_netd_api::{Inventory, NetdError, NetworkSpec, NicId, NicSpec, ProblemKind};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use crate::error::sentence;
use crate::execute;
use crate::failure::{Cause, Failure};
use crate::host::{Core, Host, NextAction};
use crate::steps::Step;
use crate::vm::Vm;
use crate::{kept, moves, named, oversized, snapshot, template, vmm_link};

/// Time between two checks of networks, nics and unnamed content when nothing happens.
const CHECK_PAUSE: Duration = Duration::from_secs(60);
/// Time until the next check when netd has failed or more kept volumes may have to go.
const CHECK_SOON_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum Job {
    Vm(VmId),
    HostCheck,
}

#[derive(Debug, Default)]
struct Queue {
    jobs: Mutex<VecDeque<Job>>,
    job_added: Condvar,
}

impl Queue {
    fn push(&self, job: Job) {
        ignore_poison(self.jobs.lock()).push_back(job);
        self.job_added.notify_one();
    }

    fn pop(&self) -> Job {
        let mut jobs = ignore_poison(self.jobs.lock());
        loop {
            match jobs.pop_front() {
                Some(job) => return job,
                None => jobs = ignore_poison(self.job_added.wait(jobs)),
            }
        }
    }
}

/// Starts the workers and runs the loop until the agent ends.
///
/// # Errors
/// A thread cannot be started.
pub fn run(host: &Arc<Host>) -> std::io::Result<Infallible> {
    let queue = Arc::new(Queue::default());
    let workers = thread::available_parallelism().map_or(1, usize::from).saturating_mul(2).clamp(4, 32);
    for number in 0..workers {
        let (host, queue) = (Arc::clone(host), Arc::clone(&queue));
        thread::Builder::new().name(format!("worker-{number}")).spawn(move || {
            loop {
                match queue.pop() {
                    Job::Vm(vm) => work(&host, vm),
                    Job::HostCheck => check_host(&host),
                }
            }
        })?;
    }
    host.core().host_check_due = Some(Instant::now());
    dispatch(host, &queue)
}

fn dispatch(host: &Arc<Host>, queue: &Queue) -> ! {
    let mut core = host.core();
    loop {
        let now = Instant::now();
        while core.timers.first().is_some_and(|(at, _)| *at <= now) {
            let due = core.timers.pop_first();
            core.dirty.extend(due.map(|(_, vm)| vm));
        }
        if !core.host_check_runs && core.host_check_due.is_some_and(|at| at <= now) {
            // The job sets the next time. Only one runs at a time: an older plan must not undo what a newer
            // one created.
            core.host_check_due = None;
            core.host_check_runs = true;
            queue.push(Job::HostCheck);
        }
        if host.ledger.wants_rewriting() {
            let recorded: BTreeMap<_, _> =
                core.vms.iter().filter_map(|(vm, v)| v.recorded.clone().map(|k| (*vm, k))).collect();
            match host.ledger.rewrite(&recorded) {
                Ok(()) => core.marks_flushed(None),
                Err(error) => tracing::warn!(error = sentence(&error), "cannot rewrite the ledger"),
            }
        }
        // Before the VMs, because some may wait for a volume.
        moves::dispatch(host, &mut core);
        named::work::dispatch(host, &mut core);
        crate::storage_check::dispatch(host, &mut core);
        for vm in in_order(&mut core) {
            let lost_link = core.vms.get(&vm).is_some_and(|entry| entry.must_connect(now));
            let next = core.next_action(vm, host);
            let Some(entry) = core.vms.get_mut(&vm) else { continue };
            if !entry.busy && (next != NextAction::Nothing || lost_link) {
                entry.busy = true;
                queue.push(Job::Vm(vm));
            }
            host.refresh(&mut core, vm);
            host.forget(&mut core, vm);
        }
        let timer = core.timers.first().map(|(at, _)| *at);
        let networks = core.host_check_due.filter(|_| !core.host_check_runs);
        let retries = [core.named.deadline(now), core.moves.deadline(now), core.storages.deadline()];
        let deadline = [timer, networks].into_iter().chain(retries).flatten().min();
        core = host.wait_for_work(core, deadline);
    }
}

/// Takes the VMs that must be checked, in the order of their last starts. After a boot of the host they start
/// again in this order.
fn in_order(core: &mut Core) -> Vec<VmId> {
    let mut vms: Vec<VmId> = std::mem::take(&mut core.dirty).into_iter().collect();
    vms.sort_by_cached_key(|vm| core.vms.get(vm)?.recorded.as_ref()?.begun.map(|(_, at_ms)| at_ms));
    vms
}

/// Carries out the steps for one VM until there are none, or until a failed one has to wait.
fn work(host: &Host, vm: VmId) {
    let lost_link = host.core().vms.get(&vm).is_some_and(|entry| entry.must_connect(Instant::now()));
    if lost_link {
        vmm_link::reconnect(host, vm);
    }
    loop {
        let next = {
            let mut core = host.core();
            let next = core.next_action(vm, host);
            if next == NextAction::Nothing {
                // Under the same lock, so that any later change finds the VM idle.
                if let Some(entry) = core.vms.get_mut(&vm) {
                    entry.busy = false;
                }
                host.refresh(&mut core, vm);
                host.forget(&mut core, vm);
                return;
            }
            next
        };
        let result = match next {
            NextAction::Step(step) => execute::step(host, vm, &step).map_err(|failure| (step, failure)),
            NextAction::NoNetwork => Err((Step::OpenNic, no_network(host, vm))),
            NextAction::Nothing => continue,
        };
        if let Err((step, failure)) = result {
            handle_failure(host, vm, &step, failure);
        }
    }
}

/// Why the network of a VM does not exist.
fn no_network(host: &Host, vm: VmId) -> Failure {
    let core = host.core();
    let waits_since = core.vms.get(&vm).and_then(|entry| Some(entry.failing.as_ref()?.since));
    let last = core
        .planned
        .get(&vm)
        .and_then(|plan| plan.nics().find_map(|nic| core.network_failures.get(&nic.spec.network)));
    match last {
        // A refusal from before this start does not count, because the host may have been repaired since.
        Some((begun, failure))
            if !failure.is_permanent() || waits_since.is_some_and(|since| since <= *begun) =>
        {
            failure.clone()
        }
        _ => Failure { reason: "netd is setting up its network".into(), cause: Cause::Slow, refused: false },
    }
}

/// Handles a failed step: schedules another attempt, or records that the start has failed.
fn handle_failure(host: &Host, vm: VmId, step: &Step, failure: Failure) {
    tracing::warn!(%vm, ?step, reason = failure.reason, permanent = failure.is_permanent(), "step failed");
    let of_start = matches!(
        step,
        Step::Admit
            | Step::Begin(_)
            | Step::TakeSnapshot
            | Step::FlushSnapshot
            | Step::MakeVolume
            | Step::GrowVolume
            | Step::MakeFolders
            | Step::OpenNic
            | Step::MakeCgroup
            | Step::Launch
            | Step::Receive
            | Step::Wake
    );
    let given_up = host.change(vm, |entry| entry.failed(failure.clone()));
    // A VM whose volume cannot grow keeps running.
    let begins = host.core().vms.get(&vm).is_some_and(|v| v.recorded.is_some() && !v.vmm.is_running());
    if of_start && begins && given_up && may_give_up(&host.core(), vm, step) {
        // If even that cannot be recorded, the step is tried again.
        if execute::fail(host, vm, failure.reason, failure.refused).is_ok() {
            return;
        }
    }
    let retry = host.core().vms.get(&vm).and_then(|v| v.failing.as_ref().map(|f| f.retry_at));
    if let Some(at) = retry {
        host.check_at(at, vm);
    }
}

/// Saved memory is lost when its start fails. A suspended VM waits for its user instead, and a sleeping one
/// fails only if it is needed and cannot wake.
fn may_give_up(core: &Core, vm: VmId, step: &Step) -> bool {
    let start = core.recorded(vm).map(|recorded| recorded.begun_start());
    let is_stopped = core.planned.get(&vm).is_some_and(|it| it.run != Run::Running || Some(it.start) > start);
    core.saved(vm).is_none_or(|memory| is_stopped || (memory.asleep && *step == Step::Wake))
}

/// Checks what belongs to no single VM: creates the planned networks and repairs nics. Removes nics and
/// networks that belong to nothing, unnamed content, and old snapshots and kept volumes. Ends VMMs whose
/// files are too large.
fn check_host(host: &Host) {
    oversized::kill_writers(host);
    let result = check_networks(host);
    let soon = match &result {
        Ok(()) => CHECK_PAUSE,
        Err(_) => CHECK_SOON_PAUSE,
    };
    host.problem("netd", result.err());
    snapshot::clean(host);
    host.problem("pool", host.volumes.problem());
    // Templates go first, because a kept volume may be the only copy of a user's data.
    let soon = if template::clean(host) || kept::clean(host) { CHECK_SOON_PAUSE } else { soon };
    let named = {
        let mut core = host.core();
        let due = core.host_check_due.unwrap_or_else(|| Instant::now() + soon);
        core.host_check_due = Some(due);
        core.host_check_runs = false;
        let all: Vec<VmId> = core.vms.keys().copied().collect();
        core.dirty.extend(all);
        host.wake.notify_one();
        (core.plan.is_some() && !core.keeps_all()).then(|| host.needed_digests(&core))
    };
    if let Some(named) = named
        && host.store.clean(|digest| named.contains(digest), Instant::now())
    {
        host.content_changed();
    }
}

fn check_networks(host: &Host) -> Result<(), String> {
    let Some(plan) = host.core().plan.clone() else { return Ok(()) };
    // Without networks and nics there is no need for netd, and a host may run without it.
    let idle = {
        let core = host.core();
        plan.networks.is_empty() && core.networks.is_empty() && !core.vms.values().any(|v| v.observed.nic)
    };
    if idle && !host.config.netd.exists() {
        return Ok(());
    }
    let mut first: Result<(), String> = Ok(());
    let mut note = |result: Result<(), NetdError>| {
        if let Err(error) = &result
            && first.is_ok()
        {
            first = Err(sentence(error));
        }
        result.is_ok()
    };
    // VMs start as soon as their network exists, and need this then.
    let before = host.netd.list();
    if let Ok(inventory) = &before {
        host.core().path_mtu = inventory.path_mtu;
    }
    for network in &plan.networks {
        let (begun, result) = (Instant::now(), host.netd.ensure_network(network));
        let failure = result.as_ref().err().map(|error| {
            // An address in conflict may be freed later in this check, or by a VM that is leaving.
            let conflict_stays = matches!(error, NetdError::Refused(p) if p.kind == ProblemKind::Conflict)
                && before.as_ref().is_ok_and(|inventory| is_all_planned(inventory, &plan))
                && host.core().network_failures.contains_key(&network.name);
            (begun, if conflict_stays { Failure::permanent(sentence(error)) } else { Failure::of(error) })
        });
        network_checked(host, network, failure);
        note(result);
    }
    let inventory = match host.netd.list() {
        Ok(inventory) => inventory,
        Err(error) => return first.and(Err(sentence(&error))),
    };
    let there: BTreeSet<NicId> = inventory.nics.iter().map(|(id, _)| id.clone()).collect();
    let whole = there.iter().filter(|id| !inventory.damaged.contains(id)).cloned().collect();
    let (ours, lost) = nics(host, &whole);
    for id in there.iter().filter(|id| !ours.contains(&id.sibling(0))) {
        tracing::info!(nic = %id, "removing a nic that belongs to no VM");
        note(host.netd.remove_nic(id));
    }
    for of_vm in lost.chunk_by(|one, next| one.id.sibling(0) == next.id.sibling(0)) {
        let failures = of_vm.iter().filter(|spec| !note(host.netd.ensure_nic(spec))).count();
        if let Some(spec) = of_vm.first().filter(|_| failures == 0) {
            nic_ready(host, spec);
        }
    }
    for name in inventory.networks {
        if !plan.networks.iter().any(|network| network.name == name) {
            note(host.netd.remove_network(&name));
        }
    }
    first
}

/// Whether netd has no network or nic that is about to be removed.
fn is_all_planned(inventory: &Inventory, plan: &HostPlan) -> bool {
    let nics: BTreeSet<&NicId> = plan.vms.iter().flat_map(VmPlan::nics).map(|nic| &nic.spec.id).collect();
    inventory.nics.iter().all(|(id, _)| nics.contains(id))
        && inventory.networks.iter().all(|name| plan.networks.iter().any(|network| network.name == *name))
}

/// Notes the result of an attempt to create a network. If it is final, wakes the VMs that wait for it.
fn network_checked(host: &Host, network: &NetworkSpec, failure: Option<(Instant, Failure)>) {
    let mut core = host.core();
    let planned = core.plan.as_ref().is_some_and(|plan| plan.networks.contains(network));
    if !planned {
        return;
    }
    if let Some((begun, failure)) = failure {
        let ends_starts = failure.is_permanent() && !core.networks.contains_key(&network.name);
        core.network_failures.insert(network.name.clone(), (begun, failure));
        if !ends_starts {
            return;
        }
    } else {
        core.network_failures.remove(&network.name);
        core.networks.insert(network.name.clone(), network.clone());
    }
    let on_it = |plan: &VmPlan| plan.nics().any(|nic| nic.spec.network == network.name);
    let waiting: Vec<VmId> = core.planned.iter().filter(|(_, plan)| on_it(plan)).map(|(vm, _)| *vm).collect();
    for vm in waiting {
        if let Some(failing) = core.vms.get_mut(&vm).and_then(|entry| entry.failing.as_mut()) {
            failing.retry_at = Instant::now();
        }
        core.dirty.insert(vm);
    }
    host.wake.notify_one();
}

/// Notes that a nic is as specified, unless the plan has changed again meanwhile.
fn nic_ready(host: &Host, spec: &NicSpec) {
    let mut core = host.core();
    let Core { planned, republished, .. } = &mut *core;
    let differs = |vm: &VmId| Some(planned.get(vm)?.nic.as_ref()?.spec != *spec);
    republished.retain(|vm| differs(vm).unwrap_or(false));
}

/// Returns the first nic of each VM on this host, and the nics of running VMs that are missing from `whole`
/// or have other ports now. A sleeping VM counts as running. An incoming one gets its ports when it arrives.
fn nics(host: &Host, whole: &BTreeSet<NicId>) -> (BTreeSet<NicId>, Vec<NicSpec>) {
    let core = host.core();
    let ours = core.vms.keys().map(|vm| NicId::new(*vm, 0)).collect();
    let is_incoming = |vm: &Vm| vm.recorded.as_ref().is_some_and(|recorded| recorded.arrival.is_some());
    let has_nics = |vm: &Vm| (vm.vmm.is_running() || vm.sleep.is_listening) && !is_incoming(vm);
    let running = core.vms.iter().filter(|(_, vm)| has_nics(vm)).map(|(vm, _)| vm);
    let mut lost = Vec::new();
    for plan in running.filter_map(|vm| core.planned.get(vm)) {
        let is_lost = |spec: &&NicSpec| core.republished.contains(&plan.vm) || !whole.contains(&spec.id);
        lost.extend(plan.nics().map(|nic| &nic.spec).filter(is_lost).cloned());
    }
    (ours, lost)
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::Start;

    use super::*;
    use crate::host::tests::host;
    use crate::record::Recorded;

    #[test]
    fn vms_are_handed_to_workers_in_the_order_of_their_last_starts() {
        let folder = tempfile::tempdir().unwrap();
        let host = host(folder.path());
        for (number, at_ms) in [(1, 30), (2, 10), (3, 20)] {
            let recorded = Recorded { begun: Some((Start(1), at_ms)), ..Recorded::default() };
            host.change(VmId::from_u128(number), |vm| vm.recorded = Some(recorded));
        }
        let order = in_order(&mut host.core());
        assert_eq!(order, [2, 3, 1].map(VmId::from_u128));
    }
}
