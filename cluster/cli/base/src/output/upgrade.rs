//! Shows whether an upgrade is finished.

use blixard_api::cluster::ClusterStatus;

/// The feature level of the cluster, and that of the node's program if it is higher.
pub(super) fn level(status: &ClusterStatus) -> String {
    if status.feature_level_known > status.feature_level {
        format!("{} (this node supports {})", status.feature_level, status.feature_level_known)
    } else {
        status.feature_level.to_string()
    }
}
