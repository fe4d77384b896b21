//! Deleted images that Ceph keeps for their clones.

use std::collections::BTreeSet;

use blixard_rbd_api::Problem;
use serde::Deserialize;

use crate::ceph::Ceph;

#[derive(Debug, Deserialize)]
struct Entry {
    id: String,
    name: String,
    /// Why it is in the trash. Only the long list has this.
    #[serde(default)]
    source: String,
}

#[derive(Debug, Default, Deserialize)]
struct Info {
    snapshot_count: u64,
}

/// Deletes those of these images that are in the trash and have no clone left. Ceph does that itself, unless
/// an image and its last clone are deleted at the same time.
pub fn drop_childless(ceph: Ceph<'_>, names: &BTreeSet<&str>) -> Result<(), Problem> {
    let (what, pool) = ("empty the trash", ceph.pool.name.as_str());
    let entries: Vec<Entry> = ceph.json(what, &["trash", "ls", "--all", pool])?;
    for entry in entries.iter().filter(|entry| names.contains(entry.name.as_str())) {
        // Another deletion may have removed it meanwhile.
        let info = ceph.json::<Info>(what, &["info", "--pool", pool, "--image-id", &entry.id]);
        if !info.is_ok_and(|info| info.snapshot_count == 0) {
            continue;
        }
        // The long list opens each image. An operator may want to restore what they have put into the trash.
        let long: Vec<Entry> = ceph.json(what, &["trash", "ls", "--all", "--long", pool])?;
        if long.iter().any(|it| it.id == entry.id && it.source == "USER_PARENT") {
            ceph.long(what, &["trash", "rm", &ceph.spec(&entry.id)], |_| Ok(()))?;
        }
    }
    Ok(())
}
