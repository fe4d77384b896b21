//! Backups that read only the changed segments.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread;
use std::time::SystemTime;

use blixard_backup::{Error, NewBackup, Progress, SEGMENT_BYTES};

use crate::support::*;

#[test]
fn a_chain_of_backups_reads_only_changes_although_the_clock_stands_still() {
    let (folder, data) = (Folder::new(), disk(24 * MIB, &[(0, 16 * MIB)]));
    let repository = &folder.repository;
    let mut chain = vec![(save(repository, backup_of(&data)).unwrap(), content(&data))];
    // Segment 1 changes in each backup, 2 is discarded, 5 was a hole, and 7 comes with growth.
    for (changed, bytes) in
        [(&[1, 2][..], 24 * MIB), (&[1, 5], 24 * MIB), (&[], 24 * MIB), (&[1, 7], 32 * MIB)]
    {
        data.set_len(bytes).unwrap();
        // The copy has wrong data in all other segments.
        let copy = disk(bytes, &[(0, bytes)]);
        for offset in changed.iter().map(|segment| segment * SEGMENT_BYTES) {
            let new = if offset == 8 * MIB { vec![0; 4 << 20] } else { random(5000) };
            data.write_all_at(&new, offset).unwrap();
            copy.write_all_at(&part(&data, offset, SEGMENT_BYTES), offset).unwrap();
        }
        let progress = Arc::<Progress>::default();
        let saved = repository.save(changes_of(&copy, chain.last().unwrap().0, changed), &progress).unwrap();
        assert_eq!(progress.get().0, changed.len() as u64 * SEGMENT_BYTES);
        assert!(saved.added_bytes < 2 * MIB, "{saved:?}");
        chain.push((saved.id, content(&data)));
    }
    while !chain.is_empty() {
        let (id, expected) = chain.remove(0);
        assert_restores(repository, id, &expected);
        repository.remove(id).unwrap();
        repository.prune().unwrap();
    }
}

#[test]
fn changes_are_refused_if_their_base_lacks_the_rest() {
    let (folder, data) = (Folder::new(), disk(10 * MIB, &[(0, 10 * MIB)]));
    let repository = &folder.repository;
    let base = save(repository, backup_of(&data)).unwrap();
    let refused = |backup| assert_eq!(save(repository, backup), Err(Error::NoBase));

    refused(NewBackup { base: None, ..changes_of(&data, base, &[0]) });
    let mut renamed = changes_of(&data, base, &[0]);
    renamed.disks[0].name = "other".into();
    refused(renamed);
    // The last segment is longer now.
    refused(changes_of(&disk(12 * MIB, &[]), base, &[0]));
    assert_eq!(ids(repository), [base].into());
    repository.remove(base).unwrap();
    refused(changes_of(&data, base, &[0]));
}

#[test]
fn a_changed_segment_that_is_a_hole_becomes_zeros_without_being_read() {
    let (folder, data) = (Folder::new(), disk(8 * MIB, &[(0, 9), (4 * MIB, 9)]));
    let base = save(&folder.repository, backup_of(&data)).unwrap();
    data.set_len(4 * MIB).and_then(|()| data.set_len(16 * MIB)).unwrap();
    data.write_all_at(b"new", 12 * MIB).unwrap();
    let progress = Arc::<Progress>::default();
    let id = folder.repository.save(changes_of(&data, base, &[1, 2, 3]), &progress).unwrap().id;
    assert_eq!(progress.get(), (4 * MIB, 4 * MIB));
    assert_restores(&folder.repository, id, &content(&data));
}

#[test]
fn a_disk_that_is_written_before_or_while_it_is_read_gives_no_backup() {
    let (folder, data) = (Folder::new(), disk(64 * MIB, &[(0, 9)]));
    let watched = || {
        let mut backup = backup_of(&data);
        data.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        backup.disks[0].modified = Some(SystemTime::UNIX_EPOCH);
        backup
    };
    let refused = Err(Error::Modified("data".into()));
    let id = save(&folder.repository, watched()).unwrap();
    assert_restores(&folder.repository, id, &content(&data));

    // Only holes are left, so nothing is read.
    let backup = watched();
    data.set_len(0).and_then(|()| data.set_len(64 * MIB)).unwrap();
    assert_eq!(save(&folder.repository, backup), refused);

    data.write_all_at(&random(64 * MIB), 0).unwrap();
    let (backup, progress) = (watched(), Arc::<Progress>::default());
    thread::scope(|scope| {
        let saving = scope.spawn(|| folder.repository.save(backup, &progress).map(|saved| saved.id));
        while progress.get().0 == 0 && !saving.is_finished() {
            thread::yield_now();
        }
        data.write_all_at(b"new", 0).unwrap();
        assert_eq!(saving.join().unwrap(), refused);
    });
    assert_eq!(ids(&folder.repository), [id].into());
}
