//! The journal after crashes at every byte, and after damage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use redb::BackendError;
use redb::backends::InMemoryBackend;

use super::*;

const CAPACITY: usize = 8 << 10;

/// A file that outlives the journal that writes it, and whether its next flush fails.
#[derive(Debug, Clone, Default)]
struct Shared(Arc<InMemoryBackend>, Arc<AtomicBool>);

impl StorageBackend for Shared {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.set_len(len)
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        match self.1.swap(false, Ordering::SeqCst) {
            true => Err(io::Error::from(io::ErrorKind::StorageFull).into()),
            false => self.0.sync_data(),
        }
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(offset, data)
    }
}

impl Shared {
    fn new() -> Self {
        let file = Self::default();
        drop(Journal::open(Box::new(file.clone()), CAPACITY, 0, true).unwrap());
        file
    }

    fn content(&self) -> Vec<u8> {
        let mut content = vec![0; CAPACITY];
        self.0.read(0, &mut content).unwrap();
        content
    }

    fn with(content: &[u8]) -> Self {
        let file = Self::default();
        file.0.set_len(u64::try_from(content.len()).unwrap()).unwrap();
        file.0.write(0, content).unwrap();
        file
    }

    fn open(&self, generation: u64) -> io::Result<(Journal, Vec<Op>)> {
        Journal::open(Box::new(self.clone()), CAPACITY, generation, false)
    }
}

fn entry(index: u64) -> Op {
    Op::Entry(index, vec![u8::try_from(index % 251).unwrap(); 700])
}

fn all_kinds() -> Vec<Op> {
    vec![entry(7), Op::Vote(b"{}".to_vec()), Op::TruncateFrom(7), Op::Purge(3, b"[]".to_vec())]
}

#[test]
fn flushed_entries_are_recovered_until_the_database_has_them() {
    let file = Shared::new();
    let (mut journal, found) = file.open(0).unwrap();
    assert_eq!(found, []);
    assert!(journal.append(all_kinds().iter()).unwrap());
    assert!(journal.append([entry(8)].iter()).unwrap());
    let mut expected = all_kinds();
    expected.push(entry(8));
    assert_eq!(file.open(0).unwrap().1, expected);
    assert_eq!(file.open(1).unwrap().1, [], "the database has generation 1");
    journal.stored();
    assert!(journal.append([entry(9)].iter()).unwrap());
    assert_eq!(file.open(1).unwrap().1, [entry(9)]);
    let before = file.content();
    let error = Journal::open(Box::new(file.clone()), CAPACITY, 0, true).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "its database is gone");
    assert_eq!(file.content(), before, "the refused journal is unchanged");
}

#[test]
fn a_record_that_does_not_fit_is_refused_and_earlier_ones_stay() {
    let file = Shared::new();
    let (mut journal, _) = file.open(0).unwrap();
    let mut count = 0;
    while journal.append([entry(count)].iter()).unwrap() {
        count += 1;
    }
    assert_eq!(count, 8, "each takes two sectors");
    assert_eq!(file.open(0).unwrap().1.len(), 8);
}

#[test]
fn a_torn_record_is_ignored_and_those_before_it_stay() {
    let file = Shared::new();
    let (mut journal, _) = file.open(0).unwrap();
    assert!(journal.append([entry(1)].iter()).unwrap());
    let before = file.content();
    assert!(journal.append([entry(2)].iter()).unwrap());
    let after = file.content();
    for cut in 1024..1024 + HEAD + 712 {
        let torn = [&after[..cut], &before[cut..]].concat();
        let (mut journal, found) = Shared::with(&torn).open(0).unwrap();
        assert_eq!(found, [entry(1)], "{cut}");
        assert!(journal.append([entry(3)].iter()).unwrap());
    }
}

#[test]
fn damage_before_a_valid_record_is_reported_and_not_mistaken_for_the_end() {
    let file = Shared::new();
    let (mut journal, _) = file.open(0).unwrap();
    for index in 1..4 {
        assert!(journal.append([entry(index)].iter()).unwrap());
    }
    let good = file.content();
    for at in 0..2 * 1024 {
        let mut content = good.clone();
        content[at] ^= 0x10;
        let used = HEAD + 1 + 8 + 4 + 700;
        match Shared::with(&content).open(0) {
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{at}"),
            Ok((_, found)) => assert!(at % 1024 >= used && found.len() == 3, "{at}"),
        }
    }
}

#[test]
fn a_missing_or_truncated_journal_is_reported() {
    assert!(Shared::default().open(0).is_err());
    assert!(Shared::with(&[0; CAPACITY - 1]).open(0).is_err());
}

#[test]
fn after_a_failed_flush_nothing_is_accepted() {
    let file = Shared::new();
    let (mut journal, _) = file.open(0).unwrap();
    file.1.store(true, Ordering::SeqCst);
    assert!(journal.append([entry(1)].iter()).is_err());
    assert!(journal.append([entry(2)].iter()).is_err(), "the disk works again, but its content is unknown");
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..600), at in 0..4_usize) {
        let mut content = vec![0; CAPACITY];
        let mut head = [MAGIC.as_slice(), &u32::try_from(bytes.len()).unwrap().to_le_bytes(), &1_u64.to_le_bytes(),
            &0_u64.to_le_bytes(), &[0; 8]].concat();
        head.extend(&bytes);
        let sum = checksum(&head);
        head.splice(SUM, sum);
        content[at * SECTOR..at * SECTOR + head.len()].copy_from_slice(&head);
        let _ = Shared::with(&content).open(0);
    }
}
