//! The processor features that guests can have on this host.

use std::path::Path;
use std::time::Duration;

use blixard_vmm_api::cpu::Baseline;

use crate::vmm_query;

/// How long `blixard-vmm cpu` may take.
const TIME_MAX: Duration = Duration::from_secs(10);

/// Asks the VMM's program.
///
/// # Errors
/// Why it gives no answer. It may be too old for that, or the host may have no KVM.
pub fn baseline(vmm: &Path) -> Result<Baseline, String> {
    vmm_query::run(vmm, &["cpu"], TIME_MAX).map_err(|error| format!("`{} cpu`: {error}", vmm.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_gives_no_baseline_is_named_with_the_reason() {
        // `cat` names the missing file `cpu` on its standard error.
        for (program, reason) in [
            ("/missing", "cannot run"),
            ("/bin/false", "names no reason"),
            ("/bin/cat", "No such file"),
            ("/bin/echo", "cannot parse"),
        ] {
            let error = baseline(Path::new(program)).unwrap_err();
            assert!(error.contains(program) && error.contains(reason), "{error}");
        }
    }
}
