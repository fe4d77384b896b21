//! What users can do when the state refuses a request about volumes.

use crate::operations::{Api, Failure};
use crate::state::{Answer, Command, Key, Refusal, VolumeRefusal};

impl Api {
    /// Like [`Self::propose`], for a command that creates a volume or lets it grow.
    pub(in crate::operations) async fn propose_volume(
        &self,
        key: Option<Key>,
        command: Command,
    ) -> Result<(u64, Answer), Failure> {
        let (revision, outcome) = self.propose_raw(key, command).await?;
        Ok((revision, outcome.map_err(volume_failure)?))
    }
}

/// The failure of a command that creates a volume or lets it grow. The state has one refusal for a node
/// without room, which members of all versions know. Its own text is about a VM.
pub(in crate::operations) fn volume_failure(refusal: Refusal) -> Failure {
    match refusal {
        Refusal::NoRoom { node, why } => {
            Failure::no_capacity(format!("node {node} has no room for the volume: {why}"))
                .suggest("ask for a smaller size, or remove volumes and VMs there: blixard volume ls")
        }
        other => other.into(),
    }
}

impl From<VolumeRefusal> for Failure {
    fn from(refusal: VolumeRefusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            VolumeRefusal::Unknown(_) => Self::not_found(text).suggest("blixard volume ls lists the volumes"),
            VolumeRefusal::NameTaken(name) => Self::conflict(text)
                .suggest(format!("choose another name, or delete it: blixard volume rm {name}")),
            VolumeRefusal::IdTaken(_) => Self::conflict(text).suggest("choose a new id"),
            VolumeRefusal::Generation { .. } => Self::generation(text)
                .suggest("read the volume again, then decide whether to repeat the request"),
            VolumeRefusal::InUse { vm, .. } => {
                Self::conflict(text).suggest(format!("blixard stop {vm}, or use the volume as :ro in all VMs; several VMs can write to one from: blixard volume create --shared NAME"))
            }
            VolumeRefusal::Mounted { vm, .. } => Self::conflict(text)
                .suggest(format!("remove the VM first: blixard rm {vm}; its volumes stay")),
            VolumeRefusal::MountedByJob { job, .. } => {
                Self::conflict(text).suggest(format!("remove the job first: blixard job rm {job}"))
            }
            VolumeRefusal::Apart { other, node, .. } => {
                Self::conflict(text).suggest(format!("join them: blixard volume move {other} --node {node}"))
            }
            VolumeRefusal::OriginalElsewhere { .. } => Self::conflict(text)
                .suggest("blixard volume export NAME | blixard volume import --node NODE NEW-NAME -"),
            VolumeRefusal::Shrinks { .. } => Self::conflict(text).suggest("ask for at least this size"),
            VolumeRefusal::IsSnapshot(name) => Self::conflict(text)
                .suggest(format!("use a copy of it: blixard volume clone {name} NEW-NAME")),
            VolumeRefusal::Empty(_) => Self::conflict(text).suggest("use it in a VM first"),
            VolumeRefusal::Importing(name) => Self::conflict(text).suggest(format!(
                "wait for it; if it was broken off: blixard volume rm {name}, and import it again"
            )),
            VolumeRefusal::Copied { copy, .. } => Self::conflict(text)
                .suggest(format!("try again when the copy is complete; if it has failed: blixard volume rm {copy}")),
            VolumeRefusal::TooMany(_) => {
                Self::no_capacity(text).suggest("delete volumes and snapshots that are no longer needed")
            }
            VolumeRefusal::Fork(_) => Self::conflict(text)
                .suggest("create another VM with copies of them: blixard volume clone VOLUME NEW-NAME; or take a snapshot: blixard snapshot --memory VM"),
            VolumeRefusal::OnlyRestored { snapshot, vm: Some(vm) } => {
                Self::conflict(text).suggest(format!("blixard restore --stop {vm} {snapshot}"))
            }
            VolumeRefusal::OnlyRestored { snapshot, vm: None } => {
                Self::conflict(text).suggest(format!("that VM was removed: blixard snapshot rm {snapshot}"))
            }
            VolumeRefusal::OtherMounts { vm, mounts, .. } => Self::conflict(text).suggest(format!(
                "stop the VM and give it those volumes: blixard update {vm} --clear volumes -v {}",
                mounts.join(" -v ")
            )),
            VolumeRefusal::Shared { vm, .. } => Self::conflict(text).suggest(format!("blixard stop {vm}")),
            VolumeRefusal::SameSerial { other, .. } => Self::conflict(text)
                .suggest(format!("use a copy of one of them: blixard volume clone {other} NEW-NAME")),
            VolumeRefusal::KeptOverQuota { project, kept, total, .. } => {
                let raise = format!("let an operator raise the quota: blixard quota set -p {project} --disk {total}M");
                Self::no_capacity(text).suggest(if kept == 0 {
                    format!("delete a snapshot or volume, or {raise}")
                } else {
                    format!("delete kept disks that you no longer need (blixard volume ls --kept -p {project}, blixard volume rm -p {project} ID), or {raise}")
                })
            }
            VolumeRefusal::Sharing(refusal) => refusal.into(),
            VolumeRefusal::OnNode { project, volume, .. } => Self::conflict(text).suggest(format!(
                "export what is still needed, then delete it: blixard volume rm -p {project} {volume}"
            )),
        }
    }
}
