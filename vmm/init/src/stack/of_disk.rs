//! The layers that lie on the VM's own disk: copies, anonymous volumes, and the files with names.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use blixard_copy::delivery::store::RECORDS;
use blixard_copy::delivery::{READ_ONLY, WRITABLE};
use blixard_vmm_api::guest::GuestConfig;
use blixard_vmm_api::guest::stack::{DiskCopy, Tmpfs, stored_name};

use super::Stack;
use super::layer::Layer;
use super::of_volumes::recover;
use super::paths::open_below;
use crate::mounts::{MountError, at};
use crate::open_folder::path_of;
use crate::{files, names, volumes};

impl Stack {
    pub(super) fn add_copy(&mut self, copy: &DiskCopy) -> io::Result<()> {
        let DiskCopy { path, read_only, digest, uid, gid, mode } = copy.clone();
        if read_only && digest.is_none() {
            return self.add_tmpfs(&Tmpfs {
                path,
                read_only,
                uid,
                gid,
                mode: Some(0o755),
                ..Tmpfs::default()
            });
        }
        let store = if read_only { READ_ONLY } else { WRITABLE };
        let top = Arc::new(open_below(&self.stores.disk, store.as_ref(), true)?);
        recover(&top)?;
        let mut layer =
            Layer { access: [uid, gid, mode], ..Layer::new(&path, &top, stored_name(&path), read_only) };
        let is_missing = layer.source(false).is_err();
        if read_only {
            layer.is_outdated = layer.delivered() != digest;
        } else if is_missing
            && files::were_copied(&path_of(&self.stores.disk))
            && self.is_on_disk(&layer.path)
        {
            // An older init has unpacked the files into the root, and the workload's data is among them.
            layer = Layer::present(&layer.path)?;
        } else if digest.is_some() {
            layer.is_outdated = is_missing;
        } else {
            layer.source(true)?;
        }
        self.add(layer);
        Ok(())
    }

    /// The writable copies that the disk has.
    pub(super) fn stored_copies(&self) -> Vec<Layer> {
        let store = path_of(&self.stores.disk).join(WRITABLE);
        let Ok(top) = File::open(&store).map(Arc::new) else { return Vec::new() };
        let names = volumes::names_in(&store).filter(|name| name != RECORDS);
        names.map(|name| Layer::new(volumes::to_path(Path::new("/"), &name), &top, &name, false)).collect()
    }

    /// Adds the writable copies that the configuration does not name. They are data of the disk, which may
    /// have come from another VM.
    pub fn add_stored_copies(&mut self) {
        for layer in self.stored_copies() {
            if !self.configured.contains(&layer.path) {
                self.add(layer);
            }
        }
    }

    /// Adds what is in the root already, and stays visible if a mount covers a folder above it.
    pub(super) fn add_present(&mut self, config: &GuestConfig) -> Result<(), MountError> {
        let options = &config.stack.anonymous_options;
        let is_any_read_only = options.values().any(|it| it.read_only);
        for path in &config.stack.anonymous {
            let mut layer = Layer::present(path.as_ref()).map_err(at(path))?;
            layer.read_only = options.get(path).is_some_and(|it| it.read_only);
            // A volume inside another one is only a folder, which cannot have other options.
            layer.mounted.take_if(|_| is_any_read_only);
            self.add(layer);
        }
        let optional = |path: &Path| Some(Layer { is_optional: true, ..Layer::present(path).ok()? });
        let parts = config.stack.volumes.iter().filter(|it| it.path != "/").map(|it| &it.path);
        let named: Vec<&Path> = config.mounts.iter().map(|it| &it.path).chain(parts).map(Path::new).collect();
        for path in volumes::stored(&path_of(&self.stores.disk)) {
            // Inside a named volume, an image volume would hide data and put new data on the VM's disk.
            let outer = path.ancestors().find(|outer| self.has(outer));
            if outer.is_none_or(|outer| outer != path && !named.contains(&outer)) {
                self.layers.extend(optional(&path));
            }
        }
        for path in names::FILES.map(Path::new) {
            if let Some(mut layer) = optional(path).filter(|_| !self.has(path)) {
                // Init changes these files while the guest runs.
                layer.mounted.take_if(|_| config.stack.read_only_root);
                self.add(layer);
            }
        }
        Ok(())
    }
}
