//! Tests who is in the mesh, and that nothing else gets its addresses and ports.

use std::net::SocketAddr;

use super::*;
use crate::testing::{Cluster, create, network, tell};
use crate::{Command, JoinTokenRecord, MemberCommand, NodeFacts};

pub(crate) fn settings() -> MeshRecord {
    let (range, range6) = ("10.47.192.0".parse().unwrap(), "fd99::".parse().unwrap());
    MeshRecord { range, range6, encrypted: true, vxlan_port: 4797, wireguard_port: 4798 }
}

pub(crate) fn member(command: MemberCommand) -> Command {
    Command::Member(Box::new(command))
}

pub(crate) fn facts(node: NodeId, address: u8) -> Box<NodeFacts> {
    let address = Some(SocketAddr::from(([192, 0, 2, address], 7440)));
    let plain = NodeRecord::new(node, &format!("n{node}")).facts();
    Box::new(NodeFacts { address, feature_level: crate::feature_level(), ..plain })
}

pub(crate) fn join(cluster: &mut Cluster) -> NodeId {
    let node = cluster.state.cluster().unwrap().next_node;
    let token = JoinTokenRecord { sha256: node.to_string(), created_at_ms: 1, expires_at_ms: u64::MAX };
    cluster.run(member(MemberCommand::PutJoinToken(token))).unwrap();
    let facts = facts(node, node.0.try_into().unwrap());
    cluster.run(member(MemberCommand::Join { token: node.to_string(), facts })).unwrap();
    cluster.run(tell(node)).unwrap();
    node
}

/// The facts of a node that has no address.
pub(crate) fn behind_nat(node: NodeId) -> Box<NodeFacts> {
    Box::new(NodeFacts { address: None, link_key: Some("00".repeat(32)), ..*facts(node, 1) })
}

/// Reports as a node does. Returns whether that needed a command.
pub(crate) fn report(cluster: &mut Cluster, node: NodeId, key: Result<u8, &str>) -> bool {
    let problems = key.err().map(|text| (Key::Mesh, text.to_owned())).into_iter().collect();
    let status = RoutingStatus { key: key.ok().map(|byte| [byte; 32]), problems, ..RoutingStatus::default() };
    let news = cluster.state.mesh_spec(node).and_then(|spec| cluster.state.tunnel_news(node, &spec, &status));
    news.is_some_and(|command| cluster.run(Command::Mesh(command)).is_ok())
}

/// A cluster whose nodes are all in the mesh.
pub(crate) fn meshed(nodes: u64) -> Cluster {
    let mut cluster = Cluster::new(16);
    cluster.run(member(MemberCommand::Announce { node: NodeId(1), facts: facts(NodeId(1), 1) })).unwrap();
    cluster.run(Command::Mesh(MeshCommand::Form(settings()))).unwrap();
    for _ in 1..nodes {
        join(&mut cluster);
    }
    for node in (1..=nodes).map(NodeId) {
        report(&mut cluster, node, Ok(1));
    }
    cluster
}

#[test]
fn a_node_is_in_the_mesh_while_its_present_tunnels_work() {
    let mut cluster = meshed(1);
    assert_eq!((cluster.state.mesh_spec(NodeId(1)), cluster.state.mesh_problem(NodeId(1))), (None, None));
    let node = join(&mut cluster);
    let place = |cluster: &Cluster| (cluster.state.is_in_mesh(node), cluster.state.peer_spec(node).is_some());
    assert_eq!(place(&cluster), (false, false));
    assert!(report(&mut cluster, node, Err("no WireGuard")));
    assert_eq!(place(&cluster), (false, false));
    assert_eq!(cluster.state.mesh_problem(node).unwrap(), "no WireGuard");
    assert!(report(&mut cluster, node, Ok(1)) && !report(&mut cluster, node, Ok(1)));
    assert_eq!(place(&cluster), (true, true));
    assert!(report(&mut cluster, node, Err("busy")));
    assert_eq!(cluster.state.peer_spec(node).unwrap().key, Some([1; 32]));
    assert!(report(&mut cluster, node, Ok(1)));

    cluster.run(member(MemberCommand::Announce { node, facts: facts(node, 99) })).unwrap();
    assert_eq!(cluster.state.peer_spec(node).unwrap().endpoint.to_string(), "192.0.2.99");
    assert_eq!(place(&cluster), (false, true));
    assert!(report(&mut cluster, node, Ok(1)));
    for reason in [Some("blocked".to_owned()), None] {
        cluster.run(Command::Mesh(MeshCommand::Isolation { node, reason: reason.clone() })).unwrap();
        assert_eq!(place(&cluster), (reason.is_none(), true));
    }

    let index = cluster.state.peer(node).unwrap().index;
    cluster.run(member(MemberCommand::Remove { node })).unwrap();
    assert_eq!((cluster.state.peer(node), cluster.state.mesh_spec(NodeId(1))), (None, None));
    let next = join(&mut cluster);
    assert_ne!(cluster.state.peer(next).unwrap().index, index);
}

#[test]
fn the_mesh_shares_no_address_and_no_port_whichever_comes_first() {
    let mut cluster = meshed(2);
    let publish = |number: u128, port: &str| {
        let mut command = create(number, &format!("v{number}"));
        if let Command::CreateVm { attachments, .. } = &mut command {
            attachments.ports = vec![port.parse().unwrap()];
        }
        command
    };
    assert_eq!(cluster.vm(publish(1, "4797:80")).attachments.ports[0].host, 4797);
    assert_eq!(cluster.vm(publish(2, "4797-4800:53/udp")).attachments.ports[0].host, 4799);
    let from = MeshRecord { range: "10.64.64.0".parse().unwrap(), ..settings() };
    cluster.run(Command::Mesh(MeshCommand::Configure { from: Some(settings()), to: from })).unwrap();
    let facts = Box::new(NodeFacts { address: "[2001:db8::2]:7440".parse().ok(), ..*facts(NodeId(2), 2) });
    cluster.run(member(MemberCommand::Announce { node: NodeId(2), facts })).unwrap();

    let change = |to| Command::Mesh(MeshCommand::Configure { from: Some(from), to });
    for (command, reason) in [
        (publish(3, "4790-4797:4790-4797/udp"), "4797/udp belongs to the tunnels"),
        (network("a"), "10.64.97.0/29 overlaps with 10.64.64.0/18"),
        (change(MeshRecord { wireguard_port: 4799, ..from }), "4799/udp is published"),
        (change(MeshRecord { range: "10.88.64.0".parse().unwrap(), ..from }), "of the network \"default\""),
        (change(MeshRecord { encrypted: false, ..from }), "cannot mix"),
        (Command::Mesh(MeshCommand::Configure { from: None, to: settings() }), "the mesh"),
    ] {
        let refusal = cluster.run(command).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
    cluster.run(Command::Mesh(MeshCommand::Form(settings()))).unwrap();
    assert_eq!(**cluster.state.mesh().unwrap(), from);
}

#[test]
fn a_host_behind_nat_is_refused_where_its_link_could_not_work() {
    let join = |cluster: &mut Cluster| {
        let token = JoinTokenRecord { sha256: "nat".into(), created_at_ms: 1, expires_at_ms: u64::MAX };
        cluster.run(member(MemberCommand::PutJoinToken(token))).unwrap();
        let joined =
            cluster.run(member(MemberCommand::Join { token: "nat".into(), facts: behind_nat(NodeId(2)) }));
        joined.map(drop).map_err(|refusal| refusal.to_string())
    };
    let configure = |to| Command::Mesh(MeshCommand::Configure { from: Some(settings()), to });
    let on_link_port = MeshRecord { wireguard_port: 18056, ..settings() };

    let mut cluster = meshed(1);
    cluster.run(configure(on_link_port)).unwrap();
    assert!(join(&mut cluster).unwrap_err().contains("need the port 18056"));

    let mut cluster = meshed(1);
    let facts = Box::new(NodeFacts { address: "[2001:db8::1]:7440".parse().ok(), ..*facts(NodeId(1), 1) });
    cluster.run(member(MemberCommand::Announce { node: NodeId(1), facts })).unwrap();
    cluster.run(configure(MeshRecord { encrypted: false, ..settings() })).unwrap();
    assert!(join(&mut cluster).unwrap_err().contains("IPv6 addresses cannot have hosts behind NAT"));

    let mut cluster = meshed(1);
    join(&mut cluster).unwrap();
    assert!(cluster.run(configure(on_link_port)).unwrap_err().to_string().contains("18056 belongs to"));
}
