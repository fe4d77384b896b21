//! Places new VMs.

use blixard_api::attachments::Attachments;
use blixard_api::placement::{
    PLACEMENT_ITEMS_MAX, PRIORITY_MAX, Placement, PlacementView, Preemption, RankedNode, RefusedBy, Restart,
    check_kind,
};
use blixard_api::vm::{CreateVm, VmSpec};
use blixard_api::{ProjectStr, labels};
use blixard_policy::Action;

use super::vm_network;
use crate::operations::authz::Grant;
use crate::operations::reported_room::Reports;
use crate::operations::vm_admission::{Admitted, Begin};
use crate::operations::{Api, Failure};
use crate::scheduler::{self, Decision, Explanation, Reason, View};
use crate::state::{Answer, Command, Expected, Key, MountNeeds, NodeId, Refusal, Resource, scheduling};
use crate::telemetry::meters::{DECISION_TIME, DECISIONS};

/// How often a placement is tried, if it no longer fits when it is applied.
const TRIES_MAX: usize = 5;
/// Most nodes whose scores an explanation lists.
const RANKED_MAX: usize = 100;
/// Most nodes whose unusable devices a refusal names.
const CAUSES_MAX: usize = 3;
/// Longest grace time of a preemption in milliseconds (a day).
const GRACE_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// Shortest pause before a restart in milliseconds.
const PAUSE_MS_MIN: u64 = 100;

/// The data from which a placement is planned.
struct Plan {
    view: View,
    image: Option<blixard_agent_api::Digest>,
    volumes: MountNeeds,
    /// Why volumes that it does not mount decide its node.
    tie: Option<String>,
}

impl Plan {
    fn of(
        state: &crate::state::State,
        id: blixard_api::VmId,
        project: &ProjectStr,
        (spec, attachments): (&VmSpec, &Attachments),
    ) -> Result<Self, Refusal> {
        // Where few nodes keep images, the others do not report which ones they lack.
        let image = state.image_in(project, &spec.image).filter(|_| state.all_keep_images());
        let mut volumes = state.vm_needs(id, project, spec, attachments)?;
        let tie = state.follow_ties(project, (spec, attachments), &mut volumes);
        Ok(Self { view: state.view().clone(), image: image.map(|image| image.blob.digest), volumes, tie })
    }
}

/// The node that a new VM would get in this state, and whether it would wait for others to be preempted.
pub(in crate::operations) fn place_in(
    state: &crate::state::State,
    project: &ProjectStr,
    vm: &CreateVm,
) -> Result<(NodeId, Begin), Failure> {
    let plan = Plan::of(state, vm.id, project, (&vm.spec, &vm.attachments))?;
    match scheduler::place(&plan.view, &request(project, &vm.spec, &plan)) {
        Decision::Place { node, victims } => Ok((node, begin(&victims))),
        Decision::Refused(why) => Err(no_room(state, &plan, project, &vm.spec, &why)),
    }
}

fn begin(victims: &[blixard_api::VmId]) -> Begin {
    if victims.is_empty() { Begin::Now } else { Begin::AfterVictims }
}

/// Whether the time in an id is so recent that no other VM is likely to have left a disk under it.
fn is_recent(id: blixard_api::VmId, now_ms: u64) -> bool {
    const RECENT_MS: u128 = 10 * 60 * 1000;
    // The time is in front of 80 random bits.
    (id.to_u128() >> 80).abs_diff(now_ms.into()) < RECENT_MS
}

impl Api {
    fn planning(
        &self,
        id: blixard_api::VmId,
        project: &ProjectStr,
        (spec, attachments): (&VmSpec, &Attachments),
    ) -> Result<Plan, Refusal> {
        Plan::of(&self.consensus.replica().state(), id, project, (spec, attachments))
    }

    /// Creates a VM on the best node that takes it. If that node was filled or removed meanwhile, another one
    /// is chosen.
    ///
    /// # Errors
    /// 507 with the number of nodes that each constraint refused, or what the state refuses.
    pub(super) async fn create_placed(
        &self,
        caller: &Grant,
        (key, expected): (Option<Key>, Option<Expected>),
        project: &ProjectStr,
        vm: &Admitted<CreateVm>,
        stopped: bool,
    ) -> Result<(u64, Answer), Failure> {
        let (id, spec, attachments) = (vm.id, &vm.spec, &vm.attachments);
        let mut tries = 0;
        loop {
            tries += 1;
            let (node, victims) = self.choose(id, project, (spec, attachments)).await?;
            if stopped && !victims.is_empty() {
                let text = "no node has room for the VM, and one that is not started preempts no others";
                return Err(Failure::no_capacity(text).suggest("start it at once: blixard run -d"));
            }
            let is_new = self.consensus.replica().state().vm(id).is_none();
            if is_new && node == self.consensus.node() {
                vm_network::refuse_listening(self, &attachments.ports).await?;
            }
            // The check asks that node. Clients make up an id for each request, and need not wait for it.
            if node == self.consensus.node() || !is_recent(id, self.consensus.clock().now_ms()) {
                self.check_not_kept(id, Some(node)).await?;
            }
            let begin = if stopped { Begin::Stopped } else { begin(&victims) };
            let command =
                vm.command(project, node, begin).only_if(expected, Resource::Vms(project.to_owned()));
            let done = self.propose_admitted(key.clone(), command).await?;
            match done {
                // The node was filled or removed meanwhile. This node has applied the refused command, so it
                // knows that by now.
                (_, Err(Refusal::NoRoom { .. } | Refusal::NoNode(_))) if tries < TRIES_MAX => {}
                (revision, outcome) => {
                    let answer = outcome.map_err(|refusal| vm_network::shown_to(caller, refusal))?;
                    self.preempt(&victims, &spec.placement.preemption).await;
                    return Ok((revision, answer));
                }
            }
        }
    }

    /// Chooses the node for a VM. If none has room as far as this node knows, it first catches up with the
    /// leader. Nodes that have just started may have room, so it also waits for them to report their
    /// capacity.
    async fn choose(
        &self,
        id: blixard_api::VmId,
        project: &ProjectStr,
        (spec, attachments): (&VmSpec, &Attachments),
    ) -> Result<(NodeId, Vec<blixard_api::VmId>), Failure> {
        let mut reports = Reports::new(self);
        let mut caught_up = false;
        loop {
            // A repeated request gets its VM, whatever room there is now.
            if let Some(node) = self.consensus.replica().state().vm(id).map(|vm| vm.node) {
                return Ok((node, Vec::new()));
            }
            let plan = match self.planning(id, project, (spec, attachments)) {
                // The VM that uses a volume may have been removed through another node.
                Err(_) if !caught_up => {
                    self.catch_up().await?;
                    caught_up = true;
                    continue;
                }
                plan => plan?,
            };
            let place = || scheduler::place(&plan.view, &request(project, spec, &plan));
            let why = match DECISION_TIME.time(&[], place) {
                Decision::Place { node, victims } => {
                    DECISIONS.add(&[if victims.is_empty() { "placed" } else { "preempting" }], 1);
                    return Ok((node, victims));
                }
                Decision::Refused(why) => why,
            };
            if !caught_up {
                self.catch_up().await?;
                caught_up = true;
                continue;
            }
            if !reports.may_change(&why).await? {
                return Err(no_room(&self.consensus.replica().state(), &plan, project, spec, &why));
            }
        }
    }

    /// Evicts these VMs. If that fails for one of them, it is evicted later, if the new VM still waits for
    /// its room. A VM that can move live is left to the leader, which tries that first.
    async fn preempt(&self, victims: &[blixard_api::VmId], preemption: &Preemption) {
        for id in victims {
            let stays = {
                let state = self.consensus.replica().state();
                let group = state.group_of(crate::state::moves::Subject::Vm(*id), false);
                let can_move = group.is_ok_and(|it| it.live == Some(*id) && !state.targets(&it).is_empty());
                state.vm(*id).filter(|_| !can_move).cloned()
            };
            let Some(vm) = stays else { continue };
            let (epoch, grace_ms) = (vm.epoch, preemption.grace_ms_for(vm.spec.stop_grace_ms));
            let change = vm.preemption(grace_ms);
            if let Err(failure) = self.propose(None, Command::Vm { id: *id, epoch, change }).await {
                tracing::warn!(vm = %id, "cannot preempt a VM: {}", failure.body.message);
            }
        }
    }

    /// Where a VM would be placed, and why not elsewhere. VMs that would be preempted are named only if the
    /// caller may see them.
    ///
    /// # Errors
    /// 409 if the VM cannot have its volumes.
    pub fn explain(
        &self,
        caller: &Grant,
        project: &ProjectStr,
        CreateVm { id, spec, attachments, .. }: &CreateVm,
    ) -> Result<PlacementView, Failure> {
        let plan = self.planning(*id, project, (spec, attachments))?;
        let request = request(project, spec, &plan);
        let why = scheduler::explain(&plan.view, &request);
        let state = self.consensus.replica().state();
        let (node, victims) = match scheduler::place(&plan.view, &request) {
            Decision::Place { node, victims } => (state.node(node).map(|node| node.name.clone()), victims),
            Decision::Refused(_) => (None, Vec::new()),
        };
        let name = |id| match state.vm(id) {
            Some(vm) if caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels) => {
                format!("{}/{}", vm.project, vm.name)
            }
            Some(_) => "a VM of another project".to_owned(),
            None => id.to_string(),
        };
        let ranked = |(id, verdict): (NodeId, Result<i64, Reason>)| {
            let info = &plan.view.node(id)?.info;
            let refused_by = verdict.err().map(|reason| Explanation::words(reason, &spec.placement));
            Some(RankedNode { node: info.name.clone(), score: verdict.ok(), cost: info.cost, refused_by })
        };
        let ranking = if caller.sees_nodes() { scheduler::rank(&plan.view, &request) } else { Vec::new() };
        Ok(PlacementView {
            node,
            victims: victims.into_iter().map(name).collect(),
            nodes: why.nodes,
            possible: why.possible,
            refused: refused_by(&why, &spec.placement),
            ranking: ranking.into_iter().filter_map(ranked).take(RANKED_MAX).collect(),
        })
    }
}

fn request<'a>(project: &'a ProjectStr, spec: &'a VmSpec, plan: &'a Plan) -> scheduler::Request<'a> {
    scheduling::new_request(project, spec, plan.image, &plan.volumes)
}

fn refused_by(why: &Explanation, placement: &Placement) -> Vec<RefusedBy> {
    let words = |reason| Explanation::words(reason, placement);
    why.refused
        .iter()
        .map(|(reason, nodes)| RefusedBy { constraint: words(*reason), nodes: *nodes })
        .collect()
}

fn no_room(
    state: &crate::state::State,
    plan: &Plan,
    project: &ProjectStr,
    spec: &VmSpec,
    why: &Explanation,
) -> Failure {
    DECISIONS.add(&["no_room"], 1);
    let counts: Vec<String> = refused_by(why, &spec.placement)
        .iter()
        .map(|by| format!("{} ({})", by.constraint, by.nodes))
        .collect();
    let mut text = format!(
        "none of {} nodes can take a VM with {} vCPUs, {} MiB of memory and {} MiB of disk: {}",
        why.nodes,
        spec.vcpus,
        spec.memory_mib,
        spec.disk_mib,
        counts.join(", ")
    );
    text.extend(plan.tie.iter().map(|tie| format!("; {tie}")));
    let lacks_devices = why.refused.contains_key(&Reason::Accelerators) && !spec.placement.devices.is_empty();
    if lacks_devices {
        let ranking = scheduler::rank(&plan.view, &request(project, spec, plan));
        let short = ranking.iter().filter(|(_, verdict)| *verdict == Err(Reason::Accelerators));
        let causes = short.filter_map(|(node, _)| {
            let cause = state.unusable_device(*node, &spec.placement)?;
            Some(format!("; on {}, {cause}", state.node(*node)?.name))
        });
        text.extend(causes.take(CAUSES_MAX));
    }
    Failure::no_capacity(text).suggest(if why.refused.contains_key(&Reason::UnknownCapacity) {
        "check whether the agent runs there: systemctl status blixard-agent"
    } else if lacks_devices {
        "stop a VM that has such a device, or offer one; blixard doctor lists the devices of a host"
    } else if why.refused.contains_key(&Reason::Data) {
        "a VM runs where its volumes are: make room there, or see blixard volume ls"
    } else {
        "ask for less, stop VMs, or see: blixard run --dry-run --explain"
    })
}

/// Checks what a spec sets about placement and restarts.
pub fn check(spec: &VmSpec, wrong: &mut impl FnMut(&str, &str, String)) {
    let Placement {
        constraints,
        tolerations,
        anti_affinity,
        accelerators,
        devices,
        priority,
        preemption,
        ..
    } = &spec.placement;
    let lists =
        [constraints.len(), tolerations.len(), anti_affinity.len(), accelerators.len(), devices.len()];
    if lists.iter().any(|length| *length > PLACEMENT_ITEMS_MAX) {
        wrong(
            "placement",
            "out_of_range",
            format!("at most {PLACEMENT_ITEMS_MAX} entries of each kind are allowed"),
        );
    }
    let tolerated = tolerations.iter().map(|it| (&it.key, it.value.as_deref().unwrap_or_default()));
    for (field, problems) in [
        ("placement.constraints", labels::problems(constraints.iter().flat_map(|it| it.labels()))),
        ("placement.tolerations", labels::problems(tolerated)),
    ] {
        problems.into_iter().for_each(|(code, text)| wrong(field, code, text));
    }
    let names = anti_affinity.iter().map(|it| &it.group).chain(accelerators.keys()).chain(devices.keys());
    if let Err(form) = names.map(String::as_str).try_for_each(check_kind) {
        wrong("placement", "bad_format", form);
    }
    let mut groups: Vec<&str> = anti_affinity.iter().map(|entry| entry.group.as_str()).collect();
    groups.sort_unstable();
    if groups.windows(2).any(|pair| matches!(pair, [a, b] if a == b)) {
        wrong("placement.anti_affinity", "bad_format", "each group may be named only once".into());
    }
    if devices.values().any(|count| *count == 0) {
        wrong("placement.devices", "out_of_range", "each count must be at least 1".into());
    }
    if *priority > PRIORITY_MAX {
        wrong("placement.priority", "out_of_range", format!("0 to {PRIORITY_MAX} are allowed"));
    }
    if preemption.grace_ms > GRACE_MS_MAX {
        wrong("placement.preemption.grace_ms", "out_of_range", format!("at most {GRACE_MS_MAX} are allowed"));
    }
    let Restart { backoff_ms, backoff_max_ms, .. } = spec.restart;
    if backoff_ms < PAUSE_MS_MIN || backoff_max_ms < backoff_ms || backoff_max_ms > GRACE_MS_MAX {
        let form = format!("{PAUSE_MS_MIN} <= backoff_ms <= backoff_max_ms <= {GRACE_MS_MAX} is needed");
        wrong("restart", "out_of_range", form);
    }
}
