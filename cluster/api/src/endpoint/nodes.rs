//! The endpoints for nodes.

use super::prelude::*;
use crate::{cluster, drain, placement, server};

const GROUP: Group = Group { name: "nodes", description: "The members of the cluster." };

endpoints! {
    /// List the nodes
    ListNodes: GET "/v1/nodes", NodeRead,
        NoBody => PageOf<cluster::NodeView>, [Consistent];

    /// Read a node
    GetNode: GET "/v1/nodes/{name}", NodeRead,
        NoBody => Json<cluster::NodeView>, [Consistent, Tagged];

    /// Place no more VMs on a node
    CordonNode: POST "/v1/nodes/{name}:cordon", NodeCordon,
        IgnoredBody => Json<cluster::NodeView>, [Keyed, Repeatable, Conditional, Tagged];

    /// Place VMs on a node again, and end a drain
    UncordonNode: POST "/v1/nodes/{name}:uncordon", NodeUncordon,
        IgnoredBody => Json<cluster::NodeView>, [Keyed, Repeatable, Conditional, Tagged];

    /// Move the VMs of a node away
    DrainNode: POST "/v1/nodes/{name}:drain", NodeDrain,
        OptionalJson<placement::DrainNode> => Json<cluster::NodeView>, [Keyed, Conditional, Tagged];

    /// Read what a drain does with each VM of a node
    GetDrainPlan: GET "/v1/nodes/{name}/drain-plan", NodeRead,
        NoBody => ArrayOf<drain::DrainedVm>, [
            Note("This is the plan for a drain that is requested now. It changes when the free room does."),
            Query("with", Texts(None), "Further nodes that are drained. Their VMs are listed too."),
        ];

    /// Read what is left on a drained node
    GetDrainStatus: GET "/v1/nodes/{name}/drain-status", NodeRead,
        NoBody => Json<drain::DrainStatus>, [
            Note("The host can be rebooted or replaced when no VM, no volume and no unfinished move is left."),
            Query("with", Texts(None), "Further nodes that are drained. What they have is listed too."),
        ];

    /// Announce that the host of a node reboots
    AnnounceNodeReboot: POST "/v1/nodes/{name}:reboot", NodeReboot,
        Json<placement::RebootNode> => Json<cluster::NodeView>, [
            Note("Its VMs are not started elsewhere in that time. The operator reboots the host."),
            Keyed, Conditional, Tagged,
        ];

    /// Declare that nothing runs on a node any more
    DeclareNodeDown: POST "/v1/nodes/{name}:down", NodeDown,
        IgnoredBody => Json<cluster::NodeView>, [
            Note("The cluster does not verify this. The only node of a cluster cannot be declared down."),
            Keyed, Conditional, Tagged,
        ];

    /// Remove a node from the cluster
    DeleteNode: DELETE "/v1/nodes/{name}", NodeDelete,
        NoBody => Json<cluster::NodeView>, [
            Note("While a living node has the last copy of an image or a kernel, the request waits for 10 s. \
                  It then gets 409 with details of the code `last_copy`, and can be repeated."),
            Query("force", Flag, "Give up last copies, and kept disks."),
            Keyed, NotRepeated, Conditional, Tagged,
        ];

    /// Check the host of a node, and its paths to other nodes
    CheckNode: GET "/v1/nodes/{name}/doctor", NodeRead,
        NoBody => ArrayOf<server::Finding>, [];

    /// Read what a node offers to the scheduler
    GetNodePolicy: GET "/v1/nodes/{name}/policy", NodeRead,
        NoBody => Json<placement::NodePolicy>, [Tagged];

    /// Set what a node offers to the scheduler
    PutNodePolicy: PUT "/v1/nodes/{name}/policy", NodeConfigure,
        Json<placement::NodePolicy> => Json<cluster::NodeView>, [Keyed, Conditional, Tagged];
}
