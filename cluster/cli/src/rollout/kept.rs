//! The disks of VMs that a plan removes: for how long they are kept, and how users get their data back.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::VmId;
use blixard_api::placement::Constraint;
use blixard_api::removal::{KEEP_DISK_LEVEL, KeepDisk};
use blixard_api::vm::{CreateVm, VmView};
use blixard_api::volume::{CreateVolume, VolumeSource, VolumeView};

use super::worker::{Worker, note};
use crate::application::disks::{data_of, is_in_file, possible_data};
use crate::application::plan::{Action, Plan};
use crate::application::wanted::{DiskData, Wanted};
use crate::error::{CliError, code};
use crate::exit::ended;
use crate::remote::context::{Context, new_id};
use crate::remote::volumes::until_there;

/// The first feature level with snapshots of disks.
const SNAPSHOT_LEVEL: u32 = 12;

/// What happens to the disks of a plan.
#[derive(Debug, Default)]
pub struct Keeping {
    /// The VMs whose disks are kept.
    pub disks: BTreeMap<VmId, KeepDisk>,
    /// The VMs whose disks are saved as snapshots instead, because the cluster cannot keep disks.
    pub snapshots: BTreeSet<VmId>,
    /// The cluster cannot keep disks, and its nodes may be unable to check a plan.
    pub is_older_cluster: bool,
}

/// Decides which disks of a plan are kept. Changes nothing.
///
/// # Errors
/// A disk may have data, and the cluster's feature level is too low to keep it.
pub async fn decide(context: &Context, wanted: &Wanted, plan: &Plan<'_>) -> Result<Keeping, CliError> {
    let leaving = plan.leaving();
    if leaving.is_empty() {
        return Ok(Keeping::default());
    }
    let level = context.client.version().await?.feature_level;
    let images = match context.client.list_images().await {
        Err(error) if error.status() == Some(403) => vec![],
        other => other?.items,
    };
    let mut keeping = Keeping { is_older_cluster: level < KEEP_DISK_LEVEL, ..Keeping::default() };
    let mut names = vec![];
    for vm in leaving {
        let keep = match data_of(wanted, vm, &images).max(possible_data(wanted, vm)) {
            Some(DiskData::Folder) => KeepDisk::Stays,
            _ if plan.deletes_volumes => continue,
            None if keeping.is_older_cluster => continue,
            None if is_in_file(wanted, vm) => KeepDisk::Expires,
            Some(DiskData::Volume) | None => KeepDisk::Stays,
        };
        if keeping.is_older_cluster {
            keeping.snapshots.insert(vm.id);
        } else {
            keeping.disks.insert(vm.id, keep);
        }
        names.push(vm.name.as_str());
    }
    if level < SNAPSHOT_LEVEL && !names.is_empty() {
        return Err(cannot_keep(&context.project, &names, level));
    }
    if plan.deletes_volumes && !names.is_empty() {
        let names = names.join(", ");
        note(context, &format!("Kept, because a writable ./folder is not a volume: the disks of {names}"));
    }
    Ok(keeping)
}

fn cannot_keep(project: &str, names: &[&str], level: u32) -> CliError {
    CliError::Vm {
        message: format!(
            "nothing was changed: the disks of {} may have data; keeping them needs feature level \
             {SNAPSHOT_LEVEL}, and the cluster has {level}",
            names.join(", ")
        ),
        suggestion: format!(
            "upgrade all nodes and run blixard cluster raise-level; or first delete the VMs with their \
             disks: blixard rm -f -p {project} {}",
            names.join(" ")
        ),
        code: code::CONFLICT,
    }
}

impl Worker<'_> {
    /// Saves the disk of a VM as a snapshot. `vm` shows the VM before it was stopped for this.
    ///
    /// # Errors
    /// The snapshot is refused or fails. The VM then runs again if it ran before.
    pub async fn save_disk(&self, vm: &VmView) -> Result<(), CliError> {
        let (client, project, name) = (&self.context.client, self.context.project.as_str(), &vm.name);
        let (id, source) = (new_id()?, VolumeSource::Vm(vm.id.to_string()));
        let request = CreateVolume::snapshot(id, source, Some(format!("removed-{id}")));
        let saved = match client.create_volume(project, &request).await {
            // Released nodes have no error code for a VM that has never had a disk.
            Err(error)
                if error.refusal().is_some_and(|why| why.error.message.ends_with("has no data yet")) =>
            {
                // They give the same answer while a VM leaves its node, where it may have a disk.
                if client.vm(project, &vm.id.to_string()).await?.node.is_some() {
                    return Ok(());
                }
                Err(CliError::Vm {
                    message: format!("the disk of {name} cannot be saved while the VM has no node"),
                    suggestion: format!(
                        "try again later, or delete VM and disk: blixard rm -f -p {project} {name}"
                    ),
                    code: code::CONFLICT,
                })
            }
            Err(error) => Err(error.into()),
            Ok(_) => until_there(self.context, &id.to_string()).await,
        };
        if saved.is_err() {
            let other_way = "After blixard cluster raise-level, it needs no snapshot.";
            note(self.context, &format!("{name} was not removed: its disk could not be saved. {other_way}"));
            if !ended(vm) {
                client.start_vm(project, &vm.id.to_string()).await?;
            }
        }
        let snapshot = saved?.name;
        let restore = format!("blixard restore --stop -p {project} {name} {snapshot}");
        note(
            self.context,
            &format!("The old disk of {name} is kept as a snapshot. A new VM gets an empty disk."),
        );
        note(self.context, &format!("  Get the data back, once the VM exists again: {restore}"));
        note(self.context, &format!("  Delete it: blixard snapshot rm -p {project} {snapshot}"));
        Ok(())
    }

    /// Prints and returns the disks that these VMs have left. A VM that has never run leaves none.
    pub async fn report_disks(&self, vms: &[(&VmView, KeepDisk)], are_gone: bool) -> Vec<VolumeView> {
        if vms.is_empty() {
            return vec![];
        }
        let list = self.context.client.list_volumes(None).await.ok();
        let is_complete = list.as_ref().is_some_and(|list| list.unanswered.is_empty());
        let mut disks = vec![];
        for (vm, keep) in vms {
            let own = list.iter().flat_map(|list| &list.items).filter(|disk| disk.vm == vm.id);
            let own = own.filter(|disk| Some(&disk.node) == vm.node.as_ref());
            if let Some(disk) = own.max_by_key(|disk| disk.kept_at_ms) {
                self.note_disk(&vm.name, &disk.id.to_string(), disk.stays);
                disks.push(disk.clone());
            } else if are_gone && !is_complete {
                self.note_disk(&vm.name, "ID", *keep == KeepDisk::Stays);
                note(self.context, "  An administrator can look up the ID: blixard volume ls --kept");
            }
        }
        disks
    }

    fn note_disk(&self, vm: &str, id: &str, stays: bool) {
        let time = if stays { "until you delete it" } else { "for up to 7 days" };
        note(self.context, &format!("The old disk of {vm} is kept {time}. A new VM gets an empty disk."));
        let vm = format!("-p {} {vm}", self.context.project);
        let attach = format!("blixard stop {vm} && blixard volume attach {id} {vm} && blixard start {vm}");
        note(self.context, &format!("  Get the data back, once the VM exists again: {attach}"));
        note(self.context, &format!("  Delete it: blixard volume rm {id}"));
    }

    /// Prints and returns the newest disk with data that each new VM of a plan has left earlier.
    pub async fn earlier_disks(&self, plan: &Plan<'_>) -> Vec<VolumeView> {
        let steps = plan.services.iter().flat_map(|(_, steps)| steps);
        let new: Vec<&str> =
            steps.filter(|step| matches!(step.action, Action::Create)).map(|step| step.vm).collect();
        if new.is_empty() {
            return vec![];
        }
        // Only administrators may list them, and the plan does not depend on them.
        let mut all = self.context.client.list_volumes(None).await.map(|list| list.items).unwrap_or_default();
        all.retain(|disk| disk.stays && !disk.named && disk.project == self.context.project);
        let newest =
            |name: &str| all.iter().filter(|disk| disk.vm_name == name).max_by_key(|disk| disk.kept_at_ms);
        let disks: Vec<VolumeView> = new.into_iter().filter_map(newest).cloned().collect();
        for disk in &disks {
            self.note_disk(&disk.vm_name, &disk.id.to_string(), true);
        }
        disks
    }

    /// Adds a constraint for the node of a kept disk, because only a VM on that node can get the disk. Does
    /// nothing if that is needless or impossible. Otherwise returns the constraints from before.
    pub async fn place_at_disk(
        &self,
        request: &mut CreateVm,
        disks: &[VolumeView],
    ) -> Option<Vec<Constraint>> {
        let own = disks.iter().find(|disk| Some(&disk.vm_name) == request.name.as_ref());
        // The other VMs of a compose file follow the first one.
        let disk = own.or_else(|| disks.first().filter(|_| self.wanted.together))?;
        let constraint: Constraint = format!("node={}", disk.node).parse().ok()?;
        if request.spec.placement.constraints.contains(&constraint) {
            return None;
        }
        let mut there = request.clone();
        there.spec.placement.constraints.push(constraint);
        let placed = self.context.client.explain_vm(&self.context.project, &there).await.ok()?;
        (placed.nodes > 1 && placed.possible > 0)
            .then(|| std::mem::replace(request, there).spec.placement.constraints)
    }
}
