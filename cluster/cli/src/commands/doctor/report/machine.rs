//! The settings of this host on which saving and moving guests depends, without devices or paths.

use std::path::{Path, PathBuf};

use blixard_doctor::read;

const AGENT_STATE: &str = "/var/lib/blixard/agent";
/// The modules of KVM, and the parameters that choose how it handles memory and interrupts.
const KVM: [(&str, &[&str]); 3] = [
    ("kvm", &["tdp_mmu", "nx_huge_pages"]),
    ("kvm_intel", &["ept", "pml", "enable_apicv", "enable_ipiv"]),
    ("kvm_amd", &["npt", "avic"]),
];

/// The facts by their names.
pub fn collect(root: &Path) -> Vec<(&'static str, Option<String>)> {
    let line = |path: &str| read(root, path).map(|text| text.trim().to_owned());
    let chosen = |path: &str| Some(line(path)?.split_once('[')?.1.split_once(']')?.0.to_owned());
    let kvm = KVM.iter().flat_map(|(module, parameters)| parameters.iter().map(move |name| (module, name)));
    let kvm = kvm.filter_map(|(module, name)| {
        Some(format!("{name}={}", line(&format!("sys/module/{module}/parameters/{name}"))?))
    });
    let settings = read(root, "etc/blixard/agent.toml").and_then(|text| text.parse::<toml::Table>().ok());
    let setting = |name: &str| settings.as_ref()?.get(name)?.as_str();
    let (kind, device) = mount_of(root, setting("state").unwrap_or(AGENT_STATE)).unzip();
    // A partition has no queue of its own.
    let queue = |folder| line(&format!("sys/dev/block/{}/{folder}/logical_block_size", device.as_ref()?));
    let pool = if setting("pool").is_some() { ", with a thin pool" } else { "" };
    vec![
        ("clock source", line("sys/devices/system/clocksource/clocksource0/current_clocksource")),
        ("file system", kind.map(|kind| kind + pool)),
        ("sector size", queue("queue").or_else(|| queue("../queue"))),
        ("huge pages", chosen("sys/kernel/mm/transparent_hugepage/enabled")),
        ("huge pages of shared memory", chosen("sys/kernel/mm/transparent_hugepage/shmem_enabled")),
        ("KVM", Some(kvm.collect::<Vec<_>>().join(" ")).filter(|text| !text.is_empty())),
        ("NUMA nodes", line("sys/devices/system/node/online")),
        ("SMT", line("sys/devices/system/cpu/smt/control")),
    ]
}

/// The kind and the device number of the file system that has a folder.
fn mount_of(root: &Path, folder: &str) -> Option<(String, String)> {
    let real = root.join(folder.trim_start_matches('/')).canonicalize().ok()?;
    let folder = Path::new("/").join(real.strip_prefix(root.canonicalize().ok()?).ok()?);
    let mounts = read(root, "proc/self/mountinfo")?;
    let mounts = mounts.lines().filter_map(|line| {
        let (own, of_file_system) = line.split_once(" - ")?;
        let mut fields = own.split(' ');
        let (device, path) = (fields.nth(2)?, PathBuf::from(fields.nth(1)?.replace("\\040", " ")));
        folder.starts_with(&path).then_some((path, of_file_system.split(' ').next()?, device))
    });
    // Of two mounts at one path, the later one covers the other.
    let (_, kind, device) = mounts.max_by_key(|(path, ..)| path.components().count())?;
    Some((kind.into(), device.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::tests::host;

    #[test]
    fn the_file_system_is_that_of_the_agents_folder_and_what_cannot_be_read_is_unknown() {
        let mounts = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 8:17 / /srv/my\\040vms rw shared:1 - xfs /dev/sdb1 rw\n\
            3 1 0:9 / /srv/my rw - zfs tank/ann rw\n";
        let root = host(&[
            ("etc/blixard/agent.toml", "state = \"/srv/my vms/agent\"\n"),
            ("srv/my vms/agent/plan", ""),
            ("proc/self/mountinfo", mounts),
            ("sys/dev/block/8:17/queue/logical_block_size", "4096\n"),
            ("sys/kernel/mm/transparent_hugepage/enabled", "always [madvise] never\n"),
            ("sys/module/kvm_amd/parameters/avic", "N\n"),
        ]);
        let known =
            collect(root.path()).into_iter().filter_map(|(name, it)| Some(format!("{name}: {}", it?)));
        let expected = ["file system: xfs", "sector size: 4096", "huge pages: madvise", "KVM: avic=N"];
        assert_eq!(known.collect::<Vec<_>>(), expected);
    }
}
