//! Reads docker archives: `manifest.json` beside layers and configurations, as `docker save`, `podman save`,
//! kaniko, Bazel and Nix write it, and the form of Docker before 1.10, which has only `repositories`.

use std::collections::{BTreeMap, BTreeSet};

use ring::digest::{SHA256, digest};
use serde::Deserialize;

use super::choice::{Candidate, Found};
use super::document::{Platform, parse_digest};
use super::files::Files;
use super::{IMAGES_MAX, Image, LAYERS_MAX, Layer, OciError, diff_ids};
use crate::config::ConfigFile;
use crate::go_json::or_default;
use crate::tar::shown;

/// One image in `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerImage {
    config: String,
    #[serde(default, deserialize_with = "or_default")]
    repo_tags: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    layers: Vec<String>,
}

/// The file `repositories`: the newest layer of each image, by repository and tag.
pub type Repositories = BTreeMap<String, BTreeMap<String, String>>;

/// Reads the image for this platform.
pub fn read(files: &mut Files<'_>, images: &[DockerImage]) -> Result<Image, OciError> {
    if images.len() > IMAGES_MAX {
        return Err(OciError::Several { names: vec![format!("more than {IMAGES_MAX}")] });
    }
    let mut found = Found::default();
    for image in images {
        let name = image.repo_tags.first().map(|name| shown(name.as_bytes()));
        match config(files, &image.config) {
            Ok(config) => {
                let platform = Platform::of(&config);
                match platform.level() {
                    Some(level) => {
                        let id = shown(image.config.as_bytes());
                        found.images.push(Candidate { name, id, level, at: image });
                    }
                    None => found.platforms.push(platform.to_string()),
                }
            }
            Err(error) => found.skip(error)?,
        }
    }
    let image = found.one()?;
    let config = config(files, &image.config)?;
    let diff_ids = diff_ids(&config, image.layers.len())?;
    let layers = image.layers.iter().zip(diff_ids).map(|(path, diff_id)| Layer {
        name: shown(path.as_bytes()),
        path: path.clone(),
        diff_id: Some(diff_id),
    });
    Ok(Image { layers: layers.collect(), config })
}

/// Reads a configuration. Its name is its digest, in some archives with `sha256:` before it or `.json`
/// behind.
fn config(files: &mut Files<'_>, path: &str) -> Result<ConfigFile, OciError> {
    let text = files.read("configuration", path)?;
    let name = path.rsplit('/').next().unwrap_or("").trim_end_matches(".json");
    let digits = name.trim_prefix("sha256:");
    if let Ok(wanted) = parse_digest(&format!("sha256:{digits}"))
        && digest(&SHA256, &text).as_ref() != wanted
    {
        return Err(OciError::Mismatch { what: "configuration", name: shown(path.as_bytes()) });
    }
    serde_json::from_slice(&text).map_err(|source| OciError::Json { name: shown(path.as_bytes()), source })
}

/// A layer of the old form. It is an image, too.
#[derive(Deserialize)]
struct OldLayer {
    #[serde(default)]
    parent: Option<String>,
}

/// Reads an image of the old form. It has no digests.
pub fn read_old(files: &mut Files<'_>, repositories: &Repositories) -> Result<Image, OciError> {
    let tops: BTreeSet<&String> = repositories.values().flat_map(BTreeMap::values).collect();
    let names =
        repositories.iter().flat_map(|(name, tags)| tags.keys().map(move |tag| format!("{name}:{tag}")));
    let top = match tops.iter().next() {
        Some(top) if tops.len() == 1 => *top,
        _ => return Err(OciError::Several { names: names.map(|name| shown(name.as_bytes())).collect() }),
    };
    let config: ConfigFile = files.json("configuration", &format!("{top}/json"))?;
    let mut layers = vec![];
    let mut next = Some(top.clone());
    while let Some(id) = next {
        if layers.len() == LAYERS_MAX {
            return Err(OciError::Layers { layers: layers.len() + 1, listed: 0 });
        }
        let path = format!("{id}/layer.tar");
        layers.push(Layer { name: shown(path.as_bytes()), path, diff_id: None });
        next = files.json::<OldLayer>("layer", &format!("{id}/json"))?.parent.filter(|id| !id.is_empty());
    }
    layers.reverse();
    Ok(Image { config, layers })
}
