//! The endpoints for the cluster as a whole.

use super::prelude::*;
use crate::{cluster, mesh, rebalance, restore};

const GROUP: Group = Group { name: "cluster", description: "The cluster as a whole." };
const LOCAL: Property = Note("Tokens cannot do this. Use the Unix socket of the node.");

endpoints! {
    /// Read the status of the cluster
    GetCluster: GET "/v1/cluster", ClusterRead,
        NoBody => Json<cluster::ClusterStatus>, [Consistent, Tagged];

    /// Read the certificates of the cluster's authority
    GetAuthorities: GET "/v1/cluster/ca", CaRead,
        NoBody => Json<cluster::Authorities>, [Fails(&[409])];

    /// Let other nodes join this one
    InitCluster: POST "/v1/cluster:init", ClusterInit,
        Json<cluster::InitCluster> => Json<cluster::ClusterStatus>, [LOCAL, Keyed, NotRepeated, Conditional];

    /// Let this node join a cluster
    JoinCluster: POST "/v1/node:join", NodeJoin,
        Json<cluster::JoinCluster> => Json<cluster::Admission>,
        [LOCAL, Keyed, NotRepeated, Conditional, Fails(&[507])];

    /// Admit a new node
    AdmitNode: POST "/v1/cluster:join", NodeJoin,
        Json<cluster::Applicant> => Json<cluster::Admission>, [
            Note("A new node sends this request, with the secret of a join token instead of an API token."),
            JoinToken, Repeatable, Conditional, Fails(&[409, 507]),
        ];

    /// Make another voter the leader
    TransferLeader: POST "/v1/cluster:transfer-leader", ClusterTransferLeader,
        Json<cluster::TransferLeader> => Json<cluster::ClusterStatus>,
        [Keyed, NotRepeated, Conditional, Fails(&[404])];

    /// Begin to replace the authority
    RotateAuthority: POST "/v1/cluster:rotate-authority", ClusterRotateAuthority,
        NoBody => Json<cluster::ClusterStatus>, [Keyed, NotRepeated, Conditional, Tagged];

    /// Raise the feature level
    RaiseLevel: POST "/v1/cluster:raise-level", ClusterRaiseLevel,
        Json<cluster::RaiseLevel> => Json<cluster::ClusterStatus>, [Keyed, Repeatable, Conditional, Tagged];

    /// Limit how many nodes are declared down
    LimitDown: POST "/v1/cluster:limit-down", ClusterLimitDown,
        Json<cluster::DownLimit> => Json<cluster::ClusterStatus>, [Keyed, Repeatable, Conditional, Tagged];

    /// List moves that would even out the load of the nodes
    GetRebalancePlan: GET "/v1/cluster/rebalance-plan", NodeRead,
        NoBody => ArrayOf<rebalance::ProposedMove>, [
            Note("Nothing moves until the client begins these moves. None of them restarts a VM."),
        ];

    /// Read the settings and the nodes of the mesh
    GetMesh: GET "/v1/cluster/mesh", ClusterReadMesh,
        NoBody => Json<mesh::MeshView>, [Consistent, Tagged];

    /// Change the settings of the mesh
    UpdateMesh: POST "/v1/cluster:update-mesh", ClusterUpdateMesh,
        Json<mesh::UpdateMesh> => Json<mesh::MeshView>, [Keyed, Conditional, Tagged];

    /// List how the hosts differ from a restored state
    GetRestore: GET "/v1/cluster/restore", ClusterReadRestore,
        NoBody => Json<restore::RestoreStatus>, [Consistent, Tagged];

    /// End the restored state
    FinishRestore: POST "/v1/cluster:finish-restore", ClusterFinishRestore,
        Json<restore::FinishRestore> => Json<restore::RestoreStatus>, [Keyed, Conditional, Tagged];
}
