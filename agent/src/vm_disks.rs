//! Which disks a VM has: its own one, and those of the volumes that it mounts.

use std::collections::BTreeSet;

use blixard_agent_api::plan::{MOUNT_PATH_MAX, MOUNTS_MAX};
use blixard_agent_api::{MountPlan, VmPlan};
use blixard_vmm_api::config::NAME_MAX;
use blixard_vmm_api::{VmId, VolumeId};

/// Disk id and serial number of the volume with the writable layer over the image.
pub const OWN_DISK: &str = "volume";
/// The path of that layer.
const ROOT: &str = "/";
/// Folders with file systems of the guest's kernel. Programs do not work without them.
const KERNELS: [&str; 3] = ["/proc", "/sys", "/dev"];

/// A disk that is a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// Its id in the VMM, and its serial number.
    pub id: String,
    /// The volume.
    pub volume: VmId,
    /// The VM cannot write to it.
    pub read_only: bool,
}

impl Disk {
    fn new(volume: VmId, read_only: bool) -> Self {
        Self { id: serial(volume), volume, read_only }
    }
}

/// The serial number of a named volume: the end of its id, which consists of random characters.
pub fn serial(volume: VmId) -> String {
    let id = volume.to_string();
    id.get(id.len().saturating_sub(NAME_MAX)..).unwrap_or_default().to_owned()
}

/// The disks of a plan, beginning with the writable layer.
pub fn planned(plan: &VmPlan) -> Vec<Disk> {
    let top = plan.mounts.iter().find(|mount| is_root(mount)).map_or(plan.vm, |mount| mount.volume.untyped());
    let top = Disk { id: OWN_DISK.into(), volume: top, read_only: false };
    let others = mounts(plan)
        .filter(|mount| !mount.shared)
        .map(|mount| Disk::new(mount.volume.untyped(), mount.read_only && !mount.private));
    std::iter::once(top).chain(others).collect()
}

/// The disks to which a running VM writes. `recorded` lists their volumes; it is empty for a VM that has only
/// its own.
pub fn written(vm: VmId, recorded: &[VmId]) -> Vec<Disk> {
    let (top, others) = recorded.split_first().unwrap_or((&vm, &[]));
    let top = Disk { id: OWN_DISK.into(), volume: *top, read_only: false };
    std::iter::once(top).chain(others.iter().map(|volume| Disk::new(*volume, false))).collect()
}

/// The volumes to which a VM with this plan writes, as [`written`] expects them. The list is empty only if
/// nothing that the VM writes outlives it. Such a VM is removed without a flush.
pub fn to_record(plan: &VmPlan) -> Vec<VmId> {
    if plan.mounts.is_empty() && plan.shares.is_empty() {
        return vec![];
    }
    planned(plan).into_iter().filter(|disk| !disk.read_only).map(|disk| disk.volume).collect()
}

/// The volumes that grow, each with the serial number or tag by which the guest knows it.
pub fn growing(plan: &VmPlan) -> impl Iterator<Item = (VmId, String)> {
    let top = plan.mounts.iter().find(|mount| is_root(mount)).map_or(plan.vm, |mount| mount.volume.untyped());
    plan.growing.iter().map(move |id| (*id, if *id == top { OWN_DISK.into() } else { serial(*id) }))
}

fn is_root(mount: &MountPlan) -> bool {
    mount.path == ROOT
}

/// The named volumes that the guest mounts by itself: all but the writable layer.
pub fn mounts(plan: &VmPlan) -> impl Iterator<Item = &MountPlan> {
    plan.mounts.iter().filter(|mount| !is_root(mount))
}

/// Checks the mounts of a VM. `named` has the named volumes of its plan.
///
/// # Errors
/// What is wrong, with the field.
pub fn check(plan: &VmPlan, named: &BTreeSet<VolumeId>) -> Result<(), String> {
    if plan.mounts.len() > MOUNTS_MAX {
        return Err(format!("mounts: more than {MOUNTS_MAX}"));
    }
    let (mut volumes, mut paths) = (BTreeSet::new(), BTreeSet::new());
    for MountPlan { volume, path, read_only, .. } in &plan.mounts {
        let wrong = |problem: &str| Err(format!("mounts: {path:?}: {problem}"));
        if !named.contains(volume) {
            return wrong(&format!("the plan has no volume {volume}"));
        }
        if !volumes.insert(volume) || !paths.insert(path.trim_end_matches('/')) {
            return wrong("the volume or the path is used twice");
        }
        let inner = path.strip_prefix('/').map(|path| path.trim_suffix('/'));
        let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(char::is_control);
        let fits = path == ROOT || inner.is_some_and(|inner| inner.split('/').all(is_plain));
        if !fits || path.len() > MOUNT_PATH_MAX {
            return wrong("an absolute path without . and .. is needed");
        }
        let is_kernels =
            |top: &&str| path.strip_prefix(*top).is_some_and(|r| r.is_empty() || r.starts_with('/'));
        if KERNELS.iter().any(is_kernels) {
            return wrong("this folder belongs to the guest's kernel");
        }
        if path == ROOT && *read_only {
            return wrong("the root cannot be read-only");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(mounts: &[(u128, &str, bool)]) -> VmPlan {
        let plan: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        let mount = |(id, path, read_only): &(u128, &str, bool)| MountPlan {
            volume: VolumeId::from_u128(*id),
            path: (*path).into(),
            read_only: *read_only,
            private: false,
            shared: false,
        };
        VmPlan { mounts: mounts.iter().map(mount).collect(), ..plan }
    }

    #[test]
    fn the_writes_of_a_vm_with_a_share_outlive_it() {
        let shares = r#"[{"share": "site", "subpath": "", "path": "/site", "read_only": false}]"#;
        let sharing = VmPlan { shares: serde_json::from_str(shares).unwrap(), ..plan(&[]) };
        assert_eq!((to_record(&plan(&[])), to_record(&sharing)), (vec![], vec![sharing.vm]));
    }

    #[test]
    fn the_disk_of_a_read_only_mount_is_writable_only_if_it_is_private() {
        let mut plan = plan(&[(7, "/a", true), (8, "/b", true)]);
        plan.mounts[1].private = true;
        assert_eq!(
            planned(&plan).iter().map(|disk| disk.read_only).collect::<Vec<_>>(),
            [false, true, false]
        );
    }

    #[test]
    fn the_writable_layer_is_the_vms_own_volume_unless_another_one_is_mounted_at_the_root() {
        let ids = |disks: &[Disk]| -> Vec<(String, u128)> {
            disks.iter().map(|disk| (disk.id.clone(), disk.volume.to_u128())).collect()
        };
        let own = plan(&[]);
        let vm = own.vm.to_u128();
        assert_eq!(ids(&planned(&own)), [("volume".into(), vm)]);
        assert_eq!(planned(&own), written(own.vm, &to_record(&own)));
        let (data, top) = ((1, "/data", false), (2, "/", false));
        let serial = "00000000000000000001".to_owned();
        assert_eq!(ids(&planned(&plan(&[data]))), [("volume".into(), vm), (serial.clone(), 1)]);
        let both = plan(&[data, top, (3, "/look", true)]);
        let written = written(both.vm, &to_record(&both));
        assert_eq!(ids(&written), [("volume".into(), 2), (serial, 1)]);
        assert_eq!(planned(&both).get(..2), Some(written.as_slice()));
    }

    #[test]
    fn the_serial_number_of_a_volume_follows_from_the_bits_that_plans_promise() {
        let bits = blixard_agent_api::plan::SERIAL_BITS;
        let of = |id| serial(VmId::from_u128(id));
        assert_eq!(of(bits), of(u128::MAX));
        assert_ne!(of(bits), of(bits >> 1));
    }

    #[test]
    fn mounts_that_no_guest_could_have_are_refused() {
        let named: BTreeSet<VolumeId> = (1..20).map(VolumeId::from_u128).collect();
        let is_fine = |mounts: &[(u128, &str, bool)]| check(&plan(mounts), &named).is_ok();
        assert!(is_fine(&[
            (1, "/", false),
            (2, "/var/lib/db", false),
            (3, "/var/", true),
            (4, "/devices", true)
        ]));
        for wrong in [
            &[(99, "/data", false)][..],
            &[(1, "/a", false), (1, "/b", false)],
            &[(1, "/a", false), (2, "/a/", false)],
            &[(1, "data", false)],
            &[(1, "", false)],
            &[(1, "//", false)],
            &[(1, "/a//b", false)],
            &[(1, "/a/../b", false)],
            &[(1, "/a\nb", false)],
            &[(1, "/proc/1", false)],
            &[(1, "/dev", false)],
            &[(1, "/", true)],
        ] {
            assert!(!is_fine(wrong), "{wrong:?}");
        }
        let many: Vec<_> = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n"]
            .map(|p| format!("/{p}"))
            .into();
        let many: Vec<_> = (1..).zip(&many).map(|(id, path)| (id, path.as_str(), false)).collect();
        assert!(is_fine(many.get(..13).unwrap()) && !is_fine(&many));
    }
}
