//! The published ports of a VM that other hosts pass on to it.

use blixard_api::port_scope::PortScope;
use blixard_netd_api::routing::RemotePort;

use crate::plan::vm::port_spec;
use crate::{State, VmRecord};

impl State {
    /// The entries for the hosts on which this VM does not run.
    pub fn remote_ports(&self, vm: &VmRecord) -> Vec<RemotePort> {
        let Some(nic) = &vm.nic else { return Vec::new() };
        let ports = vm.attachments.ports.iter();
        let ports = ports.filter(|port| port.scope == Some(PortScope::Cluster) && !port.is_unreachable());
        ports.map(|port| RemotePort { port: port_spec(port), targets: nic.addresses() }).collect()
    }
}
