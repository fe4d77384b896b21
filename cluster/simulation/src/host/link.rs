//! The connection between one run of a node and the agent of its host.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_agent_api::{
    AgentError, BlobRef, Finding, Generation, HostPlan, HostReport, PlanChange, ReportChange, ReportVersion,
};
use blixard_node::host::{Agent, Asked};
use blixard_vmm_api::VmId;
use blixard_vmm_api::stats::Sample;
use futures::FutureExt;
use tokio::time::Instant;

use super::Host;

/// The agent, as one run of the node sees it.
pub struct Link {
    /// The host.
    pub host: Arc<Host>,
    /// Whether this run of the node still exists.
    pub alive: Arc<AtomicBool>,
}

impl Link {
    /// Sends a request after a moment, if both ends still exist then.
    fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Host) -> Result<T, AgentError> + Send + 'static,
    ) -> Asked<T> {
        let (host, alive) = (Arc::clone(&self.host), Arc::clone(&self.alive));
        async move {
            let time = host.table().dice.millis(0..=3);
            tokio::time::sleep(time).await;
            if !alive.load(Ordering::SeqCst) || !host.table().agent_runs {
                return Err(AgentError::Confused);
            }
            question(&host)
        }
        .boxed()
    }
}

impl Agent for Link {
    fn apply(&self, plan: HostPlan) -> Asked<HostReport> {
        self.ask(move |host| host.apply(plan))
    }

    fn change(&self, change: PlanChange, _: ReportVersion) -> Asked<ReportChange> {
        self.ask(move |host| host.change(change).map(Into::into))
    }

    fn observe(&self, agent_instance: u64, revision: u64, wait_ms: u64) -> Asked<HostReport> {
        let (host, alive) = (Arc::clone(&self.host), Arc::clone(&self.alive));
        let first = self.ask(|_| Ok(()));
        async move {
            first.await?;
            let until = Instant::now() + Duration::from_millis(wait_ms);
            let mut changes = host.changed.subscribe();
            loop {
                changes.mark_unchanged();
                {
                    let table = host.table();
                    if !alive.load(Ordering::SeqCst) || !table.agent_runs {
                        return Err(AgentError::Confused);
                    }
                    let old = table.instance == agent_instance && table.revision <= revision;
                    if !old || Instant::now() >= until {
                        return Ok(host.report(&table));
                    }
                }
                // Check again after a change or a timeout.
                tokio::time::timeout_at(until, changes.changed()).await.ok();
            }
        }
        .boxed()
    }

    fn renew(&self, until_ms: Option<u64>, generation: Generation) -> Asked<()> {
        self.ask(move |host| host.renew(until_ms, generation))
    }

    fn put_blob(&self, _: BlobRef, _: &File) -> Result<(), AgentError> {
        Err(AgentError::Confused)
    }

    fn open_exec(&self, _: VmId) -> Result<OwnedFd, AgentError> {
        Err(AgentError::Confused)
    }

    fn open_console(&self, _: VmId) -> Result<OwnedFd, AgentError> {
        Err(AgentError::Confused)
    }

    fn open_log(&self, _: VmId) -> Result<OwnedFd, AgentError> {
        Err(AgentError::Confused)
    }

    fn open_output(&self, _: VmId) -> Result<OwnedFd, AgentError> {
        Err(AgentError::Confused)
    }

    fn metrics(&self, _: VmId) -> Result<Vec<Sample>, AgentError> {
        Err(AgentError::Confused)
    }

    fn drop_volume(&self, _: VmId) -> Result<(), AgentError> {
        Err(AgentError::Confused)
    }

    fn attach_volume(&self, _: VmId, _: VmId) -> Result<(), AgentError> {
        Err(AgentError::Confused)
    }

    fn doctor(&self) -> Result<Vec<Finding>, AgentError> {
        Err(AgentError::Confused)
    }
}
