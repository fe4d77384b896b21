//! The labels with which an image describes a template.

use std::collections::BTreeSet;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blixard_api::image::ImageView;
use blixard_api::vm::{Phase, VmView};
use ring::digest::{SHA256, digest};

use crate::caller::Caller;
use crate::control::template::vm_named;
use crate::error::Error;

pub const BUILD: &str = "blixard.template.build";
pub const VCPUS: &str = "blixard.template.vcpus";
pub const MEMORY: &str = "blixard.template.memory-mib";
/// The commands are in Base64, because a label of a Dockerfile has only one line.
pub const START: &str = "blixard.template.start";
pub const READY: &str = "blixard.template.ready";
/// The variables that only the build and its commands get, separated by commas.
pub const BUILD_ENV: &str = "blixard.template.build-env";

/// An image that the gateway has built, or one that is based on it.
#[derive(Debug, Clone)]
pub struct Built {
    pub image: ImageView,
    /// The id of its build.
    pub build: String,
    pub vcpus: Option<u8>,
    pub memory_mib: Option<u32>,
    pub start: Option<String>,
    pub ready: Option<String>,
    pub build_env: BTreeSet<String>,
}

impl Built {
    pub fn of(image: ImageView) -> Option<Self> {
        let label = |name| image.config.labels.get(name).filter(|value| !value.is_empty()).cloned();
        let command = |text: String| String::from_utf8(BASE64_STANDARD.decode(text).ok()?).ok();
        Some(Self {
            build: label(BUILD)?,
            vcpus: label(VCPUS).and_then(|value| value.parse().ok()),
            memory_mib: label(MEMORY).and_then(|value| value.parse().ok()),
            start: label(START).and_then(command),
            ready: label(READY).and_then(command),
            build_env: label(BUILD_ENV)
                .iter()
                .flat_map(|names| names.split(','))
                .map(str::to_owned)
                .collect(),
            image,
        })
    }

    /// The template with this name, if it is such an image.
    pub async fn find(caller: &Caller, name: &str) -> Result<Option<Self>, Error> {
        Ok(image(caller, name).await?.and_then(Self::of))
    }

    /// All such images of the project.
    pub async fn list(caller: &Caller) -> Result<Vec<Self>, Error> {
        let all = caller.client.list_images(&caller.project).await?.items.into_iter();
        Ok(all.filter(|image| image.project == caller.project).filter_map(Self::of).collect())
    }

    pub fn has_commands(&self) -> bool {
        self.start.is_some() || self.ready.is_some()
    }

    /// The name of the suspended VM in which its commands have run. An image that has only inherited the
    /// labels gets another name.
    pub fn snapshot_name(&self) -> String {
        let identity = serde_json::to_vec(&(&self.image.digest, &self.image.config)).unwrap_or_default();
        let hash = blixard_util::hex::of(digest(&SHA256, &identity).as_ref());
        format!("template-{hash:.24}")
    }

    /// The suspended VM of this template, if it exists and has never been started.
    pub async fn snapshot(&self, caller: &Caller) -> Result<Option<VmView>, Error> {
        if !self.has_commands() {
            return Ok(None);
        }
        let found = vm_named(caller, &self.snapshot_name()).await?;
        Ok(found.filter(|vm| vm.phase == Phase::Suspended && vm.start == 0))
    }
}

/// The image that a name means in the caller's project.
pub async fn image(caller: &Caller, name: &str) -> Result<Option<ImageView>, Error> {
    if blixard_api::check_name(name, true).is_err() {
        return Ok(None);
    }
    match caller.client.image(&caller.project, name, false).await {
        // A policy may let a caller run images without reading them.
        Err(error) if matches!(error.status(), Some(403 | 404)) => Ok(None),
        found => Ok(Some(found?)),
    }
}
