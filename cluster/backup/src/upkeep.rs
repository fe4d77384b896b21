//! Scrubs, repairs and prunes a repository, in this order.

use std::collections::BTreeSet;

use crate::{Error, Progress, Repository};

/// What an upkeep has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Upkeep {
    /// Whether unused data was deleted.
    pub pruned: bool,
    /// How many files were missing or had changed.
    pub damaged_files: u64,
}

impl Repository {
    /// Reads one of `parts` parts of the packs, or none if `parts` is 0, and repairs what is damaged. It does
    /// not prune while another program has a lock.
    pub fn upkeep(&self, prune: bool, turn: u32, parts: u32) -> Result<Upkeep, Error> {
        let is_read = |id: &rustic_core::Id| parts > 0 && id.as_u32() % parts == turn % parts;
        let mut damaged = self.scrub_where(is_read, &Progress::default())?;
        if !damaged.is_empty() {
            self.repair(&damaged)?;
        }
        let mut prune_or_repair = || {
            let more = match self.prune_unless_damaged() {
                Ok(more) if more.is_empty() => return Ok(()),
                // A file of the index may be missing, and a repair rebuilds it.
                Err(Error::Damaged(_)) if damaged.is_empty() => BTreeSet::new(),
                other => other?,
            };
            damaged.extend(&more);
            self.repair(&more).and_then(|_| self.prune())
        };
        let pruned = match prune.then(&mut prune_or_repair) {
            Some(Ok(())) => true,
            None | Some(Err(Error::Locked(_))) => false,
            // The caller learns of the new damage now, and of the obstacle at the next upkeep.
            Some(Err(Error::Damaged(_))) if !damaged.is_empty() => false,
            Some(Err(other)) => return Err(other),
        };
        Ok(Upkeep { pruned, damaged_files: damaged.len() as u64 })
    }
}
