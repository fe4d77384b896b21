//! PCI devices of the host that VMs get through VFIO. Plans name kinds and counts, never addresses.
//!
//! The kernel lets only one process open an IOMMU group. That open file is the record of who has a device:
//! it passes to the VMM, so it outlives the agent and ends with the VM, however that ends.

pub mod offer;
pub mod sysfs;
pub mod usable;
mod users;
mod vfio;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::Path;

use blixard_vmm_api::VmId;

use self::offer::Offer;
use self::usable::Usable;
use self::users::Users;
use self::vfio::VfioError;

/// Why a VM does not get its devices.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// Too few are usable and free.
    #[error("{reasons}; see blixard doctor")]
    TooFew {
        /// What is needed, and why each other device was not taken.
        reasons: String,
        /// One is in use. The VMM of its previous VM may still be ending.
        has_busy: bool,
    },
    /// The kernel refuses one.
    #[error(transparent)]
    Vfio(#[from] VfioError),
}

/// The devices of one VM, open and reset.
#[derive(Debug)]
pub struct Claim {
    /// The address space in which they do DMA.
    pub container: OwnedFd,
    /// Their IOMMU groups.
    pub groups: Vec<OwnedFd>,
    /// The functions that the guest sees.
    pub functions: Vec<OwnedFd>,
}

/// What the host's report says about the offered devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The number of usable devices of each kind.
    pub usable: BTreeMap<String, u32>,
    /// The problem of the first unusable device of each kind.
    pub unusable: BTreeMap<String, String>,
}

/// Examines all offered devices.
pub fn inventory(offers: &[Offer]) -> Inventory {
    let mut found = Inventory::default();
    for offer in offers {
        let problem = usable::examine(offer, Path::new(sysfs::DEVICES)).err();
        *found.usable.entry(offer.kind.clone()).or_default() += u32::from(problem.is_none());
        if let Some(problem) = problem {
            found.unusable.entry(offer.kind.clone()).or_insert_with(|| problem.to_string());
        }
    }
    found
}

/// The most memory that the kernel charges a VMM for the BARs of such devices. Each page takes 8 bytes
/// in the tables of the process, and up to 24 in those of KVM.
pub fn overhead_bytes(offers: &[Offer], wanted: &BTreeMap<String, u32>) -> u64 {
    let of_function = |address: &String| sysfs::bar_bytes(Path::new(sysfs::DEVICES), address) / 128;
    let of_kind = |(kind, count): (&String, &u32)| {
        let devices = offers.iter().filter(|offer| offer.kind == *kind);
        let largest = devices.map(|offer| offer.addresses.iter().map(of_function).sum::<u64>()).max();
        largest.unwrap_or(0).saturating_mul((*count).into())
    };
    wanted.iter().map(of_kind).fold(0, u64::saturating_add)
}

/// Takes free devices of the wanted kinds, if possible those that the VM had last, and resets them. `None` if
/// the VM wants none. `state` is the agent's state folder, and `is_here` tells which VMs this host has.
///
/// # Errors
/// Too few are usable or free, or the kernel refuses one. The others are free again then.
pub fn claim(
    vm: VmId,
    offers: &[Offer],
    wanted: &BTreeMap<String, u32>,
    state: &Path,
    is_here: impl Fn(VmId) -> bool,
) -> Result<Option<Claim>, ClaimError> {
    if wanted.is_empty() {
        return Ok(None);
    }
    let users = Users::new(state);
    let ordered = users.order(vm, offers, is_here);
    let (mut taken, mut groups) = (Vec::new(), BTreeMap::new());
    let (mut addresses, mut buses) = (Vec::new(), Vec::new());
    for (kind, count) in wanted {
        for (offer, device, opened) in take(&ordered, kind, *count)? {
            taken.push(offer);
            groups.extend(device.groups.into_iter().zip(opened));
            addresses.extend(device.visible);
            buses.extend(device.buses);
        }
    }
    let claim = vfio::attach(groups, &addresses, &buses)?;
    for offer in taken {
        // A full disk must not keep the VM from starting.
        if let Err(error) = users.record(vm, offer) {
            tracing::warn!(%vm, %error, "cannot record which device the VM gets");
        }
    }
    tracing::info!(%vm, devices = addresses.join(" "), "the VM gets devices");
    Ok(Some(claim))
}

/// A device with its open groups, in the order of their numbers.
type Taken<'a> = (&'a Offer, Usable, Vec<OwnedFd>);

/// Opens the groups of the first `count` free devices of one kind.
fn take<'a>(offers: &[&'a Offer], kind: &str, count: u32) -> Result<Vec<Taken<'a>>, ClaimError> {
    let (mut taken, mut reasons, mut has_busy) = (Vec::new(), Vec::new(), false);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    for offer in offers.iter().copied().filter(|offer| offer.kind == kind) {
        if taken.len() == count {
            break;
        }
        let device = match usable::examine(offer, Path::new(sysfs::DEVICES)) {
            Ok(device) => device,
            Err(problem) => {
                reasons.push(problem.to_string());
                continue;
            }
        };
        match device.groups.iter().map(|group| vfio::open_group(*group)).collect() {
            Ok(opened) => taken.push((offer, device, opened)),
            Err(error) => {
                has_busy |= matches!(error, VfioError::Busy(_));
                reasons.push(format!("{}: {}", offer.addresses.join("+"), crate::error::sentence(&error)));
            }
        }
    }
    if taken.len() == count {
        return Ok(taken);
    }
    reasons.insert(0, format!("the VM needs {kind}={count}, and the host has {} free", taken.len()));
    Err(ClaimError::TooFew { reasons: reasons.join("; "), has_busy })
}
