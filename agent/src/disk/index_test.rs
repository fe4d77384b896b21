//! Tests the index of a thin pool, also with damage.

use proptest::prelude::*;

use super::*;

const SIZE: u64 = 1 << 30;

fn drive(size: u64) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(size).unwrap();
    file
}

fn vm(number: u128) -> VmId {
    VmId::from_u128(number)
}

#[test]
fn a_disk_with_anything_on_it_is_refused_and_stays_as_it_is() {
    for at in [0, 510, 1024, 65_600, METADATA + 5] {
        let drive = drive(SIZE);
        drive.write_all_at(&[7], at).unwrap();
        let refused = Index::write(drive.try_clone().unwrap(), SIZE, 1).unwrap_err();
        assert!(matches!(refused, IndexError::NotEmpty { at: found } if found == at), "{refused}");
        let mut header = [0; 64];
        drive.read_exact_at(&mut header, 0).unwrap();
        assert_eq!(header.iter().filter(|byte| **byte != 0).count(), usize::from(at == 0));
    }
    assert!(Index::read(drive(SIZE), SIZE).unwrap().is_none());
    let small = Index::write(drive(1 << 20), 1 << 20, 1);
    assert!(matches!(small, Err(IndexError::TooSmall { .. })));
}

#[test]
fn a_header_that_is_damaged_or_of_another_version_is_told_apart_from_no_header() {
    let drive = drive(SIZE);
    Index::write(drive.try_clone().unwrap(), SIZE, 9).unwrap();
    assert_eq!(Index::read(drive.try_clone().unwrap(), SIZE).unwrap().unwrap().pool, 9);
    assert!(
        matches!(Index::read(drive.try_clone().unwrap(), 20 << 20), Err(IndexError::Damaged)),
        "it shrank"
    );
    let mut words = opened(0, &{
        let mut header = [0; ENTRY];
        drive.read_exact_at(&mut header, 0).unwrap();
        header
    })
    .unwrap();
    words[2] = 3;
    drive.write_all_at(&sealed(0, words), 0).unwrap();
    assert!(matches!(Index::read(drive.try_clone().unwrap(), SIZE), Err(IndexError::Newer { version: 3 })));
    drive.write_all_at(&[1], 40).unwrap();
    assert!(matches!(Index::read(drive, SIZE), Err(IndexError::Damaged)));
}

#[test]
fn parts_are_found_again_and_a_pool_without_them_stays_as_older_programs_know_it() {
    let drive = drive(SIZE);
    // An older pool, with a 512th of the drive for metadata.
    write_words(&drive, 0, header(1, 9, 16 << 20)).unwrap();
    let again = || Index::read(drive.try_clone().unwrap(), SIZE).unwrap().unwrap();
    let version = || {
        let mut header = [0; ENTRY];
        drive.read_exact_at(&mut header, 0).unwrap();
        opened(0, &header).unwrap()[2]
    };
    let mut index = again();
    assert_eq!((index.layout(SIZE).unwrap().metadata().len(), version()), (1, 1));
    for number in 1..3 {
        index.add_part(Part { begin: number * (256 << 20), metadata_bytes: 1 << 20 }).unwrap();
        assert_eq!(again().layout(SIZE).unwrap(), index.layout(SIZE).unwrap());
        assert_eq!(version(), 2, "a program that knows no parts refuses the disk");
    }
    assert_eq!(index.layout(SIZE).unwrap().metadata().len(), 3);
    drive.write_all_at(&[1], place_of_part(2) + 3).unwrap();
    assert!(matches!(Index::read(drive, SIZE), Err(IndexError::Damaged)));
}

#[test]
fn a_damaged_entry_is_neither_believed_nor_used_again() {
    let drive = drive(SIZE);
    let mut index = Index::write(drive.try_clone().unwrap(), SIZE, 9).unwrap();
    let one = index.begin(Use::Disk(vm(1)), 5).unwrap();
    index.set_whole(one, true).unwrap();
    let two = index.begin(Use::Disk(vm(2)), 5).unwrap();
    // Like a drive that wrote an entry to the wrong place.
    let mut bytes = [0; ENTRY];
    drive.read_exact_at(&mut bytes, place_of(0)).unwrap();
    drive.write_all_at(&bytes, place_of(1)).unwrap();
    let mut index = Index::read(drive, SIZE).unwrap().unwrap();
    assert_eq!((one, two, index.damaged()), (0, 1, 1));
    assert_eq!(index.entries().count(), 1);
    assert_eq!(index.begin(Use::Template, 5).unwrap(), 2);
}

#[test]
fn a_grown_volume_is_found_again_with_its_new_size_and_its_copy_with_the_old_one() {
    let drive = drive(SIZE);
    let mut index = Index::write(drive.try_clone().unwrap(), SIZE, 9).unwrap();
    let (copy, disk) = (Use::Saved(vm(1)), Use::Disk(vm(1)));
    let [first, second] = [copy, disk].map(|of| index.begin(of, 5).unwrap());
    index.set_whole(second, true).unwrap();
    index.set_size(second, 8).unwrap();
    index.set_size(second + 1, 8).unwrap();
    let index = Index::read(drive, SIZE).unwrap().unwrap();
    assert_eq!(index.find(disk), Some((second, Entry { of: disk, size_bytes: 8, whole: true })));
    assert_eq!(index.find(copy), Some((first, Entry { of: copy, size_bytes: 5, whole: false })));
    assert_eq!(index.entries().count(), 2, "a free number stays free");
}

#[test]
fn an_entry_of_an_unknown_kind_is_left_alone() {
    let drive = drive(SIZE);
    Index::write(drive.try_clone().unwrap(), SIZE, 9).unwrap();
    write_words(&drive, place_of(0), [4, 1, 0, 0, 5, 0, 0]).unwrap();
    let mut index = Index::read(drive, SIZE).unwrap().unwrap();
    assert_eq!((index.entries().count(), index.damaged()), (0, 1));
    assert_eq!(index.begin(Use::Template, 5).unwrap(), 1);
}

#[test]
fn an_entry_that_cannot_be_written_does_not_count() {
    let drive = tempfile::NamedTempFile::new().unwrap();
    drive.as_file().set_len(SIZE).unwrap();
    Index::write(drive.reopen().unwrap(), SIZE, 9).unwrap();
    let mut index = Index::read(File::open(drive.path()).unwrap(), SIZE).unwrap().unwrap();
    assert_eq!(index.begin(Use::Template, 5).unwrap_err().to_string(), "cannot write it");
    assert_eq!(index.find(Use::Template), None);
}

/// An operation on an index.
#[derive(Debug, Clone)]
enum Act {
    Begin(u8, u64),
    Whole(u8),
    Rename(u8, u8),
    Free(u8),
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        (any::<u8>(), any::<u64>()).prop_map(|(id, size)| Act::Begin(id, size)),
        (0u8..20).prop_map(Act::Whole),
        (0u8..20, any::<u8>()).prop_map(|(number, id)| Act::Rename(number, id)),
        (0u8..20).prop_map(Act::Free),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn what_is_read_again_is_what_was_written(acts in proptest::collection::vec(act(), 0..30)) {
        let drive = drive(SIZE);
        let mut index = Index::write(drive.try_clone().unwrap(), SIZE, 9).unwrap();
        for act in acts {
            match act {
                Act::Begin(id, size) => {
                    let of = [Use::Disk(vm(id.into())), Use::Saved(vm(id.into())), Use::Template][usize::from(id) % 3];
                    let free = index.entries().map(|(number, _)| number).collect::<Vec<_>>();
                    let number = index.begin(of, size).unwrap();
                    prop_assert!(!free.contains(&number));
                }
                Act::Whole(number) => index.set_whole(number.into(), true).unwrap(),
                Act::Rename(number, id) => {
                    let of = Use::Disk(vm(id.into()));
                    index.set_use(number.into(), of).unwrap();
                    prop_assert!(index.entry(number.into()).is_none_or(|entry| entry.of == of));
                }
                Act::Free(number) => index.free(number.into()).unwrap(),
            }
        }
        let again = Index::read(drive, SIZE).unwrap().unwrap();
        prop_assert_eq!(again.entries().collect::<Vec<_>>(), index.entries().collect::<Vec<_>>());
    }

    #[test]
    fn arbitrary_disks_never_panic(header in proptest::collection::vec(any::<u8>(), 64), entry in proptest::collection::vec(any::<u8>(), 64)) {
        let drive = drive(SIZE);
        drive.write_all_at(&header, 0).unwrap();
        prop_assert!(Index::read(drive.try_clone().unwrap(), SIZE).is_err() || header.iter().all(|byte| *byte == 0));
        drive.write_all_at(&[0; 64], 0).unwrap();
        Index::write(drive.try_clone().unwrap(), SIZE, 1).unwrap();
        drive.write_all_at(&entry, TABLE).unwrap();
        prop_assert!(Index::read(drive, SIZE).unwrap().unwrap().damaged() <= 1);
    }
}
