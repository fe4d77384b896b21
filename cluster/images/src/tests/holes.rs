//! Files with huge holes, such as `/var/log/lastlog` after a user with a large id was added.

use std::os::unix::fs::FileExt;
use std::path::Path;

use super::disks::{has_e2fsprogs, run};
use super::*;

const SIZE: u64 = (300 << 30) + 123;
const WORDS: [(u64, &str); 3] = [(5, "first"), ((100 << 30) - 3, "middle"), (SIZE - 4, "last")];

/// An archive by GNU tar with the sparse file `log`, and a file after it.
fn archive(size: u64, words: &[(u64, &str)]) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    let file = File::create(folder.path().join("log")).unwrap();
    file.set_len(size).unwrap();
    words.iter().for_each(|(at, word)| file.write_all_at(word.as_bytes(), *at).unwrap());
    std::fs::write(folder.path().join("next"), [b'n'; 5000]).unwrap();
    shell(folder.path(), "tar --sparse -cf all.tar log next");
    std::fs::read(folder.path().join("all.tar")).unwrap()
}

fn shell(folder: &Path, script: &str) {
    run("sh", &["-ec", &format!("cd {}; {script}", folder.display())]);
}

/// Imports with room for `mib` of data.
fn image_of(mut stream: &[u8], mib: u64) -> Vec<u8> {
    let (spool, mut out) = (tempfile::tempdir().unwrap(), tempfile::tempfile().unwrap());
    let limits = Limits { expanded_bytes: mib << 20, image_bytes: mib << 20, ..Limits::default() };
    let source = ImageSource { stream: &mut stream, spool: spool.path() };
    import_rootfs(source, &limits, &mut out, &mut |_| ()).unwrap();
    whole(&mut out)
}

/// A script that checks the files of [`archive`] in the folder `files`.
fn checks() -> String {
    let read =
        |at: u64| format!("tail -c +{} files/log | head -c 9000 | tr -d '\\0'", at.saturating_sub(99) + 1);
    let words = WORDS.into_iter().chain([(200 << 30, "")]);
    let words: Vec<_> = words.map(|(at, word)| format!("[ \"$({})\" = '{word}' ]", read(at))).collect();
    format!("set -x; [ $(stat -c %s files/log) = {SIZE} ]; grep -qx 'n*' files/next; {}", words.join("; "))
}

#[test]
fn linux_reads_a_file_with_huge_holes_from_a_small_image() {
    let folder = tempfile::tempdir().unwrap();
    let image = image_of(&archive(SIZE, &WORDS), 16);
    if !blixard_needs::root() || !has_e2fsprogs() {
        return;
    }
    let known = std::fs::read_to_string("/proc/filesystems").unwrap();
    if !known.contains("erofs") || !Path::new("/dev/loop-control").exists() {
        return blixard_needs::missing_optional("a kernel with EROFS and loop devices");
    }
    for image in [super::ext4::convert(&image), image] {
        std::fs::write(folder.path().join("image"), image).unwrap();
        let script = format!("mkdir -p files; mount -o loop,ro image files; {}", checks());
        std::fs::write(folder.path().join("script"), script).unwrap();
        shell(folder.path(), "unshare --mount sh -e script; rm image");
    }
}

#[test]
fn a_saved_image_keeps_its_holes() {
    let image = image_of(&archive(SIZE, &WORDS), 16);
    let saved =
        super::save::archive(vec![super::save::saved(&image, &["a:1"], crate::ImageConfig::default())]);
    assert!(image_of(&saved, 16) == image, "the same bytes");
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("saved.tar"), saved).unwrap();
    let unpack = "mkdir all files; tar -C all -xf saved.tar; tar -C files -xf $(find all -type f -size +99k)";
    shell(folder.path(), &format!("{unpack}; {}", checks()));
}

#[test]
fn zeros_that_docker_has_written_out_become_holes_again() {
    let mut contents = vec![0; 40 << 20];
    contents[30 << 20] = b'x';
    let plain = Tar::new().file("log", &contents).finish();
    let records: [(&str, &[u8]); 2] = [("GNU.sparse.size", b"41943040"), ("GNU.sparse.map", b"31457280,1")];
    let sparse = Tar::new().with_pax(&records, "log", b"x").finish();
    assert!(image_of(&plain, 1) == image_of(&sparse, 1), "the same bytes");

    let (_, paths, _) = import_with(&Limits { hole_bytes: 0, ..Limits::default() }, &sparse).unwrap();
    assert!(paths[b"log".as_slice()].data == contents, "the format that older nodes read");
    let text = refusal_with(&Limits { hole_bytes: 1 << 20, ..Limits::default() }, &plain);
    assert!(text.contains("1048576 bytes in holes"), "{text}");
}

#[test]
fn a_file_of_too_many_zeros_is_refused_at_its_start() {
    for (size, expected) in [(3u64 << 40, "2199023255552 bytes in holes"), (1 << 40, "truncated")] {
        let mut start = Tar::new().with_pax(&[("size", size.to_string().as_bytes())], "log", b"").finish();
        start.extend(vec![0; 20 << 20]);
        let text = refusal_with(&Limits::default(), &start);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn a_file_with_many_parts_or_none_is_converted_to_ext4() {
    if !has_e2fsprogs() {
        return;
    }
    // More parts than ext4 gets extents for, with holes of two sizes.
    let words: Vec<_> = (0..900).map(|n| (((n / 2) << 24) + ((n % 2) << 17), "x")).collect();
    for words in [&words[..], &[]] {
        let converted = super::ext4::convert(&image_of(&archive(8 << 30, words), 100));
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("image"), &converted).unwrap();
        if let Some((at, _)) = words.last() {
            let block = format!("$(PATH=$PATH:/sbin debugfs -R 'bmap log {}' image)", at / 4096);
            shell(
                folder.path(),
                &format!("[ $(dd if=image bs=4096 skip={block} count=1 | tr -d '\\0') = x ]"),
            );
        }
        assert!(converted.len() < (words.len() + 1) * 80_000, "{} bytes", converted.len());
    }
}
