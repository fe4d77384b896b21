//! Makes room in a folder that is too full for a prune, which writes before it deletes.

use std::collections::{BTreeMap, BTreeSet};

use rustic_core::{FileType, Id};

use crate::cipher::digest;
use crate::session::{Indexed, Session};
use crate::{BackupId, Error, Repository, StoredFile, backend, pack};

/// The blobs that are needed of a pack.
#[derive(Default)]
pub struct Used {
    blobs: BTreeSet<Id>,
    bytes: u64,
}

/// The packs that some snapshot needs, also one of another program.
pub fn used_packs(session: &Session, engine: &Indexed) -> Result<BTreeMap<Id, Used>, Error> {
    const STEP: &str = "find the unused data";
    let (mut trees, mut seen, mut all) = (Vec::new(), BTreeSet::new(), BTreeMap::<Id, Used>::new());
    let mut add = |pack: Id, blob: Id, bytes: u32| {
        let used = all.entry(pack).or_default();
        if used.blobs.insert(blob) {
            used.bytes += u64::from(bytes);
        }
    };
    for (id, _) in backend::list(&session.store, FileType::Snapshot)? {
        match session.snapshot(engine, BackupId(id)) {
            Err(Error::NoBackup(_)) => {}
            other => trees.push(other?.tree),
        }
    }
    while let Some(tree) = trees.pop() {
        if !seen.insert(tree) {
            continue;
        }
        let entry = session.step(STEP, engine.get_index_entry(&tree))?;
        add(entry.pack.into_inner(), tree.into_inner(), entry.location.length);
        for node in session.step(STEP, engine.get_tree(&tree))?.nodes {
            trees.extend(node.subtree);
            for blob in node.content.iter().flatten() {
                let entry = session.step(STEP, engine.get_index_entry(blob))?;
                add(entry.pack.into_inner(), blob.into_inner(), entry.location.length);
            }
        }
    }
    Ok(all)
}

impl Repository {
    /// Deletes the unused packs, and shrinks those that are mostly unused until the folder has `enough` room.
    /// The caller must then rebuild the index. After an interruption, the next repair does that.
    pub(crate) fn make_room(
        &self,
        session: &Session,
        mut packs: Vec<(Id, u32)>,
        used: &BTreeMap<Id, Used>,
        enough: u64,
    ) -> Result<(), Error> {
        let needed = |id: &Id| used.get(id).map_or(0, |used| used.bytes);
        // A small blob that all backups share can be all that is needed of a large pack.
        packs.retain(|(id, bytes)| needed(id) <= u64::from(*bytes) / 2);
        packs.sort_by_key(|(id, _)| needed(id));
        for (id, _) in packs {
            let name = StoredFile::Pack(id).to_string();
            if let Some(used) = used.get(&id) {
                if self.store.room().is_none_or(|room| room >= enough) {
                    break;
                }
                let content = self.store.read(&name)?.filter(|content| digest(content) == id);
                let Some(content) = content else { continue };
                let mut blobs = pack::blobs_in(&self.cipher, &content).unwrap_or_default();
                blobs.retain(|blob| used.blobs.contains(&blob.id));
                let Some(small) = pack::repack(&self.cipher, &content, &blobs)? else { continue };
                if self
                    .store
                    .write(&StoredFile::Pack(digest(&small)).to_string(), vec![small.into()])
                    .is_err()
                {
                    break;
                }
            }
            session.backend.confirm()?;
            self.store.delete(&name)?;
        }
        Ok(())
    }
}
