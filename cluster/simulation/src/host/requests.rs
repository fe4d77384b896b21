//! How the simulated agent answers its node: it takes plans and leases, and reports its VMs.

use blixard_agent_api::{
    AgentError, Generation, HostPlan, HostReport, PlanChange, Problem, ProblemKind, Start,
};
use blixard_vmm_api::VmId;

use super::{CAPACITY, Host, Table, Work};
use crate::plans;

impl Host {
    pub(super) fn report(&self, table: &Table) -> HostReport {
        HostReport {
            revision: table.revision,
            agent_instance: table.instance,
            generation: table.plan.generation,
            vms: table.vms.values().map(|vm| vm.report.clone()).collect(),
            missing: Vec::new(),
            blobs: Vec::new(),
            capacity: CAPACITY,
            problems: Vec::new(),
            netd_unreachable: None,
            leased: table.lease.is_some(),
            has_full_disk: false,
            has_free_copies: false,
            volumes: table.volumes.reports(),
            kept: Vec::new(),
            sharing: Default::default(),
            devices: Default::default(),
            unusable_devices: Default::default(),
            storages: Default::default(),
            wanted_keys: Default::default(),
            copies: Default::default(),
            cpu: None,
            arriving: table.moves.arriving(),
        }
    }

    pub(super) fn apply(&self, plan: HostPlan) -> Result<HostReport, AgentError> {
        let mut table = self.table();
        if plan.generation < table.plan.generation {
            return Err(refused(ProblemKind::Stale, "an older plan than the stored one"));
        }
        let strange = table.plan.cluster != 0 && table.plan.cluster != plan.cluster;
        if strange && !table.vms.is_empty() {
            return Err(refused(ProblemKind::Invalid, "a plan of another cluster"));
        }
        if let Some(why) = table.refuses.filter(|_| plan != table.plan) {
            return Err(refused(why, "no plan is accepted now"));
        }
        if plan.generation == table.plan.generation && plan != table.plan {
            self.trace
                .wrong(format_args!("{} gets another plan of generation {}", self.node, plan.generation));
        }
        let has_ended = |id: VmId, start: Start| {
            let vm = table.vms.get(&id).filter(|vm| vm.report.start >= start);
            vm.is_some_and(|vm| !vm.process && !matches!(vm.work, Work::Starting(_)))
        };
        if let Some(wrong) = plans::wrong(&plan, &table.plan, has_ended) {
            self.trace.wrong(format_args!("plan {} of {}: {wrong}", plan.generation, self.node));
        }
        self.trace.note(format_args!("{} has plan {} of {} VMs", self.node, plan.generation, plan.vms.len()));
        table.plan = plan;
        table.revision += 1;
        let report = self.report(&table);
        drop(table);
        self.changed.send_modify(|revision| *revision += 1);
        Ok(report)
    }

    pub(super) fn change(&self, change: PlanChange) -> Result<HostReport, AgentError> {
        let mut plan = self.table().plan.clone();
        if plan.generation != change.base {
            return Err(refused(ProblemKind::NotNow, "the agent needs the whole plan"));
        }
        change.apply_to(&mut plan);
        // A whole plan of the same generation must be equal.
        plan.vms.sort_by_key(|vm| vm.vm);
        self.apply(plan)
    }

    pub(super) fn renew(&self, until_ms: Option<u64>, generation: Generation) -> Result<(), AgentError> {
        let mut table = self.table();
        if table.plan.generation < generation {
            return Err(refused(ProblemKind::NotNow, "the plan here is older"));
        }
        self.trace.note(format_args!("{} has a lease until {until_ms:?}", self.node));
        table.lease = until_ms.map(|until_ms| until_ms.max(table.lease.unwrap_or(0)));
        let news = table.marked != until_ms.is_some();
        table.marked = until_ms.is_some();
        if news {
            table.revision += 1;
            drop(table);
            self.changed.send_modify(|revision| *revision += 1);
        }
        Ok(())
    }
}

fn refused(kind: ProblemKind, message: &str) -> AgentError {
    AgentError::Refused(Problem { kind, message: message.into() })
}
