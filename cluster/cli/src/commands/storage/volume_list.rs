//! `volume ls` and `snapshot ls`.

use blixard_api::ProjectStr;
use blixard_api::client::ClientError;
use blixard_api::standby::StandbyView;
use blixard_api::storage::{LOCAL, Moving};
use blixard_api::volume::{NamedVolume, VolumeSource, VolumeView};
use serde::Serialize;

use crate::error::CliError;
use crate::output::results::list;
use crate::output::{Table, standby};
use crate::remote::context::Context;
use crate::remote::volumes::named;
use crate::units::{self, now_ms};

/// The kept disks of the project or of all projects. Says so if a node has not answered, and returns that.
pub async fn kept_disks(
    context: &Context,
    node: Option<&str>,
    all_projects: bool,
) -> Result<(Vec<VolumeView>, bool), ClientError> {
    let mut list = context.client.list_volumes(&context.project, node).await?;
    if !list.unanswered.is_empty() {
        let nodes = list.unanswered.join(", ");
        context.output.note(&format!("the list lacks the kept disks of nodes that do not respond: {nodes}"));
    }
    // A disk whose host does not know its project may be from this one.
    list.items.retain(|disk| all_projects || disk.project.is_empty() || disk.project == context.project);
    Ok((list.items, list.unanswered.is_empty()))
}

/// An entry of the list. Kept disks have the fields that they had before there were others.
#[derive(Debug, Clone, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Listed {
    Volume(Sized),
    Snapshot(Sized),
    /// A snapshot with memory.
    Memory(Sized),
    Kept(VolumeView),
}

/// A volume with its size in the unit that all entries have.
#[derive(Debug, Clone, Serialize)]
struct Sized {
    #[serde(flatten)]
    volume: NamedVolume,
    size_bytes: u64,
}

impl Sized {
    fn of(volume: NamedVolume) -> Self {
        let size_bytes = volume.size_mib.saturating_mul(1 << 20);
        Self { volume, size_bytes }
    }
}

impl Listed {
    fn of(volume: NamedVolume) -> Self {
        if volume.snapshot { Self::Snapshot(Sized::of(volume)) } else { Self::Volume(Sized::of(volume)) }
    }

    fn name(&self) -> String {
        match self {
            Self::Volume(of) | Self::Snapshot(of) | Self::Memory(of) => of.volume.name.clone(),
            Self::Kept(kept) => kept.id.to_string(),
        }
    }

    fn project(&self) -> &ProjectStr {
        match self {
            Self::Volume(of) | Self::Snapshot(of) | Self::Memory(of) => &of.volume.project,
            Self::Kept(kept) => &kept.project,
        }
    }

    fn storage(&self) -> Option<&str> {
        match self {
            Self::Volume(of) | Self::Snapshot(of) | Self::Memory(of) => of.volume.storage.as_deref(),
            Self::Kept(_) => None,
        }
    }

    fn standby(&self) -> Option<&StandbyView> {
        if let Self::Volume(of) = self { of.volume.standby.as_deref() } else { None }
    }

    fn backed_up_at_ms(&self) -> Option<u64> {
        if let Self::Volume(of) = self { of.volume.backed_up_at_ms } else { None }
    }
}

/// `volume ls`.
pub async fn ls(
    context: &Context,
    node: Option<&str>,
    labels: &[(String, String)],
    only_kept: bool,
    all_projects: bool,
) -> Result<u8, CliError> {
    let named = if only_kept { Vec::new() } else { named(context, labels).await? };
    let here = named.into_iter().filter(|volume| node.is_none() || volume.node.as_deref() == node);
    let mut all: Vec<Listed> = here.map(Listed::of).collect();
    if labels.is_empty() {
        match kept_disks(context, node, all_projects).await {
            Ok((disks, _)) => all.extend(disks.into_iter().map(Listed::Kept)),
            // A policy may allow only the list of named volumes.
            Err(error) if error.status() == Some(403) && !only_kept => {}
            Err(error) => return Err(error.into()),
        }
    }
    list(context.output, &all, Listed::name, |_| table(&all, all_projects, now_ms()))?;
    Ok(0)
}

/// The table of `volume ls --kept`.
pub fn table_of_kept(disks: &[VolumeView], with_project: bool) -> String {
    table(&disks.iter().cloned().map(Listed::Kept).collect::<Vec<_>>(), with_project, now_ms())
}

fn table(volumes: &[Listed], with_project: bool, now_ms: u64) -> String {
    // Scripts read the other columns by their position, and the note up to the end of the line.
    let has_backups = volumes.iter().any(|entry| entry.backed_up_at_ms().is_some());
    let mut head = vec!["NAME", "VM", "NODE", "SIZE", "AGE", "NOTE"];
    head.extend(has_backups.then_some("LAST BACKUP"));
    let has_storages = volumes.iter().any(|entry| entry.storage().is_some());
    head.extend(has_storages.then_some("STORAGE"));
    let has_standbys = volumes.iter().any(|entry| entry.standby().is_some());
    head.extend(has_standbys.then_some("STANDBY"));
    head.extend(with_project.then_some("PROJECT"));
    let mut table = Table::new(&head);
    let age = |since_ms| units::show_age(now_ms.saturating_sub(since_ms));
    for entry in volumes {
        let mut row = match entry {
            Listed::Volume(Sized { volume, size_bytes })
            | Listed::Snapshot(Sized { volume, size_bytes })
            | Listed::Memory(Sized { volume, size_bytes }) => vec![
                volume.name.clone(),
                users(volume),
                volume.node.clone().unwrap_or_default(),
                units::show_bytes(*size_bytes),
                age(volume.created_at_ms),
                if matches!(entry, Listed::Memory(_)) { note_of_memory(volume) } else { note(volume) },
            ],
            Listed::Kept(kept) => vec![
                kept.id.to_string(),
                kept.vm_name.clone(),
                kept.node.clone(),
                units::show_bytes(kept.size_bytes),
                age(kept.kept_at_ms),
                format!("kept disk: {}", kept.reason),
            ],
        };
        let backup = entry.backed_up_at_ms().map(|at_ms| format!("{} ago", age(at_ms)));
        row.extend(has_backups.then(|| backup.unwrap_or_default()));
        row.extend(has_storages.then(|| entry.storage().unwrap_or(LOCAL).to_owned()));
        row.extend(has_standbys.then(|| standby::cell(entry.standby(), now_ms)));
        row.extend(with_project.then(|| entry.project().to_string()));
        table.row(row);
    }
    table.render()
}

/// The VMs that mount a volume, those that use it now first.
fn users(volume: &NamedVolume) -> String {
    let name =
        |active| volume.used_by.iter().filter(move |user| user.active == active).map(|user| user.vm.as_str());
    name(true).chain(name(false)).collect::<Vec<_>>().join(",")
}

fn note(volume: &NamedVolume) -> String {
    match (volume.shared, origin(volume)) {
        (false, origin) => origin,
        (true, origin) if origin.is_empty() => "shared".into(),
        (true, origin) => format!("shared; {origin}"),
    }
}

fn origin(volume: &NamedVolume) -> String {
    if let Some(Moving { storage, problem, .. }) = &volume.moving {
        let stuck = |problem| format!("cannot be moved to {storage}: {problem}");
        return problem.as_ref().map_or_else(|| format!("is being moved to {storage}"), stuck);
    }
    if let Some(problem) = &volume.problem {
        return problem.clone();
    }
    match &volume.copy_of {
        _ if volume.node.is_none() => "not used yet".into(),
        Some(VolumeSource::Unknown(source)) => format!("copy of {source}"),
        Some(VolumeSource::Vm(name)) => format!("copy of the disk of {name}"),
        Some(VolumeSource::Volume(name)) => format!("copy of {name}"),
        None if !volume.exists => "is being created".into(),
        None => String::new(),
    }
}

fn note_of_memory(snapshot: &NamedVolume) -> String {
    let of = snapshot.copy_of.as_ref().map_or("", VolumeSource::name);
    snapshot.problem.clone().unwrap_or_else(|| format!("memory and disk of {of}"))
}

/// Only the snapshots, for `snapshot ls`.
pub fn snapshots(
    context: &Context,
    of_disks: Vec<NamedVolume>,
    with_memory: Vec<NamedVolume>,
) -> Result<(), CliError> {
    let with_memory = with_memory.into_iter().map(|snapshot| Listed::Memory(Sized::of(snapshot)));
    let all: Vec<Listed> = of_disks.into_iter().map(Listed::of).chain(with_memory).collect();
    list(context.output, &all, Listed::name, |_| table(&all, false, now_ms()))
}

#[cfg(test)]
mod tests {
    use blixard_api::VmId;

    use super::*;

    fn volume(value: serde_json::Value) -> Listed {
        Listed::of(serde_json::from_value(value).unwrap())
    }

    #[test]
    fn the_list_has_volumes_and_kept_disks_with_the_fields_of_the_last_release() {
        let id: VmId = "01ARZ3NDEKTSV4RRFFQ69G5FAV".parse().unwrap();
        let kept = Listed::Kept(VolumeView {
            id,
            node: "n1".into(),
            vm: id,
            vm_name: "web".into(),
            project: "default".into(),
            size_bytes: 1 << 30,
            kept_at_ms: 1_000,
            reason: "its VM was started on n2".into(),
            named: false,
            stays: false,
            shared: false,
            diverged: false,
        });
        let data = volume(serde_json::json!({
            "id": id, "project": "default", "name": "data", "size_mib": 2048, "node": "n1", "generation": 1,
            "created_at_ms": 1_000, "exists": true,
            "used_by": [{ "vm": "old", "path": "/a" }, { "vm": "pg", "path": "/a", "active": true }]
        }));
        let text = table(&[data.clone(), kept.clone()], false, 61_000);
        assert_eq!(
            text,
            "NAME                         VM       NODE   SIZE    AGE   NOTE\n\
             data                         pg,old   n1     2 GiB   60s   -\n\
             01ARZ3NDEKTSV4RRFFQ69G5FAV   web      n1     1 GiB   60s   kept disk: its VM was started on n2\n"
        );
        let json = serde_json::to_value([&data, &kept]).unwrap();
        assert_eq!(
            (json[0]["size_bytes"].as_u64(), json[0]["kind"].as_str()),
            (Some(2 << 30), Some("volume"))
        );
        for field in ["id", "node", "vm", "vm_name", "size_bytes", "kept_at_ms", "reason"] {
            assert!(!json[1][field].is_null(), "{field}");
        }
    }
}
