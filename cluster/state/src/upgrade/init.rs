//! Hosts with the last release boot a guest with the init that has imported its kernel, and older inits
//! ignore what they do not know. So until the upgrade is finished, a VM that needs a newer init is refused
//! with such a kernel, exactly as that release refuses it.

use blixard_agent_api::BlobRef;
use blixard_api::ProjectStr;
use blixard_api::attachments::Attachments;
use blixard_api::health::HealthSpec;
use blixard_api::vm::VmSpec;
use blixard_vmm_api::guest::RELEASED_WORDS_MAX;
use blixard_vmm_api::health::RELEASED_RETRIES_MAX;

use super::is_finished;
use crate::secret::SecretRefusal;
use crate::volume::stack;
use crate::{KernelRecord, Refusal, State, VmRecord};

/// The first setting of a process that older inits would ignore or refuse.
fn newer_setting(spec: &VmSpec) -> Option<&'static str> {
    let health = spec.health.as_ref();
    let arguments: usize = spec.entrypoint.iter().chain(&spec.command).map(Vec::len).sum();
    let larger = if arguments > spec.env.len() { "command" } else { "env" };
    let settings = [
        (arguments + spec.env.len() > RELEASED_WORDS_MAX, larger),
        (health.and_then(|it| it.retries).is_some_and(|it| it > RELEASED_RETRIES_MAX), "health.retries"),
        (health.is_some_and(|it| it.start_interval_ms.is_some()), "start_interval"),
        (health.is_some_and(HealthSpec::connects), "an HTTP or TCP health check"),
    ];
    let used = settings.into_iter().filter(|(is_used, _)| *is_used).map(|(_, what)| what);
    spec.process.for_init().into_iter().chain(used).next()
}

impl State {
    /// The first setting that needs [`KernelRecord::stacks_mounts`].
    fn newer_feature(
        &self,
        project: &ProjectStr,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> Option<&'static str> {
        let features = [
            (attachments.read_only_root, "a read-only root"),
            (self.needs_virtiofsd(project, attachments), "shares or shared volumes"),
            (attachments.domainname.is_some(), "a domain name"),
            (!attachments.more_hosts.is_empty(), "several addresses for a name"),
            (attachments.hostname.as_ref().is_some_and(|name| name.contains('_')), "a host name with `_`"),
            (!stack::planned(attachments).is_empty(), "these mounts"),
        ];
        let used = features.into_iter().filter(|(is_used, _)| *is_used).map(|(_, what)| what);
        used.chain(newer_setting(spec)).next()
    }

    /// Whether each host boots guests of this initramfs with an init that `knows` a feature.
    fn has_init(&self, initramfs: BlobRef, knows: fn(&KernelRecord) -> bool) -> bool {
        is_finished(self) || self.kernels().any(|kernel| kernel.initramfs == initramfs && knows(kernel))
    }

    /// Checks whether the init of a VM waits for secrets. Another one would start the workload without them.
    pub(crate) fn check_init_for_secrets(&self, initramfs: BlobRef) -> Result<(), SecretRefusal> {
        if self.has_init(initramfs, |kernel| kernel.takes_secrets) {
            Ok(())
        } else {
            Err(SecretRefusal::OldKernel)
        }
    }

    fn check_feature(&self, feature: Option<&str>, init: BlobRef) -> Result<(), Refusal> {
        let is_new = || self.has_init(init, |kernel| kernel.stacks_mounts);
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
        project: &ProjectStr,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> Result<(), Refusal> {
        let name = self.kernel_for(project, &spec.image, spec.kernel.as_deref());
        let feature = self.newer_feature(project, spec, attachments);
        self.kernel(name).map_or(Ok(()), |kernel| self.check_feature(feature, kernel.initramfs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::testing::{Cluster, create, kernel};
    use crate::upgrade::{LEVEL, SHARED_LEVEL};

    fn read_only() -> Command {
        let mut command = create(1, "web");
        let Command::CreateVm { attachments, .. } = &mut command else { panic!() };
        attachments.read_only_root = true;
        command
    }

    #[test]
    fn the_init_in_a_kernel_counts_only_during_an_upgrade() {
        let mut upgrading = Cluster::at_level(16, SHARED_LEVEL);
        assert_eq!(upgrading.run(read_only()), Err(Refusal::OldInit("a read-only root".into())));
        let newer = KernelRecord { stacks_mounts: true, ..kernel("default") };
        upgrading.run(Command::PutKernel(Box::new(newer))).unwrap();
        upgrading.run(read_only()).unwrap();

        let mut upgraded = Cluster::at_level(16, LEVEL);
        upgraded.run(read_only()).unwrap();
        upgraded.state.check_init_for_secrets(kernel("default").initramfs).unwrap();
    }
}
