//! Reads images: an OCI layout, or the output of `docker save` and of tools that write the same form, in an
//! archive or in a folder.
//!
//! Documents are checked against the digests that refer to them, and layers against their `diff_id` while
//! they are decompressed.

mod choice;
mod docker;
mod document;
mod error;
mod expand;
mod files;
mod layout;

use std::path::Path;
use std::sync::atomic::AtomicU64;

use crate::config::{ConfigFile, ImageConfig};
use crate::layer::apply_layer;
use crate::limits::{Budget, Limits};
use crate::spool::{Spool, SpoolError};
use crate::tree::Tree;
pub use blixard_util::hex::of as hex;
use docker::{DockerImage, Repositories};
use document::{LayoutFile, parse_digest};
pub use error::OciError;
use files::{Files, Place};

/// Most layers (the Linux kernel, and so container engines, cannot stack more than a few hundred).
const LAYERS_MAX: usize = 512;
/// Most images, with those for other platforms, that an archive may list.
const IMAGES_MAX: usize = 1000;

/// An image whose layers are not read yet.
struct Image {
    config: ConfigFile,
    layers: Vec<Layer>,
}

/// A layer.
struct Layer {
    /// Its name in messages.
    name: String,
    path: String,
    /// Its digest before compression. `None` in archives of the oldest form.
    diff_id: Option<[u8; 32]>,
}

/// The form of an archive that contains an image.
enum Form {
    Layout,
    /// Of `skopeo copy` to `dir:`.
    Flat,
    Docker(Vec<DockerImage>),
    OldDocker(Repositories),
}

/// Reads the image of an archive: its tree and its configuration. Returns `None` if the archive is a plain
/// root file system.
///
/// # Errors
/// See [`OciError`].
pub fn read_archive(
    archive: &mut Tree,
    spool: &mut Spool,
    limits: &Limits,
) -> Result<Option<(Tree, ImageConfig)>, OciError> {
    // People also pack a layout with the folder that it is in.
    let folder = archive.only_directory().map(|name| [name.as_slice(), b"/"].concat());
    for folder in std::iter::once(vec![]).chain(folder) {
        let mut files = Files { place: Place::Archive(archive, folder), is_flat: false, spool };
        if let Some(form) = detect(&mut files) {
            let image = read(&mut files, form)?;
            return apply(image, &mut files, limits, &mut |_| ()).map(Some);
        }
    }
    Ok(None)
}

/// Reads the image of an OCI layout in a folder. Calls `progress` with the number of bytes of layers read so
/// far.
///
/// # Errors
/// See [`OciError`].
pub fn read_folder(
    folder: &Path,
    spool: &mut Spool,
    limits: &Limits,
    progress: &mut dyn FnMut(u64),
) -> Result<(Tree, ImageConfig), OciError> {
    let mut files = Files { place: Place::Folder(folder), is_flat: false, spool };
    let image = layout::read(&mut files)?;
    apply(image, &mut files, limits, progress)
}

/// Returns the form of an archive, or `None` for a plain root file system. The contents of the files decide,
/// because a root file system may have files with these names.
fn detect(files: &mut Files<'_>) -> Option<Form> {
    let is_layout = |file: LayoutFile| file.version.starts_with("1.");
    if files.has("index.json") && files.json("layout", "oci-layout").is_ok_and(is_layout) {
        return Some(Form::Layout);
    }
    if let Some(images) = docker_images(files) {
        return Some(Form::Docker(images));
    }
    if files.read("version", "version").is_ok_and(|text| text.starts_with(b"Directory Transport Version"))
        && files.has("manifest.json")
    {
        return Some(Form::Flat);
    }
    let repositories: Repositories = files.json("list", "repositories").ok()?;
    let top = repositories.values().flat_map(|tags| tags.values()).next()?;
    files.has(&format!("{top}/layer.tar")).then_some(Form::OldDocker(repositories))
}

fn docker_images(files: &mut Files<'_>) -> Option<Vec<DockerImage>> {
    files.json("manifest", "manifest.json").ok().filter(|images: &Vec<DockerImage>| !images.is_empty())
}

fn read(files: &mut Files<'_>, form: Form) -> Result<Image, OciError> {
    match form {
        Form::Layout => layout::read(files).or_else(|error| {
            // `docker save` writes both forms, and the second names only images that can be loaded.
            let images = docker_images(files);
            images.and_then(|images| docker::read(files, &images).ok()).ok_or(error)
        }),
        Form::Flat => {
            files.is_flat = true;
            layout::read_flat(files)
        }
        Form::Docker(images) => docker::read(files, &images),
        Form::OldDocker(repositories) => docker::read_old(files, &repositories),
    }
}

/// Returns the digests of the layers in a configuration for an image of `layers` layers.
fn diff_ids(config: &ConfigFile, layers: usize) -> Result<Vec<[u8; 32]>, OciError> {
    let listed = config.rootfs.as_ref().map(|rootfs| rootfs.diff_ids.as_slice()).unwrap_or_default();
    if listed.len() != layers || layers > LAYERS_MAX {
        return Err(OciError::Layers { layers, listed: listed.len() });
    }
    listed.iter().map(|digest| parse_digest(digest)).collect()
}

/// Applies the layers of an image.
fn apply(
    image: Image,
    files: &mut Files<'_>,
    limits: &Limits,
    progress: &mut dyn FnMut(u64),
) -> Result<(Tree, ImageConfig), OciError> {
    if let Some(layer) = image.layers.iter().find(|layer| !files.has(&layer.path)) {
        return Err(OciError::Missing { what: "layer", name: layer.name.clone() });
    }
    let mut tree = Tree::new(limits);
    // A manifest can refer to one large layer many times.
    let mut budget = Budget::new("bytes of layers", limits.expanded_bytes);
    let read = AtomicU64::new(0);
    let mut number = 0;
    for layers in image.layers.chunks(expand::OPEN_MAX) {
        let mut blobs = vec![];
        for layer in layers {
            let blob = files.open("layer", &layer.path)?;
            budget.take(blob.length).map_err(SpoolError::Limit)?;
            blobs.push(blob);
        }
        for plain in expand::all(files.spool, layers, &blobs, &read, progress)? {
            number += 1;
            apply_layer(&mut tree, files.spool, plain)
                .map_err(|source| OciError::Layer { number, source })?;
        }
    }
    Ok((tree, image.config.into_image_config()))
}
