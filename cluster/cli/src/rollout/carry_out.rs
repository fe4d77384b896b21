//! Carries out a plan: in the order of dependencies, and one VM after the other if they exist already.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::client::{self, ClientError};
use blixard_api::network::CreateNetwork;
use blixard_api::placement::Constraint;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{CreateVm, StopVm, VmView, grace_default};
use blixard_api::volume::{CreateVolume, VolumeView};
use futures::{StreamExt, TryStreamExt};
use serde_json::json;

use super::change::stopped;
use super::kept::Keeping;
use super::worker::{END_TIME, Worker};
use crate::application::plan::{Action, Plan, Step, labelled};
use crate::application::wanted::{APP, After, FILES, SERVICE, Service, Until};
use crate::error::{CliError, code};
use crate::exit::{ended, exit_code, failed};
use crate::options::pull::PullWhen;
use crate::remote::context::{REQUESTS_AT_ONCE, new_id};
use crate::remote::folders;
use crate::remote::pull::create;
use crate::units::now_ms;

/// Stands for the digest of files that have not been copied completely.
const INCOMPLETE: &str = "incomplete";

impl Worker<'_> {
    /// Carries out a plan. If it is interrupted or fails, the next plan has what is left.
    ///
    /// # Errors
    /// The first step that fails. No further ones are begun.
    pub async fn carry_out(&self, plan: &Plan<'_>, keeping: &Keeping) -> Result<(), CliError> {
        let (client, project) = (&self.context.client, self.context.project.as_str());
        for network in &plan.networks {
            // `false` is the default, and a cluster below feature level 18 would refuse it.
            let ipv6_names = network.ipv6_names.filter(|enabled| *enabled);
            let request =
                CreateNetwork { name: network.name.clone(), subnet: network.subnet.clone(), ipv6_names };
            client.create_network(project, &request).await?;
            self.say("created network", &network.name)?;
        }
        for (volume, _, size) in &plan.volumes {
            client.grow_volume(project, volume, *size).await?;
            self.say("grew volume", volume)?;
        }
        if let Some(quota) = &plan.quota {
            client.set_quota(project, quota).await?;
            self.say("changed quota of", project)?;
        }
        // After the quota, which may have been too low for them.
        for volume in &plan.new_volumes {
            let mut request = CreateVolume::new(new_id()?, volume.name.as_str());
            request.size_mib = volume.size_mib;
            request.labels.insert(APP.into(), self.wanted.name.clone());
            client.create_volume(project, &request).await?;
            self.say("created volume", &volume.name)?;
        }
        self.check(plan, keeping).await?;
        // New VMs may need their ports and volumes. Those that others depend on are removed last.
        let mut removed = BTreeMap::<usize, Vec<&VmView>>::new();
        for view in &plan.removed {
            let service = view.spec.labels.get(SERVICE);
            let place = self.wanted.services.iter().position(|known| Some(&known.name) == service);
            removed.entry(place.unwrap_or(usize::MAX)).or_default().push(view);
        }
        for views in removed.into_values().rev() {
            self.remove_all(&views, keeping).await?;
        }
        let disks = self.earlier_disks(plan).await;
        let mut begun = vec![];
        for (service, steps) in &plan.services {
            for after in &service.after {
                self.reach(after).await?;
            }
            begun.extend(self.service(service, steps, &disks, keeping).await?);
        }
        let ready = begun.iter().map(|id| self.ready(self.context.vm(id)));
        futures::stream::iter(ready).buffer_unordered(REQUESTS_AT_ONCE).try_collect::<Vec<VmView>>().await?;
        Ok(())
    }

    /// Prints what was done.
    ///
    /// # Errors
    /// Standard output is closed.
    pub fn say(&self, what: &str, name: &str) -> Result<(), CliError> {
        let output = self.context.output;
        if output.structured() {
            return output.event(&json!({ "action": what, "name": name }));
        }
        output.line(&if output.names_only() { name.to_owned() } else { format!("{what} {name}") })
    }

    /// Waits until all VMs are healthy, or ready if they have no health check. Work that has ended counts
    /// too.
    ///
    /// # Errors
    /// A VM is unhealthy or has failed.
    pub async fn all_healthy(&self) -> Result<(), CliError> {
        let names = self.wanted.services.iter().flat_map(|service| &service.vms);
        let checks = names.map(|name| self.healthy(self.context.vm(name), false));
        futures::stream::iter(checks).buffered(REQUESTS_AT_ONCE).try_collect::<Vec<VmView>>().await.map(drop)
    }

    /// Waits until a service has reached what another one needs.
    async fn reach(&self, after: &After) -> Result<(), CliError> {
        let service = self.wanted.services.iter().find(|service| service.name == after.service);
        for name in service.into_iter().flat_map(|service| &service.vms) {
            let vm = self.context.vm(name);
            match after.until {
                Until::Ready => drop(self.ready(vm).await?),
                Until::Healthy => drop(self.healthy(vm, false).await?),
                Until::Completed => {
                    let view = vm.wait(&["stopped", "failed"], self.timeout).await?;
                    if !matches!(exit_code(&view), Ok(0)) {
                        return Err(failed(&view));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the ids of VMs that need not be ready yet.
    async fn service(
        &self,
        service: &Service,
        steps: &[Step<'_>],
        disks: &[VolumeView],
        keeping: &Keeping,
    ) -> Result<Vec<String>, CliError> {
        let mut begun = vec![];
        let new: Vec<&str> =
            steps.iter().filter(|step| matches!(step.action, Action::Create)).map(|step| step.vm).collect();
        if let Some((first, others)) = new.split_first() {
            // The first one pulls the image.
            begun.push(self.create(service, first, None, disks).await?);
            let others = others.iter().map(|name| self.create(service, name, None, disks));
            begun.extend(
                futures::stream::iter(others).buffered(REQUESTS_AT_ONCE).try_collect::<Vec<_>>().await?,
            );
        }
        let existing: Vec<&Step<'_>> =
            steps.iter().filter(|step| !matches!(step.action, Action::Create)).collect();
        for (at, step) in existing.iter().enumerate() {
            let left = existing.len() - at - 1;
            match &step.action {
                Action::Create => {}
                Action::Start(view) => {
                    let id = view.id.to_string();
                    self.context.client.start_vm(&self.context.project, &id).await?;
                    self.say("started", step.vm)?;
                    begun.push(id);
                }
                Action::Change(view, patch) => {
                    self.change(view, patch, left).await?;
                    self.say("changed", step.vm)?;
                }
                Action::Replace(view) => {
                    let kept = self.remove_all(&[view], keeping).await?;
                    let id = self.create(service, step.vm, Some(view), &kept).await?;
                    let checked = self.healthy(self.context.vm(&id), true).await;
                    checked
                        .map_err(|error| stopped(step.vm, &error, "It keeps its new configuration", left))?;
                }
            }
        }
        Ok(begun)
    }

    /// The request for a new VM, without the constraint that places it beside others.
    ///
    /// # Errors
    /// There are no random numbers.
    pub fn request(&self, service: &Service, name: &str) -> Result<CreateVm, CliError> {
        let mut request = CreateVm {
            id: VmId::from_parts(now_ms(), client::random()?),
            name: Some(name.to_owned()),
            spec: labelled(service, &self.wanted.name),
            attachments: service.attachments.clone(),
        };
        request.spec.awaits_files = !service.folders.is_empty();
        request.spec.labels.extend(self.wanted.data_label(service, None));
        Ok(request)
    }

    /// The constraint that places a new VM beside those that it must reach, unless the file has constraints.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn beside_others(&self, service: &Service) -> Result<Option<Constraint>, CliError> {
        if !service.spec.placement.constraints.is_empty() {
            return Ok(None);
        }
        if self.wanted.together { self.node().await } else { self.linked_node(service).await }
    }

    /// Creates a VM, with the address of the one that it replaces: others may have looked it up before.
    async fn create(
        &self,
        service: &Service,
        name: &str,
        old: Option<&VmView>,
        disks: &[VolumeView],
    ) -> Result<String, CliError> {
        let mut request = self.request(service, name)?;
        // If this process is killed while it copies, the next plan shows that the VM lacks its files.
        let files =
            request.spec.labels.get_mut(FILES).map(|digest| std::mem::replace(digest, INCOMPLETE.into()));
        request.spec.placement.constraints.extend(self.beside_others(service).await?);
        let own_constraints = self.place_at_disk(&mut request, disks).await;
        let old = old
            .filter(|old| old.spec.network == request.spec.network && request.attachments.address.is_none());
        let address = old.and_then(|old| old.addresses.iter().copied().find(std::net::IpAddr::is_ipv4));
        let with_address = async |mut request: CreateVm, address| {
            request.attachments.address = address;
            create(self.context, PullWhen::Missing, None, request).await
        };
        let requested = address.or(request.attachments.address);
        let created = match with_address(request.clone(), requested).await {
            // Another user may have the address by now.
            Err(CliError::Client(ClientError::Refused(_))) if address.is_some() => {
                with_address(request, None).await?
            }
            other => other?,
        };
        if let Some(constraints) = own_constraints {
            // The VM must still be able to leave this node later.
            let patch = json!({ "spec": { "placement": { "constraints": constraints } } });
            let (client, project) = (&self.context.client, self.context.project.as_str());
            client.update_vm(project, &created.id.to_string(), &patch, UpdateOptions::default()).await?;
        }
        if !folders::provide(self.context, &created, service.folders.clone()).await? {
            return Err(CliError::Vm {
                message: "interrupted while files were copied".into(),
                suggestion: "repeat the command to continue".into(),
                code: code::INTERRUPTED,
            });
        }
        let id = created.id.to_string();
        if let Some(digest) = files {
            let (client, project) = (&self.context.client, self.context.project.as_str());
            let patch = json!({ "spec": { "labels": { FILES: digest } } });
            match client.update_vm(project, &id, &patch, UpdateOptions::default()).await {
                // Below feature level 12, VMs cannot be updated. The next plan then reports changed files.
                Err(ClientError::Refused(_)) => {}
                other => drop(other?),
            }
        }
        self.say("created", name)?;
        Ok(id)
    }

    /// Where the other VMs of the application are, or its volumes: networks do not connect hosts.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn node(&self) -> Result<Option<Constraint>, CliError> {
        let (client, project) = (&self.context.client, self.context.project.as_str());
        match client.list_nodes().await {
            Ok(nodes) if nodes.items.len() > 1 => {}
            // Some tokens may not see nodes.
            Err(error) if error.status() != Some(403) => return Err(error.into()),
            _ => return Ok(None),
        }
        let vms = client.list_vms(project, &[format!("{APP}={}", self.wanted.name)]).await?.items;
        let mut node = vms.iter().find_map(|view| view.node.clone());
        if let (None, Some(view)) = (&node, vms.first()) {
            let placed = ["preparing", "starting", "running", "paused", "stopped", "failed"];
            node = self.context.vm(&view.id.to_string()).wait(&placed, self.timeout).await?.node;
        } else if node.is_none() && !self.wanted.volumes.is_empty() {
            let volumes = client.list_named_volumes(project, &[]).await?.items;
            let own = |name: &str| self.wanted.volumes.iter().any(|volume| volume.name == name);
            node = volumes.into_iter().filter(|volume| own(&volume.name)).find_map(|volume| volume.node);
        }
        Ok(node.and_then(|node| format!("node={node}").parse().ok()))
    }

    /// Milliseconds that the guest of a VM gets to shut down.
    pub fn grace_ms(&self, view: &VmView) -> u64 {
        self.wanted.stop_grace_seconds(view).map_or_else(grace_default, |seconds| u64::from(seconds) * 1000)
    }

    /// Removes VMs, and returns the disks that they have left, as far as the user may list them.
    async fn remove_all(&self, views: &[&VmView], keeping: &Keeping) -> Result<Vec<VolumeView>, CliError> {
        let keep = |view: &VmView| keeping.disks.get(&view.id).copied();
        let removals = futures::stream::iter(views.iter().map(|view| self.remove(view, keeping)));
        // A failure must not cancel the other removals, which may have stopped their VMs by then.
        let results: Vec<_> = removals.buffer_unordered(REQUESTS_AT_ONCE).collect().await;
        let removed: Result<Vec<()>, _> = results.into_iter().collect();
        // Also after a failure, because some of the VMs may be gone.
        let kept: Vec<_> = views.iter().filter_map(|view| Some((*view, keep(view)?))).collect();
        let disks = self.report_disks(&kept, removed.is_ok()).await;
        removed.map(|_| disks)
    }

    async fn remove(&self, view: &VmView, keeping: &Keeping) -> Result<(), CliError> {
        let id = view.id.to_string();
        let (client, project) = (&self.context.client, self.context.project.as_str());
        let needs_snapshot = keeping.snapshots.contains(&view.id);
        // Let the workload end cleanly, as `docker compose down` does. It must not restart after a snapshot.
        if needs_snapshot || !ended(view) {
            let grace_ms = self.grace_ms(view);
            match client.stop_vm(project, &id, StopVm { grace_ms: Some(grace_ms) }).await {
                // Another user has removed it.
                Err(error) if error.status() == Some(404) => return Ok(()),
                other => drop(other?),
            }
            let time = END_TIME + Duration::from_millis(grace_ms);
            self.context.vm(&id).wait(&["stopped", "failed"], Some(time)).await?;
        }
        if needs_snapshot {
            self.save_disk(view).await?;
        }
        let removed = match keeping.disks.get(&view.id).copied() {
            Some(keep) => client.delete_vm_keeping_disk(project, &id, keep).await,
            None => client.delete_vm(project, &id, true).await,
        };
        match removed {
            Err(error) if error.status() == Some(404) => return Ok(()),
            other => drop(other?),
        }
        self.context.vm(&id).wait_gone(END_TIME).await?;
        self.say("removed", &view.name)
    }
}
