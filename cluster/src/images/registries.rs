//! The client of registries that has the settings of the last reload.

use std::sync::Mutex;

use blixard_registry::{Registries, RegistryError, Settings};
use blixard_vmm_api::locks::ignore_poison;

use crate::tuning::Live;

/// Builds the client again when `[registries]` has changed.
#[derive(Debug)]
pub struct LiveRegistries {
    tuning: Live,
    built: Mutex<(Settings, Registries)>,
}

impl LiveRegistries {
    /// Builds the first client.
    ///
    /// # Errors
    /// A setting is wrong.
    pub fn new(tuning: Live) -> Result<Self, RegistryError> {
        let settings = tuning.get().registries.clone();
        let registries = build(settings.clone())?;
        Ok(Self { tuning, built: Mutex::new((settings, registries)) })
    }

    /// The client for a pull that begins now.
    ///
    /// # Errors
    /// A file of `ca-files` has become unusable since the reload checked it.
    pub fn current(&self) -> Result<Registries, RegistryError> {
        let mut built = ignore_poison(self.built.lock());
        let tuning = self.tuning.get();
        if built.0 != tuning.registries {
            *built = (tuning.registries.clone(), build(tuning.registries.clone())?);
        }
        Ok(built.1.clone())
    }

    /// The client that was built last.
    pub fn last(&self) -> Registries {
        ignore_poison(self.built.lock()).1.clone()
    }
}

fn build(mut settings: Settings) -> Result<Registries, RegistryError> {
    for name in settings.add_environment(|name| std::env::var(name).ok()) {
        tracing::warn!("{name} is not the URL of an HTTP proxy, so images are pulled without it");
    }
    Registries::new(&settings)
}
