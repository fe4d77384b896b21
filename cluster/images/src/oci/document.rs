//! Documents of images: OCI image specification, image-index.md, manifest.md and descriptor.md.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::OciError;
use crate::config::ConfigFile;
use crate::go_json::or_default;
use crate::tar::shown;

/// The file `oci-layout`.
#[derive(Deserialize)]
pub struct LayoutFile {
    #[serde(rename = "imageLayoutVersion")]
    pub version: String,
}

/// An index of images, or of their versions for several platforms.
#[derive(Deserialize)]
pub struct Index {
    pub manifests: Vec<Descriptor>,
}

/// A reference to another document or to a layer.
#[derive(Deserialize, Clone)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: String,
    #[serde(default)]
    pub platform: Option<Platform>,
    #[serde(default)]
    annotations: Option<BTreeMap<String, String>>,
}

/// What an image runs on.
#[derive(Deserialize, Clone, Default)]
pub struct Platform {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub variant: String,
}

/// The configuration and the layers of an image.
#[derive(Deserialize)]
pub struct Manifest {
    pub config: Descriptor,
    #[serde(default, deserialize_with = "or_default")]
    pub layers: Vec<Descriptor>,
}

impl Descriptor {
    /// True for an index.
    pub fn is_index(&self) -> bool {
        self.media_type.ends_with("index.v1+json") || self.media_type.ends_with("manifest.list.v2+json")
    }

    /// The name of the image, with its repository if possible.
    pub fn name(&self) -> Option<String> {
        let annotations = self.annotations.as_ref()?;
        let keys = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
        keys.iter().find_map(|key| annotations.get(*key)).map(|name| shown(name.as_bytes()))
    }
}

impl Manifest {
    /// False for signatures, attestations, charts and the like. Registries and archives store them in the
    /// same form as images, with a configuration or with layers of other types.
    pub fn is_image(&self) -> bool {
        let config = self.config.media_type.as_str();
        let layers = &mut self.layers.iter().map(|layer| layer.media_type.as_str());
        (config.is_empty()
            || config.ends_with(".image.config.v1+json")
            || config.ends_with(".container.image.v1+json")
            // Old registries and tools (moby, distribution/registry.go).
            || matches!(config, "application/octet-stream" | "application/json" | "text/html"))
            && layers.all(|layer| layer.is_empty() || layer.contains(".tar"))
    }
}

impl Platform {
    /// The platform of an image.
    pub fn of(config: &ConfigFile) -> Self {
        let (architecture, os) = (config.architecture.clone(), config.os.clone());
        Self { architecture, os, variant: config.variant.clone() }
    }

    /// Returns the level of amd64 that is needed, from 1 on, or `None` for another platform. An image without
    /// a platform is from an old tool that knew only this one.
    pub fn level(&self) -> Option<u8> {
        let is_linux = self.os.is_empty() || self.os.eq_ignore_ascii_case("linux");
        let is_amd64 = matches!(self.architecture.as_str(), "" | "amd64" | "x86_64" | "x86-64");
        let level = self.variant.strip_prefix('v').map_or(Some(1), |level| level.parse().ok());
        (is_linux && is_amd64).then_some(level.unwrap_or(u8::MAX))
    }
}

impl std::fmt::Display for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&shown(format!("{}/{}", self.os, self.architecture).as_bytes()))
    }
}

/// Reads a digest of the form `sha256:` and 64 lower-case hexadecimal digits.
pub fn parse_digest(text: &str) -> Result<[u8; 32], OciError> {
    let digest = text.strip_prefix("sha256:").and_then(blixard_util::hex::parse);
    digest.ok_or_else(|| OciError::Digest(shown(text.as_bytes())))
}
