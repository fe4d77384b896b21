//! Keeps VMs that `depends_on` links on one node, because networks do not connect hosts. The VMs of a compose
//! file are all on one node anyway.

use blixard_api::placement::Constraint;

use super::worker::{Worker, note};
use crate::application::links::{Group, groups, members};
use crate::application::wanted::{APP, Service};
use crate::error::CliError;
use crate::exit::ended;

impl Worker<'_> {
    /// The constraint that puts a new VM or a job on the node of those that it is linked to. `None` leaves
    /// the choice to the cluster.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn linked_node(&self, service: &Service) -> Result<Option<Constraint>, CliError> {
        let is_member = |group: &Group<'_>| group.iter().any(|known| known.name == service.name);
        let Some(group) = groups(self.wanted).into_iter().find(is_member) else { return Ok(None) };
        let (client, project) = (&self.context.client, self.context.project.as_str());
        let nodes = match client.list_nodes().await {
            Ok(nodes) if nodes.items.len() > 1 => nodes.items,
            // Some tokens may not see nodes.
            Err(error) if error.status() != Some(403) => return Err(error.into()),
            _ => return Ok(None),
        };
        // The cluster places a VM where its volume is, and a constraint could only contradict that.
        if self.node_of_volumes(&[service]).await?.is_some() {
            return Ok(None);
        }
        let mut node = self.node_of_volumes(&group).await?;
        if node.is_none() {
            let vms = client.list_vms(project, &[format!("{APP}={}", self.wanted.name)]).await?.items;
            let vms = members(&group, &vms);
            node = vms.iter().find_map(|view| view.node.clone());
            if let (None, Some(view)) = (&node, vms.first()) {
                let placed = ["preparing", "starting", "running", "paused", "stopped", "failed"];
                node = self.context.vm(&view.id.to_string()).wait(&placed, self.timeout).await?.node;
            }
        }
        let takes_vms =
            |name: &String| nodes.iter().any(|node| node.name == *name && !node.cordoned && !node.draining);
        Ok(node.filter(takes_vms).and_then(|node| format!("node={node}").parse().ok()))
    }

    /// Warns about linked VMs that are on different nodes.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn warn_if_apart(&self) -> Result<(), CliError> {
        let groups = groups(self.wanted);
        if self.wanted.together || groups.is_empty() {
            return Ok(());
        }
        let label = [format!("{APP}={}", self.wanted.name)];
        let vms = self.context.client.list_vms(&self.context.project, &label).await?.items;
        for group in &groups {
            let running = members(group, &vms).into_iter().filter(|vm| !ended(vm));
            let placed: Vec<(&str, &str)> =
                running.filter_map(|vm| Some((vm.name.as_str(), vm.node.as_deref()?))).collect();
            let Some(&(_, first)) = placed.first() else { continue };
            if placed.iter().all(|(_, node)| *node == first) {
                continue;
            }
            let home = self.node_of_volumes(group).await?.unwrap_or_else(|| first.to_owned());
            let places: Vec<String> = placed.iter().map(|(vm, node)| format!("{vm} on {node}")).collect();
            let away: Vec<&str> =
                placed.iter().filter(|(_, node)| *node != home.as_str()).map(|(vm, _)| *vm).collect();
            let text = format!(
                "Warning: VMs that depends_on links are on different nodes ({}), where they reach each other \
                 only through published ports. Use such ports, or move the VMs to {home} if their volumes \
                 and constraints allow it: run `blixard rm -f {}`, which deletes their disks, and apply the \
                 file again.",
                places.join(", "),
                away.join(" ")
            );
            note(self.context, &text);
        }
        Ok(())
    }

    /// The node of the first volume of these services that has one.
    async fn node_of_volumes(&self, services: &[&Service]) -> Result<Option<String>, CliError> {
        if services.iter().all(|service| service.attachments.mounts.is_empty()) {
            return Ok(None);
        }
        let volumes = self.context.client.list_named_volumes(&self.context.project, &[]).await?.items;
        let mut mounts = services.iter().flat_map(|service| &service.attachments.mounts);
        Ok(mounts.find_map(|mount| volumes.iter().find(|volume| volume.name == mount.volume)?.node.clone()))
    }
}
