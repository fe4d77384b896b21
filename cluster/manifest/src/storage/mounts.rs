//! Reads `volumes`, `tmpfs` and the other fields of a service that decide what it mounts.

use std::path::Path;

use blixard_api::application_spec::{CopiedFiles, DiskData};
use blixard_api::attachments::{AnonymousOptions, DockerSocket, Mount, Tmpfs};
use blixard_api::volume::check_volume_name;

use crate::fields::{items, map, mib, parsed, text, texts, truth, unknown};
use crate::local::folder::{clean, is_path};
use crate::local::host_paths;
use crate::notes::Notes;
use crate::syntax::mounts::{parse_volume, parse_volume_leniently};
use crate::syntax::tmpfs::{parse_bytes, parse_mode, parse_tmpfs};
use crate::tree::{Entry, Node, Problem, Value, problem};
use crate::wanted::{ComposeService, FileDetails};

/// An entry of `volumes`.
#[derive(Default)]
struct Item {
    /// Its `volume` is a name, a path of this computer, or empty.
    mount: Mount,
    tmpfs: Tmpfs,
    is_tmpfs: bool,
    details: FileDetails,
}

/// Reads the fields beside `volumes` that only compose files have. Returns false for anything else.
///
/// # Errors
/// The value has the wrong form.
pub fn read_field(service: &mut ComposeService, entry: &Entry) -> Result<bool, Problem> {
    let (key, node) = (entry.key.as_str(), &entry.node);
    match key {
        "tmpfs" => {
            for item in items(node) {
                service.attachments.tmpfs.push(parsed(item, key, parse_tmpfs)?);
            }
        }
        "shm_size" => service.attachments.shm_bytes = size(node, key)?,
        "read_only" => service.attachments.read_only_root = truth(node, key)?,
        "volumes_from" => {
            for source in texts(node, key)? {
                let (name, mode) = source.split_once(':').unwrap_or((&source, "rw"));
                if !matches!(mode, "ro" | "rw") {
                    let form =
                        "SERVICE or SERVICE:ro is needed; share the data of other VMs as an external volume";
                    return Err(problem(node.line, format!("volumes_from: {source:?}: {form}")));
                }
                service.volumes_from.push((name.to_owned(), mode == "ro"));
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Reads an entry of `volumes`.
///
/// # Errors
/// It has the wrong form, or is not possible in a VM.
pub fn read(
    service: &mut ComposeService,
    node: &Node,
    is_compose: bool,
    notes: &mut Notes,
) -> Result<(), Problem> {
    let item =
        if let Value::Map(_) = node.value { long(node, notes)? } else { short(node, is_compose, notes)? };
    let Item { mut mount, tmpfs, is_tmpfs, details } = item;
    mount.path = clean(&mount.path).map_err(|why| problem(node.line, format!("volumes: {why}")))?;
    if is_tmpfs {
        service.attachments.tmpfs.push(Tmpfs { path: mount.path, read_only: mount.read_only, ..tmpfs });
    } else if mount.volume.is_empty() {
        if mount.read_only || mount.no_copy {
            let options = AnonymousOptions { read_only: mount.read_only, no_copy: mount.no_copy };
            service.attachments.anonymous_options.insert(mount.path.clone(), options);
        }
        service.data_on_disk.get_or_insert(DiskData::Volume);
        service.attachments.anonymous.push(mount.path);
    } else if !is_path(&mount.volume) {
        service.copied_volumes.extend(details.asks_copy.then(|| mount.path.clone()));
        service.attachments.mounts.push(mount);
    } else if host_paths::is_docker_socket(Path::new(&mount.volume)) {
        service
            .attachments
            .docker_sockets
            .push(DockerSocket { path: mount.path, read_only: mount.read_only });
    } else if !host_paths::is_needless(Path::new(&mount.volume), &mount.path) {
        let files = CopiedFiles { from: mount.volume, to: mount.path, read_only: mount.read_only };
        service.add_files(files, FileDetails { line: node.line, ..details });
    }
    Ok(())
}

fn short(node: &Node, is_compose: bool, notes: &mut Notes) -> Result<Item, Problem> {
    let (source, ignored) = if is_compose {
        parsed(node, "volumes", parse_volume_leniently)?
    } else {
        (parsed(node, "volumes", parse_volume)?, vec![])
    };
    for option in ignored {
        notes.add(
            node.line,
            &format!("the mount option {option:?}"),
            "is not known and left out, as in Docker",
        );
    }
    let mount = Mount {
        volume: source.from,
        path: source.to,
        read_only: source.read_only,
        size_mib: source.size_mib,
        storage: source.storage,
        subpath: source.subpath,
        no_copy: source.no_copy,
        ..Mount::default()
    };
    let details = FileDetails { asks_copy: source.asks_copy, ..FileDetails::default() };
    Ok(Item { mount, details, ..Item::default() })
}

fn long(node: &Node, notes: &mut Notes) -> Result<Item, Problem> {
    let (mut item, mut kind) = (Item::default(), "volume");
    for entry in map(node, "volumes")? {
        let (key, node) = (entry.key.as_str(), &entry.node);
        match key {
            "type" => kind = text(node, key)?,
            "source" => item.mount.volume = text(node, key)?.into(),
            "target" => item.mount.path = text(node, key)?.into(),
            "read_only" => item.mount.read_only = truth(node, key)?,
            "size" => item.mount.size_mib = Some(mib(node, key)?),
            "bind" | "volume" | "tmpfs" | "x-blixard" => {
                map(node, key)?.iter().try_for_each(|setting| option(&mut item, key, setting, notes))?;
            }
            "readonly" if truth(node, key)? => {
                return Err(problem(entry.line, unknown(key, "a volume", &["read_only"])));
            }
            _ if matches!(key, "consistency" | "image") || key.starts_with("x-") => {}
            _ => notes.unknown(entry.line, "volumes", key),
        }
    }
    let wrong = |text: String| problem(node.line, format!("volumes: {text}"));
    let source = &mut item.mount.volume;
    match kind {
        _ if item.mount.path.is_empty() => return Err(problem(node.line, "the volume has no target")),
        _ if item.details.is_shared && kind != "bind" => {
            return Err(wrong("x-blixard of a named volume belongs to its entry at the top level".into()));
        }
        "tmpfs" => item.is_tmpfs = true,
        "bind" if source.is_empty() => return Err(wrong("the type bind needs a source".into())),
        "bind" => *source = local_path(source),
        "volume" if source.is_empty() || is_path(source) => {}
        "volume" => check_volume_name(source).map_err(|form| wrong(format!("the name {source:?} {form}")))?,
        _ => return Err(wrong(format!("the type {kind:?} is not possible; volume, bind and tmpfs are"))),
    }
    Ok(item)
}

fn option(item: &mut Item, kind: &str, setting: &Entry, notes: &mut Notes) -> Result<(), Problem> {
    let (key, node) = (setting.key.as_str(), &setting.node);
    match (kind, key) {
        ("bind", "create_host_path") => item.details.must_exist = !truth(node, key)?,
        ("volume", "nocopy") => item.mount.no_copy = truth(node, key)?,
        ("volume", "subpath") => {
            let names = text(node, key)?.split('/').filter(|name| !matches!(*name, "" | "."));
            item.mount.subpath = Some(names.collect::<Vec<_>>().join("/")).filter(|path| !path.is_empty());
        }
        ("x-blixard", "shared") => item.details.is_shared = truth(node, key)?,
        ("x-blixard", "copy") => item.details.asks_copy = truth(node, key)?,
        ("tmpfs", "size") => item.tmpfs.size_bytes = size(node, key)?,
        ("tmpfs", "mode") => item.tmpfs.mode = Some(mode(node)?),
        ("bind", "propagation") if matches!(text(node, key)?, "shared" | "rshared") => {
            let why = "mounts in a VM never appear on the host; leave it out";
            return Err(problem(setting.line, format!("volumes: this propagation is not possible: {why}")));
        }
        ("bind", "recursive") if text(node, key)? == "disabled" => {
            let why = "a folder always includes the mounts below it; leave it out";
            return Err(problem(setting.line, format!("volumes: recursive cannot be disabled: {why}")));
        }
        ("bind", "propagation" | "selinux" | "recursive") | ("volume", "labels") => {}
        _ if key.starts_with("x-") => {}
        _ => notes.unknown(setting.line, &format!("volumes.{kind}"), key),
    }
    Ok(())
}

/// A size in bytes. 0 stands for the default.
fn size(node: &Node, what: &str) -> Result<Option<u64>, Problem> {
    parsed(node, what, |text| if text == "0" { Ok(None) } else { parse_bytes(text).map(Some) })
}

/// Permissions in octal digits.
pub(super) fn mode(node: &Node) -> Result<u32, Problem> {
    parsed(node, "mode", parse_mode)
}

/// A path of this computer in a form that differs from the name of a volume.
pub(super) fn local_path(path: &str) -> String {
    if is_path(path) { path.to_owned() } else { format!("./{path}") }
}
