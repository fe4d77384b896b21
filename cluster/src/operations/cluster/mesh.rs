//! Shows and changes the mesh, and tells when the hosts have the routing of a revision.

use std::net::Ipv4Addr;
use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::mesh::{MeshNode, MeshSettings, MeshView, UpdateMesh};
use blixard_api::network::Cidr;
use blixard_netd_api::NAMES_PORT;
use blixard_netd_api::routing::{MESH_PREFIX, PROBE_PORT};
use http::StatusCode;

use crate::mesh::{HostFacts, LAST_PORT, first_settings};
use crate::operations::error::detail;
use crate::operations::options::Freshness;
use crate::operations::{Api, Call, Failure, Input, Operation, Replied, conditions};
use crate::state::mesh::{MeshCommand, MeshRecord, MeshRefusal};
use crate::state::network::show;
use crate::state::{Command, NodeStatus, Resource, State};

/// Guests cannot send to the ports of the tunnels at any address, so those of DNS or NTP are not possible.
const PORT_MIN: u16 = 1024;
/// Longest wait for this host's routing. The node that asks waits a little longer.
const ROUTED_MAX: Duration = Duration::from_millis(2500);

impl Operation for endpoint::GetMesh {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<MeshView> {
        cx.api.at_least(freshness).await?;
        let state = cx.api.consensus.replica().state();
        Ok(conditions::read_answer(&state, &Resource::Cluster, view(&state)))
    }
}

impl Operation for endpoint::UpdateMesh {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<UpdateMesh>) -> Replied<MeshView> {
        let mut parsed = body.parse()?;
        if let Some(wanted) = &parsed.value {
            for (field, port) in
                [("vxlan_port", wanted.vxlan_port), ("wireguard_port", wanted.wireguard_port)]
            {
                if port.is_some_and(|it| {
                    !(PORT_MIN..=LAST_PORT).contains(&it) || [NAMES_PORT, PROBE_PORT].contains(&it)
                }) {
                    let text = format!(
                        "{PORT_MIN} to {LAST_PORT} are allowed, except {NAMES_PORT} and {PROBE_PORT}"
                    );
                    parsed.details.push(detail(field, "out_of_range", text));
                }
            }
            if wanted.range.as_deref().is_some_and(|text| read_range(text).is_none()) {
                let text = "a private IPv4 range with a prefix of 18 bits is needed, such as 10.47.192.0/18";
                parsed.details.push(detail("range", "bad_format", text));
            }
        }
        let wanted = parsed.complete()?;
        let (revision, _) = match cx.recall(body.bytes())? {
            (_, Some(kept)) => kept,
            (key, None) => {
                let command = cx.api.mesh_change(&wanted).await?;
                cx.api.propose(key, cx.guarded(Resource::Cluster, command)?).await?
            }
        };
        let state = cx.api.consensus.replica().state();
        Ok(conditions::change_answer(&state, &Resource::Cluster, StatusCode::OK, revision, view(&state)))
    }
}

/// The first address of a range that the internet does not use (RFC 1918, 6598 and 2544).
fn read_range(text: &str) -> Option<Ipv4Addr> {
    let cidr: Cidr = text.parse().ok()?;
    let first = Ipv4Addr::from_bits(cidr.bounds().0);
    let is_private = first.is_private() || matches!(first.octets(), [100, 64..=127, ..] | [198, 18..=19, ..]);
    (is_private && cidr.prefix == MESH_PREFIX).then_some(first)
}

fn view(state: &State) -> MeshView {
    let settings = state.mesh().map(|mesh| {
        let [range, range6] = mesh.subnets().map(show);
        let MeshRecord { encrypted, vxlan_port, wireguard_port, .. } = **mesh;
        MeshSettings { encrypted, range, range6, vxlan_port, wireguard_port }
    });
    let nodes = state.nodes().map(|node| {
        let is_up = node.offer.status == NodeStatus::Up;
        MeshNode {
            name: node.name.clone(),
            endpoint: node.endpoint().filter(|_| !node.is_behind_nat()),
            address: state.mesh_spec(node.id).map(|mesh| mesh.address(mesh.index).into()),
            edge: state.is_edge(node.id),
            in_mesh: is_up && state.is_in_mesh(node.id),
            pending: is_up && state.awaits_tunnels(node.id),
            problem: if is_up {
                state.mesh_problem(node.id)
            } else {
                Some("it does not respond; see blixard node ls".into())
            },
        }
    });
    MeshView { settings, nodes: nodes.collect() }
}

impl Api {
    /// What of this host the tunnels must fit.
    pub(crate) fn facts_of_host(&self) -> HostFacts {
        HostFacts::read(&self.node_name, self.local.routed().status.map(|status| status.lacks_wireguard))
    }

    /// The same of all hosts, and the names of the nodes that neither answer nor are down.
    pub(crate) async fn facts_of_hosts(&self) -> (Vec<HostFacts>, Vec<String>) {
        let (mut hosts, silent) =
            self.ask_those(|node| node.offer.status != NodeStatus::Down, "/v1/host-facts").await;
        hosts.push(self.facts_of_host());
        (hosts, silent)
    }

    /// The command for a change that all hosts can follow.
    pub(super) async fn mesh_change(&self, wanted: &UpdateMesh) -> Result<Command, Failure> {
        self.catch_up().await?;
        let (hosts, silent) = self.facts_of_hosts().await;
        let state = self.consensus.replica().state();
        let (from, range) = (state.mesh().map(|mesh| **mesh), wanted.range.as_deref().and_then(read_range));
        let base = from.or_else(|| first_settings(&state, &hosts, range)).ok_or_else(|| {
            Failure::conflict("the hosts or the networks use all ranges that the cluster chooses for tunnels")
                .suggest("name a free one: blixard cluster mesh --range ADDRESS/18")
        })?;
        let to = MeshRecord {
            range: range.unwrap_or(base.range),
            range6: base.range6,
            encrypted: wanted.encrypted.unwrap_or(base.encrypted),
            vxlan_port: wanted.vxlan_port.unwrap_or(base.vxlan_port),
            wireguard_port: wanted.wireguard_port.unwrap_or(base.wireguard_port),
        };
        if to.vxlan_port == to.wireguard_port {
            return Err(Failure::field(
                "vxlan_port",
                "out_of_range",
                "VXLAN and WireGuard need different ports",
            ));
        }
        // Such a host would keep its old tunnels, and its VMs would be cut off.
        if let Some(name) = silent.first().filter(|_| from.is_some_and(|from| from != to)) {
            return Err(Failure::conflict(format!(
                "node {name} does not answer, so it cannot follow the change"
            ))
            .suggest("try again when it is back or counts as down: blixard node ls"));
        }
        let begins_to_encrypt = to.encrypted && !base.encrypted && state.needs_mesh();
        let objection = hosts.iter().find_map(|host| {
            host.objection_to_encryption().filter(|_| begins_to_encrypt).or_else(|| host.objection(from, &to))
        });
        match objection {
            Some((cause, step)) => Err(Failure::conflict(cause).suggest(step)),
            None => Ok(Command::Mesh(MeshCommand::Configure { from, to })),
        }
    }

    /// Waits until this host has the routing of a revision. Returns the node's name if it takes too long.
    pub(crate) async fn until_routed_here(&self, revision: u64) -> Option<String> {
        let mut changes = self.local.routed_changes();
        let waited = tokio::time::timeout(ROUTED_MAX, changes.wait_for(|routed| routed.revision >= revision));
        (!matches!(waited.await, Ok(Ok(())))).then(|| self.node_name.clone())
    }

    /// Waits briefly until all nodes that are not down have the routing of a revision. Returns the others.
    pub(crate) async fn until_routed(&self, revision: u64) -> Vec<String> {
        let path = format!("/v1/routing/{revision}");
        let others = self.ask_those(|node| node.offer.status != NodeStatus::Down, &path);
        let (own, (late, silent)): (_, (Vec<Option<String>>, _)) =
            tokio::join!(self.until_routed_here(revision), others);
        late.into_iter().flatten().chain(own).chain(silent).collect()
    }
}

impl From<MeshRefusal> for Failure {
    fn from(refusal: MeshRefusal) -> Self {
        Self::conflict(refusal.to_string()).suggest(match refusal {
            MeshRefusal::RangeTaken { .. } => "name another range",
            MeshRefusal::PortTaken(_) => "name another port",
            MeshRefusal::InRange { .. } => {
                "name other addresses, or move the tunnels: blixard cluster mesh --range ADDRESS/18"
            }
            MeshRefusal::TunnelPort(_) => {
                "publish another port, or move the tunnels: blixard cluster mesh --help"
            }
            MeshRefusal::MixedFamilies => "give all nodes addresses of one kind, or keep the mesh encrypted",
            MeshRefusal::NatNeedsEncryption => "blixard cluster mesh --encrypted",
            MeshRefusal::LinkPortTaken(_) => {
                "find it with blixard ps or blixard cluster mesh, and use another"
            }
            MeshRefusal::LinkPort(_) => "name another port",
            MeshRefusal::LastReachable => "add a node that has an address first, or remove the others",
        })
    }
}
