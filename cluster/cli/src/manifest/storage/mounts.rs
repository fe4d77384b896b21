//! Reads the `volumes` of a service.

use blixard_api::application_spec::{CopiedFiles, DiskData};
use blixard_api::attachments::Mount;

use crate::local::folder::is_path;
use crate::manifest::fields::{text, truth};
use crate::manifest::notes::Notes;
use crate::manifest::tree::{Node, Problem, Value, problem};
use crate::manifest::wanted::Service;
use crate::options::mounts::parse_volume;

/// Reads one entry, in the short or the long form.
///
/// # Errors
/// It has another form, or is not possible in a VM.
pub fn read(service: &mut Service, node: &Node, notes: &mut Notes) -> Result<(), Problem> {
    let short = match &node.value {
        Value::Map(_) => {
            let part = |name: &str| node.get(name).map(|node| text(node, name)).transpose();
            let kind = part("type")?.unwrap_or("volume");
            if kind == "tmpfs" {
                notes.add(
                    node.line,
                    "volumes",
                    "of type tmpfs are left out: the files are on the disk of the VM",
                );
                return Ok(());
            }
            let target = part("target")?.ok_or_else(|| problem(node.line, "the volume has no target"))?;
            let Some(source) = part("source")? else {
                service.data_on_disk.get_or_insert(DiskData::Volume);
                return Ok(());
            };
            let source =
                if kind == "bind" && !is_path(source) { format!("./{source}") } else { source.to_owned() };
            let read_only = node.get("read_only").map_or(Ok(false), |node| truth(node, "read_only"))?;
            let size = part("size")?.map(|size| format!(",size={size}")).unwrap_or_default();
            format!("{source}:{target}:{}{size}", if read_only { "ro" } else { "rw" })
        }
        _ => text(node, "volumes")?.to_owned(),
    };
    if short.starts_with('/') && !short.contains(':') {
        // The disk of the VM keeps it.
        service.data_on_disk.get_or_insert(DiskData::Volume);
        return Ok(());
    }
    let source =
        parse_volume(&short).map_err(|why| problem(node.line, format!("volumes: {short:?}: {why}")))?;
    if !is_path(&source.from) {
        let (read_only, size_mib) = (source.read_only, source.size_mib);
        service.attachments.mounts.push(Mount {
            volume: source.from,
            path: source.to,
            read_only,
            size_mib,
            ..Mount::default()
        });
        return Ok(());
    }
    if source.from.ends_with("docker.sock") {
        return Err(problem(
            node.line,
            format!("volumes: {short:?}: there is no Docker that the VM could use"),
        ));
    }
    if !source.read_only {
        service.data_on_disk = Some(DiskData::Folder);
        let note = "are copied into new VMs; what a VM changes does not come back";
        notes.add(node.line, "volumes: folders of this computer", note);
    }
    service.files.push(CopiedFiles { from: source.from, to: source.to, read_only: source.read_only });
    Ok(())
}
