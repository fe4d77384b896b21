//! Reads the named volumes of a compose file.

use std::collections::BTreeMap;

use blixard_api::application_spec::VolumeSpec;

use crate::manifest::fields::{map, mib, text, truth};
use crate::manifest::names::plain;
use crate::manifest::notes::Notes;
use crate::manifest::tree::{Node, Problem, Value, problem};
use crate::manifest::wanted::Service;

/// Size of a volume if the file does not say it. Docker has no limit. Unused space takes none on the disk.
const VOLUME_MIB: u64 = 8 << 10;

/// A volume of the file.
pub struct Volume {
    name: String,
    is_external: bool,
    size_mib: Option<u64>,
}

/// The volumes that the file defines.
///
/// # Errors
/// A setting has the wrong form.
pub fn declared(document: &Node, app: &str, notes: &mut Notes) -> Result<BTreeMap<String, Volume>, Problem> {
    let mut all = BTreeMap::new();
    let Some(node) = document.get("volumes") else { return Ok(all) };
    for entry in map(node, "volumes")? {
        let name = format!("{app}-{}", plain(&entry.key));
        let mut one = Volume { name, is_external: false, size_mib: Some(VOLUME_MIB) };
        for setting in map(&entry.node, &entry.key)? {
            let node = &setting.node;
            match setting.key.as_str() {
                "name" => one.name = text(node, "name")?.to_owned(),
                "external" => {
                    one.is_external = matches!(node.value, Value::Map(_)) || truth(node, "external")?;
                    let name = node.get("name").or_else(|| entry.node.get("name"));
                    one.name = name.map_or(Ok(entry.key.as_str()), |name| text(name, "name"))?.to_owned();
                }
                "driver_opts" => {
                    if let Some(size) = node.get("size") {
                        one.size_mib = Some(mib(size, "size")?);
                    }
                    if node.get("device").is_some() {
                        let note = "is left out: the volume begins empty, on a disk of the cluster";
                        notes.add(setting.line, &format!("volumes.{}.driver_opts.device", entry.key), note);
                    }
                }
                "driver" | "labels" => {}
                other => notes.unknown(setting.line, &format!("volumes.{}", entry.key), other),
            }
        }
        all.insert(entry.key.clone(), one);
    }
    Ok(all)
}

/// Gives the mounts of the services their volumes. Returns the volumes that belong to the application.
///
/// # Errors
/// A service uses a volume that the file does not define.
pub fn attach(
    services: &mut [Service],
    volumes: BTreeMap<String, Volume>,
) -> Result<Vec<VolumeSpec>, Problem> {
    for service in services {
        for mount in &mut service.base.attachments.mounts {
            let Some(volume) = volumes.get(&mount.volume) else {
                let text =
                    format!("the volume {:?} is not in the file; add it under `volumes`", mount.volume);
                return Err(problem(service.line, text));
            };
            mount.volume.clone_from(&volume.name);
            mount.size_mib = mount.size_mib.or(volume.size_mib);
        }
    }
    let own = volumes.into_values().filter(|volume| !volume.is_external);
    Ok(own.map(|volume| VolumeSpec { name: volume.name, size_mib: volume.size_mib }).collect())
}
