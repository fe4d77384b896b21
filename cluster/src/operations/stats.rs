//! What VMs and hosts use. Each node knows its own host and VMs, and asks the others.

use std::collections::BTreeMap;

use blixard_agent_api::usage::{Scope, VmUsage};
use blixard_api::stats::{NodeStats, StatsList, VmStats};
use blixard_api::vm::Phase;
use blixard_api::{VmId, endpoint};

use super::options::ReadStats;
use super::{Api, Call, Operation, Replied, Reply};
use crate::host::usage::Reading;
use crate::state::VmRecord;

impl Operation for endpoint::GetStats {
    type Options = ReadStats;

    async fn run(
        cx: &Call<Self>,
        ReadStats { project, node, cpu_only }: ReadStats,
        (): (),
    ) -> Replied<StatsList> {
        let (api, caller) = (&cx.api, &cx.caller);
        let (scope, path) = match cpu_only {
            true => (Scope::Cpu, "/v1/stats?cpu_only=true"),
            false => (Scope::All, "/v1/stats"),
        };
        let project = project.as_deref();
        let node = match &node {
            Some(name) => Some(api.node_id(name).await?),
            None => None,
        };
        let here = async {
            let is_wanted = node.is_none_or(|node| node == api.consensus.node());
            if is_wanted { api.stats_here(scope).await } else { StatsList::default() }
        };
        let (mut list, (answers, unanswered)) = tokio::join!(here, api.ask_others::<StatsList>(node, path));
        list.unanswered = unanswered;
        for StatsList { nodes, vms, .. } in answers {
            list.nodes.extend(nodes);
            list.vms.extend(vms);
        }
        let is_wanted = |vm: &VmStats| project.is_none_or(|wanted| vm.project == wanted);
        caller
            .retain(&mut list.vms, |vm| is_wanted(vm) && caller.reads_vm(Some(vm.id), &vm.project, &vm.name))
            .await;
        if !caller.sees_nodes() {
            list.nodes.clear();
            list.unanswered.clear();
        }
        Ok(Reply::new(list))
    }
}

impl Api {
    /// The use of this host and its VMs.
    pub(crate) async fn stats_here(&self, scope: Scope) -> StatsList {
        let reading = self.local.usage().read(&self.agent, self.consensus.clock(), scope).await;
        let seen = self.local.host().seen;
        let report = seen.as_ref().map(|seen| &seen.report);
        let (state, here) = (self.consensus.replica().state(), self.consensus.node());
        let name = state.node(here).map_or_else(|| self.node_name.clone(), |node| node.name.clone());
        let space = report.as_ref().map(|report| report.capacity).filter(|room| room.disk_bytes > 0);
        let host = NodeStats {
            node: name.clone(),
            disk_bytes: space.map(|room| room.disk_bytes),
            disk_used_bytes: space.map(|room| room.disk_bytes.saturating_sub(room.disk_free_bytes)),
            ..reading.host.clone()
        };
        // An agent that cannot read the use has still reported which VMs run.
        let known: BTreeMap<VmId, VmUsage> = match (&reading.vms, &report) {
            (Some(usage), _) => usage.vms.iter().map(|vm| (vm.vm, *vm)).collect(),
            (None, Some(report)) => {
                let live = report.vms.iter().filter(|vm| vm.vmm_pid.is_some());
                let usage =
                    live.map(|vm| VmUsage { memory_bytes: vm.memory_bytes, ..VmUsage::unknown(vm.vm) });
                usage.map(|vm| (vm.vm, vm)).collect()
            }
            (None, None) => BTreeMap::new(),
        };
        let vms = known.values().filter_map(|usage| {
            let vm = state.vm(usage.vm).filter(|vm| vm.node == here)?;
            let runs = matches!(
                vm.observed.phase,
                Phase::Starting | Phase::Running | Phase::Paused | Phase::Stopping
            );
            let full = seen.as_ref().and_then(|seen| seen.vm(vm.id)?.memory_permille).map(u64::from);
            runs.then(|| VmStats { memory_full_permille: full, ..vm_stats(vm, &name, usage, &reading) })
        });
        StatsList { nodes: vec![host], vms: vms.collect(), unanswered: Vec::new() }
    }
}

fn vm_stats(vm: &VmRecord, node: &str, usage: &VmUsage, reading: &Reading) -> VmStats {
    let (traffic, spec) = (reading.traffic(vm.id), vm.config().spec);
    VmStats {
        id: vm.id,
        name: vm.name.clone(),
        project: vm.project.clone(),
        node: node.to_owned(),
        start: vm.observed.start,
        at_us: reading
            .vms
            .as_ref()
            .map_or(reading.host.at_us, |all| all.at_us.saturating_add(usage.after_us)),
        vcpus: spec.vcpus,
        cpu_us: usage.cpu_us,
        memory_limit_bytes: u64::from(spec.memory_mib) << 20,
        memory_used_bytes: usage.used_bytes,
        memory_huge_bytes: usage.huge_bytes,
        memory_bytes: usage.memory_bytes,
        memory_full_permille: None,
        disk_bytes: spec.disk_mib.saturating_mul(1 << 20),
        disk_used_bytes: usage.disk_bytes,
        read_bytes: usage.read_bytes,
        written_bytes: usage.written_bytes,
        received_bytes: traffic.map(|(received, _)| received),
        sent_bytes: traffic.map(|(_, sent)| sent),
    }
}
