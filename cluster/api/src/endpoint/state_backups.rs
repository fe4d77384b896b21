//! The endpoints for backups of the cluster's state.

use super::prelude::*;
use crate::state_backup;

const GROUP: Group = Group { name: "state-backups", description: "The backups of the cluster's state." };

endpoints! {
    /// List the times to which the cluster's state can be restored
    ListStateBackups: GET "/v1/cluster/backups", ClusterReadBackups,
        NoBody => Json<state_backup::StateBackups>, [Consistent];

    /// Back up the cluster's state now, on this node and in the default target
    BackUpState: POST "/v1/cluster:back-up", ClusterBackUp,
        NoBody => Json<state_backup::StateBackups>, [Keyed, Repeatable, Slow, Conditional];

    /// Begin to restore a cluster with its VMs and volumes into this empty one
    RestoreState: POST "/v1/cluster:restore", ClusterRestore,
        Json<state_backup::RestoreState> => Json<state_backup::StateRestoreView>,
        [Keyed, Repeatable, Slow, Conditional];

    /// Read how far that restore has come
    GetStateRestore: GET "/v1/cluster/state-restore", ClusterReadRestore,
        NoBody => Json<state_backup::StateRestoreView>, [Consistent, Fails(&[404])];
}
