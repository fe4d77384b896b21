//! Tests disks in files, and their file systems.

use super::*;

#[test]
fn a_volume_has_one_identity_at_a_time_and_never_takes_the_place_of_another() {
    let folder = tempfile::tempdir().unwrap();
    let disks = FileDisks::open(folder.path()).unwrap();
    let [a, b] = [1, 2].map(VmId::from_u128);
    assert_eq!(disks.rename(a, b).unwrap(), None);
    fs::write(disks.path(a), b"data").unwrap();
    fs::write(disks.unfinished(a), b"ha").unwrap();
    // The second call is like that of an agent that died after the first one.
    for _ in 0..2 {
        assert_eq!(disks.rename(a, b).unwrap(), Some(4));
        assert_eq!(disks.list().unwrap(), BTreeMap::from([(b, 4)]));
    }
    fs::write(disks.path(a), b"other").unwrap();
    assert!(disks.rename(a, b).is_err());
    assert_eq!(fs::read(disks.path(b)).unwrap(), b"data");
    assert_eq!(fs::read_dir(folder.path().join("volumes")).unwrap().count(), 2, "no unfinished file is left");
}

#[test]
fn a_copy_becomes_a_volume_that_only_grows_and_an_imported_one_is_zero_behind_its_content() {
    let folder = tempfile::tempdir().unwrap();
    let disks = FileDisks::open(folder.path()).unwrap();
    let [a, b, c] = [1, 2, 3].map(VmId::from_u128);
    fs::write(disks.path(a), b"data").unwrap();
    let saved = Saved { snapshot: b, folder: folder.path().into() };
    disks.save(a, &saved).unwrap();
    fs::write(disks.path(a), b"later").unwrap();
    let mut text = String::new();
    io::Read::read_to_string(&mut File::from(disks.open_saved(&saved).unwrap()), &mut text).unwrap();
    assert_eq!((disks.adopt(&saved, b).unwrap(), text.as_str()), (4, "data"));
    assert!(disks.adopt(&saved, b).is_err(), "the copy is used up");
    for size_bytes in [6, 5] {
        disks.grow(b, size_bytes).unwrap();
        assert_eq!(fs::read(disks.path(b)).unwrap(), b"data\0\0");
    }
    disks.import(c, 7, &File::open(disks.path(a)).unwrap()).unwrap();
    assert_eq!(fs::read(disks.path(c)).unwrap(), b"later\0\0");
    fs::write(disks.unfinished(a), b"half").unwrap();
    disks.drop_unfinished().unwrap();
    assert_eq!(disks.list().unwrap(), BTreeMap::from([(a, 5), (b, 6), (c, 7)]));
    assert!(!disks.unfinished(a).exists());
}

fn has_mkfs() -> bool {
    blixard_needs::check(MKFS.iter().any(|path| Path::new(path).exists()), "the program mkfs.ext4")
}

#[test]
fn larger_volumes_have_larger_journals() {
    /// The place in the superblock of ext4 with the journal's size in bytes.
    const JOURNAL_SIZE_AT: u64 = 1024 + 0x14c;
    if !has_mkfs() {
        return;
    }
    for (size_bytes, mib) in [(1 << 30, 16), (16 << 30, 64)] {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(size_bytes).unwrap();
        make_file_system(file.path(), size_bytes).unwrap();
        let mut size = [0; 4];
        std::os::unix::fs::FileExt::read_exact_at(file.as_file(), &mut size, JOURNAL_SIZE_AT).unwrap();
        // The host's settings for mkfs may add a little for fast commits.
        assert!((mib..2 * mib).contains(&(u32::from_le_bytes(size) >> 20)), "{size:?}");
    }
}

#[test]
fn volumes_have_only_features_that_old_guest_kernels_support() {
    /// Places of the compatible, incompatible and read-only features in the superblock, with the usual
    /// bits that Linux 5.4 supports or can ignore. Older kernels cannot mount images, which are EROFS.
    const FEATURES: [(u64, u32); 3] = [(0x5c, 0x63c), (0x60, 0x22c2), (0x64, 0x47b)];
    if !has_mkfs() {
        return;
    }
    for size_bytes in [64 << 20, 16 << 30] {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(size_bytes).unwrap();
        make_file_system(file.path(), size_bytes).unwrap();
        for (at, known) in FEATURES {
            let mut bits = [0; 4];
            std::os::unix::fs::FileExt::read_exact_at(file.as_file(), &mut bits, 1024 + at).unwrap();
            assert_eq!(u32::from_le_bytes(bits) & !known, 0, "features at {at:#x}");
        }
    }
}

#[test]
fn a_failure_of_mkfs_is_reported_with_its_output_and_templates_do_not_pile_up() {
    if !has_mkfs() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let disks = FileDisks::open(folder.path()).unwrap();
    for number in 0..TEMPLATES_MAX {
        fs::write(disks.templates.join(format!("ext4-{number}.img")), b"").unwrap();
    }
    let error = disks.create(VmId::from_u128(1), 4096).unwrap_err();
    assert!(matches!(&error, DiskError::Mkfs { output_text } if !output_text.is_empty()), "{error}");
    assert!(disks.list().unwrap().is_empty());
    assert!(fs::read_dir(&disks.templates).unwrap().count() <= 1);
}

#[test]
fn a_file_that_cannot_be_examined_does_not_count_as_missing() {
    let folder = tempfile::tempdir().unwrap();
    let disks = FileDisks::open(folder.path()).unwrap();
    let [a, b] = [1, 2].map(VmId::from_u128);
    for path in [disks.templates.join("ext4-4096.img"), disks.path(b)] {
        std::os::unix::fs::symlink(&path, &path).unwrap();
    }
    assert_eq!(disks.create(a, 4096).unwrap_err().to_string(), "cannot open the template of a volume");
    fs::write(disks.path(a), b"data").unwrap();
    assert_eq!(disks.rename(a, b).unwrap_err().to_string(), "cannot get the size of a volume");
    assert_eq!(fs::read(disks.path(a)).unwrap(), b"data");
}
