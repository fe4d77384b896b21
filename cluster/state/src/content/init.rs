//! A stored kernel contains the init that imported it, and older inits ignore what they do not know. So a VM
//! that needs the present init is refused with such a kernel.

use blixard_agent_api::BlobRef;
use blixard_api::attachments::Attachments;
use blixard_api::process::needs_new_init;
use blixard_api::vm::VmSpec;

use crate::volume::stack;
use crate::{Refusal, State, VmRecord};

impl State {
    /// The first setting that needs [`KernelRecord::stacks_mounts`](crate::KernelRecord::stacks_mounts).
    fn newer_feature(&self, project: &str, spec: &VmSpec, attachments: &Attachments) -> Option<&'static str> {
        let features = [
            (attachments.read_only_root, "a read-only root"),
            (self.needs_virtiofsd(project, attachments), "shares or shared volumes"),
            (attachments.domainname.is_some(), "a domain name"),
            (!attachments.more_hosts.is_empty(), "several addresses for a name"),
            (attachments.hostname.as_ref().is_some_and(|name| name.contains('_')), "a host name with `_`"),
            (!stack::planned(attachments).is_empty(), "these mounts"),
        ];
        let used = features.into_iter().filter(|(is_used, _)| *is_used).map(|(_, what)| what);
        used.chain(needs_new_init(spec)).next()
    }

    fn check_feature(&self, feature: Option<&str>, init: BlobRef) -> Result<(), Refusal> {
        let is_new = || self.kernels().any(|kernel| kernel.initramfs == init && kernel.stacks_mounts);
        feature.filter(|_| !is_new()).map_or(Ok(()), |what| Err(Refusal::OldInit(what.to_owned())))
    }

    /// Checks whether the init of a new or changed VM knows all its settings.
    pub(crate) fn check_init(&self, before: Option<&VmRecord>, vm: &VmRecord) -> Result<(), Refusal> {
        let feature = |vm: &VmRecord| self.newer_feature(&vm.project, &vm.spec, &vm.attachments);
        // The record of its kernel may have been replaced since it was checked.
        if before.is_some_and(|it| it.pins.initramfs == vm.pins.initramfs && feature(it).is_some()) {
            return Ok(());
        }
        self.check_feature(feature(vm), vm.pins.initramfs)
    }

    /// Checks the same for the VMs of a job, so that it does not fail only when it is due.
    pub(crate) fn check_init_of_job(
        &self,
        project: &str,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> Result<(), Refusal> {
        let name = self.kernel_for(project, &spec.image, spec.kernel.as_deref());
        let feature = self.newer_feature(project, spec, attachments);
        self.kernel(name).map_or(Ok(()), |kernel| self.check_feature(feature, kernel.initramfs))
    }
}
