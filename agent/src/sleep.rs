//! Finds VMs that are idle, and wakes sleeping ones for packets and requests.
//!
//! A VM is idle while its nics pass no frames and it has no exec or console stream. Health checks run inside
//! the guest and metrics come from the VMM, so neither counts.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::{Inactive, Problem, ProblemKind, Run, VmPlan};
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Reply, Request};

use crate::error::refused;
use crate::host::{Core, Host};
use crate::steps::Role;
use crate::vm::{Usage, Vm};
use crate::vmm_call::VmmCall;

/// Shortest and longest time between two checks of a VM. In between it is a quarter of the idle time.
const CHECK_PAUSE_MIN: Duration = Duration::from_millis(100);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Longest time until a VM that has started is checked for the first time.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// How long a VMM may take to count its streams. One that is slower counts as in use.
const REPLY_TIME_MAX: Duration = Duration::from_secs(1);
/// How long a request waits for a VM to wake. The node waits 20 s for the agent.
const WAKE_TIME_MAX: Duration = Duration::from_secs(15);

/// Keeps a VM awake until it is dropped.
#[derive(Debug)]
pub struct Awake<'a> {
    host: &'a Host,
    vm: VmId,
}

impl<'a> Awake<'a> {
    /// Has a sleeping VM woken, and does not wait for that.
    pub fn request(host: &'a Host, vm: VmId) -> Self {
        let mut core = host.core();
        if let Some(entry) = core.vms.get_mut(&vm) {
            entry.sleep.restart();
            entry.sleep.requests = entry.sleep.requests.wrapping_add(1);
            entry.sleep.holders += 1;
            if entry.is_asleep() {
                entry.sleep.is_wanted = true;
                core.dirty.insert(vm);
                host.wake.notify_one();
            }
        }
        Self { host, vm }
    }
}

impl Drop for Awake<'_> {
    fn drop(&mut self) {
        if let Some(entry) = self.host.core().vms.get_mut(&self.vm) {
            entry.sleep.holders = entry.sleep.holders.saturating_sub(1);
        }
    }
}

/// Waits until a sleeping VM can serve a request.
///
/// # Errors
/// A user has paused or suspended it, or it does not wake in time.
pub fn wake(host: &Host, vm: VmId) -> Result<Awake<'_>, Problem> {
    let inactive =
        host.core().planned.get(&vm).filter(|it| it.run == Run::Running).and_then(|it| it.inactive);
    match inactive {
        Some(Inactive::Paused) => return Err(refused(ProblemKind::NotNow, "it is paused: unpause it first")),
        Some(Inactive::Suspended) if host.core().saved(vm).is_some() => {
            return Err(refused(ProblemKind::NotNow, "it is suspended: resume it first"));
        }
        _ => {}
    }
    let awake = Awake::request(host, vm);
    if host.wait_for(Instant::now() + WAKE_TIME_MAX, |core| core.saved(vm).is_none()) {
        return Ok(awake);
    }
    let core = host.core();
    let entry = core.vms.get(&vm);
    let why = entry.and_then(|it| {
        it.failing.as_ref().map(|it| &it.reason).or(it.start.volume_wait.as_ref().map(|wait| &wait.text))
    });
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    Err(refused(ProblemKind::NotNow, format!("it has not woken yet{why}")))
}

/// Reads the counters of a VM. `None` if a request is using it, or if they cannot be read.
pub(crate) fn usage(host: &Host, plan: &VmPlan) -> Option<Usage> {
    let requests = host.core().vms.get(&plan.vm).filter(|it| it.sleep.holders == 0)?.sleep.requests;
    let mut usage = Usage { requests, ..Usage::default() };
    for nic in plan.nics() {
        usage.add(&host.netd.traffic(&nic.spec.id).ok()?);
    }
    Some(usage)
}

fn has_streams(host: &Host, vm: VmId) -> bool {
    let reply = VmmCall::connect(&host.config.sockets_of(vm))
        .and_then(|vmm| vmm.ask(&Request::Stats, &[], Instant::now() + REPLY_TIME_MAX));
    let Ok(Reply::Stats(counters)) = reply else { return true };
    ["vsock.clients", "console.clients"]
        .iter()
        .any(|name| counters.get(*name).is_some_and(|count| *count > 0))
}

fn may_fall_asleep(plan: &VmPlan, role: Role, entry: &Vm) -> bool {
    let is_ready = entry.vmm.running().is_some_and(|vmm| {
        vmm.frozen != Some(true) && vmm.status.as_ref().is_some_and(|status| status.guest_ready)
    });
    is_ready && plan.run == Run::Running && plan.inactive.is_none() && role == Role::Resident
}

/// The VMs to check now with their idle times, and when the next one is due.
fn due(core: &mut Core, now: Instant) -> (Vec<(Arc<VmPlan>, Duration)>, Instant) {
    let with_time =
        |plan: &Arc<VmPlan>| Some((Duration::from_millis(plan.idle_suspend_ms?), Arc::clone(plan)));
    let planned: Vec<_> =
        core.with_idle_time.iter().filter_map(|vm| with_time(core.planned.get(vm)?)).collect();
    let (mut found, mut next) = (Vec::new(), now + SEARCH_PAUSE);
    for (idle_time, plan) in planned {
        let role = core.role(plan.vm);
        let Some(entry) = core.vms.get_mut(&plan.vm) else { continue };
        if !may_fall_asleep(&plan, role, entry) {
            entry.sleep.restart();
            continue;
        }
        if entry.sleep.check_at.is_none_or(|at| at <= now) {
            entry.sleep.check_at = Some(now + (idle_time / 4).clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX));
            found.push((plan, idle_time));
        }
        next = entry.sleep.check_at.map_or(next, |at| at.min(next));
    }
    (found, next)
}

fn check(host: &Host, plan: &VmPlan, idle_time: Duration) {
    // A suspension opens a stream to let the guest flush its disks. That stream must not count as activity.
    if host.core().vms.get(&plan.vm).is_none_or(|entry| entry.is_saving) {
        return;
    }
    let usage = usage(host, plan).filter(|_| !has_streams(host, plan.vm));
    let mut core = host.core();
    let Some(Vm { sleep, is_saving: false, .. }) = core.vms.get_mut(&plan.vm).map(Box::as_mut) else {
        return;
    };
    let now = Instant::now();
    sleep.last_use = usage.filter(|usage| usage.requests == sleep.requests).map(|usage| {
        sleep.last_use.filter(|(before, _)| !usage.is_after_use(before)).unwrap_or((usage, now))
    });
    sleep.is_idle = sleep.last_use.is_some_and(|(_, at)| now.duration_since(at) >= idle_time);
    if sleep.is_idle {
        core.dirty.insert(plan.vm);
        host.wake.notify_one();
    }
}

/// Checks the VMs that may sleep, until the agent ends.
///
/// # Errors
/// None. The type is that of all tasks of the agent.
pub fn run(host: &Host) -> Result<!, String> {
    loop {
        let (found, next) = due(&mut host.core(), Instant::now());
        for (plan, idle_time) in found {
            check(host, &plan, idle_time);
        }
        thread::sleep(next.saturating_duration_since(Instant::now()).max(CHECK_PAUSE_MIN));
    }
}
