//! Images as ext4, for kernels without EROFS.

use super::disks::{has_e2fsprogs, partitioned, run, system};
use super::*;
use crate::convert_to_ext4;

pub fn convert(image: &[u8]) -> Vec<u8> {
    let spool = tempfile::tempdir().unwrap();
    let mut from = tempfile::tempfile().unwrap();
    std::io::Write::write_all(&mut from, image).unwrap();
    let mut out = tempfile::tempfile().unwrap();
    let written = convert_to_ext4(from, spool.path(), &Limits::default(), &mut out).unwrap();
    let converted = whole(&mut out);
    assert_eq!(written.bytes, converted.len() as u64);
    assert_eq!(hex(&written.sha256), hex(&<sha2::Sha256 as sha2::Digest>::digest(&converted)));
    let disk = spool.path().join("disk");
    std::fs::write(&disk, &converted).unwrap();
    run("e2fsck", &["-f", "-n", disk.to_str().unwrap()]);
    converted
}

#[test]
fn an_image_as_ext4_has_the_same_files() {
    if !has_e2fsprogs() {
        return;
    }
    let (.., image) = import_with(&Limits::default(), &partitioned(&system(&[]))).unwrap();
    let (.., again) = import_with(&Limits::default(), &convert(&image)).unwrap();
    assert!(again == image, "the same bytes");
}

#[test]
fn many_files_are_spread_over_several_block_groups() {
    if !has_e2fsprogs() {
        return;
    }
    let mut tar = Tar::new();
    for number in 0..33_000 {
        tar = tar.file(&format!("{}/{number}", number / 1000), b"");
    }
    // Without `import_with`, whose reader is slow with so many files.
    let (spool, mut out) = (tempfile::tempdir().unwrap(), tempfile::tempfile().unwrap());
    let archive = tar.finish();
    let source = ImageSource { stream: &mut archive.as_slice(), spool: spool.path() };
    import_rootfs(source, &Limits::default(), &mut out, &mut |_| ()).unwrap();
    let converted = convert(&whole(&mut out));
    let inodes_per_group = u32::from_le_bytes(converted[1064..1068].try_into().unwrap());
    assert!((16_000..=32_768).contains(&inodes_per_group), "{inodes_per_group}");
}
