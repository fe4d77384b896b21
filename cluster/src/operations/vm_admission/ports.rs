//! Keeps the ports that hosts need themselves from VMs and services.

use blixard_api::attachments::{Port, Protocol};
use blixard_policy::Action;

use crate::operations::Failure;
use crate::operations::authz::Grant;
use crate::state::State;

/// Port of SSH.
const SSH: u16 = 22;

/// Refuses new published ports with which a VM would take over the administration of hosts. A VM could get
/// such a port while the process that listens on it restarts.
///
/// # Errors
/// 409 for the ports of nodes, 403 for that of SSH unless the caller may publish it, 422 for `::1`.
pub(in crate::operations) fn permit(
    caller: &Grant,
    state: &State,
    ports: &[Port],
    before: &[Port],
) -> Result<(), Failure> {
    let mut unreachable = ports.iter().filter(|port| port.is_unreachable() && !before.contains(port));
    if let Some(port) = unreachable.find(|port| !port.has_fallback(ports)) {
        let text = format!("{port}: Linux forwards no connections from ::1 to a VM; use 127.0.0.1");
        return Err(Failure::field("attachments.ports", "bad_format", text));
    }
    let has = |number: u16| {
        let new = ports.iter().filter(|port| port.host > 0 && !before.contains(port));
        new.filter(|port| port.protocol == Protocol::Tcp)
            .any(|port| (port.host..=port.last_choice()).contains(&number))
    };
    let mut nodes = state.nodes().filter_map(|node| Some((node, node.address?.port())));
    if let Some((node, port)) = nodes.find(|(_, port)| has(*port)) {
        let text = format!("the port {port}/tcp belongs to the node {}", node.name);
        return Err(Failure::conflict(text).suggest("publish another port"));
    }
    if has(SSH)
        && let Err(refused) = caller.need(Action::VmPublishSsh)
    {
        let text = format!("the port {SSH}/tcp is that of SSH on hosts, and {}", refused.body.message);
        return Err(Failure::denied(text).suggest(format!("publish another port: -p 2222:{SSH}")));
    }
    Ok(())
}
