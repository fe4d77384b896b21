//! Reads single segments of a disk on request, for a guest that takes files out of it.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::Range;

use blixard_util::remote_disk;
use rayon::prelude::*;

use crate::layout::{Piece, SEGMENT_BYTES};
use crate::restore::requests;
use crate::{BackupId, Error, Repository};

const _: () = assert!(SEGMENT_BYTES == remote_disk::SEGMENT_BYTES);

impl Repository {
    /// Serves a disk as [`remote_disk`] describes, until the client leaves or asks for lost data.
    pub fn serve(&self, id: BackupId, name: &str, stream: impl Read + Write) -> Result<(), Error> {
        self.with_backup(id, |_, backup| {
            let (disk, mut segments) = (backup.disk(name)?, BTreeMap::new());
            for group in &disk.groups {
                segments.extend(backup.segments(group)?);
            }
            // Otherwise a lost segment would be taken for zeros.
            disk.check_count(name, segments.len() as u64)?;
            remote_disk::serve(stream, disk.bytes, |extent, buffer| {
                let Some(node) = segments.get(&(extent.start / SEGMENT_BYTES)) else { return Ok(()) };
                let Range { start, end } = extent;
                let lost = || Error::Damaged(format!("bytes {start} to {end} of the disk {name:?} are lost"));
                let found = backup.locate(node, extent);
                if !found.lost.is_empty() {
                    return Err(lost());
                }
                let requests = requests(found.pieces);
                let parts: Vec<_> = requests.par_iter().map(|it| self.read_request(it)).collect();
                for (pieces, part) in requests.iter().zip(parts) {
                    let open = part?;
                    for piece @ Piece { in_disk, .. } in pieces {
                        let at = |offset: u64| usize::try_from(offset - start).unwrap_or(usize::MAX);
                        let place = buffer.get_mut(at(in_disk.start)..at(in_disk.end));
                        let fitting =
                            place.zip(open(piece)).filter(|(place, blob)| place.len() == blob.len());
                        fitting.map(|(place, blob)| place.copy_from_slice(&blob)).ok_or_else(lost)?;
                    }
                }
                Ok(())
            })
        })
    }
}
