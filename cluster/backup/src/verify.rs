//! Reads all data of several backups, and repairs what it finds.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;

use rustic_core::Id;

use crate::error::unless_damaged;
use crate::layout::Reader;
use crate::restore::Output;
use crate::session::{Access, Indexed, Session};
use crate::{BackupId, Error, Progress, Repository, StoredFile};

/// A part of a backup that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The backup.
    pub id: BackupId,
    /// The disk. `None` if the backup itself is missing, or its description or its list of disks is lost.
    pub disk: Option<String>,
    /// The lost bytes of the disk, in order. Empty if they are unknown.
    pub lost: Vec<Range<u64>>,
}

/// What a check has learned. Backups share most blobs, and each one is read once.
#[derive(Default)]
struct Check {
    intact: Mutex<BTreeSet<Id>>,
    findings: Vec<Finding>,
    /// The files to repair. `None` if no repair is needed.
    damaged: Option<BTreeSet<StoredFile>>,
}

impl Repository {
    /// Reads all data of these backups. It repairs damaged files unless the repository is locked or cannot be
    /// written, and returns what is still lost.
    pub fn verify_and_repair(&self, ids: &[BackupId], progress: &Progress) -> Result<Vec<Finding>, Error> {
        let Check { intact, findings, damaged } = self.check(ids, Mutex::default(), progress)?;
        let Some(damaged) = damaged else { return Ok(findings) };
        match self.repair(&damaged) {
            Err(Error::Locked(_) | Error::LockLost | Error::Target { .. } | Error::Damaged(_)) => {
                return Ok(findings);
            }
            other => other?,
        };
        // A repair can bring data back, for example from a pack that was cut off.
        let mut again: Vec<_> = findings.iter().map(|finding| finding.id).collect();
        again.dedup();
        Ok(self.check(&again, intact, &Progress::default())?.findings)
    }

    fn check(
        &self,
        ids: &[BackupId],
        intact: Mutex<BTreeSet<Id>>,
        progress: &Progress,
    ) -> Result<Check, Error> {
        let (session, engine) = self.begin(Access::Read)?;
        // What only the headers of packs list is lost for restic.
        let engine = self.index(&session, engine, |_| Ok(true))?;
        let (mut check, mut suspects) = (Check { intact, ..Check::default() }, BTreeSet::new());
        for id in ids.iter().copied() {
            let (before, whole) = (check.findings.len(), Finding { id, disk: None, lost: Vec::new() });
            match self.check_backup(&session, &engine, id, &mut check, progress) {
                Ok(()) => {}
                Err(Error::NoBackup(_)) => {
                    check.findings.push(whole);
                    continue;
                }
                Err(Error::Damaged(_)) => check.findings.push(whole),
                Err(other) => return Err(other),
            }
            let packs = session.backend.take_packs_read();
            if check.findings.len() > before {
                check.damaged.get_or_insert_default();
                suspects.extend(packs);
            }
        }
        if let Some(damaged) = &mut check.damaged {
            let suspects = suspects.into_iter().map(|id| (id, 0)).collect();
            damaged.extend(self.changed_packs(suspects, &Progress::default())?);
        }
        // Files also vanish if the folder is unmounted.
        session.backend.confirm()?;
        Ok(check)
    }

    fn check_backup(
        &self,
        session: &Session,
        engine: &Indexed,
        id: BackupId,
        check: &mut Check,
        progress: &Progress,
    ) -> Result<(), Error> {
        let backup = Reader::new(session, engine, &session.snapshot(engine, id)?)?;
        for name in backup.disk_names()? {
            let intact = Some(&check.intact);
            let output = Output { name: &name, file: None, is_strict: false, progress, intact };
            let damage = unless_damaged(self.read_disk(session, &backup, output))?;
            if damage.as_ref().is_none_or(|damage| !damage.lost.is_empty()) {
                let damage = damage.unwrap_or_default();
                check.damaged.get_or_insert_default().extend(damage.files);
                check.findings.push(Finding { id, disk: Some(name), lost: damage.lost });
            }
        }
        backup.content(backup.description()?).map(drop)
    }
}
