//! Decides whether a VM can get an offered device.

use std::collections::BTreeSet;
use std::path::Path;

use super::offer::Offer;
use super::sysfs::{Function, Reset, VFIO_DRIVER};

/// How to turn the IOMMU on.
pub const ENABLE_IOMMU: &str = "turn on VT-d or AMD-Vi in the firmware, and boot with intel_iommu=on";

/// Why no VM can get a device. Each variant has the address of a function.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Problem {
    #[error("the host has no PCI function {0}")]
    Missing(String),
    #[error("{0} is a bridge")]
    Bridge(String),
    #[error("{0} is in no IOMMU group")]
    NoIommu(String),
    #[error("the host uses {address} with the driver {driver}")]
    InUse { address: String, driver: String },
    #[error("{0} is not bound to the driver vfio-pci")]
    Unbound(String),
    #[error("{address} shares the IOMMU group {group} with {}, which it could reach", .others.join(", "))]
    PartOfGroup { address: String, group: u32, others: Vec<String> },
    #[error("the kernel cannot reset {0}, so a VM would find what the one before it has left")]
    NoReset(String),
    #[error("the kernel can reset {address} only together with {}", .others.join(", "))]
    PartOfBus { address: String, others: Vec<String> },
}

impl Problem {
    /// What the operator can do.
    pub fn fix(&self) -> String {
        match self {
            Self::Missing(_) | Self::Bridge(_) => "correct `devices` in the agent's settings".into(),
            Self::NoIommu(_) => ENABLE_IOMMU.into(),
            Self::InUse { address, .. } => {
                format!("if the host does not need it: sudo driverctl set-override {address} {VFIO_DRIVER}")
            }
            Self::Unbound(address) => format!("sudo driverctl set-override {address} {VFIO_DRIVER}"),
            Self::PartOfGroup { address, others, .. } => format!(
                "offer the group as one device, KIND={address}+{}, or put the card into another slot",
                others.join("+")
            ),
            Self::NoReset(_) => "name a function first that can be reset, or offer another device".into(),
            Self::PartOfBus { others, .. } => format!(
                "if the host does not need them, add +{} to the entry; otherwise offer another device",
                others.join("+")
            ),
        }
    }
}

/// A device that a VM can get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usable {
    /// Its IOMMU groups.
    pub groups: BTreeSet<u32>,
    /// The functions that the guest sees. One that cannot be reset, such as the sound of many graphics cards,
    /// stays hidden. The other functions of its group may still reach it by DMA.
    pub visible: Vec<String>,
    /// The buses that are reset as a whole. The other visible functions are reset one by one.
    pub buses: Vec<Bus>,
}

/// A bus with several functions, which all belong to one device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bus {
    /// Their addresses.
    pub functions: Vec<String>,
    /// Their IOMMU groups.
    pub groups: BTreeSet<u32>,
}

/// Examines an offer in the folder `devices` of sysfs.
///
/// # Errors
/// The first problem. Those of the group come before those of drivers, so that the operator takes nothing
/// from the host in vain.
pub fn examine(offer: &Offer, devices: &Path) -> Result<Usable, Problem> {
    let read = |address: &String| Function::read(devices, address).ok_or(Problem::Missing(address.clone()));
    let functions: Vec<Function> = offer.addresses.iter().map(read).collect::<Result<_, _>>()?;
    let groups = functions.iter().map(|it| whole_group(it, offer, devices)).collect::<Result<_, _>>()?;
    let (mut visible, mut buses) = (BTreeSet::new(), Vec::new());
    let mut obstacle = None;
    for function in functions.iter().filter(|function| function.reset != Reset::None) {
        match shared_bus(function, &functions, devices) {
            Ok(Some(bus)) if buses.contains(&bus) => {}
            Ok(Some(bus)) => {
                visible.extend(bus.functions.iter().cloned());
                buses.push(bus);
            }
            Ok(None) => _ = visible.insert(function.address.clone()),
            Err(problem) => _ = obstacle.get_or_insert(problem),
        }
    }
    if let Some(first) = offer.addresses.first().filter(|first| !visible.contains(*first)) {
        return Err(obstacle.unwrap_or_else(|| Problem::NoReset(first.clone())));
    }
    for Function { address, driver, .. } in functions.iter().cloned() {
        match driver {
            Some(driver) if driver == VFIO_DRIVER => {}
            Some(driver) => return Err(Problem::InUse { address, driver }),
            None => return Err(Problem::Unbound(address)),
        }
    }
    let visible = offer.addresses.iter().filter(|address| visible.contains(*address)).cloned().collect();
    Ok(Usable { groups, visible, buses })
}

/// The bus that must be reset for a function, unless that reaches no other one. All must be `offered`.
fn shared_bus(function: &Function, offered: &[Function], devices: &Path) -> Result<Option<Bus>, Problem> {
    if function.reset != Reset::Bus {
        return Ok(None);
    }
    let functions = function.bus_members(devices);
    let find = |address: &String| offered.iter().find(|it| it.address == *address);
    let others: Vec<String> = functions.iter().filter(|it| find(it).is_none()).cloned().collect();
    if !others.is_empty() {
        return Err(Problem::PartOfBus { address: function.address.clone(), others });
    }
    let groups = functions.iter().filter_map(|it| find(it)?.group).collect();
    Ok((functions.len() > 1).then_some(Bus { functions, groups }))
}

/// The group of a function, if the offer has all of it. The IOMMU cannot keep a group's functions apart.
fn whole_group(function: &Function, offer: &Offer, devices: &Path) -> Result<u32, Problem> {
    let address = function.address.clone();
    if function.is_bridge() {
        return Err(Problem::Bridge(address));
    }
    let Some(group) = function.group else { return Err(Problem::NoIommu(address)) };
    let members = function.group_members(devices).into_iter().filter(|member| !member.is_bridge());
    let others: Vec<_> = members.map(|it| it.address).filter(|it| !offer.addresses.contains(it)).collect();
    if others.is_empty() { Ok(group) } else { Err(Problem::PartOfGroup { address, group, others }) }
}
