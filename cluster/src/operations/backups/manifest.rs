//! The snapshot that ends a backup, and the tags by which the snapshots of a backup are found.

use std::collections::BTreeSet;

use blixard_api::BackupId;
use blixard_backup_api::Snapshot;
use serde::{Deserialize, Serialize};

use crate::operations::Failure;
use crate::state::backup::BackupRecord;

/// The tag of a manifest. It also has the tag of its parts, and that of its cluster.
pub(crate) const TAG: &str = "manifest";
const ID_TAG: &str = "backup=";
const CLUSTER_TAG: &str = "cluster=";

/// The description of the snapshot that ends a backup. Later versions may only add fields.
#[derive(Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The record of the backup at its end, without the id of this snapshot.
    pub backup: BackupRecord,
    /// What a restore needs beside the parts. It may contain secrets.
    pub content: serde_json::Value,
}

impl Manifest {
    /// The error has no part of the text, because that may be a secret.
    pub(crate) fn parse(description: &[u8]) -> Result<Self, Failure> {
        serde_json::from_slice(description).map_err(|_| {
            Failure::conflict("cannot read the manifest of the backup")
                .suggest("install the version that has created the backup, or a newer one")
        })
    }
}

/// The tags of the snapshot of a part.
pub(crate) fn tags(id: BackupId) -> BTreeSet<String> {
    BTreeSet::from([format!("{ID_TAG}{id}")])
}

/// The tags of the manifest of a backup that this cluster has made.
pub(crate) fn tags_of_manifest(id: BackupId, cluster: &str) -> BTreeSet<String> {
    tags(id).into_iter().chain([TAG.to_owned(), format!("{CLUSTER_TAG}{cluster}")]).collect()
}

/// The cluster that has saved a manifest. Not every stored manifest says.
pub(super) fn cluster_of(snapshot: &Snapshot) -> Option<&str> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(CLUSTER_TAG))
}

/// The backup to which a snapshot belongs.
pub(crate) fn backup_of(snapshot: &Snapshot) -> Option<BackupId> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(ID_TAG)?.parse().ok())
}
