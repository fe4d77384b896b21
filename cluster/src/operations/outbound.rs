//! Reads and sets the outbound rules of projects, and refuses rules that could never apply.

use blixard_api::attachments::Attachments;
use blixard_api::outbound::{ForkOutbound, ProjectOutbound, RULES_MAX, Range, Rule, Target};
use blixard_api::vm::CreateVm;
use blixard_api::{Detail, NAMES_ADDRESS, ProjectStr, VmId, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use super::error::detail;
use super::options::Freshness;
use super::quotas::check_project;
use super::vm_admission::spec_of_fork;
use super::{Call, Context, Failure, Input, Operation, Replied, conditions};
use crate::state::{Command, Resource, State, VmRecord};

impl Operation for endpoint::GetOutbound {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<ProjectOutbound> {
        check_project(&cx.project)?;
        cx.api.at_least(freshness).await?;
        let state = cx.api.consensus.replica().state();
        let outbound = ProjectOutbound { rules: state.outbound(&cx.project).cloned() };
        Ok(conditions::read_answer(&state, &Resource::Quota(cx.project.clone()), outbound))
    }
}

impl Operation for endpoint::PutOutbound {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<ProjectOutbound>) -> Replied<ProjectOutbound> {
        check_project(&cx.project)?;
        let mut parsed = body.parse()?;
        if let Some(rules) = parsed.value.as_ref().and_then(|wanted| wanted.rules.as_ref()) {
            let state = cx.api.consensus.replica().state();
            check("rules", rules, |rule| among_vms(&state, rule), &mut parsed.details);
        }
        let outbound = parsed.complete()?;
        let resource = Resource::Quota(cx.project.clone());
        let command = Command::SetOutbound { project: cx.project.clone(), rules: outbound.rules.clone() };
        let (key, command) = (cx.key(body.bytes())?, cx.guarded(resource.clone(), command)?);
        let (revision, _) = cx.api.propose(key, command).await?;
        let state = cx.api.consensus.replica().state();
        Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, outbound))
    }
}

/// Checks the rules of a new or changed VM.
pub(super) fn check_vm(state: &State, project: &ProjectStr, vm: &CreateVm, found: &mut Vec<Detail>) {
    check_rules(state, project, vm, "attachments.outbound", found);
}

fn check_rules(state: &State, project: &ProjectStr, vm: &CreateVm, field: &str, found: &mut Vec<Detail>) {
    let Some(rules) = &vm.attachments.outbound else { return };
    let before = state.vm(vm.id).filter(|known| known.project == project);
    let before = before.and_then(|known| known.attachments.outbound.as_ref());
    let nics = vm.attachments.nics(&vm.spec);
    let is_internal =
        |name: &str| state.network(&state.network_name(project, name)).is_some_and(|it| !it.nat);
    let is_cut_off = nics.iter().all(|nic| is_internal(&nic.network));
    let obstacle = |rule: &Rule| {
        if rule.domain().is_some() && vm.attachments.dns.iter().any(|server| *server != NAMES_ADDRESS) {
            Some("names work only with the name server of Blixard; leave out --dns, or allow addresses")
        } else if before.is_some_and(|before| before.contains(rule)) {
            // The VM must stay changeable after its project has narrowed its rules.
            None
        } else if nics.is_empty() || (is_cut_off && rule.domain().is_some()) {
            Some("no network of the VM leads to the outside; add one, or leave the rule out")
        } else if state.outbound(project).is_some_and(|wider| !wider.iter().any(|it| it.overlaps(rule))) {
            Some("the project does not allow this; see `blixard outbound show`, and ask an operator")
        } else {
            among_vms(state, rule)
        }
    };
    check(field, rules, obstacle, found);
}

/// Checks the rules that a fork gets instead of its parent's. They may be wider, so they count as an update.
pub(super) fn check_fork(
    cx: &Context,
    id: VmId,
    name: &str,
    parent: &VmRecord,
    wanted: &ForkOutbound,
) -> Result<(), Failure> {
    let parent = parent.config();
    let spec = spec_of_fork(parent.spec);
    cx.caller.need_for(Action::VmUpdate, name, &spec.labels)?;
    let (outbound, more_nics) = (wanted.rules.clone(), parent.attachments.more_nics.clone());
    let attachments = Attachments { outbound, more_nics, ..Attachments::default() };
    let (fork, mut found) = (CreateVm { id, name: None, spec, attachments, chose_node_loss: false }, vec![]);
    check_rules(&cx.api.consensus.replica().state(), &cx.project, &fork, "outbound.rules", &mut found);
    if found.is_empty() { Ok(()) } else { Err(Failure::invalid(found)) }
}

fn check(
    field: &str,
    rules: &[Rule],
    obstacle: impl Fn(&Rule) -> Option<&'static str>,
    found: &mut Vec<Detail>,
) {
    if rules.len() > RULES_MAX {
        let text = format!("{} rules, at most {RULES_MAX} are allowed; use wider ones", rules.len());
        found.push(detail(field, "out_of_range", text));
        return;
    }
    let problems = rules.iter().filter_map(|rule| Some(format!("{rule}: {}", obstacle(rule)?)));
    found.extend(problems.map(|text| detail(field, "bad_format", text)));
}

/// The obstacle for a rule that has only addresses of VMs. A gateway belongs to the host.
fn among_vms(state: &State, rule: &Rule) -> Option<&'static str> {
    let Target::Range(range) = rule.target else { return None };
    let subnets = state.networks().flat_map(|network| network.subnets());
    let mut subnets = subnets.map(|subnet| Range { address: subnet.gateway, prefix: subnet.prefix });
    let is_inside = subnets.any(|subnet| subnet.covers(range) && !range.covers(subnet.address.into()));
    is_inside.then_some("outbound rules do not apply between VMs; use `blixard network allow`")
}
