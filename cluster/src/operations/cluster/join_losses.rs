//! A node that joins another cluster discards its state, so that must have nothing that a user would miss.

use blixard_api::ProjectStr;

use crate::operations::Failure;
use crate::state::State;

/// Most names that the refusal gives of each kind.
const NAMED_MAX: usize = 5;

/// Refuses a join that would lose something, and names that. Kept disks belong to the host, and stay.
pub(super) fn check(state: &State) -> Result<(), Failure> {
    let of = |project: &ProjectStr, name: &str| format!("{project}/{name}");
    let volumes = state.nodes().flat_map(|node| state.volumes_on(node.id));
    // A pulled image is still in its registry, and one that is named by its digest is a leftover.
    let images = state.images().filter(|it| it.source.is_none() && it.name != it.blob.digest.to_string());
    let image_name = |project: &ProjectStr, name: &str| {
        if project.is_empty() { name.to_owned() } else { of(project, name) }
    };
    let kinds: [(&str, Vec<String>); 9] = [
        ("VMs", state.vms().map(|it| of(&it.project, &it.name)).collect()),
        ("volumes", volumes.map(|it| of(&it.project, &it.name)).collect()),
        ("images that were not pulled", images.map(|it| image_name(&it.project, &it.name)).collect()),
        ("secrets", state.secrets().map(|it| of(&it.project, &it.name)).collect()),
        ("jobs", state.jobs().map(|it| of(&it.project, &it.name)).collect()),
        ("schedules", state.schedules().map(|it| of(&it.project, &it.name)).collect()),
        ("services", state.services().map(|it| of(&it.project, &it.name)).collect()),
        ("storages", state.storages().map(|it| it.name.clone()).collect()),
        ("backup targets", state.backup_targets().map(|it| it.name.clone()).collect()),
    ];
    let present = kinds.iter().filter(|(_, names)| !names.is_empty());
    let mut losses: Vec<String> = present.map(|(kind, names)| describe(kind, names)).collect();
    let mut advice = Vec::new();
    advice.extend((!losses.is_empty()).then_some("save what you need, and remove them first"));
    if state.recovery_key().is_some() {
        losses.push("the recovery key of its backups".into());
        advice.push(
            "save the key (blixard backup key); then stop blixard-node, rename its state folder, and start it",
        );
    }
    if losses.is_empty() {
        return Ok(());
    }
    Err(Failure::conflict(format!("this node has {}, which it would forget", losses.join(", ")))
        .suggest(advice.join("; ")))
}

fn describe(kind: &str, names: &[String]) -> String {
    let first: Vec<&str> = names.iter().take(NAMED_MAX).map(String::as_str).collect();
    match names.len().saturating_sub(NAMED_MAX) {
        0 => format!("{kind} ({})", first.join(", ")),
        more => format!("{kind} ({} and {more} more)", first.join(", ")),
    }
}
