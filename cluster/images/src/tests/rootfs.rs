//! Plain root file systems.

use std::io::Write;
use std::process::Command;

use super::*;

fn rich() -> Vec<u8> {
    let big: Vec<u8> = (0..10_000u32).map(|n| (n % 253) as u8).collect();
    let mut tar = Tar::new()
        .directory("./")
        .directory("./etc/")
        .file("./etc/passwd", b"root:x:0:0::/root:/bin/sh\n")
        .file("./empty", b"")
        .file("./block", &[9; 4096])
        .file("./big", &big)
        .hardlink("./etc/big", "./big")
        .symlink("./link", "etc/passwd")
        .symlink("./long", &"x".repeat(90))
        .with_pax(
            &[
                ("SCHILY.xattr.security.capability", b"\x01\0\0\x02\0\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0"),
                ("SCHILY.xattr.user.note", b"a=b\n"),
                ("SCHILY.xattr.com.apple.quarantine", b"x"),
                ("SCHILY.xattr.trusted.overlay.redirect", b"/"),
                ("mtime", b"1234567890.5"),
                ("uid", b"3000000000"),
            ],
            "./usr/bin/tool",
            b"tool",
        );
    for name in 0..700 {
        tar = tar.file(&format!("./many/a-rather-long-name-to-fill-blocks-{name:05}"), b"x");
    }
    let mut header = Header::new_ustar();
    header.set_path("dev/console").unwrap();
    header.set_entry_type(EntryType::Char);
    header.set_device_major(5).unwrap();
    header.set_device_minor(1).unwrap();
    header.set_mode(0o4600);
    header.set_size(0);
    header.set_cksum();
    tar.0.append(&header, &b""[..]).unwrap();
    tar.entry(EntryType::Fifo, "dev/pipe", "", b"").finish()
}

#[test]
fn files_links_devices_owners_times_and_attributes_arrive() {
    let paths = import(&rich());
    let found = |path: &str| &paths[path.as_bytes()];
    let passwd = found("etc/passwd");
    assert_eq!(passwd.data, b"root:x:0:0::/root:/bin/sh\n");
    assert_eq!((passwd.mode, passwd.uid, passwd.gid, passwd.mtime), (0o100_640, 7, 8, (1_000_000, 0)));
    assert!(passwd.inline, "a small file lies behind its inode");
    assert_eq!(found("").mode, 0o040_750);
    assert_eq!(found("big").nid, found("etc/big").nid);
    assert_eq!((found("big").links, found("big").data.len()), (2, 10_000));
    assert!(!found("big").inline, "a large file has whole blocks");
    assert_eq!((found("link").mode, found("link").data.as_slice()), (0o120_640, b"etc/passwd".as_slice()));
    let tool = found("usr/bin/tool");
    assert_eq!((tool.uid, tool.mtime), (3_000_000_000, (1_234_567_890, 500_000_000)));
    let names: Vec<&[u8]> = tool.xattrs.keys().map(Vec::as_slice).collect();
    assert_eq!(names, [b"security.capability".as_slice(), b"user.note"]);
    assert_eq!(tool.xattrs[b"user.note".as_slice()], b"a=b\n");
    assert_eq!((found("usr").mode, found("usr").uid), (0o040_755, 0), "a directory that no entry names");
    assert_eq!((found("dev/console").mode, found("dev/console").rdev), (0o024_600, 0x501));
    assert_eq!(found("dev/pipe").mode, 0o010_640);
    assert_eq!(paths.keys().filter(|path| path.starts_with(b"many/")).count(), 700);
}

#[test]
fn the_same_archive_gives_the_same_bytes_however_it_is_compressed() {
    let plain = rich();
    let mut gzip = flate2::write::GzEncoder::new(vec![], flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    let zstd =
        ruzstd::encoding::compress_to_vec(plain.as_slice(), ruzstd::encoding::CompressionLevel::Fastest);
    let limits = Limits::default();
    let (first, _, image) = import_with(&limits, &plain).unwrap();
    for other in [plain, gzip.finish().unwrap(), zstd] {
        assert_eq!(import_with(&limits, &other).unwrap().0, first);
    }
    use sha2::Digest;
    assert_eq!(first.sha256.as_slice(), sha2::Sha256::digest(&image).as_slice());
}

#[test]
fn the_output_of_pzstd_is_imported() {
    let (plain, file) = (rich(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, &plain).unwrap();
    let Ok(packed) = std::process::Command::new("pzstd").arg("-c").arg(file.path()).output() else {
        return blixard_needs::missing("the program pzstd");
    };
    assert!(packed.stdout.starts_with(b"\x50\x2a\x4d\x18"), "it begins with a skippable frame");
    let imported = |archive: &[u8]| import_with(&Limits::default(), archive).unwrap().0;
    assert_eq!(imported(&packed.stdout), imported(&plain));
}

#[test]
fn the_erofs_tools_accept_the_image() {
    let (imported, _, image) = import_with(&Limits::default(), &rich()).unwrap();
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(&image).unwrap();
    let run = |program: &str, arguments: &[&str]| {
        let output = match Command::new(program).args(arguments).arg(file.path()).output() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                blixard_needs::missing(&format!("the program {program}"));
                return None;
            }
            output => output.unwrap(),
        };
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{program}: {text}");
        Some(text)
    };
    run("fsck.erofs", &["--extract"]);
    if let Some(text) = run("dump.erofs", &["-s"]) {
        assert!(text.contains(&format!("{}", imported.files)), "{text}");
    }
    if let Some(text) = run("dump.erofs", &["--path=/usr/bin/tool"]) {
        assert!(text.contains("Uid: 3000000000"), "{text}");
        assert!(text.contains("Xattr size: 60"), "{text}");
    }
}

#[test]
fn the_last_of_several_entries_with_one_name_wins() {
    let archive = Tar::new()
        .file("a", b"old")
        .file("a", b"new")
        .file("d/inner", b"1")
        .directory("d")
        .symlink("s", "x")
        .directory("s")
        .directory("e")
        .file("e", b"no directory any more")
        .finish();
    let paths = import(&archive);
    assert_eq!(paths[b"a".as_slice()].data, b"new");
    assert_eq!(paths[b"d/inner".as_slice()].data, b"1");
    assert_eq!(paths[b"d".as_slice()].mode, 0o040_750);
    assert_eq!(paths[b"s".as_slice()].mode & 0o170_000, 0o040_000);
    assert_eq!(paths[b"e".as_slice()].data, b"no directory any more");
}

#[test]
fn an_entry_below_a_link_is_written_to_the_target_inside_the_image() {
    let archive = Tar::new()
        .directory("usr/bin")
        .symlink("bin", "usr/bin")
        .file("bin/sh", b"shell")
        .symlink("out", "../../../../tmp/x")
        .file("out/file", b"kept inside")
        .symlink("abs", "/srv")
        .file("abs/file", b"too")
        .finish();
    let paths = import(&archive);
    assert_eq!(paths[b"usr/bin/sh".as_slice()].data, b"shell");
    assert_eq!(paths[b"tmp/x/file".as_slice()].data, b"kept inside");
    assert_eq!(paths[b"srv/file".as_slice()].data, b"too");
}

#[test]
fn long_names_of_both_styles_are_read() {
    let long = format!("{}/{}", "d".repeat(120), "f".repeat(200));
    let mut gnu = Builder::new(vec![]);
    let mut header = Header::new_gnu();
    header.set_size(1);
    header.set_mode(0o600);
    gnu.append_data(&mut header, &long, &b"1"[..]).unwrap();
    let paths = import(&gnu.into_inner().unwrap());
    assert_eq!(paths[long.as_bytes()].data, b"1");
    let pax = Tar::new().with_pax(&[("path", long.as_bytes())], "short", b"2").finish();
    assert_eq!(import(&pax)[long.as_bytes()].data, b"2");
}

#[test]
fn an_archive_without_entries_is_an_empty_root() {
    let paths = import(&Tar::new().finish());
    assert_eq!(paths.len(), 1);
}

#[test]
fn the_files_of_a_disk_boot_without_its_partitions_and_other_files_stay_as_they_are() {
    let imported = |fstab: &str| {
        let tar = Tar::new().file("etc/fstab", fstab.as_bytes()).file("etc/machine-id", b"0123\n");
        let archive = tar.file("sbin/init", b"\x7fELF").finish();
        let (image, paths, _) = import_with(&Limits::default(), &archive).unwrap();
        let found = |path: &str| paths[path.as_bytes()].clone();
        (image.config.cmd, found("etc/fstab"), found("etc/machine-id").data)
    };
    let (command, fstab, id) = imported("UUID=1 /boot xfs defaults 0 0\n");
    assert_eq!(command, ["/sbin/init"]);
    assert_eq!(fstab.data, b"# not in this VM: UUID=1 /boot xfs defaults 0 0\n");
    assert_eq!(id, b"");
    // Alpine's archives have such a line.
    let usual = "/dev/cdrom\t/media/cdrom\tiso9660\tnoauto,ro 0 0\n";
    let (command, fstab, id) = imported(usual);
    assert_eq!((command.len(), id.as_slice()), (0, b"0123\n".as_slice()));
    assert_eq!((fstab.data.as_slice(), fstab.uid, fstab.mtime.0), (usual.as_bytes(), 7, 1_000_000));
}

#[test]
fn a_container_template_of_proxmox_keeps_its_init_and_gets_no_command() {
    let archive = Tar::new()
        .directory("./")
        .symlink("./sbin", "usr/sbin")
        .symlink("./usr/sbin/init", "/usr/lib/systemd/systemd")
        .file("./usr/lib/systemd/systemd", b"\x7fELF")
        .file("./usr/bin/perl", b"perl")
        .hardlink("./usr/bin/perl5", "./usr/bin/perl")
        .entry(EntryType::Char, "./dev/null", "", b"")
        .entry(EntryType::Block, "./dev/loop0", "", b"")
        .file("./etc/fstab", b"# UNCONFIGURED FSTAB FOR BASE SYSTEM\n")
        .finish();
    let packed =
        ruzstd::encoding::compress_to_vec(archive.as_slice(), ruzstd::encoding::CompressionLevel::Fastest);
    let (image, paths, _) = import_with(&Limits::default(), &packed).unwrap();
    let found = |path: &str| &paths[path.as_bytes()];
    assert_eq!(image.config, crate::ImageConfig::default());
    assert_eq!(found("sbin").data, b"usr/sbin");
    assert_eq!(found("usr/sbin/init").data, b"/usr/lib/systemd/systemd");
    assert_eq!(found("usr/lib/systemd/systemd").data, b"\x7fELF");
    assert_eq!(found("usr/bin/perl5").nid, found("usr/bin/perl").nid);
    let modes = ["usr/sbin/init", "dev/null", "dev/loop0"].map(|path| found(path).mode);
    assert_eq!(modes, [0o120_640, 0o020_640, 0o060_640]);
}

#[test]
fn the_padding_of_a_large_image_contains_nothing_of_its_files() {
    let contents = vec![0xa5; (1 << 20) + 1];
    let archive = (0..12).fold(Tar::new(), |tar, number| tar.file(&format!("file-{number}"), &contents));
    let (_, _, image) = super::import_with(&crate::Limits::default(), &archive.finish()).unwrap();
    // The first block has all metadata.
    let data = &image[4096..];
    assert_eq!(data.iter().filter(|byte| **byte != 0).count(), 12 * contents.len());
}
