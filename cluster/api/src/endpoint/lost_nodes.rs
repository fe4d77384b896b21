//! The endpoints for hosts that are lost, or could be.

use super::prelude::*;
use crate::loss;

const GROUP: Group = Group {
    name: "lost-nodes",
    description: "What the loss of a host costs, and the removal of a lost one.",
};

endpoints! {
    /// List what each VM and volume of a node comes back from if its host is lost
    ListNodeLosses: GET "/v1/nodes/{name}/losses", NodeRead,
        NoBody => ArrayOf<loss::Loss>, [Consistent];

    /// Begin to remove a node whose host is gone for good
    RemoveLostNode: POST "/v1/nodes/{name}:remove-lost", NodeDelete,
        Json<loss::RemoveLostNode> => Json<loss::LostNodeRemoval>, [
            Note("A node that answers gets 409. The removal continues without the client. The caller also \
                  needs the actions that remove and restore the VMs and volumes."),
            Keyed, Conditional,
        ];

    /// Read the newest removal of a lost node, also after the node is gone
    GetLostNodeRemoval: GET "/v1/nodes/{name}/removal", NodeRead,
        NoBody => Json<loss::LostNodeRemoval>, [Consistent];
}
