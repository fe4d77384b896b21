//! Disks with systems, made with mkfs.ext4 and debugfs.

use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use flate2::Compression;
use flate2::write::DeflateEncoder;

use super::*;

const LONG: &str = "/a/target/that/is/too/long/for/the/description/of/the/file/itself/x";
/// A list in the form of Linux: the owner reads and writes, user 7 and the group read.
const ACCESS: &[u8] =
    b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x02\0\x04\0\x07\0\0\0\x04\0\x04\0\xff\xff\xff\xff\
    \x10\0\x04\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

fn locate(program: &str) -> Option<std::path::PathBuf> {
    let paths = ["/usr/sbin", "/sbin", "/usr/bin"].map(|folder| Path::new(folder).join(program));
    paths.into_iter().find(|path| path.exists())
}

pub fn has_e2fsprogs() -> bool {
    blixard_needs::check(locate("mkfs.ext4").is_some(), "the program mkfs.ext4")
}

pub fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(locate(program).unwrap()).args(arguments).output().unwrap();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A file that is longer than the direct and the first indirect blocks of ext2.
fn large() -> Vec<u8> {
    (0..400_000_u32).flat_map(|n| n.to_le_bytes()).collect()
}

/// A file system with a small system. Further arguments are for mkfs.
pub fn system(options: &[&str]) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    let (root, disk) = (folder.path().join("root"), folder.path().join("disk"));
    for name in ["etc", "usr/lib/systemd", "boot/grub", "many"] {
        std::fs::create_dir_all(root.join(name)).unwrap();
    }
    let write = |path: &str, contents: &[u8]| std::fs::write(root.join(path), contents).unwrap();
    write("etc/fstab", b"UUID=1-2 / ext4 defaults 0 1\n");
    write("etc/machine-id", b"0123456789abcdef0123456789abcdef\n");
    write("boot/grub/grub.cfg", b"menu");
    write("usr/lib/systemd/systemd", b"\x7fELF");
    std::fs::set_permissions(root.join("usr/lib/systemd/systemd"), PermissionsExt::from_mode(0o4755))
        .unwrap();
    write("large", &large());
    std::fs::hard_link(root.join("large"), root.join("usr/large")).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&sparse, b"end", 5_000_000).unwrap();
    (0..300).for_each(|n| write(&format!("many/a-file-with-a-long-name-{n}"), b""));
    symlink("usr/lib/systemd", root.join("sbin")).unwrap();
    symlink("systemd", root.join("usr/lib/systemd/init")).unwrap();
    symlink(LONG, root.join("long")).unwrap();
    File::create(&disk).unwrap().set_len(16 << 20).unwrap();
    let (root, disk) = (root.to_str().unwrap(), disk.to_str().unwrap());
    run("mkfs.ext4", &[&["-q", "-F", "-d", root], options, &[disk]].concat());
    let list = folder.path().join("list");
    std::fs::write(&list, ACCESS).unwrap();
    for change in [
        "ea_set large user.colour blue".to_owned(),
        format!("ea_set -f {} large system.posix_acl_access", list.display()),
        "mknod null c 1 3".to_owned(),
    ] {
        run("debugfs", &["-w", "-R", &change, disk]);
    }
    std::fs::read(disk).unwrap()
}

/// Puts a file system into the only partition of a GPT.
pub fn partitioned(system: &[u8]) -> Vec<u8> {
    let mut disk = vec![0; 1 << 20];
    disk[510..512].copy_from_slice(b"\x55\xaa");
    disk[450] = 0xee;
    disk[458] = 1;
    disk[512..520].copy_from_slice(b"EFI PART");
    for (at, number) in [(584, 2_u64), (592, 128 << 32 | 4), (1024, 1), (1056, 2048)] {
        disk[at..at + 8].copy_from_slice(&number.to_le_bytes());
    }
    disk[1064..1072].copy_from_slice(&(2047 + system.len() as u64 / 512).to_le_bytes());
    disk.extend(system);
    disk
}

/// Converts a disk to qcow2. Every other cluster is compressed.
fn qcow2(disk: &[u8]) -> Vec<u8> {
    const CLUSTER: usize = 64 << 10;
    let mut file = vec![0; 3 * CLUSTER];
    file[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    file[20..24].copy_from_slice(&16_u32.to_be_bytes());
    file[24..32].copy_from_slice(&(disk.len() as u64).to_be_bytes());
    file[40..48].copy_from_slice(&(CLUSTER as u64).to_be_bytes());
    file[CLUSTER..CLUSTER + 8].copy_from_slice(&((1 << 63) | (2 * CLUSTER as u64)).to_be_bytes());
    for (number, data) in disk.chunks(CLUSTER).enumerate() {
        if data.iter().all(|byte| *byte == 0) {
            continue;
        }
        let at = file.len() as u64;
        let entry = if number % 2 == 0 {
            let mut encoder = DeflateEncoder::new(vec![], Compression::fast());
            encoder.write_all(data).unwrap();
            let packed = encoder.finish().unwrap();
            file.extend(&packed);
            1 << 62 | ((packed.len() as u64 - 1) / 512) << 54 | at
        } else {
            file.extend(data);
            1 << 63 | at
        };
        let place = 2 * CLUSTER + number * 8;
        file[place..place + 8].copy_from_slice(&entry.to_be_bytes());
        file.resize(file.len().next_multiple_of(CLUSTER), 0);
    }
    file
}

fn check(disk: &[u8]) {
    let (imported, paths, _) = import_with(&Limits::default(), disk).unwrap();
    assert_eq!(imported.config.cmd, ["/sbin/init"]);
    let found = |path: &str| &paths[path.as_bytes()];
    assert_eq!(found("large").data, large());
    assert_eq!(found("large").nid, found("usr/large").nid);
    assert_eq!(found("large").xattrs[b"user.colour".as_slice()], b"blue");
    assert_eq!(found("large").xattrs[b"system.posix_acl_access".as_slice()], ACCESS);
    assert_eq!(found("sparse").data, [vec![0; 5_000_000], b"end".to_vec()].concat());
    assert_eq!(found("usr/lib/systemd/systemd").mode & 0o7777, 0o4755);
    assert_eq!(
        (found("long").data.as_slice(), found("sbin").data.as_slice()),
        (LONG.as_bytes(), b"usr/lib/systemd".as_slice())
    );
    assert_eq!((found("null").mode & 0o170_000, found("null").rdev), (0o020_000, 0x103));
    assert_eq!(paths.keys().filter(|path| path.starts_with(b"many/")).count(), 300);
    let recent = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed() - 3600;
    assert!(found("large").mtime.0 > recent);
    // What is about the disk is gone.
    assert!(found("etc/fstab").data.starts_with(b"#") && found("etc/machine-id").data.is_empty());
    assert!(!paths.contains_key(b"boot/grub".as_slice()) && !paths.contains_key(b"lost+found".as_slice()));
}

#[test]
fn a_system_is_read_from_every_kind_of_disk() {
    if !has_e2fsprogs() {
        return;
    }
    let disk = partitioned(&system(&[]));
    check(&disk);
    check(&qcow2(&disk));
    check(&Tar::new().file("disk.raw", &disk).finish());
}

#[test]
fn file_systems_of_other_versions_and_sizes_are_read_too() {
    if !has_e2fsprogs() {
        return;
    }
    check(&system(&["-t", "ext2", "-b", "1024"]));
    check(&system(&["-b", "4096", "-I", "512", "-O", "^metadata_csum,^64bit"]));
}

#[test]
fn a_disk_that_cannot_be_imported_is_refused_with_the_next_step() {
    if !has_e2fsprogs() {
        return;
    }
    let disk = qcow2(&partitioned(&[0; 4096]));
    let with = |at: usize, byte: u8| {
        let mut disk = disk.clone();
        disk[at] = byte;
        refusal(&disk)
    };
    assert!(with(15, 1).contains("backing file") && with(15, 1).contains("qemu-img convert"));
    assert!(with(35, 1).contains("encrypted"));
    assert!(with(79, 4).contains("another file"));
    assert!(with(77, 1).contains("not known"));
    assert!(refusal(&disk).contains("it is empty"));
    let mut xfs = vec![0; 8192];
    xfs[..4].copy_from_slice(b"XFSB");
    let text = refusal(&partitioned(&xfs));
    assert!(text.contains("it has: XFS") && text.contains("virt-tar-out"), "{text}");
    assert!(refusal(&[b"KDMV".as_slice(), &[0; 1000]].concat()).contains("a VMDK disk"));
    let mut used = system(&[]);
    used[1024 + 0x60] |= 4;
    assert!(refusal(&used).contains("shut that machine down"));
}

#[test]
fn a_damaged_disk_never_causes_a_panic() {
    if !has_e2fsprogs() {
        return;
    }
    // Without a partition table, the descriptions of files are near the start.
    let whole = system(&["-b", "1024"]);
    let mut random = 1_u64;
    for _ in 0..10 {
        let mut disk = whole.clone();
        for _ in 0..200 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let at = 2048 + usize::try_from(random >> 33).unwrap() % 500_000;
            disk[at] = random.to_le_bytes()[3];
        }
        let _any = import_with(&Limits::default(), &disk);
    }
    let packed = qcow2(&whole);
    assert!(import_with(&Limits::default(), &packed[..packed.len() / 2]).is_err());
}

#[test]
fn a_disk_that_ends_before_its_second_partition_is_refused() {
    let mut disk = partitioned(&[0; 4096]);
    for (at, number) in [(1152, 1_u64), (1184, 4096), (1192, 8191)] {
        disk[at..at + 8].copy_from_slice(&number.to_le_bytes());
    }
    let error = import_with(&Limits::default(), &disk).err().unwrap();
    assert!(format!("{error:?}").contains("a partition is missing"), "{error:?}");
}
