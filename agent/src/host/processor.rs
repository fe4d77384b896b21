//! Whether saved memory fits the processor of this host, whose features an update can take away.

use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::Baseline;

use super::{Core, Host};

impl Core {
    /// The features of the guest that a VM would continue from saved memory: its own, or the snapshot of a
    /// fork. `None` without such memory, and `Some(None)` if its VMM has not told them.
    pub fn saved_features(&self, vm: VmId) -> Option<Option<&Baseline>> {
        let recorded = self.recorded(vm)?;
        if let Some(memory) = &recorded.saved {
            return Some(memory.cpu.as_ref());
        }
        let fork = self.planned.get(&vm)?.fork.filter(|_| !recorded.ran)?;
        Some(self.snapshots.complete.get(&fork.snapshot)?.cpu.as_ref())
    }
}

impl Host {
    /// What is wrong with the processor for a guest with these features: see [`Baseline::misfit_on`]. `None`
    /// if they fit or that is unknown. The VMM checks them in any case.
    pub fn misfit(&self, guest: Option<&Baseline>) -> Option<String> {
        guest?.misfit_on(self.all_cpu.get()?)
    }

    /// Why the saved memory of a VM cannot continue here.
    pub fn why_unfit(&self, core: &Core, vm: VmId) -> Option<String> {
        let why = self.misfit(core.saved_features(vm)?)?;
        Some(format!("its saved memory does not fit this host, whose processor {why}"))
    }
}
