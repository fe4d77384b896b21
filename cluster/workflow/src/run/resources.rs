//! The steps for networks, volumes, the quota and jobs.

use blixard_api::application::JOB_APP_LABEL;
use blixard_api::job::CreateJob;
use blixard_api::network::{CreateNetwork, UpdateNetwork};
use blixard_api::project::Quota;
use blixard_api::rollout::StepResult;
use blixard_api::rollout::progress::{Progress, Step, Task};
use blixard_api::vm::Desired;
use blixard_api::{JobId, client, endpoint};

use super::lists::Lists;
use super::{Runner, entry};
use crate::error::{Error, unless};
use crate::plan::jobs;
use crate::wait::DONE_TIME;

impl Runner<'_> {
    /// Carries out a step that is not about one VM.
    pub(super) async fn other_step(
        &self,
        step: &Step,
        progress: &Progress,
        lists: &Lists<'_>,
    ) -> Result<StepResult, Error> {
        let Self { client, project, .. } = *self;
        let (wanted, name) = (&self.order.application, step.name.as_str());
        match step.task {
            Task::CreateNetwork => self.create_network(name).await?,
            Task::SetInternal(internal) => {
                let change = UpdateNetwork { ipv6_names: None, internal: Some(internal) };
                client.call(endpoint::UpdateNetwork.at((project, name)).json(&change)).await?;
            }
            Task::GrowVolume(size) => drop(client.grow_volume(project, name, size).await?),
            Task::SetStandby(ms) => drop(client.set_volume_standby(project, name, ms).await?),
            Task::SetQuota => drop(
                client.call(endpoint::PutQuota.at([project]).json(&wanted.quota.unwrap_or_default())).await?,
            ),
            Task::CreateVolume(id) => return Ok(self.create_volume(id, name).await?),
            Task::RenewVolume(id) => self.renew_volume(id, name).await?,
            Task::KeepVolume(id) => return Ok(self.keep_volume(id, name).await?),
            Task::CheckSteps => self.check(progress.remaining(), lists).await?,
            Task::AwaitService(until) => return self.await_service(name, until).await,
            Task::AwaitClient | Task::Vm(..) => {}
            Task::CreateJob | Task::ChangeJob => {
                drop(client.put_job(project, name, &self.job(name, lists).await?).await?)
            }
            Task::RemoveJob => self.remove_job(name).await?,
            Task::CreateBalancer | Task::ChangeBalancer => Box::pin(self.put_balancer(name, lists)).await?,
            Task::FreePorts => self.free_ports(name).await?,
            Task::RemoveBalancer(ref service) => Box::pin(self.remove_balancer(name, service, lists)).await?,
            Task::RemoveNetwork => {
                match client.call(endpoint::DeleteNetwork.at((project, name)).unread()).await {
                    // Forks and VMs that were kept may be in it.
                    Err(error) if error.status() == Some(409) => return Ok(StepResult::InUse),
                    Err(error) if error.status() == Some(404) => return Ok(StepResult::Skipped),
                    other => other?,
                }
            }
            Task::RemoveVolume(id) => {
                unless(
                    404,
                    client.call(endpoint::DeleteVolume.at((project, &id.to_string())).unread()).await,
                )?;
            }
            Task::RemoveQuota => {
                drop(client.call(endpoint::PutQuota.at([project]).json(&Quota::default())).await?)
            }
        }
        Ok(StepResult::Done)
    }

    async fn create_network(&self, name: &str) -> Result<(), Error> {
        let network = self.order.application.networks.iter().find(|network| network.name == name);
        let request = CreateNetwork {
            name: name.to_owned(),
            subnet: network.and_then(|network| network.subnet.clone()),
            internal: network.is_some_and(|network| network.internal),
            ip_range: network.and_then(|network| network.ip_range.clone()),
            ipv6_names: network.and_then(|network| network.ipv6_names),
            ..CreateNetwork::default()
        };
        let Err(error) = self.client.call(endpoint::CreateNetwork.at([self.project]).json(&request)).await
        else {
            return Ok(());
        };
        // An earlier attempt of this step may have created it.
        let exists = error.status() == Some(409)
            && self.client.call(endpoint::GetNetwork.at((self.project, name))).await.is_ok();
        if exists { Ok(()) } else { Err(error.into()) }
    }

    /// The request for the job with this name.
    pub(super) async fn job(&self, name: &str, lists: &Lists<'_>) -> Result<CreateJob, Error> {
        let job = entry(&self.order.application.jobs, name)?;
        let mut spec = jobs::spec(job);
        spec.labels.extend(jobs::labels(job, &self.order.application.name));
        spec.placement.constraints.extend(self.beside(job, &[], lists).await?.constraint());
        Ok(CreateJob {
            id: JobId::from_parts(client::now_ms(), client::random()?),
            name: Some(name.to_owned()),
            spec,
            attachments: job.attachments.clone(),
            settings: job.job.clone().unwrap_or_default(),
        })
    }

    async fn remove_job(&self, name: &str) -> Result<(), Error> {
        unless(404, self.client.call(endpoint::DeleteJob.at((self.project, name))).await)?;
        // Until its VMs are gone, networks and volumes cannot be removed.
        let label = [format!("{JOB_APP_LABEL}={}", self.order.application.name)];
        for vm in self.client.call(endpoint::ListVms.at([self.project]).labelled(&label)).await?.items {
            if vm.desired == Desired::Gone {
                self.vm(&vm.id.to_string()).wait_gone(DONE_TIME).await?;
            }
        }
        Ok(())
    }
}
