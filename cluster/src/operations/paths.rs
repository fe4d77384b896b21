//! What `doctor` finds about the mesh. Only a test of the paths can be `bad`: the VMs of a host run without
//! the mesh.

use std::time::Duration;

use blixard_api::server::Finding;
use blixard_doctor::{BAD, OK, WARNING, finding};
use blixard_netd_api::routing::{MeshIndex, MeshSpec, PROBE_PORT, PeerSpec, RoutingUpdate};
use futures::future::join_all;
use futures::{StreamExt, stream};
use http::Method;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::{Api, Failure};
use crate::member_client::Question;
use crate::paths::diagnosis::{End, Received, check_links, diagnose};
use crate::paths::history::Health;
use crate::paths::probe::{Outcome, PROBE_MAX};
use crate::paths::{Listener, path, peers};
use crate::state::NodeId;

/// Most paths that a request probes at once.
const PROBES_AT_ONCE: usize = 256;
/// Time for the probes of all paths.
const PROBING_MAX: Duration = Duration::from_secs(6);
/// How long both ends of a broken path send and listen. WireGuard repeats a handshake after 5 s.
const OBSERVATION: Duration = Duration::from_secs(7);
/// Time to find a cause. With [`PROBING_MAX`], it is less than another node waits for the checks.
const DIAGNOSIS_MAX: Duration = Duration::from_secs(12);
/// Most broken paths whose cause is sought, and most items that a finding lists.
const DETAILS_MAX: usize = 16;

/// Limits how many requests probe at once.
static PERMITS: Semaphore = Semaphore::const_new(4);

impl Api {
    /// The place of this node in the mesh, and what netd cannot put into effect.
    pub(super) fn mesh_findings(&self) -> Vec<Finding> {
        let (is_alone, outside) = {
            let state = self.consensus.replica().state();
            (state.nodes().count() < 2, state.mesh_problem(self.consensus.node()))
        };
        let mut findings = Vec::new();
        match &outside {
            _ if is_alone => {}
            None => findings.push(finding("mesh", OK, "this node is in it", None)),
            Some(problem) => {
                let fix = "follow the advice in the message; blixard cluster mesh shows all nodes";
                findings.push(finding(
                    "mesh",
                    WARNING,
                    format!("this node is outside: {problem}"),
                    Some(fix),
                ));
            }
        }
        let status = self.local.routed().status.unwrap_or_default();
        let mut problems: Vec<String> = status.problems.iter().map(|(_, problem)| problem.clone()).collect();
        problems.retain(|problem| !outside.as_ref().is_some_and(|shown| shown.contains(problem)));
        problems.dedup();
        if !problems.is_empty() {
            let fix = "follow the advice in the message; netd tries again by itself";
            findings.push(finding("routing", WARNING, list(problems, "; "), Some(fix)));
        }
        findings.extend(self.local.link_report().map(|report| match report.problems.as_slice() {
            [] => finding("hosts behind NAT", OK, "blixard-link runs; blixard node ls shows the paths", None),
            problems => finding("hosts behind NAT", BAD, problems.join("; "), Some(&check_links())),
        }));
        if let Listener::Failed(problem) = self.paths.listener() {
            let fix = format!("move the program that has the port: sudo ss -lntup sport = {PROBE_PORT}");
            findings.push(finding("path probes", WARNING, problem, Some(&fix)));
        }
        findings
    }

    /// The paths that the probes in the background have found broken.
    pub(super) fn broken_paths(&self) -> Option<Finding> {
        let broken = self.paths.history().with(Health::Broken);
        let found = format!("the mesh loses packets to or from {}", self.names_of_nodes(&broken));
        (!broken.is_empty()).then(|| finding("paths", WARNING, found, Some("blixard doctor --cluster")))
    }

    /// Tests the paths to all other nodes.
    pub(super) async fn test_paths(&self) -> Vec<Finding> {
        let here = self.consensus.node();
        let (mesh, all, others) = {
            let state = self.consensus.replica().state();
            let Some(mesh) = self.paths.mesh(&state, here) else { return Vec::new() };
            let all: Vec<_> = peers(&state, here).map(|(node, peer)| (node, path(&mesh, &peer))).collect();
            (mesh, all, state.nodes().count().saturating_sub(1))
        };
        let Ok(_permit) = PERMITS.try_acquire() else {
            let found = "not tested: the node is busy with other tests";
            return vec![finding("paths", WARNING, found, Some("try again"))];
        };
        let wanted = all.len();
        let probes = stream::iter(all).map(|(node, path)| async move { (node, path.probe().await) });
        let results: Vec<_> =
            probes.buffer_unordered(PROBES_AT_ONCE).take_until(sleep(PROBING_MAX)).collect().await;
        let mut failed: Vec<NodeId> = results.iter().filter(|r| r.1 != Outcome::Works).map(|r| r.0).collect();
        failed.sort_unstable();
        let further = failed.split_off(failed.len().min(DETAILS_MAX));
        let causes = join_all(failed.into_iter().map(|node| self.examine_path(&mesh, node))).await;
        let mut findings: Vec<Finding> = causes.into_iter().flatten().collect();
        let working = results.len() - findings.len() - further.len();
        let mut found = format!("{working} of {others} work in both directions");
        if wanted < others {
            found += &format!("; nodes that are not up or have no tunnel: {}", others - wanted);
        }
        if results.len() < wanted {
            found += &format!("; not tested in time: {}", wanted - results.len());
        }
        if !further.is_empty() {
            found += &format!("; probes also fail for {}", self.names_of_nodes(&further));
        }
        findings.push(if further.is_empty() && results.len() == wanted {
            finding("paths", OK, found, None)
        } else {
            finding("paths", WARNING, found, Some("repair the paths that are shown, and try again"))
        });
        findings
    }

    /// Finds out why a probe has failed. `None` if the path works now.
    async fn examine_path(&self, mesh: &MeshSpec, node: NodeId) -> Option<Finding> {
        let peer = self.consensus.replica().state().peer_spec_from(self.consensus.node(), node)?;
        let name = self.consensus.name_of(node);
        let check = format!("path to {name}");
        let route = format!("/v1/paths/{}", self.consensus.node());
        let question = Question::new(Method::GET, route).within(DIAGNOSIS_MAX);
        let both = async {
            let (here, there) =
                self.observe(mesh, &peer, self.forward_json("it leads to", node, question)).await?;
            Ok::<(Received, Received), Failure>((here, there?.value))
        };
        let again = async {
            sleep(OBSERVATION.saturating_sub(PROBE_MAX)).await;
            path(mesh, &peer).probe().await
        };
        let (both, outcome) = tokio::join!(timeout(DIAGNOSIS_MAX, both), again);
        let both = both.unwrap_or_else(|_| Err(Failure::timeout("a node or its agent does not answer")));
        let (found, fix) = match (outcome, both) {
            (Outcome::Works, _) | (Outcome::OnlyTcp, Ok((Received::Large, Received::Large))) => return None,
            (_, Ok((here, there))) => {
                let here = End { name: &self.node_name, endpoint: mesh.endpoint, received: here };
                diagnose(mesh, here, End { name: &name, endpoint: peer.endpoint, received: there }, outcome)
            }
            (_, Err(failure)) => (
                format!("the probe fails: {}", failure.body.message),
                "see the other checks of both nodes".into(),
            ),
        };
        Some(finding(&check, if outcome == Outcome::Fails { BAD } else { WARNING }, found, Some(&fix)))
    }

    /// This node's part when another one examines the path to it.
    pub(crate) async fn observe_path(&self, node: NodeId) -> Result<Received, Failure> {
        let ends = {
            let state = self.consensus.replica().state();
            state.mesh_spec(self.consensus.node()).zip(state.peer_spec(node))
        };
        let missing = || Failure::unavailable(format!("node {} has no such tunnel yet", self.node_name));
        let (mesh, peer) = ends.ok_or_else(missing)?;
        Ok(self.observe(&mesh, &peer, sleep(OBSERVATION)).await?.0)
    }

    /// Sends datagrams to a peer until `work` ends, and returns what has come from it meanwhile.
    async fn observe<T>(
        &self,
        mesh: &MeshSpec,
        peer: &PeerSpec,
        work: impl Future<Output = T>,
    ) -> Result<(Received, T), Failure> {
        let failed = |what: &str| Failure::unavailable(format!("node {} {what}", self.node_name));
        let (paths, sender) = (&self.paths, mesh.address(peer.index));
        if paths.listener() != Listener::Listens {
            return Err(failed("does not listen for probes"));
        }
        let (before, encrypted) = (paths.arrivals.of(sender), self.encrypted_bytes(mesh, peer.index).await?);
        let result = path(mesh, peer).sending(work).await;
        let result = result.map_err(|error| failed(&format!("cannot use its tunnel: {error}")))?;
        let after = paths.arrivals.of(sender);
        let received = if after.large > before.large {
            Received::Large
        } else if after.all > before.all {
            Received::Small
        } else if self.encrypted_bytes(mesh, peer.index).await? > encrypted {
            Received::Encrypted
        } else {
            Received::Nothing
        };
        Ok((received, result))
    }

    /// The bytes that WireGuard has received from a peer.
    async fn encrypted_bytes(&self, mesh: &MeshSpec, peer: MeshIndex) -> Result<u64, Failure> {
        if !mesh.encrypted {
            return Ok(0);
        }
        let question = RoutingUpdate { base: Some(0), count_received: true, ..RoutingUpdate::default() };
        let status = self.agent.route(question).await?;
        let bytes = status.received.iter().find(|(index, _)| *index == peer).map(|(_, bytes)| *bytes);
        bytes.ok_or_else(|| Failure::unavailable(format!("WireGuard on {} lacks the peer", self.node_name)))
    }

    fn names_of_nodes(&self, nodes: &[NodeId]) -> String {
        list(nodes.iter().map(|node| self.consensus.name_of(*node)).collect(), ", ")
    }
}

fn list(mut items: Vec<String>, separator: &str) -> String {
    if items.len() > DETAILS_MAX {
        let more = items.split_off(DETAILS_MAX).len();
        items.push(format!("and {more} more"));
    }
    items.join(separator)
}
