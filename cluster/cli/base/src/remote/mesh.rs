//! Waits until nodes have set up their tunnels, and tells the user about those that are outside the mesh.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::mesh::{MeshNode, MeshView};

use super::context::Context;
use super::poll::until;
use crate::output::printable;

/// Longest wait for the reports of nodes.
const REPORTS_MAX: Duration = Duration::from_secs(10);

/// The mesh, once no node is pending or the time is over. `None` if the request fails.
pub async fn settled(context: &Context) -> Option<MeshView> {
    let look = async || match context.client.call(endpoint::GetMesh.at([])).await {
        Ok(mesh) if mesh.nodes.iter().any(|node| node.pending) => None,
        answer => Some(answer.ok()),
    };
    match until(REPORTS_MAX, "some nodes are pending", look).await {
        Ok(mesh) => mesh,
        Err(_) => context.client.call(endpoint::GetMesh.at([])).await.ok(),
    }
}

/// Names the nodes that are outside the mesh. That is no error, because they run VMs all the same.
pub async fn warn_of_outsiders(context: &Context) {
    for MeshNode { name, problem, .. } in settled(context).await.into_iter().flat_map(|mesh| mesh.nodes) {
        if let Some(problem) = problem {
            let text = format!("warning: VMs on {name} do not reach VMs on other hosts: {problem}");
            context.output.note(&printable(&text));
        }
    }
}
