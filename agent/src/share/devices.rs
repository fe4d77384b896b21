//! The virtio-fs devices of a VM: one for each shared volume, and one for all its parts of each share. Pure.

use std::collections::BTreeMap;

use blixard_agent_api::plan::SharePlan;
use blixard_agent_api::{MountPlan, VmPlan};
use blixard_vmm_api::guest::stack::SharePart;

use crate::cgroup::Limits;
use crate::passthrough::offer::Offer;
use crate::{passthrough, vm_disks};

/// Memory in MiB for the inodes and the page cache of all daemons of a VM. It holds about 100,000 inodes.
const FILES_MIB: u64 = 192;

/// What a device shows.
#[derive(Debug)]
pub enum Source<'a> {
    Volume(&'a MountPlan),
    /// The name of a share, the user if it is an offer, and its parts. The guest finds each under its index.
    Share(&'a str, Option<u32>, Vec<&'a SharePlan>),
}

/// The devices with their tags, which also name the VMM's descriptors.
pub fn planned(plan: &VmPlan) -> Vec<(String, Source<'_>)> {
    let mut shares: BTreeMap<(&str, Option<u32>), Vec<&SharePlan>> = BTreeMap::new();
    for part in &plan.shares {
        shares.entry((&part.share, part.user)).or_default().push(part);
    }
    let shares = shares.into_iter().map(|((name, user), parts)| Source::Share(name, user, parts));
    let volumes = vm_disks::mounts(plan).filter(|mount| mount.shared);
    volumes
        .map(|mount| (vm_disks::serial(mount.volume.untyped()), Source::Volume(mount)))
        .chain(shares.enumerate().map(|(number, source)| (format!("share-{number}"), source)))
        .collect()
}

/// What the guest mounts of the shares among these devices.
pub fn guest_parts(devices: &[(String, Source<'_>)]) -> Vec<SharePart> {
    let mut found = Vec::new();
    for (tag, source) in devices {
        let Source::Share(.., parts) = source else { continue };
        found.extend(parts.iter().enumerate().map(|(index, part)| SharePart {
            tag: tag.clone(),
            subpath: Some(index.to_string()),
            path: part.path.clone(),
            read_only: part.read_only,
        }));
    }
    found
}

impl Limits {
    /// The limits of a VM with its daemons, and with its PCI devices of those that the host offers.
    ///
    /// Each daemon has one busy thread and a few idle ones, and fills the page cache. Together they hold a
    /// descriptor for each inode in the guest's cache. The host cannot reclaim the memory of those, so init
    /// limits their number. Page tables and the files that a guest can watch grow with its memory.
    pub fn of_plan(plan: &VmPlan, offers: &[Offer]) -> Self {
        let own = Self::of(plan.vcpus, plan.memory_mib)
            .with_room(passthrough::overhead_bytes(offers, &plan.devices));
        let daemons = u8::try_from(planned(plan).len()).unwrap_or(u8::MAX);
        let files_mib = if daemons == 0 { 0 } else { FILES_MIB + u64::from(plan.memory_mib) / 16 };
        Self {
            cpu_quota_us: Self::of(plan.vcpus.saturating_add(daemons), 0).cpu_quota_us,
            pids: own.pids + 12 * u32::from(daemons),
            ..own.with_room((8 * u64::from(daemons) + files_mib) << 20)
        }
    }
}
