//! The client of registries that has the settings of the last reload.

use std::sync::{Arc, Mutex};

use blixard_registry::{Cache, Registries, RegistryError, Settings};
use blixard_util::locks::ignore_poison;

use crate::tuning::{Live, Tuning};

/// Builds the client again after each reload, because certificates can change while the settings do not.
#[derive(Debug)]
pub struct LiveRegistries {
    tuning: Live,
    built: Mutex<(Arc<Tuning>, Registries)>,
}

impl LiveRegistries {
    /// Builds the first client.
    ///
    /// # Errors
    /// A setting is wrong.
    pub fn new(tuning: Live) -> Result<Self, RegistryError> {
        let settings = tuning.get();
        let registries = build(settings.registries.clone())?;
        Ok(Self { tuning, built: Mutex::new((settings, registries)) })
    }

    /// The client for a pull that begins now.
    ///
    /// # Errors
    /// A file of `ca-files` has become unusable since the reload checked it.
    pub fn current(&self, cache: Cache) -> Result<Registries, RegistryError> {
        let mut built = ignore_poison(self.built.lock());
        let tuning = self.tuning.get();
        if !Arc::ptr_eq(&built.0, &tuning) {
            *built = (Arc::clone(&tuning), build(tuning.registries.clone())?);
        }
        Ok(built.1.clone().with_cache((tuning.registries.cache_bytes() > 0).then_some(cache)))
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
