//! Checks what a new or changed VM asks of the network: an address and published ports.

use std::collections::BTreeSet;

use blixard_api::attachments::{Attachments, Port};
use blixard_api::nic::NICS_MAX;
use blixard_api::vm::VmSpec;
use blixard_api::{Detail, ProjectStr, docker_names, guest_names};
use blixard_netd_api::{PortSpec, listening};
use nix::unistd::User;

use crate::host::plan::port_spec;
use crate::operations::Failure;
use crate::operations::authz::Grant;
use crate::operations::error::detail;
use crate::state::{DEFAULT_NETWORK, NO_NETWORK, NetworkRecord, Refusal, State as ClusterState};

/// Most entries in the list of published ports.
const PORT_RANGES_MAX: usize = 256;
/// Most published ports of a VM. netd has the same limit.
const PORTS_MAX: u32 = 16_384;

/// Checks the networks, names and published ports of a new VM, and writes networks and ports in one form.
pub fn check(
    state: &ClusterState,
    project: &ProjectStr,
    spec: &mut VmSpec,
    attachments: &mut Attachments,
    found: &mut Vec<Detail>,
) {
    let first = spec.network.iter_mut().map(|name| ("spec.network", name));
    let more = attachments.more_nics.iter_mut().map(|nic| ("attachments.more_nics", &mut nic.network));
    for (field, name) in first.chain(more).take(NICS_MAX) {
        match own_name(state, project, name) {
            Ok(own) => *name = own,
            Err(text) => found.push(detail(field, "not_found", text)),
        }
    }
    guest_names::check(spec, attachments, found);
    let network = spec.network.as_deref().unwrap_or(DEFAULT_NETWORK);
    let mut wrong = |field: &str, code: &str, text: String| {
        found.push(detail(format!("attachments.{field}"), code, text));
    };
    if network == NO_NETWORK && (attachments.address.is_some() || !attachments.ports.is_empty()) {
        let field = if attachments.address.is_some() { "address" } else { "ports" };
        wrong(field, "bad_format", "a VM without a network has neither an address nor ports".into());
    }
    // As in Docker, there is nothing to publish then.
    attachments.publish_exposed &= network != NO_NETWORK;
    if attachments.ports.len() > PORT_RANGES_MAX {
        let text = format!("{} entries, at most {PORT_RANGES_MAX} are allowed", attachments.ports.len());
        return wrong("ports", "out_of_range", text);
    }
    let count: u32 = attachments.ports.iter().map(|port| u32::from(port.count)).sum();
    if count > PORTS_MAX {
        wrong("ports", "out_of_range", format!("{count} ports, at most {PORTS_MAX} are allowed"));
    }
    let mut ports: Vec<Port> = Vec::with_capacity(attachments.ports.len());
    for port in attachments.ports.drain(..).map(Port::normalized) {
        if let Err(problem) = port.check() {
            wrong("ports", "out_of_range", format!("{port}: {problem}"));
        }
        if port.address.is_some_and(|address| address.is_multicast()) {
            wrong("ports", "bad_format", format!("{port}: not the address of a host"));
        }
        // Compose files often name 0.0.0.0 and [::].
        if port.host == 0 || !ports.contains(&port) {
            ports.push(port);
        }
    }
    attachments.ports = ports;
}

/// The name of the network that a user means, who may know it by the name that Docker gives it.
fn own_name(state: &ClusterState, project: &ProjectStr, name: &str) -> Result<String, String> {
    let exists =
        |name: &str| name == DEFAULT_NETWORK || state.network(&state.network_name(project, name)).is_some();
    if name == NO_NETWORK || exists(name) {
        return Ok(name.to_owned());
    }
    if name == "host" || name.starts_with("container:") {
        return Err(format!(
            "{name:?}: a VM cannot share its network stack; leave it out, and publish ports"
        ));
    }
    docker_names::network(name).filter(|own| exists(own)).ok_or_else(|| {
        let mut known: BTreeSet<&str> = state.networks_of(project).map(NetworkRecord::own_name).collect();
        known.extend([DEFAULT_NETWORK, NO_NETWORK]);
        let known: Vec<&str> = known.into_iter().collect();
        format!("there is no network {name:?}; use one of {}", known.join(", "))
    })
}

/// Why a command was refused, without names that the caller may not see.
pub fn shown_to(caller: &Grant, mut refusal: Refusal) -> Refusal {
    if let Refusal::Network(network) = &mut refusal
        && let Some(owner) = network.owner_mut()
        && owner.project.as_ref().is_some_and(|project| !caller.sees(project))
    {
        owner.vm = None;
    }
    refusal
}

/// Refuses published ports on which a process of this host listens.
///
/// # Errors
/// 409 with the user of the process.
pub async fn refuse_listening(api: &crate::operations::Api, ports: &[Port]) -> Result<(), Failure> {
    let fixed: Vec<&Port> = ports.iter().filter(|port| port.host > 0 && port.choice == 0).collect();
    // The sockets of the tunnels belong to no process that the user could find.
    fixed.iter().try_for_each(|port| api.consensus.replica().state().check_mesh_ports(port))?;
    let ports: Vec<PortSpec> = fixed.into_iter().map(port_spec).collect();
    if ports.is_empty() {
        return Ok(());
    }
    let look = move || {
        // If this cannot be read, netd decides when it publishes the ports.
        let sockets = listening::read().unwrap_or_default();
        let taken = sockets.iter().find_map(|socket| {
            let port = ports.iter().find_map(|ports| socket.taken(ports))?;
            Some((port, *socket))
        });
        taken.map(|(port, socket)| (port, socket, User::from_uid(socket.uid.into()).ok().flatten()))
    };
    let taken = tokio::task::spawn_blocking(look).await.unwrap_or_default();
    let Some((port, socket, user)) = taken else { return Ok(()) };
    let protocol = match socket.protocol {
        blixard_netd_api::Protocol::Tcp => "tcp",
        blixard_netd_api::Protocol::Udp => "udp",
    };
    let user = user.map_or_else(|| format!("number {}", socket.uid), |user| user.name);
    Err(Failure::conflict(format!(
        "the port {port}/{protocol} belongs to a process of the host, of the user {user}"
    ))
    .suggest(format!("choose another port, or look for the process: sudo ss -lnp 'sport = :{port}'")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_normalized_and_all_invalid_ones_are_reported() {
        let state = ClusterState::default();
        let spec = |network: &str| {
            serde_json::from_str(&format!(r#"{{"image":"i","network":"{network}"}}"#)).unwrap()
        };
        let check = |network: &str, json: &str| {
            let (mut attachments, mut found) = (serde_json::from_str(json).unwrap(), vec![]);
            super::check(&state, "p".into(), &mut spec(network), &mut attachments, &mut found);
            (attachments.ports, found.into_iter().map(|detail| detail.field).collect::<Vec<_>>())
        };
        let both = r#"{"ports":[{"address":"127.0.0.1","host":80,"vm":80},{"address":"::ffff:127.0.0.1","host":80,"vm":80}]}"#;
        assert_eq!(check("default", both), (vec!["127.0.0.1:80:80".parse().unwrap()], vec![]));
        let wrong = r#"{"address":"fd00::1","ports":[{"vm":0},{"host":65535,"vm":1,"count":2},{"address":"224.0.0.1","vm":1}]}"#;
        assert_eq!(
            check("default", wrong).1,
            ["attachments.address"].into_iter().chain(["attachments.ports"; 3]).collect::<Vec<_>>()
        );
        assert_eq!(check("none", both).1, ["attachments.ports"]);
        assert_eq!(check("nowhere", "{}").1, ["spec.network"]);
        let many = r#"{"ports":[{"host":1,"vm":1,"count":20000,"protocol":"udp"}]}"#;
        assert_eq!(check("default", many).1, ["attachments.ports"]);
    }
}
