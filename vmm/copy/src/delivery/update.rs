//! Compares the files of a client with a copy, and updates the copy.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::decide::{Decision, merged, mirrored};
use super::listing::{Access, Item, Listing, below};
use super::store::{ADOPTED, Store};
use crate::tree;

/// The update of one copy. Paths are relative to the copy, except in `record`.
pub struct Update<'a> {
    store: Store<'a>,
    subpath: &'a Path,
    offered: &'a Listing,
    is_mirror: bool,
    record: Listing,
    /// Files whose content is needed, and the folders above them.
    pub wanted: BTreeSet<&'a Path>,
    /// Files that stay as the guest has them, although the client's differ.
    pub conflicts: BTreeSet<&'a Path>,
    /// A conflict prevents the whole update.
    is_blocked: bool,
    access: Vec<(&'a Path, Access)>,
    /// Files that get a new record.
    changed: Vec<(&'a Path, Item)>,
}

impl<'a> Update<'a> {
    /// Finds out what has to change. With `is_mirror` the copy becomes equal to the client's files.
    pub fn plan(
        store: Store<'a>,
        subpath: &'a Path,
        offered: &'a Listing,
        is_mirror: bool,
    ) -> io::Result<Self> {
        let (wanted, conflicts, access, changed) = Default::default();
        let record = store.files()?;
        let mut update = Self {
            store,
            subpath,
            offered,
            is_mirror,
            record,
            wanted,
            conflicts,
            is_blocked: false,
            access,
            changed,
        };
        let mut adopted = store.digests()?;
        adopted.retain(|_, digest| digest == ADOPTED);
        // A user may have deleted the copy to start again.
        let exists = store.find(subpath)?.is_some();
        for (path, client) in offered {
            let whole = below(subpath, path);
            let delivered = update.record.get(&whole).copied().filter(|_| exists);
            if is_mirror || delivered != Some(*client) {
                update.changed.push((path, *client));
                let is_adopted = exists && whole.ancestors().any(|it| adopted.contains_key(it));
                update.add(path, *client, delivered, is_adopted && delivered.is_none())?;
            }
        }
        if update.is_blocked {
            (update.wanted, update.access, update.changed) = Default::default();
        }
        Ok(update)
    }

    fn add(
        &mut self,
        path: &'a Path,
        client: Item,
        delivered: Option<Item>,
        is_adopted: bool,
    ) -> io::Result<()> {
        let whole = below(self.subpath, path);
        let (guest, is_in_the_way) = match self.store.find(&whole) {
            Err(error) if error.kind() == ErrorKind::NotADirectory => {
                (None, !path.parent().is_some_and(|above| self.wanted.contains(above)))
            }
            found => (found?.map(|it| Item::of(&self.store.0.join(&whole), &it)).transpose()?, false),
        };
        if is_adopted {
            // It is unknown which side has changed. A database must not get back a file that it has deleted.
            self.conflicts.extend(guest.is_none_or(|it| it.content != client.content).then_some(path));
            return Ok(());
        }
        // A file that the client did not have yet became an empty folder.
        let is_placeholder = !client.is_folder()
            && guest.is_some_and(|it| it.is_folder())
            && tree::is_empty(&self.store.0.join(whole));
        let (delivered, guest) = if is_placeholder { (None, None) } else { (delivered, guest) };
        let decide = if self.is_mirror { mirrored } else { merged };
        match decide(client, delivered, guest) {
            Decision::Take { content, access } if self.is_mirror || !is_in_the_way => {
                self.wanted.extend(path.ancestors().filter(|_| content));
                self.access.extend(access.then_some((path, client.access)));
            }
            _ => {
                self.conflicts.insert(path);
                self.is_blocked = true;
            }
        }
        Ok(())
    }

    /// Changes the copy. `received` is where the wanted files are.
    pub fn commit(mut self, received: &Path, digest: &str) -> io::Result<()> {
        // Another client or the workload may have changed the copy while the files were sent.
        for path in self.offered.keys().filter(|path| !self.wanted.contains(path.as_path())) {
            if path.parent().is_none_or(|above| self.wanted.contains(above)) {
                tree::remove(&below(received, path))?;
            }
        }
        for (path, item) in &self.changed {
            if !self.wanted.contains(path) || tree::find(&below(received, path))?.is_some() {
                self.record.insert(below(self.subpath, path), *item);
            }
        }
        let top = self.store.0.join(self.subpath);
        for (path, Access { mode, uid, gid }) in &self.access {
            tree::set_access(&below(&top, path), Some(*uid), Some(*gid), Some(*mode))?;
        }
        if self.is_mirror {
            self.remove_deleted()?;
        }
        self.store.commit(self.subpath, digest, Some(&self.record))
    }

    fn remove_deleted(&mut self) -> io::Result<()> {
        let is_deleted = |whole: &&PathBuf| {
            whole.strip_prefix(self.subpath).is_ok_and(|it| !self.offered.contains_key(it))
        };
        for whole in self.record.keys().filter(is_deleted).cloned().collect::<Vec<_>>() {
            self.record.remove(&whole);
            if self.store.find(&whole).is_ok() {
                match tree::remove(&self.store.0.join(whole)) {
                    // Another mount is there.
                    Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
                    removed => removed?,
                }
            }
        }
        Ok(())
    }
}
