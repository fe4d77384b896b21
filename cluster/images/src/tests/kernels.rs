//! Kernel bundles from a host's files to a guest's modules.

use std::io::Write;
use std::path::Path;

use super::disks::{has_e2fsprogs, run};
use super::{Tar, import_with, whole};
use crate::Limits;
use crate::kernel::*;
use crate::kernel::{elf, image};

const RELEASE: &str = "6.1.0-9-test";

fn module(depends: &str) -> Vec<u8> {
    let (depends, magic) = (format!("depends={depends}"), format!("vermagic={RELEASE} SMP"));
    elf::test_module(&["license=GPL", &depends, &magic])
}

/// A modules directory with what guests need, some of it compressed and some of it built in.
fn host() -> tempfile::TempDir {
    let host = tempfile::tempdir().unwrap();
    let write = |path: &str, contents: &[u8]| {
        let path = host.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, contents).unwrap();
    };
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(vec![], flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let zstd =
        |bytes: &[u8]| ruzstd::encoding::compress_to_vec(bytes, ruzstd::encoding::CompressionLevel::Fastest);
    write("vmlinuz", &image::test_kernel(RELEASE));
    write("m/modules.builtin", b"kernel/fs/ext4/ext4.ko\nkernel/net/ipv6/ipv6.ko\nkernel/x/virtio-ring.ko\n");
    write("m/kernel/drivers/virtio_pci.ko.gz", &gzip(&module("virtio_ring,virtio")));
    write("m/kernel/drivers/virtio.ko", &module("virtio-ring"));
    write("m/kernel/net/vmw_vsock_virtio_transport.ko", &module("vsock"));
    write("m/kernel/net/vsock.ko.zst", &zstd(&module("")));
    write("m/kernel/drivers/virtio_blk.ko", &module("virtio"));
    write("m/kernel/drivers/virtio-rng.ko", &module("virtio"));
    write("m/kernel/drivers/vmgenid.ko", &module(""));
    write("m/kernel/fs/erofs.ko", &module(""));
    write("m/kernel/fs/overlay.ko", &module(""));
    write("m/kernel/drivers/virtio_net.ko", &module("net_failover"));
    write("m/kernel/net/net_failover.ko", &module(""));
    write("m/kernel/sound/other.ko", b"not even a module");
    host
}

fn collect(host: &Path) -> Result<Vec<BundleFile>, CollectError> {
    collect_kernel(&host.join("vmlinuz"), &host.join("m"))
}

fn read(bytes: &[u8]) -> Result<KernelBundle, BundleError> {
    let spool = tempfile::tempdir().unwrap();
    read_kernel_bundle(&mut &*bytes, spool.path(), &KernelLimits::default())
}

fn bundle(files: &[BundleFile]) -> Vec<u8> {
    let mut out = vec![];
    write_kernel_bundle(files, &mut out).unwrap();
    out
}

#[test]
fn a_collected_kernel_is_imported_with_its_modules_in_load_order() {
    let host = host();
    let mut read = read(&bundle(&collect(host.path()).unwrap())).unwrap();
    assert_eq!(read.release, RELEASE);
    assert_eq!(whole(&mut read.kernel), image::test_kernel(RELEASE));
    let names: Vec<&str> = read.modules.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(
        names,
        [
            "virtio.ko",
            "virtio_pci.ko",
            "vsock.ko",
            "vmw_vsock_virtio_transport.ko",
            "virtio_blk.ko",
            "erofs.ko",
            "overlay.ko",
            "net_failover.ko",
            "virtio_net.ko",
            "virtio_rng.ko",
            "vmgenid.ko",
        ]
    );
    assert_eq!(read.modules[1].1, module("virtio_ring,virtio"), "uncompressed");
    let mut out = vec![];
    crate::build_initramfs(None, &read.modules, &mut out).unwrap();
}

#[test]
fn a_missing_module_that_guests_need_is_named_with_its_purpose() {
    let host = host();
    std::fs::remove_file(host.path().join("m/kernel/fs/erofs.ko")).unwrap();
    let files = collect(host.path()).unwrap();
    assert!(read(&bundle(&files)).unwrap().lacks_erofs, "images can be converted for it");
    std::fs::remove_file(host.path().join("m/kernel/drivers/virtio_blk.ko")).unwrap();
    let error = collect(host.path()).unwrap_err();
    let text = error.to_string();
    assert!(text.contains("virtio_blk") && text.contains("disks"), "{text}");
    let package = format!("apt install linux-modules-extra-{RELEASE}");
    assert!(error.suggestion().unwrap().contains(&package), "{error:?}");
    let host = super::kernels::host();
    std::fs::remove_file(host.path().join("m/kernel/net/net_failover.ko")).unwrap();
    let text = collect(host.path()).unwrap_err().to_string();
    assert!(text.contains("net_failover") && text.contains("virtio_net"), "{text}");
}

#[test]
fn an_unpacked_kernel_is_imported_with_all_modules_decompressed_and_an_index() {
    let host = host();
    let long = format!("{}/long.ko", ["folder"; 16].join("/"));
    std::fs::create_dir_all(host.path().join("m").join(&long).parent().unwrap()).unwrap();
    std::fs::write(host.path().join("m").join(&long), module("")).unwrap();
    std::fs::write(host.path().join("m/vmlinuz"), b"not a module").unwrap();
    std::fs::create_dir_all(host.path().join("m/kernel/drivers/media")).unwrap();
    std::fs::write(host.path().join("m/kernel/drivers/media/tuner.ko"), module("")).unwrap();
    let mut files = collect(host.path()).unwrap();
    assert!(read(&bundle(&files)).unwrap().module_image.is_none(), "as older programs send it");
    files.extend(collect_modules(&host.path().join("m")).unwrap());
    let read = read(&bundle(&files)).unwrap();
    let mut out = tempfile::tempfile().unwrap();
    read.module_image.unwrap().write(&mut out).unwrap();
    let found = crate::erofs::reader::read(&whole(&mut out));
    let text = |path: &str| String::from_utf8(found[path.as_bytes()].data.clone()).unwrap();
    assert_eq!(found[&b"kernel/drivers/virtio_pci.ko.gz"[..]].data, module("virtio_ring,virtio"));
    assert_eq!(found[&b"kernel/net/vsock.ko.zst"[..]].data, module(""));
    assert!(found.contains_key(long.as_bytes()));
    assert!(!found.keys().any(|path| path.ends_with(b"vmlinuz") || path.ends_with(b"tuner.ko")));
    let line = "kernel/net/vmw_vsock_virtio_transport.ko: kernel/net/vsock.ko.zst\n";
    assert!(text("modules.dep").contains(line), "{}", text("modules.dep"));
    assert!(text("modules.builtin").contains("ext4"));
}

/// The file of the image that is made of this archive or disk.
fn image_of(source: &[u8]) -> std::fs::File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&import_with(&Limits::default(), source).unwrap().2).unwrap();
    file
}

#[test]
fn the_newest_kernel_of_a_disk_is_imported_with_its_modules() {
    if !has_e2fsprogs() {
        return;
    }
    let host = host();
    let expected = read(&bundle(&collect(host.path()).unwrap())).unwrap();
    let root = host.path().join("root");
    let write = |path: String, contents: &[u8]| {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, contents).unwrap();
    };
    write("etc/hostname".into(), b"disk");
    for release in ["6.1.0-8-test", RELEASE, "6.1.0-10-test"] {
        write(format!("boot/vmlinuz-{release}"), &image::test_kernel(release));
    }
    write("usr/lib/modules/6.1.0-8-test/modules.dep".into(), b"");
    write("usr/lib/modules/6.1.0-10-test/rest".into(), b"of a removed kernel");
    let modules = root.join("usr/lib/modules").join(RELEASE);
    std::fs::rename(host.path().join("m"), &modules).unwrap();
    std::fs::write(modules.join("modules.dep"), b"as depmod wrote it").unwrap();
    std::os::unix::fs::symlink("usr/lib", root.join("lib")).unwrap();
    let disk = host.path().join("disk");
    std::fs::File::create(&disk).unwrap().set_len(16 << 20).unwrap();
    run("mkfs.ext4", &["-q", "-F", "-d", root.to_str().unwrap(), disk.to_str().unwrap()]);

    let files = collect_stored_kernel(image_of(&std::fs::read(disk).unwrap()), None).unwrap();
    let mut found = read(&bundle(&files)).unwrap();
    assert_eq!((found.release.as_str(), &found.modules), (RELEASE, &expected.modules));
    assert_eq!(whole(&mut found.kernel), image::test_kernel(RELEASE));
    let mut out = tempfile::tempfile().unwrap();
    found.module_image.unwrap().write(&mut out).unwrap();
    let all = crate::erofs::reader::read(&whole(&mut out));
    assert_eq!(all[&b"modules.dep"[..]].data, b"as depmod wrote it");
    assert_eq!(all[&b"kernel/net/vsock.ko.zst"[..]].data, module(""));
}

#[test]
fn the_default_kernel_of_the_boot_loader_is_preferred_if_it_has_modules() {
    let menu = b"set default=1\nmenuentry a {\nlinux /vmlinuz-6.2\n}\nmenuentry b {\nlinux /vmlinuz-6.1\n}\n";
    let mut archive = Tar::new().file("etc/fstab", b"UUID=1 / ext4 rw\n").file("boot/grub/grub.cfg", menu);
    for release in ["6.1", "6.2"] {
        archive = archive.file(&format!("lib/modules/{release}/modules.dep"), b"");
    }
    // These are no kernels, so the error names the one that was chosen.
    for release in ["6.0", "6.1", "6.2"] {
        archive = archive.file(&format!("boot/vmlinuz-{release}"), b"MZ\0\0 for another processor");
    }
    let archive = archive.finish();
    let labels = import_with(&Limits::default(), &archive).unwrap().0.config.labels;
    for (preferred, chosen) in [(labels[KERNEL_LABEL].as_str(), "vmlinuz-6.1"), ("6.0", "vmlinuz-6.2")] {
        let error = collect_stored_kernel(image_of(&archive), Some(preferred)).unwrap_err();
        assert!(matches!(&error, CollectError::Kernel { path, .. } if path.ends_with(chosen)), "{error}");
    }
}

#[test]
fn an_image_without_a_usable_kernel_is_refused_with_the_reason() {
    let refused = |archive: Tar| collect_stored_kernel(image_of(&archive.finish()), None).unwrap_err();
    let modules = format!("lib/modules/{RELEASE}/modules.dep");
    let only_kernel = Tar::new().file(&format!("boot/vmlinuz-{RELEASE}"), &image::test_kernel(RELEASE));
    for archive in [Tar::new().file("bin/sh", b""), Tar::new().file(&modules, b""), only_kernel] {
        let text = refused(archive).to_string();
        assert!(text.contains("/boot/vmlinuz-VERSION") && text.contains("modules.dep"), "{text}");
    }
    let beside = format!("lib/modules/{RELEASE}/vmlinuz");
    let other_processor = Tar::new().file(&modules, b"").file(&beside, b"MZ\0\0 for another processor");
    assert!(matches!(refused(other_processor), CollectError::Kernel { path, .. } if path.ends_with(&beside)));
}

#[test]
fn the_kernel_and_modules_of_nixos_are_found_though_they_are_links() {
    let host = host();
    let system = host.path().join("run/booted-system");
    let modules = system.join("kernel-modules/lib/modules").join(RELEASE);
    std::fs::create_dir_all(&modules).unwrap();
    let link = |to: &str, at: &Path| std::os::unix::fs::symlink(host.path().join(to), at).unwrap();
    link("vmlinuz", &system.join("kernel"));
    link("m/kernel", &modules.join("kernel"));
    link("m/modules.builtin", &modules.join("modules.builtin"));
    link("m/missing", &modules.join("broken"));
    link("", &modules.join("build"));
    // A circle below a linked folder.
    link("m", &host.path().join("m/kernel/again"));
    let (kernel, found) = installed_kernel(host.path(), RELEASE);
    assert_eq!((&kernel, &found), (&system.join("kernel"), &modules));
    let mut files = collect_kernel(&kernel, &found).unwrap();
    assert_eq!(files.len(), collect(host.path()).unwrap().len());
    files.extend(collect_modules(&found).unwrap());
    assert!(read(&bundle(&files)).unwrap().module_image.is_some());
}

#[test]
fn the_kernel_of_alpine_is_found_by_its_flavour() {
    let host = tempfile::tempdir().unwrap();
    std::fs::create_dir(host.path().join("boot")).unwrap();
    let kernel = host.path().join("boot/vmlinuz-virt");
    std::fs::write(&kernel, "").unwrap();
    assert_eq!(installed_kernel(host.path(), "6.6.7-0-virt").0, kernel);
    assert_ne!(installed_kernel(host.path(), "6.6.7-0-lts").0, kernel);
}

#[test]
fn a_kernel_is_found_in_boot_or_beside_its_modules() {
    let host = tempfile::tempdir().unwrap();
    let modules = host.path().join("lib/modules/6.1.0");
    std::fs::create_dir_all(&modules).unwrap();
    std::fs::create_dir(host.path().join("boot")).unwrap();
    let boot = host.path().join("boot/vmlinuz-6.1.0");
    assert_eq!(installed_kernel(host.path(), "6.1.0"), (boot.clone(), modules.clone()), "to name it");
    std::fs::write(modules.join("vmlinuz"), "").unwrap();
    assert_eq!(installed_kernel(host.path(), "6.1.0").0, modules.join("vmlinuz"));
    std::fs::write(&boot, "").unwrap();
    assert_eq!(installed_kernel(host.path(), "6.1.0").0, boot);
}

#[test]
fn the_index_of_the_host_is_kept_and_a_path_that_leads_out_is_refused() {
    let host = host();
    std::fs::write(host.path().join("m/modules.dep"), b"as depmod wrote it").unwrap();
    let files = collect_modules(&host.path().join("m")).unwrap();
    assert_eq!(files.iter().filter(|file| file.path == "all/modules.dep").count(), 1);
    assert!(!files.iter().any(|file| file.path == "all/modules.alias"));
    let mut files = collect(host.path()).unwrap();
    files.push(BundleFile { path: "all/../x".into(), contents: vec![].into() });
    assert!(matches!(read(&bundle(&files)), Err(BundleError::Path(_))));
}

#[test]
fn an_invalid_kernel_is_refused_by_the_client_and_the_node() {
    let host = host();
    let mut files = collect(host.path()).unwrap();
    std::fs::write(host.path().join("vmlinuz"), b"#!/bin/sh").unwrap();
    assert!(matches!(collect(host.path()), Err(CollectError::Kernel { .. })));
    files[0].contents = b"#!/bin/sh".to_vec().into();
    assert!(matches!(read(&bundle(&files)), Err(BundleError::Kernel(NotAKernel::Unknown))));
}

#[test]
fn modules_of_another_kernel_are_refused_by_name() {
    let host = host();
    let mut files = collect(host.path()).unwrap();
    let file = files.iter_mut().find(|file| file.path.ends_with("erofs.ko")).unwrap();
    file.contents = elf::test_module(&["vermagic=5.10.0 SMP"]).into();
    assert!(matches!(read(&bundle(&files)), Err(BundleError::Module { name, .. }) if name == "erofs.ko"));
    files[1].contents = b"5.10.0\n".to_vec().into();
    assert!(matches!(read(&bundle(&files)), Err(BundleError::Release { .. })));
}

#[test]
fn unexpected_files_in_a_kernel_bundle_are_refused() {
    for path in ["etc/passwd", "modules/nonumber.ko", "modules/1-../x.ko", "modules/1-x.so", "../kernel"] {
        let archive = Tar::new().file(path, b"x").finish();
        assert!(matches!(read(&archive), Err(BundleError::Unknown(_))), "{path}");
    }
    let archive = Tar::new().symlink("kernel", "/etc/shadow").finish();
    assert!(matches!(read(&archive), Err(BundleError::Unknown(_))));
    assert!(matches!(read(&Tar::new().finish()), Err(BundleError::Missing("kernel"))));
    assert!(matches!(read(b"nothing"), Err(BundleError::Tar(_))));
}

#[test]
fn a_bundle_with_too_many_files_is_refused_before_its_end() {
    let archive = (0..=50_000).fold(Tar::new(), |tar, number| tar.file(&format!("all/{number}"), b""));
    assert!(matches!(read(&archive.finish()), Err(BundleError::Limit(_))));
}

#[test]
fn a_module_that_decompresses_without_end_is_stopped() {
    let mut gzip = flate2::write::GzEncoder::new(vec![], flate2::Compression::best());
    gzip.write_all(&vec![0; 8 << 20]).unwrap();
    let mut files = collect(host().path()).unwrap();
    files.truncate(2);
    let contents = gzip.finish().unwrap().into();
    files.push(BundleFile { path: "modules/000-bomb.ko.gz".into(), contents });
    let spool = tempfile::tempdir().unwrap();
    let limits = KernelLimits { module_bytes: 1 << 20, ..KernelLimits::default() };
    let result = read_kernel_bundle(&mut bundle(&files).as_slice(), spool.path(), &limits);
    assert!(matches!(result, Err(BundleError::Limit(_))));
}
