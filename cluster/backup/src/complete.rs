//! Finds the backups for which the index lacks data.

use std::collections::BTreeMap;

use rustic_core::TreeId;

use crate::error::unless_damaged;
use crate::layout::{self, Reader};
use crate::session::{Indexed, Session};
use crate::{BackupId, Error, Repository};

/// The number of whole segments in a group, by its tree and the size of its disk. Backups share most trees.
pub type Counts = BTreeMap<(TreeId, u64), u64>;

impl Repository {
    pub(crate) fn incomplete(&self, session: &Session, engine: &Indexed) -> Result<Vec<BackupId>, Error> {
        let (mut found, mut counts) = (Vec::new(), Counts::new());
        for backup in self.list()? {
            let reader = session.snapshot(engine, backup.id).and_then(|it| Reader::new(session, engine, &it));
            match unless_damaged(reader.and_then(|reader| is_complete(&reader, &mut counts))) {
                Ok(Some(true)) | Err(Error::NoBackup(_)) => {}
                Ok(_) => found.push(backup.id),
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }
}

pub fn is_complete(backup: &Reader, counts: &mut Counts) -> Result<bool, Error> {
    backup.content(backup.description()?)?;
    for name in backup.disk_names()? {
        let (disk, mut total) = (backup.disk(&name)?, 0);
        for group in &disk.groups {
            let count = match counts.get(&(group.tree, disk.bytes)) {
                Some(count) => *count,
                None => {
                    let whole = backup.segments(group)?.into_iter().filter(|(number, node)| {
                        backup.locate(node, layout::extent(*number..number + 1, disk.bytes)).lost.is_empty()
                    });
                    whole.count() as u64
                }
            };
            counts.insert((group.tree, disk.bytes), count);
            total += count;
        }
        if total != disk.count {
            return Ok(false);
        }
    }
    Ok(true)
}
