//! Adapts replies to the command lines of earlier releases.

use blixard_api::vm::VmView;

/// The program that makes a call, as far as replies depend on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Client {
    /// Any program that needs no adapted replies.
    #[default]
    Current,
    /// The command line of version 0.1.0.
    V0_1,
}

impl Client {
    /// Recognises a client by its header `User-Agent`.
    pub fn of(user_agent: Option<&str>) -> Self {
        if user_agent == Some("blixard/0.1.0") { Self::V0_1 } else { Self::Current }
    }

    /// A VM as this client gets it in a list.
    pub(super) fn listed(self, mut vm: VmView) -> VmView {
        if self == Self::V0_1 {
            // Its `apply` would remove a label that is not in the file, and thereby start finished VMs again.
            vm.spec.labels.remove("blixard.data");
        }
        vm
    }
}
