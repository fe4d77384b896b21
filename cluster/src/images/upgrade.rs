//! Hosts with the last release boot a guest with the init in its initramfs. So a kernel that is imported
//! during an upgrade gets one.

use std::path::PathBuf;

use blixard_vmm_api::health::RELEASED_RETRIES_MAX;

use super::ImportFailure;

/// The init for such kernels.
pub struct StoredInit {
    /// The program.
    pub path: PathBuf,
    /// Whether a host may still run the last release.
    pub is_needed: Box<dyn Fn() -> bool + Send + Sync>,
}

impl StoredInit {
    pub(super) fn read(&self) -> Result<Option<Vec<u8>>, ImportFailure> {
        let program = (self.is_needed)().then(|| std::fs::read(&self.path)).transpose();
        program.map_err(|source| ImportFailure::Init { path: self.path.clone(), source })
    }
}

/// The nearest number of retries of a health check that such hosts accept. The gate checks only what a VM
/// sets itself, and not what it takes from its image.
pub(super) fn possible_retries(retries: u32) -> u32 {
    retries.clamp(1, RELEASED_RETRIES_MAX)
}
