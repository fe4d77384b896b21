//! Reads the named volumes of a compose file.

use std::collections::{BTreeMap, HashMap};

use blixard_api::application::OWNER_LABELS;
use blixard_api::application_spec::{CopiedFiles, VolumeSpec};
use blixard_api::attachments::{Mount, Tmpfs};
use blixard_api::volume::check_volume_name;

use super::mounts::local_path;
use super::volumes_from;
use crate::fields::{map, mib, pairs, storage, text, truth, unknown};
use crate::names::plain;
use crate::notes::Notes;
use crate::syntax::tmpfs::parse_tmpfs;
use crate::syntax::units::parse_mib;
use crate::tree::{Entry, Node, Problem, Value, problem};
use crate::wanted::{ComposeService, FileDetails, ONE_TMPFS_USER};

/// A volume of the file.
pub struct Volume {
    spec: VolumeSpec,
    is_external: bool,
    backing: Backing,
    line: usize,
}

impl Volume {
    /// Its name in the cluster, if it is a disk.
    pub(crate) fn name(&self) -> Option<String> {
        matches!(self.backing, Backing::Disk).then(|| self.spec.name.clone())
    }
}

/// What the driver's options put behind a volume.
enum Backing {
    Disk,
    Folder(String),
    Memory(Tmpfs),
    /// No service can have it, for this reason.
    Refused(String),
}

/// The volumes that the file defines.
///
/// # Errors
/// A setting has the wrong form.
pub fn declared(document: &Node, app: &str, notes: &mut Notes) -> Result<BTreeMap<String, Volume>, Problem> {
    let (mut all, mut keys) = (BTreeMap::new(), HashMap::new());
    let Some(node) = document.get("volumes") else { return Ok(all) };
    for entry in map(node, "volumes")? {
        let usual = format!("{app}-{}", plain(&entry.key));
        let mut one = volume(entry, &usual, notes)?;
        if let Err(form) = check_volume_name(&one.spec.name) {
            one.backing = Backing::Refused(format!("the name {:?} {form}", one.spec.name));
        } else if one.spec.name == usual
            && let Some(other) = keys.insert(usual, &entry.key)
        {
            one.backing =
                Backing::Refused(format!("it would have the same name as {other}; give it a `name`"));
        }
        all.insert(entry.key.clone(), one);
    }
    Ok(all)
}

fn volume(entry: &Entry, usual: &str, notes: &mut Notes) -> Result<Volume, Problem> {
    let (mut spec, external) =
        (VolumeSpec { name: usual.into(), ..VolumeSpec::default() }, external_name(entry)?);
    let mut backing = backing(&entry.node, &mut spec)?;
    for setting in map(&entry.node, &entry.key)? {
        let (key, node) = (setting.key.as_str(), &setting.node);
        match key {
            "name" => spec.name = text(node, key)?.to_owned(),
            // A volume with this name may exist, and have the data.
            "external" if entry.node.get("name").is_none() => spec.name.clone_from(&entry.key),
            "labels" => {
                for (name, value) in pairs(node, key)? {
                    let value = value.unwrap_or_default();
                    if name.starts_with(OWNER_LABELS) {
                        notes.add(node.line, "volumes: labels", "that are reserved are left out");
                    } else {
                        spec.labels.insert(name, value);
                    }
                }
                if let Some((_, why)) = blixard_api::labels::problems(&spec.labels).first() {
                    return Err(problem(node.line, format!("labels: {why}")));
                }
            }
            "x-blixard" => {
                for own in map(node, key)? {
                    match own.key.as_str() {
                        "size" => spec.size_mib = Some(mib(&own.node, "size")?),
                        "shared" => spec.shared = truth(&own.node, "shared")?,
                        "storage" => spec.storage = Some(storage(&own.node)?),
                        "standby" => {
                            let bound = crate::syntax::units::parse_standby;
                            spec.standby_ms = Some(crate::fields::parsed(&own.node, "standby", bound)?);
                        }
                        other => {
                            return Err(problem(
                                own.line,
                                unknown(other, key, &["size", "shared", "storage", "standby"]),
                            ));
                        }
                    }
                }
            }
            _ if matches!(key, "external" | "driver" | "driver_opts") || key.starts_with("x-") => {}
            _ => notes.unknown(setting.line, &format!("volumes.{}", entry.key), key),
        }
    }
    if spec.storage.is_some() && matches!(backing, Backing::Folder(_) | Backing::Memory(_)) {
        let why = "a folder or tmpfs has no storage of its own; set `storage` in x-blixard of the service";
        backing = Backing::Refused(why.into());
    }
    let is_external = external.is_some();
    spec.name = external.unwrap_or(spec.name);
    Ok(Volume { spec, is_external, backing, line: entry.line })
}

/// The name of a volume, secret or config that exists outside of the application.
pub(super) fn external_name(entry: &Entry) -> Result<Option<String>, Problem> {
    let Some(external) = entry.node.get("external") else { return Ok(None) };
    // Older files have the name below `external`.
    let name = external.get("name").or_else(|| entry.node.get("name"));
    let name = name.map_or(Ok(entry.key.as_str()), |name| text(name, "name"))?;
    Ok((matches!(external.value, Value::Map(_)) || truth(external, "external")?).then(|| name.to_owned()))
}

fn backing(node: &Node, spec: &mut VolumeSpec) -> Result<Backing, Problem> {
    let option = |name: &str| node.get("driver_opts")?.get(name);
    let word = |name: &str| option(name).map_or(Ok(""), |node| text(node, name));
    let (kind, flags, device) = (word("type")?, word("o")?, word("device")?);
    let driver = node.get("driver").map_or(Ok("local"), |node| text(node, "driver"))?;
    spec.size_mib = option("size").map(|size| mib(size, "size")).transpose()?;
    let instead = "mount it on the host, and use its path";
    Ok(if driver.contains("rbd") || driver.contains("ceph") {
        let instead = "add the pool with `blixard storage add`, and use `x-blixard: {storage: NAME}`";
        Backing::Refused(format!("there is no driver {driver:?}; {instead}"))
    } else if !matches!(driver, "local" | "") {
        Backing::Refused(format!("there is no driver {driver:?}; {instead}"))
    } else if kind == "tmpfs" {
        // Docker mounts such a volume with the kernel's defaults, not with those of `--tmpfs`.
        parse_tmpfs(&format!("/volume:exec,suid,dev,mode=1777,{flags}"))
            .map_or_else(Backing::Refused, Backing::Memory)
    } else if device.is_empty() {
        let size = flags.split(',').find_map(|flag| parse_mib(flag.strip_prefix("size=")?).ok());
        spec.size_mib = spec.size_mib.or(size);
        Backing::Disk
    } else if flags.split(',').any(|flag| matches!(flag, "bind" | "rbind")) {
        Backing::Folder(local_path(device))
    } else {
        Backing::Refused(format!("a VM cannot mount a device of the type {kind:?}; {instead}"))
    })
}

/// Gives the mounts of the services their volumes. Returns the volumes that belong to the application.
///
/// # Errors
/// A service uses a volume or another service that the file does not define.
pub fn attach(
    services: &mut [ComposeService],
    mut volumes: BTreeMap<String, Volume>,
) -> Result<Vec<VolumeSpec>, Problem> {
    volumes_from::inherit(services)?;
    refuse_uses(services, &mut volumes);
    for service in services {
        for mount in std::mem::take(&mut service.attachments.mounts) {
            let Some(volume) = volumes.get(&mount.volume) else {
                let text =
                    format!("the volume {:?} is not in the file; add it under `volumes`", mount.volume);
                return Err(problem(service.line, text));
            };
            give(service, mount, volume);
        }
    }
    Ok(volumes.into_values().filter(|volume| !volume.is_external).map(|volume| volume.spec).collect())
}

/// Guests share no memory.
fn refuse_uses(services: &[ComposeService], volumes: &mut BTreeMap<String, Volume>) {
    let mut uses: HashMap<&String, usize> = HashMap::new();
    for service in services {
        for mount in &service.attachments.mounts {
            let Some(volume) = volumes.get_mut(&mount.volume) else { continue };
            let count = uses.entry(&mount.volume).or_default();
            *count += service.vms.len();
            if *count > 1 && matches!(volume.backing, Backing::Memory(_)) {
                volume.backing = Backing::Refused(ONE_TMPFS_USER.into());
            }
        }
    }
}

fn give(service: &mut ComposeService, mut mount: Mount, volume: &Volume) {
    let key = std::mem::replace(&mut mount.volume, volume.spec.name.clone());
    mount.size_mib = mount.size_mib.or(volume.spec.size_mib);
    mount.storage = mount.storage.or_else(|| volume.spec.storage.clone());
    let (path, read_only, line) = (mount.path.clone(), mount.read_only, volume.line);
    match &volume.backing {
        Backing::Disk => service.attachments.mounts.push(mount),
        Backing::Memory(tmpfs) => {
            service.attachments.tmpfs.push(Tmpfs { path: path.clone(), read_only, ..tmpfs.clone() });
            service.tmpfs_volume = Some(path);
        }
        Backing::Folder(folder) => {
            let from =
                mount.subpath.as_ref().map_or_else(|| folder.clone(), |part| format!("{folder}/{part}"));
            let details = FileDetails {
                line,
                is_shared: volume.spec.shared,
                asks_copy: service.copied_volumes.contains(&path),
                volume: Some(mount),
                ..FileDetails::default()
            };
            service.add_files(CopiedFiles { from, to: path, read_only }, details);
        }
        Backing::Refused(why) => service.refusals.push((line, format!("volumes.{key}: {why}"))),
    }
}
