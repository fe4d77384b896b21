//! Saved images: an import makes the same image again, and other programs read the archive.

use std::process::Command;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::*;
use crate::save::{Archive, SaveError, SavedImage};
use crate::{Healthcheck, ImageConfig};

fn config() -> ImageConfig {
    ImageConfig {
        entrypoint: vec!["/bin/server".into()],
        cmd: vec!["--port".into(), "80".into()],
        env: vec!["A=b".into(), "PATH=/bin".into()],
        cwd: "/srv".into(),
        user: "7:8".into(),
        exposed_ports: vec!["80/tcp".into()],
        volumes: vec!["/srv/data".into()],
        labels: [("l".to_owned(), "v".to_owned())].into(),
        stop_signal: Some("SIGQUIT".into()),
        health: Some(Healthcheck {
            command: vec!["/check".into()],
            interval: Some(Duration::from_millis(1500)),
            retries: Some(2),
            ..Healthcheck::default()
        }),
    }
}

pub fn saved(image: &[u8], names: &[&str], config: ImageConfig) -> SavedImage {
    let mut file = tempfile::tempfile().unwrap();
    std::io::Write::write_all(&mut file, image).unwrap();
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    SavedImage { file, names, config, created_at_ms: 1_000_000_000_000, architecture: "amd64" }
}

pub fn archive(images: Vec<SavedImage>) -> Vec<u8> {
    let mut archive = Archive::new(images).unwrap();
    let mut bytes = vec![];
    archive.write(&mut bytes).unwrap();
    assert_eq!(archive.bytes(), bytes.len() as u64, "the announced length");
    bytes
}

/// Everything that a layer can hold, with names, owners and times that need extended headers.
fn everything() -> Vec<u8> {
    let long = "directory-with-a-long-name/".repeat(5);
    let mut tar = Tar::new()
        .directory("./")
        .directory("srv/")
        .file("srv/small", b"small")
        .hardlink("srv/again", "srv/small")
        .hardlink("srv/and-again", "srv/small")
        .file("srv/large", &vec![7; 300_000])
        .file("srv/empty", b"")
        .symlink("srv/link", "../somewhere")
        .with_pax(&[("path", format!("{long}file").as_bytes())], "x", b"deep")
        .with_pax(&[("uid", b"4000000000"), ("gid", b"3000000")], "owned", b"")
        .with_pax(&[("mtime", b"12345.678900001")], "srv/exact", b"")
        .with_pax(&[("mtime", b"-1.25")], "srv/old", b"")
        .with_pax(
            &[("SCHILY.xattr.user.a", b"1\n2=3\0"), ("SCHILY.xattr.security.capability", b"\x01")],
            "srv/cap",
            b"",
        )
        .entry(EntryType::Fifo, "srv/pipe", "", b"");
    for (kind, path, major, minor) in
        [(EntryType::Char, "tty", 4, 64), (EntryType::Block, "disk", 259, 70_000)]
    {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_path(path).unwrap();
        header.set_mode(0o4755);
        header.set_size(0);
        header.set_device_major(major).unwrap();
        header.set_device_minor(minor).unwrap();
        header.set_cksum();
        tar.0.append(&header, &b""[..]).unwrap();
    }
    for number in 0..500 {
        tar = tar.file(&format!("many/{number}"), b"");
    }
    tar.finish()
}

#[test]
fn an_import_of_a_saved_image_makes_the_same_image() {
    let (first, _, image) = import_with(&Limits::default(), &everything()).unwrap();
    let bytes = archive(vec![saved(&image, &["app:1"], config())]);
    let (second, _, again) = import_with(&Limits::default(), &bytes).unwrap();
    assert_eq!(second.config, config());
    assert_eq!(again, image);
    assert_eq!(second.sha256, first.sha256);
    assert_eq!(archive(vec![saved(&image, &["app:1"], config())]), bytes, "the same bytes each time");
}

#[test]
fn a_damaged_image_is_an_error_and_does_not_cause_an_endless_archive() {
    let (_, _, image) = import_with(&Limits::default(), &everything()).unwrap();
    let mut refused = 0;
    for at in (1024..image.len().min(40_000)).step_by(211) {
        let mut damaged = image.clone();
        damaged[at] ^= 0xff;
        let read = Archive::new(vec![saved(&damaged, &[], ImageConfig::default())]);
        refused += u32::from(read.is_err());
    }
    assert!(refused > 5, "{refused}");
    for length in [0, 1000, 1100, 5000] {
        let short = saved(&image[..length], &[], ImageConfig::default());
        assert!(Archive::new(vec![short]).is_err(), "{length}");
    }
}

#[test]
fn linked_files_with_endless_paths_are_refused() {
    // Each link leads deeper than the one before, much deeper than a single path of an archive can.
    let deep = ["d".repeat(255).as_str(); 15].join("/");
    let mut tar = Tar::new();
    for level in 0..32 {
        let at = if level == 0 { deep.clone() } else { format!("link-{}/{deep}", level - 1) };
        tar = tar.with_pax(&[("path", format!("{at}/f").as_bytes())], "f", b"");
        let mut link = Header::new_gnu();
        link.set_entry_type(EntryType::Symlink);
        link.set_size(0);
        tar.0.append_link(&mut link, format!("link-{level}"), &at).unwrap();
    }
    for number in 0..1200 {
        let (name, other) = (format!("short/{number}"), format!("link-31/{number}"));
        tar = tar.file(&name, b"").hardlink(&other, &name);
    }
    let (archive, spool) = (tar.finish(), tempfile::tempdir().unwrap());
    let mut image = tempfile::tempfile().unwrap();
    let source = ImageSource { stream: &mut archive.as_slice(), spool: spool.path() };
    import_rootfs(source, &Limits::default(), &mut image, &mut |_| ()).unwrap();
    let image = saved(&whole(&mut image), &[], ImageConfig::default());
    assert!(matches!(Archive::new(vec![image]), Err(SaveError::Limit(_))));
}

#[test]
fn skopeo_finds_both_images_of_an_archive_with_their_settings_and_layers() {
    if !blixard_needs::program("skopeo") {
        return;
    }
    let (_, _, image) = import_with(&Limits::default(), &everything()).unwrap();
    let (_, _, other) = import_with(&Limits::default(), &Tar::new().file("only", b"1").finish()).unwrap();
    let names = ["docker.io/library/app:1", "docker.io/library/app:2"];
    let images = vec![saved(&image, &["app:1", "app:latest"], config()), saved(&other, &["app:2"], config())];
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("images.tar");
    std::fs::write(&file, archive(images)).unwrap();
    for name in names {
        let to = folder.path().join("layout");
        let copied = Command::new("skopeo")
            .args(["--insecure-policy", "--tmpdir", folder.path().to_str().unwrap(), "copy"])
            .arg(format!("docker-archive:{}:{name}", file.display()))
            .arg(format!("oci:{}:x", to.display()))
            .output()
            .unwrap();
        assert!(copied.status.success(), "{}", String::from_utf8_lossy(&copied.stderr));
        let mut out = tempfile::tempfile().unwrap();
        let found =
            crate::import_layout(&to, folder.path(), &Limits::default(), &mut out, &mut |_| ()).unwrap();
        let expected = if name == names[0] { &image } else { &other };
        // Images of the OCI have no health checks, so `skopeo` drops it.
        assert_eq!(found.config, ImageConfig { health: None, ..config() }, "{name}");
        assert_eq!(found.sha256, <[u8; 32]>::from(Sha256::digest(expected)), "{name}");
        std::fs::remove_dir_all(&to).unwrap();
    }
}

#[test]
fn tar_headers_have_the_bytes_of_earlier_releases_so_that_layers_keep_their_digests() {
    let (path, target, name, value) = ([b'p'; 101], [0xff; 101], b"user.a".to_vec(), b"b".to_vec());
    let time = blixard_tar::pax::Time { seconds: -2, nanoseconds: 5 };
    let (mode, owner, size, device) = (0o4755, (1 << 21, 7), 1 << 33, (1, 2));
    let head = blixard_tar::write::Head {
        kind: b'0',
        path: &path,
        target: &target,
        mode,
        owner,
        time,
        size,
        device,
    };
    let digest = <sha2::Sha256 as sha2::Digest>::digest(head.encode(vec![], [(&name, &value)].into_iter()));
    assert_eq!(hex(&digest), "219c6e5c1049abb25fc48cc921a6d8e0c22772d8d7916f599f60027983bb8c85");
}
