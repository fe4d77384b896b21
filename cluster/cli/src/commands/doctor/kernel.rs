//! Whether the kernel of this host can also run in VMs.

use std::fs::File;
use std::io;
use std::path::Path;

use blixard_api::server::Finding;
use blixard_doctor::{OK, WARNING, finding, read};
use blixard_images::kernel::{installed_kernel, packaged_kernel};

/// Checks the kernel that `blixard dev` and `blixard kernel import` take.
pub fn examine(root: &Path) -> Finding {
    let check = "guest kernel";
    if let Some((_, modules)) = packaged_kernel(root) {
        let release = modules.file_name().unwrap_or_default().to_string_lossy();
        return finding(check, OK, format!("the kernel of blixard-guest-kernel: {release}"), None);
    }
    let release = read(root, "proc/sys/kernel/osrelease").unwrap_or_default();
    let release = release.trim();
    let (image, modules) = installed_kernel(root, release);
    let shown = |path: &Path| format!("/{}", path.trim_prefix(root).display());
    let fix = "blixard kernel import --kernel FILE --modules DIR";
    match File::open(&image) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let found = format!("only root can read {}", shown(&image));
            return finding(check, WARNING, found, Some("sudo blixard kernel import"));
        }
        Err(_) => {
            let found = format!("this host's kernel is not at {}", shown(&image));
            return finding(check, WARNING, found, Some(fix));
        }
        Ok(_) => {}
    }
    if !modules.is_dir() {
        return finding(check, WARNING, format!("no modules at {}", shown(&modules)), Some(fix));
    }
    let converted = "; it lacks the module erofs, so images are converted for it";
    let more = if has_erofs(&modules) { "" } else { converted };
    finding(check, OK, format!("this host's kernel: {release}{more}"), None)
}

/// Whether the lists of modules name EROFS. Without any list nothing is known, and the import will tell.
fn has_erofs(modules: &Path) -> bool {
    let lists: Vec<String> =
        ["modules.dep", "modules.builtin"].iter().filter_map(|list| read(modules, list)).collect();
    let names = |list: &String| list.lines().any(|line| line.split(':').next().is_some_and(is_erofs));
    lists.is_empty() || lists.iter().any(names)
}

fn is_erofs(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|name| name.starts_with("erofs.ko"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::tests::host;

    #[test]
    fn a_kernel_without_erofs_can_be_used() {
        let release = ("proc/sys/kernel/osrelease", "6.8.0-45-aws\n");
        let kernel = ("boot/vmlinuz-6.8.0-45-aws", "");
        let without = ("lib/modules/6.8.0-45-aws/modules.dep", "kernel/fs/ext4/ext4.ko.zst:\n");
        let found = examine(host(&[release, kernel, without]).path());
        assert_eq!(found.state, OK);
        assert!(found.found.contains("images are converted"), "{found:?}");
        let builtin = ("lib/modules/6.8.0-45-aws/modules.builtin", "kernel/fs/erofs/erofs.ko\n");
        let found = examine(host(&[release, kernel, without, builtin]).path());
        assert_eq!(found.found, "this host's kernel: 6.8.0-45-aws");
    }

    #[test]
    fn a_host_with_the_package_needs_no_kernel_of_its_own() {
        let found = examine(host(&[("usr/lib/blixard-guest-kernel/release", "6.1.0\n")]).path());
        assert_eq!(found.state, OK);
        assert_eq!(found.found, "the kernel of blixard-guest-kernel: 6.1.0");
    }

    #[test]
    fn the_kernel_of_nixos_is_found() {
        let modules = "run/booted-system/kernel-modules/lib/modules/6.6.1/modules.dep";
        let files = [
            ("proc/sys/kernel/osrelease", "6.6.1\n"),
            ("run/booted-system/kernel", ""),
            (modules, "kernel/fs/erofs/erofs.ko.xz:\n"),
        ];
        let found = examine(host(&files).path());
        assert_eq!((found.state.as_str(), found.found.as_str()), (OK, "this host's kernel: 6.6.1"));
    }
}
