//! Stacks all mounts in the order of their paths, so that none writes into another.
//!
//! Each source is prepared where the workload does not see it, and becomes a [`Layer`]. Some layers have to
//! wait for a client's files or for secrets. [`Stack::show`] is then called again, and also mounts again
//! what the new layers cover.

mod fill;
mod layer;
mod lock;
mod of_disk;
mod of_memory;
mod of_volumes;
mod paths;
pub mod stores;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_vmm_api::guest::GuestConfig;
use blixard_vmm_api::guest::stack::SharePart;
use layer::{Layer, make_read_only};
use nix::mount::{MsFlags, mount};
use stores::Stores;

use crate::mounts::{Hidden, MountError, Source, at};
use crate::open_folder::path_of;
use crate::root::MountedDisk;
use crate::{console, copied, names, shortage};

/// The file on the VM's disk with a line for each part of a volume that the VM has had, with its digest.
const KNOWN: &str = "known-volumes";

/// The mounts of a guest whose workload has not started.
pub struct Stack {
    hidden: Hidden,
    /// Where files of clients go.
    pub stores: Stores,
    layers: Vec<Layer>,
    /// The paths that the configuration names.
    configured: BTreeSet<PathBuf>,
    /// The text of [`KNOWN`], and its new lines by the paths of their layers.
    known: String,
    lines: Vec<(PathBuf, String)>,
}

impl Stack {
    /// Prepares the sources of all mounts. With `awaits_files`, a client will name further ones.
    ///
    /// # Errors
    /// A source is missing or cannot be filled. Without its data, a database would create an empty one.
    pub fn new(
        config: &GuestConfig,
        hidden: Hidden,
        disk: Option<&MountedDisk>,
        sources: &[Source],
        awaits_files: bool,
    ) -> Result<Self, MountError> {
        let disk = File::open(disk.map_or_else(|| hidden.path(), MountedDisk::path)).map_err(at("/"))?;
        let known = std::fs::read_to_string(path_of(&disk).join(KNOWN)).unwrap_or_default();
        let stores = Stores { disk: Arc::new(disk), volumes: BTreeMap::new() };
        let mut stack =
            Self { hidden, stores, layers: vec![], configured: BTreeSet::new(), known, lines: vec![] };
        shortage::limit_shared_inodes(config);
        stack.add_volumes(config, sources)?;
        for share in &config.stack.shares {
            stack.add_share(share).map_err(at(&share.path))?;
        }
        for copy in &config.stack.copies {
            stack.add_copy(copy).map_err(at(&copy.path))?;
        }
        for tmpfs in &config.stack.tmpfs {
            stack.add_tmpfs(tmpfs).map_err(at(&tmpfs.path))?;
        }
        if let Some(socket) = config.stack.docker_sockets.first() {
            stack.add_docker_sockets(config).map_err(at(&socket.path))?;
        }
        config.stack.shm_bytes.map_or(Ok(()), resize_shm).map_err(at("/dev/shm"))?;
        stack.configured = stack.layers.iter().map(|layer| layer.path.clone()).collect();
        if !awaits_files {
            stack.add_stored_copies();
        }
        if awaits_files || config.stack.read_only_root || !stack.layers.is_empty() {
            stack.add_present(config)?;
        }
        Ok(stack)
    }

    fn add_share(&mut self, share: &SharePart) -> io::Result<()> {
        let top = self.hidden.mount_virtiofs(&share.tag)?;
        let layer =
            Layer::new(&share.path, &top, share.subpath.as_deref().unwrap_or_default(), share.read_only);
        layer.source(true)?;
        self.add(layer);
        Ok(())
    }

    fn add(&mut self, layer: Layer) {
        self.layers.retain(|other| other.path != layer.path);
        self.layers.push(layer);
    }

    fn has(&self, path: &Path) -> bool {
        self.layers.iter().any(|layer| layer.path == path)
    }

    /// Whether a client has newer files for some mount.
    pub fn is_outdated(&self) -> bool {
        self.layers.iter().any(|layer| layer.is_outdated)
    }

    /// Continues with the files that the copies have now. `are_current` says that a client has just sent
    /// them. Returns the path of a copy that has none.
    pub fn accept_files(&mut self, are_current: bool) -> Option<PathBuf> {
        for layer in self.layers.iter_mut().filter(|layer| layer.is_outdated) {
            layer.is_outdated = layer.delivered().is_none();
            self.lines.retain(|(path, _)| are_current || *path != layer.path);
        }
        self.layers.iter().find(|layer| layer.is_outdated).map(|layer| layer.path.clone())
    }

    /// Mounts the layers, except those that wait for files.
    ///
    /// # Errors
    /// The first layer that cannot be mounted.
    pub fn show(&mut self) -> Result<(), MountError> {
        // The order of Docker. It also mounts `/run` before `/var/run/x`, where `/var/run` is a link to it.
        self.layers.sort_by_cached_key(|layer| (layer.path.iter().count(), layer.path.clone()));
        let mut waiting: Vec<PathBuf> = Vec::new();
        for layer in &mut self.layers {
            if layer.is_outdated {
                waiting.push(layer.path.clone());
                continue;
            }
            match layer.show().map_err(at(&layer.path)) {
                // The image may have a file where the outer layer will have a folder.
                Err(_) if waiting.iter().any(|outer| layer.path.starts_with(outer)) => {}
                Err(error) if layer.is_optional => console::line(&console::chain(&error)),
                shown => shown?,
            }
        }
        Ok(())
    }

    /// Makes mounts read-only. This comes last, because they may need mount points for others.
    ///
    /// # Errors
    /// The kernel refuses it.
    pub fn seal(self, config: &GuestConfig, is_rescue: bool) -> Result<(), MountError> {
        let disk = path_of(&self.stores.disk);
        let known: String = self.lines.iter().flat_map(|(_, line)| [line.as_str(), "\n"]).collect();
        if known != self.known {
            // A VM with a full disk must still start.
            let _checked_again = std::fs::write(disk.join(KNOWN), known);
        }
        let own = self.layers.iter().filter(|layer| layer.is_optional).map(|layer| layer.path.clone());
        names::allow_in_place(own.collect());
        for layer in self.layers.iter().filter(|layer| layer.read_only) {
            layer.mounted.iter().try_for_each(|it| make_read_only(&path_of(it))).map_err(at(&layer.path))?;
        }
        for path in copied::read_only(&disk).iter().filter(|path| !self.configured.contains(*path)) {
            let bound =
                mount(Some(path), path, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>);
            if let Err(error) = bound.map_err(io::Error::from).and_then(|()| make_read_only(path)) {
                console::line(&format!("cannot make {} read-only: {error}", path.display()));
            }
        }
        if config.stack.read_only_root && !is_rescue {
            let _reported_at_its_start = config.workload.as_ref().map(|it| std::fs::create_dir_all(&it.cwd));
            make_read_only(Path::new("/")).map_err(at("/"))?;
        }
        Ok(())
    }
}

/// Changes the size of `/dev/shm`, which a template has mounted already.
fn resize_shm(bytes: u64) -> io::Result<()> {
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    Ok(mount(None::<&str>, "/dev/shm", None::<&str>, flags, Some(format!("size={bytes}").as_str()))?)
}
