//! What stored VMs, jobs and revisions of earlier releases mean to a rollout.

use std::collections::BTreeSet;

use blixard_api::application_spec::ApplicationSpec;
use blixard_api::attachments::Attachments;
use blixard_api::client::ClientError;
use blixard_api::placement::OnNodeLoss;
use blixard_api::upgrade::first_release::{downgrade, sysctl_parameter};
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmSpec;
use blixard_api::{Client, endpoint};

/// The beginning of the kernel parameters into which 0.1.0 turned the `sysctls` of a compose file.
pub(crate) const SYSCTL: &str = "sysctl.";

/// The feature level of 0.2.0.
const UNCONVERTED_LEVEL: u32 = 18;

/// Tells what `on_node_loss: restart` means. In the records of 0.2.0 it may only be the default, so it gives
/// up no disk until the cluster has converted them. The default value gives up none.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeLoss {
    level: u32,
}

impl NodeLoss {
    pub(crate) async fn ask(client: &Client) -> Result<Self, ClientError> {
        Ok(Self { level: client.call(endpoint::GetVersion.at([])).await?.feature_level })
    }

    /// A disk on a storage follows its VM.
    pub(crate) fn gives_up_disk(self, spec: &VmSpec) -> bool {
        self.level > UNCONVERTED_LEVEL
            && spec.placement.on_node_loss == OnNodeLoss::Restart
            && spec.storage.is_none()
    }
}

/// Whether a node of 0.2.0 may take over the rollout. It gives all new VMs of a round the node of the first.
pub(crate) async fn may_meet_old_leader(client: &Client) -> Result<bool, ClientError> {
    Ok(NodeLoss::ask(client).await?.level == UNCONVERTED_LEVEL)
}

/// A specification as 0.1.0 wrote it, unless that would lose a field other than the origin of its sizes.
/// Stored digests of jobs and stored revisions have this form, and are compared with new ones.
pub(crate) fn stored_form(spec: &VmSpec) -> VmSpec {
    let spec = &VmSpec { default_sizes: Default::default(), unstated: Default::default(), ..spec.clone() };
    let mut stored = spec.clone();
    downgrade(&mut stored);
    let mut read_back = stored.clone();
    spelling::make_typed(&mut read_back);
    if read_back == *spec { stored } else { spec.clone() }
}

/// Whether the VM has exactly the wanted sysctls, in the form of 0.1.0. That is no change.
pub(crate) fn has_sysctls_as_parameters(has: &VmSpec, wanted: &VmSpec) -> bool {
    let words = has.cmdline.split_whitespace().filter(|word| word.starts_with(SYSCTL));
    let words: BTreeSet<_> = words.map(|word| Some(word.to_owned())).collect();
    let sysctls: BTreeSet<_> =
        wanted.process.sysctls.iter().map(|(name, value)| sysctl_parameter(name, value)).collect();
    !words.is_empty() && words == sysctls && wanted.cmdline.is_empty() && has.process.sysctls.is_empty()
}

/// Whether a VM has the secrets of its compose file as copies, as 0.2.0 gave them. It is replaced although
/// its file is unchanged, so its user has not given up its root layer.
pub(crate) fn has_copied_secrets(attachments: &Attachments) -> bool {
    attachments.copies.iter().any(|copy| copy.path.starts_with("/run/secrets/"))
}

/// Whether the application may have a network with its own name that its file does not describe. If a service
/// of a compose file had several networks, 0.1.0 put all services into that one.
pub(crate) fn may_have_common_network(wanted: &ApplicationSpec) -> bool {
    let all = || wanted.services.iter().chain(&wanted.jobs);
    let is_declared = |name: &str| wanted.networks.iter().any(|network| network.name == name);
    wanted.together
        && all().any(|service| !service.attachments.more_nics.is_empty())
        // The default network gets this name if the usual one is that of an external network.
        && !is_declared(&format!("{}-default", wanted.name))
        && !is_declared(&wanted.name)
        && all().flat_map(|it| it.attachments.nics(&it.spec)).all(|nic| nic.network != wanted.name)
}
