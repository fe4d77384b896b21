//! Metrics and spans of the starts of VMs, from the times in the agent's reports. So agent, netd and VMM know
//! nothing about traces.
//!
//! The node that serves a traced request tells the VM's node which start belongs to the trace. A report keeps
//! the times of a start, so it does not matter whether the start has ended by then.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use blixard_agent_api::{Phase, VmReport};
use blixard_api::VmId;
use blixard_vmm_api::ExitReason;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Method;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::host::local::Seen;
use crate::member_client::Question;
use crate::operations::metrics::starts::{TRACED_MAX, Traced};
use crate::operations::{Api, Shared};
use crate::state::moves::Passage;
use crate::telemetry::meters::{AGENT_RESTARTS, START_TIME, STARTS, STEP_TIME, VMM_FAILURES};
use crate::telemetry::sample::from_us;
use crate::telemetry::trace::{AGENT, NETD, NODE, Span, TraceContext, VMM};
use crate::usage::speed::Launch;

/// The steps of the agent that have metrics.
const STEPS: [&str; 10] =
    ["blobs", "snapshot", "volume", "folders", "nic", "cgroup", "queue", "template", "spare", "launch"];
/// How long a trace waits for the end of its start.
const WAIT_MAX: Duration = Duration::from_secs(15 * 60);
/// Most other nodes that are told about a start at a time.
const TOLD_AT_ONCE: usize = 32;

/// Tells the node of a VM about its traced start. If that fails, the trace lacks the start.
async fn tell(api: &Api, Traced { vm, start, node, parent, .. }: Traced) {
    let question = Question::new(Method::POST, format!("/v1/starts/{vm}/{start}"));
    parent.around(api.exchange("the VM is on", node, question)).await.ok();
}

/// Follows the agent's reports until `stop`.
pub(super) async fn follow(api: Shared, stop: CancellationToken) {
    let work = async {
        let mut requests = api.metrics.starts.receiver.lock().await;
        let (mut reports, mut follower) = (api.local.changes(), Follower::default());
        let mut telling = FuturesUnordered::new();
        loop {
            let seen = reports.borrow_and_update().seen.clone();
            if let Some(seen) = seen {
                follower.see(&api, &seen);
            }
            tokio::select! {
                biased;
                Some(traced) = requests.recv() => {
                    if traced.node == api.consensus.node() {
                        follower.wait_for(traced);
                    } else if telling.len() < TOLD_AT_ONCE {
                        telling.push(tell(&api, traced));
                    }
                }
                Some(()) = telling.next() => {}
                changed = reports.changed() => if changed.is_err() { return },
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

#[derive(Debug, Default)]
struct Follower {
    /// Run of the agent and revision of the newest report that was counted.
    report: Option<(u64, u64)>,
    /// See [`Seen::number`].
    examined: u64,
    /// The newest start of each VM that has a result.
    counted: HashMap<VmId, u64>,
    /// The newest start of each VM whose VMM has failed.
    failed: HashMap<VmId, u64>,
    traced: HashMap<VmId, Traced>,
}

impl Follower {
    fn wait_for(&mut self, traced: Traced) {
        self.traced.retain(|_, known| known.since.elapsed() < WAIT_MAX);
        let is_news = self.traced.get(&traced.vm).is_none_or(|known| known.start < traced.start);
        if is_news && self.traced.len() < TRACED_MAX {
            self.traced.insert(traced.vm, traced);
        }
    }

    fn see(&mut self, api: &Api, seen: &Seen) {
        let mut exemplars = HashMap::new();
        self.traced.retain(|id, traced| {
            let Some(vm) = seen.vm(*id) else { return true };
            if vm.start.0 != traced.start || result(vm).is_none() {
                return vm.start.0 <= traced.start;
            }
            record_spans(api, vm, traced.parent);
            exemplars.insert(*id, traced.parent);
            false
        });
        let now = (seen.report.agent_instance, seen.report.revision);
        let before = self.report.replace(now);
        if before == Some(now) {
            return;
        }
        let examined = std::mem::replace(&mut self.examined, seen.number);
        if before.is_some_and(|(instance, _)| instance != now.0) {
            AGENT_RESTARTS.add(&[], 1);
        }
        for (vm, result) in seen.changed_since(examined).filter_map(|vm| Some((vm, result(vm)?))) {
            // The first report has starts from before this process.
            let is_new = self.counted.insert(vm.vm, vm.start.0) != Some(vm.start.0) && before.is_some();
            if is_new && !began_elsewhere(api, vm) {
                count(vm, result, exemplars.get(&vm.vm).copied());
                if let Some(launch) = launch(vm) {
                    api.local.history().speed.launched(launch);
                }
            }
        }
        for (vm, reason) in seen.changed_since(examined).filter_map(|vm| Some((vm, vmm_failure(vm)?))) {
            let is_new = self.failed.insert(vm.vm, vm.start.0) != Some(vm.start.0) && before.is_some();
            if is_new && !is_elsewhere(api, vm) {
                VMM_FAILURES.add(&[reason], 1);
            }
        }
        if self.counted.len() > seen.report.vms.len().saturating_mul(2) {
            let there: HashSet<VmId> = seen.report.vms.iter().map(|vm| vm.vm).collect();
            self.counted.retain(|id, _| there.contains(id));
            self.failed.retain(|id, _| there.contains(id));
        }
    }
}

/// Whether a report is about a VM that has yet to move here, or has moved away.
fn is_elsewhere(api: &Api, vm: &VmReport) -> bool {
    let state = api.consensus.replica().state();
    state.moving(vm.vm).is_some() && state.vm(vm.vm).is_some_and(|it| it.node != api.consensus.node())
}

/// Whether a move has brought this start, which its former node has counted.
fn began_elsewhere(api: &Api, vm: &VmReport) -> bool {
    let moved = api.consensus.replica().state().vm(vm.vm).and_then(|it| it.moved());
    is_elsewhere(api, vm) || moved.is_some_and(|it| it.start == vm.start.0 && it.passage != Passage::Restart)
}

/// The result of a VM's newest start; `None` while it is under way.
fn result(vm: &VmReport) -> Option<&'static str> {
    match vm.phase {
        _ if vm.start.0 == 0 => None,
        _ if vm.guest_ready || vm.boot.guest_ready_us.is_some() => Some("ready"),
        Phase::Failed => Some("failed"),
        // A guest resets before it is ready if it cannot boot. The agent reports each reset as a stop.
        Phase::Stopped if vm.exit == Some(ExitReason::Reset) => Some("failed"),
        Phase::Stopped | Phase::Suspended => Some("stopped"),
        _ => None,
    }
}

/// The fault of the VMM that ended a VM's newest start. A VMM records a panic as an internal error.
fn vmm_failure(vm: &VmReport) -> Option<&'static str> {
    match vm.exit {
        Some(ExitReason::Internal { .. }) => Some("internal"),
        Some(ExitReason::Forbidden { .. }) => Some("forbidden"),
        _ => None,
    }
}

/// A part of a start, with its times in microseconds of CLOCK_MONOTONIC.
struct Step<'a> {
    service: &'static str,
    name: &'a str,
    begin_us: u64,
    end_us: u64,
}

/// The steps of the agent, and the stages of the boot that were reached.
fn steps(vm: &VmReport) -> impl Iterator<Item = Step<'_>> {
    let of_agent = vm.steps.iter().map(|step| {
        // The agent only waits for netd in this step.
        let service = if step.step == "nic" { NETD } else { AGENT };
        Step { service, name: &step.step, begin_us: step.begin_us, end_us: step.end_us }
    });
    let stages = [
        ("vmm", vm.boot.process_start_us, vm.boot.vcpu_start_us),
        ("kernel", vm.boot.vcpu_start_us, vm.boot.init_start_us),
        ("init", vm.boot.init_start_us, vm.boot.guest_ready_us),
    ];
    let of_vmm = stages
        .into_iter()
        .filter_map(|(name, begin, end)| Some(Step { service: VMM, name, begin_us: begin?, end_us: end? }));
    of_agent.chain(of_vmm).filter(|step| step.begin_us <= step.end_us)
}

/// The host's part of a start. A fork has none that compares, because its time depends on its parent.
fn launch(vm: &VmReport) -> Option<Launch> {
    let step = |name: &str| vm.steps.iter().find(|step| step.step == name);
    let (begin_us, end_us) = (step("launch").or_else(|| step("spare"))?.begin_us, vm.boot.vcpu_start_us?);
    step("snapshot").is_none().then(|| Launch { begin_us, end_us, is_warm: step("template").is_some() })
}

fn count(vm: &VmReport, result: &str, trace: Option<TraceContext>) {
    STARTS.add(&[result], 1);
    for step in steps(vm) {
        let is_known = step.service == VMM || STEPS.contains(&step.name);
        let name = if is_known { step.name } else { "other" };
        STEP_TIME.observe(&[name], from_us(step.end_us - step.begin_us), trace);
    }
    let begin_us = steps(vm).map(|step| step.begin_us).min();
    if let Some(us) = begin_us.zip(vm.boot.guest_ready_us).and_then(|(begin, ready)| ready.checked_sub(begin))
    {
        START_TIME.observe(&[], from_us(us), trace);
    }
}

fn record_spans(api: &Api, vm: &VmReport, parent: TraceContext) {
    let (now_us, now_ns) = (api.consensus.clock().monotonic_us(), clock::now_ns());
    let unix_ns = |us: u64| now_ns.saturating_sub(now_us.saturating_sub(us).saturating_mul(1000));
    let applied_us = api.consensus.replica().applied_us(vm.vm, vm.start.0);
    let planned_us = api.local.moments(vm.vm, vm.start.0).planned_us;
    let plan = applied_us.zip(planned_us).filter(|(applied, planned)| applied <= planned);
    let plan = plan.map(|(begin_us, end_us)| Step { service: NODE, name: "plan", begin_us, end_us });
    let all: Vec<Step<'_>> = plan.into_iter().chain(steps(vm)).collect();
    let end_us = vm.boot.guest_ready_us.unwrap_or(now_us);
    let begin_us = all.iter().map(|step| step.begin_us).fold(end_us, u64::min);

    let mut start = Span::measured(NODE, parent, "start VM", unix_ns(begin_us), unix_ns(end_us));
    start.text("blixard.vm.id", vm.vm);
    start.number("blixard.vm.start", vm.start.0);
    if result(vm) == Some("failed") {
        // The reason may contain text of the guest, and spans may go to a vendor.
        start.fail("the start has failed");
    }
    let Some(parent) = start.context() else { return };
    for step in all {
        drop(Span::measured(step.service, parent, step.name, unix_ns(step.begin_us), unix_ns(step.end_us)));
    }
}
