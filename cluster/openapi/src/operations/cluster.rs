//! Operations on the cluster as a whole.

use blixard_api::cluster::{
    Admission, Applicant, Authorities, ClusterStatus, DownLimit, InitCluster, JoinCluster, RaiseLevel,
    TransferLeader,
};

use crate::operation::{Operation, op};
use crate::schemas::one;

const LOCAL: &str = "Tokens cannot do this. Use the Unix socket of the node.";

pub fn all() -> Vec<Operation> {
    let status = one::<ClusterStatus>;
    let change = |request, id, summary| op(request, id, summary).changes().ok(status);
    vec![
        op("GET /v1/cluster", "getCluster", "Read the status of the cluster").reads(status),
        op("GET /v1/cluster/ca", "getAuthorities", "Read the certificates of the cluster's authority")
            .ok(one::<Authorities>)
            .fails(&[409]),
        op("POST /v1/cluster:init", "initCluster", "Let other nodes join this one")
            .note(LOCAL)
            .body(one::<InitCluster>)
            .keyed()
            .conditional()
            .ok(status),
        op("POST /v1/node:join", "joinCluster", "Let this node join a cluster")
            .note(LOCAL)
            .body(one::<JoinCluster>)
            .keyed()
            .conditional()
            .ok(one::<Admission>)
            .fails(&[507]),
        op("POST /v1/cluster:join", "admitNode", "Admit a new node")
            .note("A new node sends this request, with the secret of a join token instead of an API token.")
            .body(one::<Applicant>)
            .conditional()
            .ok(one::<Admission>)
            .fails(&[409, 507]),
        op("POST /v1/cluster:transfer-leader", "transferLeader", "Make another voter the leader")
            .body(one::<TransferLeader>)
            .keyed()
            .conditional()
            .ok(status)
            .fails(&[404]),
        change("POST /v1/cluster:rotate-authority", "rotateAuthority", "Begin to replace the authority"),
        change("POST /v1/cluster:limit-down", "limitDown", "Limit how many nodes are declared down")
            .body(one::<DownLimit>),
        change("POST /v1/cluster:raise-level", "raiseLevel", "Raise the feature level")
            .body(one::<RaiseLevel>),
    ]
}
