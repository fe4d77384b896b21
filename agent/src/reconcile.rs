//! The reconcile loop. It is woken by a plan, the end or an event of a VMM, new content, or a timer. Its only
//! input is the shared state. It hands VMs with work to a few workers, so that many VMs start at the same
//! time. At most one worker handles a VM.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Instant;

use blixard_agent_api::Run;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use crate::error::sentence;
use crate::execute;
use crate::failure::{Cause, Failure};
use crate::host::{Core, Host, HostCheck, NextAction};
use crate::steps::Step;
use crate::{host_check, moves, named, standby, vmm_link};

#[derive(Debug)]
enum Job {
    Vm(VmId),
    HostCheck(HostCheck),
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
pub fn run(host: &Arc<Host>) -> std::io::Result<!> {
    let queue = Arc::new(Queue::default());
    let workers = host.cpus().saturating_mul(2).clamp(4, 32);
    for number in 0..workers {
        let (host, queue) = (Arc::clone(host), Arc::clone(&queue));
        thread::Builder::new().name(format!("worker-{number}")).spawn(move || {
            loop {
                match queue.pop() {
                    Job::Vm(vm) => work(&host, vm),
                    Job::HostCheck(check) => host_check::run(&host, check),
                }
            }
        })?;
    }
    for check in [HostCheck::Networks, HostCheck::Storage, HostCheck::Vms] {
        host.check_soon(check);
    }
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
        if let Some(check) = core.checks.begin(now) {
            queue.push(Job::HostCheck(check));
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
        standby::dispatch(host, &mut core);
        named::work::dispatch(host, &mut core);
        crate::storage_check::dispatch(host, &mut core);
        for vm in in_order(&mut core) {
            let lost_link = core.vms.get(&vm).is_some_and(|entry| entry.must_connect(now));
            standby::tell_vmm(&mut core, vm);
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
        let retries = [core.named.deadline(now), core.moves.deadline(now), core.storages.deadline()];
        let deadline = [timer, core.checks.deadline(), core.copies.deadline()]
            .into_iter()
            .chain(retries)
            .flatten()
            .min();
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
