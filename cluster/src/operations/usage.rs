//! The history of what a VM or a host has used, and the anomalies of all nodes.

use blixard_api::anomaly::{Anomaly, AnomalyKind, AnomalyVm};
use blixard_api::stats::UsageHistory;
use blixard_api::{DEFAULT_PROJECT, Page, endpoint};
use blixard_policy::Action;

use super::options::{Freshness, ReadUsage};
use super::{Call, Failure, Operation, Replied, Reply};
use crate::state::{AnomalyRecord, NodeRecord, NodeStatus, State, VmRecord};

/// The path at which a member gives the speeds of its host.
pub(crate) const PACES_PATH: &str = "/v1/paces";

impl Operation for endpoint::GetUsageHistory {
    type Options = ReadUsage;

    async fn run(
        cx: &Call<Self>,
        ReadUsage { project, vm, node }: ReadUsage,
        (): (),
    ) -> Replied<UsageHistory> {
        let (api, caller) = (&cx.api, &cx.caller);
        let (node, vm) = match (vm, node) {
            (Some(name), None) => {
                let project = project.as_deref().unwrap_or(DEFAULT_PROJECT);
                let found = api.find(project, &name);
                let id = found.as_ref().ok().map(|vm| vm.id);
                if !caller.reads_vm(id, project, &name) {
                    return Err(Failure::denied(format!("{} is not permitted for {name:?}", Action::VmRead)));
                }
                found.map(|vm| (vm.node, Some(vm.id)))?
            }
            (None, Some(name)) if caller.sees_nodes() => (api.node_id(&name).await?, None),
            (None, Some(_)) => return Err(Failure::denied(format!("{} is not permitted", Action::NodeRead))),
            _ => return Err(Failure::malformed("the query needs either vm or node")),
        };
        if node == api.consensus.node() {
            return Ok(Reply::new(api.local.history().view(vm)));
        }
        let query = vm.map(|id| format!("?vm={id}")).unwrap_or_default();
        let (mut answers, unanswered) =
            api.ask_others(Some(node), &format!("/v1/stats/history{query}")).await;
        match unanswered.first() {
            Some(name) => Err(Failure::unavailable(format!(
                "the node {name} does not answer, or its version keeps no history"
            ))),
            None => Ok(Reply::new(answers.pop().unwrap_or_default())),
        }
    }
}

impl Operation for endpoint::ListAnomalies {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<Anomaly>> {
        cx.api.at_least(freshness).await?;
        let mut page = {
            let state = cx.api.consensus.replica().state();
            // A node that is down cannot report the end of an anomaly.
            let nodes = state.nodes().filter(|node| node.offer.status != NodeStatus::Down);
            let records = nodes.flat_map(|node| node.offer.anomalies.iter().map(move |it| (node, it)));
            let items = records.filter_map(|(node, record)| view(&state, node, record)).collect();
            Page { items, cursor: None, revision: state.revision() }
        };
        let (caller, sees_nodes) = (&cx.caller, cx.caller.sees_nodes());
        let is_visible = |it: &Anomaly| {
            it.vm.as_ref().map_or(sees_nodes, |vm| caller.reads_vm(Some(vm.id), &vm.project, &vm.name))
        };
        caller.retain(&mut page.items, is_visible).await;
        Ok(Reply::at(page.revision, page))
    }
}

/// `None` if the VM has been removed.
fn view(state: &State, node: &NodeRecord, record: &AnomalyRecord) -> Option<Anomaly> {
    let vm = match record.vm {
        Some(id) => Some(state.vm(id)?),
        None => None,
    };
    let logs = |vm: &VmRecord| format!("-p {} logs --tail 50 {}", vm.project, vm.name);
    let at_source;
    let (remedy, command) = match (record.kind, vm) {
        (AnomalyKind::RestartLoop, Some(vm)) => ("Its output may show why it ends.", logs(vm)),
        (AnomalyKind::MemoryFilling, Some(vm)) => {
            let spec = &vm.config().spec;
            if let Some(advice) = spec.memory_advice_at_source() {
                at_source = format!("Its output may show a leak. Otherwise {advice}");
                (at_source.as_str(), logs(vm))
            } else {
                let mib = spec.memory_mib.saturating_mul(2);
                let command = format!("-p {} update --now --memory {mib}M {}", vm.project, vm.name);
                ("Check its workload for a leak, or restart it with more memory.", command)
            }
        }
        (_, Some(vm)) => {
            let mib = vm.spec.disk_mib.saturating_mul(2);
            let command = format!("-p {} update --disk {mib}M {}", vm.project, vm.name);
            ("Delete files in the VM, or enlarge its disk.", command)
        }
        (AnomalyKind::MemoryFilling, None) => ("Stop VMs, or move them to other hosts.", "stats".into()),
        (AnomalyKind::DiskFilling, None) => {
            ("Delete kept disks, snapshots or images, or move VMs to other hosts.", "volume ls --kept".into())
        }
        _ => ("Move its VMs to other hosts, and check the host.", format!("node drain {}", node.name)),
    };
    Some(Anomaly {
        kind: record.kind,
        node: node.name.clone(),
        vm: vm.map(|vm| AnomalyVm { id: vm.id, project: vm.project.clone(), name: vm.name.clone() }),
        since_ms: record.since_ms,
        message: record.message.clone(),
        remedy: remedy.into(),
        command: format!("blixard {command}"),
    })
}
