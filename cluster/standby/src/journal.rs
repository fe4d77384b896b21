//! The copy on the standby: its disks, and the journal that takes them from one cut to the next.

use std::collections::BTreeMap;
use std::io;

use crate::blocks::{self, Record};
use crate::disk::{Disk, invalid, nth};
use crate::head::{Cut, Head, Pending, RECORDS};

/// A file up to this size keeps its blocks, so that most flushes change no metadata.
const KEPT_BYTES: u64 = 4 << 20;

struct Member {
    name: String,
    disk: Box<dyn Disk>,
}

/// A copy. Whenever power fails, [`Self::open`] finds the last committed cut or a later one.
///
/// After any error it must be opened again.
pub struct Journal {
    file: Box<dyn Disk>,
    members: Vec<Member>,
    head: Head,
    /// Length and CRC of the records since the last cut.
    bytes: u64,
    crc: u32,
}

impl Journal {
    /// Completes a committed cut, and discards all later records. `disks` have the names of their copies.
    ///
    /// # Errors
    /// An I/O error. A damaged journal is none: the copy then has no cut.
    pub fn open(file: Box<dyn Disk>, disks: Vec<(String, Box<dyn Disk>)>) -> io::Result<Self> {
        let head = Head::load(&*file)?;
        // An earlier process may have left the head in the cache. After a failed flush, only a new write
        // brings it to the disk.
        head.store(&*file)?;
        let members = disks.into_iter().map(|(name, disk)| Member { name, disk }).collect();
        let mut journal = Self { file, members, head, bytes: 0, crc: 0 };
        if !journal.is_intact()? {
            journal.head.advance(&*journal.file, None, None)?;
        }
        // A disk that has left may change elsewhere, and come back.
        if let Some(mut cut) = journal.head.cut.clone() {
            cut.disks.retain(|name, size| journal.has(name, *size));
            if journal.head.cut.as_ref() != Some(&cut) {
                let pending = journal.head.pending.clone();
                journal.head.advance(&*journal.file, Some(cut), pending)?;
            }
        }
        journal.apply()?;
        journal.file.truncate(RECORDS)?;
        Ok(journal)
    }

    fn has(&self, name: &str, size: u64) -> bool {
        // An error must not make a disk leave the cut. Its next use reports it.
        self.members.iter().any(|it| it.name == name && !it.disk.size().is_ok_and(|found| found < size))
    }

    fn is_intact(&self) -> io::Result<bool> {
        let Some(pending) = &self.head.pending else { return Ok(true) };
        match blocks::replay(&*self.file, RECORDS..RECORDS.saturating_add(pending.bytes), |_| Ok(())) {
            Ok(crc) => Ok(crc == pending.crc),
            Err(it) if matches!(it.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// The last cut, if it has all disks.
    pub fn cut(&self) -> Option<&Cut> {
        self.head.cut.as_ref().filter(|_| self.members.iter().all(|member| self.is_in_cut(member)))
    }

    fn is_in_cut(&self, member: &Member) -> bool {
        self.head.cut.as_ref().is_some_and(|cut| cut.disks.contains_key(&member.name))
    }

    pub(crate) fn last_number(&self) -> u64 {
        self.head.cut.as_ref().map_or(0, |cut| cut.number)
    }

    pub(crate) fn disk(&self, index: usize) -> io::Result<&dyn Disk> {
        nth(&self.members, index).map(|member| &*member.disk)
    }

    pub(crate) fn sizes(&self) -> io::Result<Vec<(String, u64)>> {
        self.members.iter().map(|member| Ok((member.name.clone(), member.disk.size()?))).collect()
    }

    /// Takes records for the next cut. A disk that is in no cut has nothing to lose, and gets them directly.
    pub(crate) fn append(&mut self, mut records: &[u8]) -> io::Result<()> {
        // The disks may need as much again when the journal is applied.
        if self.file.room()? < self.bytes + 2 * records.len() as u64 {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "its disk is almost full"));
        }
        let (sizes, mut kept) = (self.sizes()?, Vec::new());
        while let Some(record) = Record::take(&mut records) {
            if record.offset.saturating_add(record.length as u64) > nth(&sizes, record.disk)?.1 {
                return Err(invalid("a block lies beyond the end of the copy"));
            }
            let member = nth(&self.members, record.disk)?;
            if self.is_in_cut(member) {
                record.put(&mut kept)?;
            } else {
                record.apply(&*member.disk)?;
            }
        }
        if !records.is_empty() {
            return Err(invalid("a record is malformed"));
        }
        self.file.write(&kept, RECORDS + self.bytes)?;
        (self.bytes, self.crc) = (self.bytes + kept.len() as u64, crc32c::crc32c_append(self.crc, &kept));
        Ok(())
    }

    /// Flushes what has arrived, so that a commit has little left to wait for.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let mut direct = self.members.iter().filter(|member| !self.is_in_cut(member));
        direct.try_for_each(|member| member.disk.flush())?;
        if self.bytes > 0 { self.file.flush() } else { Ok(()) }
    }

    /// Makes the records durable as this cut. [`Self::apply`] must follow.
    pub(crate) fn commit(&mut self, cut: Cut) -> io::Result<()> {
        let fits = |(name, size): &(String, u64)| cut.disks.get(name).is_some_and(|needed| needed <= size);
        if cut.number <= self.last_number() || !self.sizes()?.iter().all(fits) {
            return Err(invalid("the cut does not fit the copy"));
        }
        // With the records flushed before the head, a wrong CRC can only mean damage.
        self.flush()?;
        let disks = self.members.iter().map(|member| member.name.clone()).collect();
        let pending = (self.bytes > 0).then_some(Pending { disks, bytes: self.bytes, crc: self.crc });
        self.head.advance(&*self.file, Some(cut), pending)
    }

    /// Writes the records of the last cut to the disks, and then drops them.
    pub(crate) fn apply(&mut self) -> io::Result<()> {
        let Some(pending) = self.head.pending.clone() else { return Ok(()) };
        let (members, cut) = (&self.members, self.head.cut.clone());
        let mut written = BTreeMap::new();
        blocks::replay(&*self.file, RECORDS..RECORDS + pending.bytes, |record| {
            let name = nth(&pending.disks, record.disk)?;
            let is_in_cut = cut.as_ref().is_some_and(|cut| cut.disks.contains_key(name));
            let member = members.iter().find(|member| is_in_cut && member.name == *name);
            member.map_or(Ok(()), |member| {
                written.insert(&member.name, &member.disk);
                record.apply(&*member.disk)
            })
        })?;
        written.values().try_for_each(|disk| disk.flush())?;
        self.head.advance(&*self.file, cut, None)?;
        (self.bytes, self.crc) = (0, 0);
        if pending.bytes > KEPT_BYTES { self.file.truncate(RECORDS) } else { Ok(()) }
    }
}
