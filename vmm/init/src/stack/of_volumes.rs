//! The layers of volumes, and their first filling.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use blixard_copy::delivery::store::{ADOPTED, Store};
use blixard_vmm_api::guest::GuestConfig;
use blixard_vmm_api::guest::stack::VolumePart;
use nix::fcntl::OFlag;

use super::layer::Layer;
use super::paths::{open_below, refer};
use super::{Stack, fill, lock};
use crate::mounts::{MountError, Source, at};
use crate::open_folder::path_of;

impl Stack {
    /// Adds the layers of all volumes. Nothing is mounted yet, so the root shows the image.
    pub(super) fn add_volumes(&mut self, config: &GuestConfig, sources: &[Source]) -> Result<(), MountError> {
        let mut parts = Vec::new();
        for source in sources {
            let (path, read_only) = (&source.config.path, source.config.read_only);
            let is_new = !read_only && recover(&source.top).map_err(at(path))?;
            let mut own: Vec<_> = config.stack.volumes.iter().filter(|it| it.of == *path).cloned().collect();
            if own.is_empty() {
                own.push(VolumePart { path: path.clone(), read_only, ..VolumePart::default() });
            }
            parts.extend(own.into_iter().map(|part| (part, source, is_new)));
        }
        // A folder is filled while it is empty, so before those in it.
        parts.sort_by(|one, other| one.0.subpath.cmp(&other.0.subpath));
        let copies = self.stored_copies();
        let mut earlier = self.stored_copies();
        let plain = parts.iter().filter(|(part, ..)| part.fill_from.is_none());
        earlier.extend(plain.map(|(part, source, _)| layer_of(part, source)));
        earlier.sort_by(|one, other| other.path.cmp(&one.path));
        for (part, source, _) in &parts {
            self.adopt(part, source, &earlier).map_err(at(&part.path))?;
        }
        for (part, source, is_new) in &parts {
            let layer = self.prepare(part, source, *is_new, &copies).map_err(at(&part.path))?;
            self.add(layer);
        }
        Ok(())
    }

    /// Carries out [`VolumePart::fill_from`]. `earlier` has inner layers first.
    fn adopt(&self, part: &VolumePart, source: &Source, earlier: &[Layer]) -> io::Result<()> {
        let Some(path) = part.fill_from.as_deref().map(Path::new) else { return Ok(()) };
        let in_layer = |layer: &Layer| {
            let subpath = layer.subpath.join(path.strip_prefix(&layer.path).ok()?);
            match open_below(&layer.top, &subpath, false) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                found => Some(found),
            }
        };
        let on_disk = || self.is_on_disk(path).then(|| refer(path, OFlag::empty()));
        let Some(from) = earlier.iter().find_map(in_layer).or_else(on_disk).transpose()? else {
            return Ok(());
        };
        let top = path_of(&source.top);
        match &part.subpath {
            Some(subpath) => lock::alone(&top, || {
                Store(&top).adopt(subpath.as_ref(), &path_of(&from)).map_err(io::Error::other)
            }),
            None => fill::fill(&top, &top, Some(&path_of(&from))),
        }
    }

    /// Whether the VM has written to this path of its root, or has an image volume there or below it.
    pub(super) fn is_on_disk(&self, path: &Path) -> bool {
        let Ok(path) = path.canonicalize() else { return false };
        let disk = path_of(&self.stores.disk);
        let device = |path: &Path| path.metadata().map(|it| it.dev()).ok();
        disk.join("upper").join(path.trim_prefix("/")).exists()
            || device(&path) == device(&disk)
            || crate::volumes::stored(&disk).iter().any(|volume| volume.starts_with(&path))
    }

    fn prepare(
        &mut self,
        part: &VolumePart,
        source: &Source,
        is_new: bool,
        copies: &[Layer],
    ) -> io::Result<Layer> {
        let (mut layer, top) = (layer_of(part, source), path_of(&source.top));
        if source.config.read_only {
            // Other VMs may read this disk, so it cannot be filled. None can write to it meanwhile.
            let shows_image = !source.config.shared && !part.no_copy && part.subpath.is_none();
            if shows_image && layer.path.is_dir() && fill::is_unused(&top) {
                layer.top = Arc::new(refer(&layer.path, OFlag::empty())?);
            }
            return Ok(layer);
        }
        let digest = part.digest.as_deref().unwrap_or_default();
        let line = format!("{} {digest} {}", source.config.disk, layer.subpath.display());
        let is_known = self.known.lines().any(|known| known == line);
        self.lines.push((layer.path.clone(), line));
        let delivered = part.subpath.as_ref().and_then(|_| layer.delivered());
        if part.digest.is_some() {
            self.stores.volumes.insert(part.path.clone(), Arc::clone(&source.top));
            // Another VM of a shared volume may have got newer files since.
            layer.is_outdated = delivered.is_none_or(|has| has != digest && !is_known);
            return Ok(layer);
        }
        if part.fill_from.is_none() && part.no_copy && delivered.as_deref() == Some(ADOPTED) {
            lock::alone(&top, || Store(&top).deliver_nothing(&layer.subpath))?;
        }
        let folder = layer.source(part.create_subpath)?;
        // A volume that takes the place of a copy continues with its data.
        let copy = copies.iter().find(|copy| copy.path == layer.path);
        let image = copy.map_or_else(|| layer.path.clone(), |copy| path_of(&copy.top).join(&copy.subpath));
        // As in Docker, a restart does not fill a volume that the workload has emptied.
        let fills = !part.no_copy && (is_new || !is_known);
        fill::fill(&top, &path_of(&folder), fills.then_some(image.as_path()))?;
        Ok(layer)
    }
}

fn layer_of(part: &VolumePart, source: &Source) -> Layer {
    Layer::new(&part.path, &source.top, part.subpath.as_deref().unwrap_or_default(), part.read_only)
}

/// Completes what a crash has interrupted in a volume or store. Returns whether it is a new volume.
pub(super) fn recover(top: &File) -> io::Result<bool> {
    let top = path_of(top);
    if Store(&top).is_interrupted() {
        lock::alone(&top, || Store(&top).complete())?;
    }
    fill::tidy(&top)
}
