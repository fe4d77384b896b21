//! Operations on nodes.

use blixard_api::cluster::NodeView;
use blixard_api::placement::{DrainNode, NodePolicy, RebootNode};
use blixard_api::server::Finding;

use crate::operation::{Operation, op};
use crate::parameters::CONSISTENT;
use crate::schemas::{array, one, page};

pub fn all() -> Vec<Operation> {
    let change = |request, id, summary| op(request, id, summary).changes().ok(one::<NodeView>);
    vec![
        op("GET /v1/nodes", "listNodes", "List the nodes").shared(CONSISTENT).ok(page::<NodeView>),
        op("GET /v1/nodes/{name}", "getNode", "Read a node").reads(one::<NodeView>),
        change("DELETE /v1/nodes/{name}", "deleteNode", "Remove a node from the cluster"),
        change("POST /v1/nodes/{name}:cordon", "cordonNode", "Place no more VMs on a node"),
        change(
            "POST /v1/nodes/{name}:uncordon",
            "uncordonNode",
            "Place VMs on a node again, and end a drain",
        ),
        change("POST /v1/nodes/{name}:drain", "drainNode", "Move the VMs of a node away")
            .optional_body(one::<DrainNode>),
        change(
            "POST /v1/nodes/{name}:reboot",
            "announceNodeReboot",
            "Announce that the host of a node reboots",
        )
        .note("Its VMs are not started elsewhere in that time. The operator reboots the host.")
        .body(one::<RebootNode>),
        change(
            "POST /v1/nodes/{name}:down",
            "declareNodeDown",
            "Declare that nothing runs on a node any more",
        )
        .note("The cluster does not verify this. The only node of a cluster cannot be declared down."),
        op("GET /v1/nodes/{name}/doctor", "checkNode", "Check the host of a node").ok(array::<Finding>),
        op("GET /v1/nodes/{name}/policy", "getNodePolicy", "Read what a node offers to the scheduler")
            .tagged()
            .ok(one::<NodePolicy>),
        change("PUT /v1/nodes/{name}/policy", "putNodePolicy", "Set what a node offers to the scheduler")
            .body(one::<NodePolicy>),
    ]
}
