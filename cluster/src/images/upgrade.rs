//! Hosts with the last release boot a guest with the init in its initramfs. So a kernel that is imported
//! during an upgrade gets one.

use std::path::PathBuf;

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
