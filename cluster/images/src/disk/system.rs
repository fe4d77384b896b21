//! Changes the few files of a system that are about its disk. Its VMs have the files, but neither the
//! partitions nor a boot loader.

use super::DiskError;
use super::boot_loader::default_entry;
use crate::config::ImageConfig;
use crate::kernel::image::is_release;
use crate::kernel::{KERNEL_LABEL, PARAMETERS_LABEL, usable_parameters};
use crate::spool::Spool;
use crate::tar::Meta;
use crate::tree::{Kind, Tree};

const INIT: &str = "/sbin/init";
const FSTAB: &[u8] = b"etc/fstab";
const MACHINE_ID: &[u8] = b"etc/machine-id";
/// Folders of the boot loader. Without them its package does not install it again after each update, which
/// would fail.
const BOOT_LOADER: [&[u8]; 2] = [b"boot/grub", b"boot/grub2"];
/// Largest fstab or file of the boot loader that is read.
const TEXT_MAX: u64 = 1 << 20;

/// Changes these files, and returns how to run the system.
///
/// # Errors
/// A file cannot be stored.
pub fn adapt(tree: &mut Tree, spool: &mut Spool) -> Result<ImageConfig, DiskError> {
    let entry = default_entry(&mut |path| {
        let text = spool.bytes(tree.file(path.as_bytes())?, TEXT_MAX, "bytes of a boot loader file").ok()?;
        Some(String::from_utf8_lossy_owned(text))
    })
    .unwrap_or_default();
    let version = entry.version.filter(|version| is_release(version)).unwrap_or_default();
    let parameters = usable_parameters(entry.parameters.iter().map(String::as_str)).join(" ");
    let labels = [(KERNEL_LABEL.to_owned(), version), (PARAMETERS_LABEL.to_owned(), parameters)];
    let labels = labels.into_iter().filter(|(_, value)| !value.is_empty()).collect();
    for folder in BOOT_LOADER {
        tree.remove(folder)?;
    }
    if let Some(text) = fstab(tree, spool)? {
        let new = spool.take(&mut without_partitions(&text).as_bytes())?;
        tree.put(FSTAB, Meta { mode: 0o644, ..Meta::default() }, Kind::File(new))?;
    }
    // An empty file makes the system choose a new id at its first start. Otherwise all VMs would have the
    // same.
    if tree.file(MACHINE_ID).is_some_and(|old| old.length > 0) {
        let empty = spool.take(&mut std::io::empty())?;
        tree.put(MACHINE_ID, Meta { mode: 0o444, ..Meta::default() }, Kind::File(empty))?;
    }
    let has_init = tree.file(INIT.as_bytes()).is_some();
    // As a command, not as an entry point, so that users can run another program instead.
    let cmd = has_init.then(|| INIT.into()).into_iter().collect();
    Ok(ImageConfig { cmd, labels, ..ImageConfig::default() })
}

/// Does the same in an archive with the files of a disk, such as `virt-tar-out` writes. Other archives stay
/// as they are.
///
/// # Errors
/// See [`adapt`].
pub fn adapt_archive(tree: &mut Tree, spool: &mut Spool) -> Result<ImageConfig, DiskError> {
    let is_from_disk = fstab(tree, spool)?.is_some_and(|text| text.lines().any(is_partition));
    if is_from_disk { adapt(tree, spool) } else { Ok(ImageConfig::default()) }
}

/// The text of `/etc/fstab`, if there is one.
fn fstab(tree: &mut Tree, spool: &Spool) -> Result<Option<String>, DiskError> {
    let Some(file) = tree.file(FSTAB).filter(|file| file.length <= TEXT_MAX) else { return Ok(None) };
    let text = spool.bytes(file, TEXT_MAX, "bytes of fstab")?;
    Ok(Some(String::from_utf8_lossy_owned(text)))
}

/// Whether a line of fstab makes the system wait for a partition when it boots.
fn is_partition(line: &str) -> bool {
    let mut fields = line.split_whitespace();
    let device = fields.next().unwrap_or_default().trim_start_matches('"');
    let options = fields.nth(2).unwrap_or_default();
    ["/dev/", "UUID=", "LABEL=", "PARTUUID=", "PARTLABEL=", "ID="].iter().any(|kind| device.starts_with(kind))
        && !options.split(',').any(|option| option == "noauto")
}

/// Turns the entries for partitions into comments. Programs would wait for these partitions, or fail.
fn without_partitions(fstab: &str) -> String {
    fstab
        .lines()
        .map(
            |line| {
                if is_partition(line) { format!("# not in this VM: {line}\n") } else { format!("{line}\n") }
            },
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_for_partitions_are_removed_from_fstab() {
        let old = "# /etc/fstab\nPARTUUID=1-2 / ext4 rw 0 1\n  LABEL=UEFI /boot/efi vfat defaults 0 0\n\
                   /dev/sdb1 none swap sw\nserver:/srv /srv nfs defaults\n/dev/cdrom /mnt iso9660 ro,noauto 0 0\n\
                   tmpfs /tmp tmpfs size=1G";
        let new = without_partitions(old);
        let kept: Vec<&str> = new.lines().filter(|line| !line.starts_with('#')).collect();
        let [server, cdrom] = ["server:/srv /srv nfs defaults", "/dev/cdrom /mnt iso9660 ro,noauto 0 0"];
        assert_eq!(kept, [server, cdrom, "tmpfs /tmp tmpfs size=1G"]);
        assert!(new.contains("# not in this VM: PARTUUID=1-2 / ext4 rw 0 1\n"), "{new}");
    }
}
