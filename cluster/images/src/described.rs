//! A root file system whose tar begins with the configuration of the image. A docker archive needs the length
//! of its layer in advance, so a client could not send one while it reads the files.

use blixard_tar::write::file_head;
use serde_json::json;

use crate::ImportError;
use crate::config::{ConfigFile, ImageConfig};
use crate::layer::{LayerError, apply_archive};
use crate::limits::length;
use crate::oci::OciError;
use crate::save::document::run_config;
use crate::spool::{Region, Spool};
use crate::tar::{Archive, EntryKind};
use crate::tree::Tree;

/// Path of the first entry, which has the form of an OCI configuration.
const CONFIG: &str = ".blixard-image.json";
/// Most bytes of it.
const CONFIG_MAX: u64 = 4 << 20;

/// The bytes that must precede the tar of a root file system to give its image this configuration.
pub fn config_entry(config: &ImageConfig) -> Vec<u8> {
    let text = json!({ "config": run_config(config) }).to_string().into_bytes();
    let mut entry = file_head(CONFIG, length(&text));
    entry.extend(text);
    entry.resize(entry.len().next_multiple_of(512), 0);
    entry
}

/// Adds the files of such an archive to an empty tree. Returns `None` for any other archive.
pub(crate) fn read(
    tree: &mut Tree,
    spool: &mut Spool,
    archive: Region,
) -> Result<Option<ImageConfig>, ImportError> {
    let first = Archive::new(archive).next(spool).map_err(LayerError::from)?;
    let first = first.filter(|entry| entry.path == CONFIG.as_bytes());
    let Some(EntryKind::File(text)) = first.map(|entry| entry.kind) else { return Ok(None) };
    let text = spool.bytes(text, CONFIG_MAX, "bytes of the configuration")?;
    let config: ConfigFile =
        serde_json::from_slice(&text).map_err(|source| OciError::Json { name: CONFIG.into(), source })?;
    apply_archive(tree, spool, archive)?;
    tree.remove(CONFIG.as_bytes()).map_err(LayerError::from)?;
    Ok(Some(config.into_image_config()))
}
