//! The PCI devices of the host by IOMMU group, and whether VMs can get those that are offered.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState;

use super::finding;
use crate::passthrough::offer::Offer;
use crate::passthrough::sysfs::{self, Function};
use crate::passthrough::usable::{self, ENABLE_IOMMU};

/// Most groups that are listed. A host with virtual functions can have hundreds.
const GROUPS_MAX: usize = 64;
const HOW_TO_OFFER: &str = "to offer a group to VMs, bind each of its functions with `sudo driverctl \
    set-override ADDRESS vfio-pci`, add devices = [\"KIND=ADDRESS+ADDRESS\"] to /etc/blixard/agent.toml, and \
    restart the agent";

/// Examines the folder `devices` of sysfs.
pub fn devices(offers: &[Offer], devices: &Path) -> Vec<Finding> {
    let mut groups: BTreeMap<u32, Vec<Function>> = BTreeMap::new();
    for function in sysfs::all(devices).into_iter().filter(|function| !function.is_bridge()) {
        if let Some(group) = function.group {
            groups.entry(group).or_default().push(function);
        }
    }
    let is_off = groups.is_empty();
    groups.retain(|_, functions| functions.iter().any(|function| purpose(function).is_some()));
    let found = match groups.len() {
        _ if is_off => format!("off, so VMs cannot get PCI devices. If they should: {ENABLE_IOMMU}"),
        count if count > GROUPS_MAX => format!("on; {GROUPS_MAX} of {count} groups follow; {HOW_TO_OFFER}"),
        _ => format!("on; {HOW_TO_OFFER}"),
    };
    let mut findings = vec![finding("IOMMU", FindingState::Ok, found, None)];
    findings.extend(groups.iter().take(GROUPS_MAX).map(|(group, functions)| {
        let found: Vec<String> = functions.iter().map(describe).collect();
        finding(&format!("IOMMU group {group}"), FindingState::Ok, found.join("; "), None)
    }));
    findings.extend(offers.iter().map(|offer| offered(offer, devices)));
    findings
}

/// What a function is, if a VM may have use for it. The others are parts of the chipset.
fn purpose(function: &Function) -> Option<&'static str> {
    Some(match function.class {
        0x0108 => "NVMe disk",
        0x0100..=0x01FF => "storage controller",
        0x0200..=0x02FF => "network card",
        0x0300..=0x03FF => "GPU",
        0x0400..=0x04FF => "sound or video",
        0x0C03 => "USB controller",
        0x0B40 | 0x1000..=0x10FF | 0x1200..=0x12FF => "accelerator",
        _ => return None,
    })
}

fn describe(function: &Function) -> String {
    let Function { address, id, driver, .. } = function;
    let driver = driver.as_ref().map_or_else(|| "no driver".to_owned(), |name| format!("driver {name}"));
    format!("{address} {} [{id}], {driver}", purpose(function).unwrap_or("other"))
}

fn offered(offer: &Offer, devices: &Path) -> Finding {
    let check = format!("device {}", offer.addresses.first().map_or("", String::as_str));
    match usable::examine(offer, devices) {
        Ok(usable) => {
            let mut found = format!("offered to VMs as {}", offer.kind);
            for address in offer.addresses.iter().filter(|address| !usable.visible.contains(address)) {
                found.push_str(&format!("; guests do not see {address}, which cannot be reset"));
            }
            finding(&check, FindingState::Ok, found, None)
        }
        Err(problem) => {
            let found = format!("not offered as {}: {problem}", offer.kind);
            finding(&check, FindingState::Warning, found, Some(&problem.fix()))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// Adds a function as the kernel shows it.
    fn add(root: &Path, address: &str, class: u32, driver: &str, group: Option<u32>, can_reset: bool) {
        let folder = root.join("devices").join(address);
        fs::create_dir_all(&folder).unwrap();
        for (name, value) in [("vendor", 0x10DE), ("device", 0x2204), ("class", class << 8)] {
            fs::write(folder.join(name), format!("{value:#06x}\n")).unwrap();
        }
        if can_reset {
            fs::write(folder.join("reset"), "").unwrap();
        }
        if !driver.is_empty() {
            symlink(root.join("drivers").join(driver), folder.join("driver")).unwrap();
        }
        if let Some(group) = group.map(|group| root.join(format!("groups/{group}"))) {
            fs::create_dir_all(group.join("devices")).unwrap();
            symlink(&folder, group.join("devices").join(address)).unwrap();
            symlink(group, folder.join("iommu_group")).unwrap();
        }
    }

    #[test]
    fn groups_are_listed_and_each_offer_that_no_vm_can_get_has_its_cause() {
        let root = tempfile::tempdir().unwrap();
        let (root, devices_folder) = (root.path(), root.path().join("devices"));
        add(root, "0000:06:00.0", 0x0200, "", None, true);
        add(root, "0000:07:00.0", 0x0200, "vfio-pci", Some(0), true);
        fs::write(root.join("groups/0/name"), "vfio-noiommu\n").unwrap();
        assert!(devices(&[], &devices_folder)[0].found.starts_with("off"));
        add(root, "0000:00:01.0", 0x0604, "pcieport", Some(1), false);
        add(root, "0000:00:1f.0", 0x0601, "", Some(9), false);
        add(root, "0000:01:00.0", 0x0300, "vfio-pci", Some(1), true);
        add(root, "0000:01:00.1", 0x0403, "vfio-pci", Some(1), false);
        add(root, "0000:02:00.0", 0x0108, "nvme", Some(2), true);
        add(root, "0000:03:00.0", 0x0108, "", Some(3), true);
        add(root, "0000:04:00.0", 0x0108, "vfio-pci", Some(4), true);
        fs::write(devices_folder.join("0000:04:00.0/reset_method"), "\n").unwrap();

        let listed = devices(&[], &devices_folder);
        let checks: Vec<_> = listed.iter().map(|it| it.check.trim_start_matches("IOMMU group ")).collect();
        assert_eq!(checks, ["IOMMU", "1", "2", "3", "4"]);
        assert!(listed[0].found.contains("agent.toml"));
        assert_eq!(listed[2].found, "0000:02:00.0 NVMe disk [10de:2204], driver nvme");

        for (entry, found, fix) in [
            ("gpu=01:00.0+01:00.1", "as gpu; guests do not see 0000:01:00.1", None),
            ("gpu=01:00.0", "IOMMU group 1 with 0000:01:00.1,", Some("KIND=0000:01:00.0+0000:01:00.1")),
            ("gpu=01:00.1+01:00.0", "cannot reset 0000:01:00.1", Some("name a function first")),
            (
                "a=02:00.0",
                "the host uses 0000:02:00.0 with the driver nvme",
                Some("if the host does not need"),
            ),
            ("a=03:00.0", "not bound", Some("set-override 0000:03:00.0")),
            ("a=04:00.0", "cannot reset", Some("another device")),
            ("a=05:00.0", "no PCI function", Some("settings")),
            ("a=06:00.0", "in no IOMMU group", Some("intel_iommu=on")),
            ("a=07:00.0", "in no IOMMU group", Some("intel_iommu=on")),
            ("a=00:01.0", "is a bridge", Some("settings")),
        ] {
            let got = offered(&Offer::parse(entry).unwrap(), &devices_folder);
            assert!(got.found.contains(found), "{entry}: {got:?}");
            assert_eq!(got.state == FindingState::Ok, fix.is_none(), "{entry}");
            assert!(got.fix.unwrap_or_default().contains(fix.unwrap_or_default()), "{entry}");
        }
    }

    #[test]
    fn a_card_that_only_its_bus_resets_is_offered_with_all_functions_on_that_bus() {
        let root = tempfile::tempdir().unwrap();
        let (root, folder) = (root.path(), root.path().join("devices"));
        for (address, group, methods) in [
            ("0000:01:00.0", 1, "bus"),
            ("0000:01:00.1", 2, ""),
            ("0000:02:00.0", 3, "flr bus"),
            ("0000:02:00.1", 4, ""),
            ("0000:03:00.0", 5, "bus"),
        ] {
            add(root, address, 0x0300, "vfio-pci", Some(group), !methods.is_empty());
            fs::write(folder.join(address).join("reset_method"), format!("{methods}\n")).unwrap();
        }
        let part = offered(&Offer::parse("gpu=01:00.0").unwrap(), &folder);
        assert!(part.found.ends_with("can reset 0000:01:00.0 only together with 0000:01:00.1"), "{part:?}");
        assert!(part.fix.unwrap().contains("add +0000:01:00.1 to"));

        let examine = |entry| usable::examine(&Offer::parse(entry).unwrap(), &folder).unwrap();
        for entry in ["gpu=01:00.0+01:00.1", "gpu=01:00.1+01:00.0", "gpu=03:00.0+01:00.0+01:00.1"] {
            let (whole, functions) = (examine(entry), ["0000:01:00.0", "0000:01:00.1"].map(String::from));
            assert_eq!(whole.visible, Offer::parse(entry).unwrap().addresses);
            assert_eq!(whole.buses, [usable::Bus { functions: functions.into(), groups: [1, 2].into() }]);
        }
        for entry in ["gpu=02:00.0", "gpu=02:00.0+02:00.1", "gpu=03:00.0", "gpu=03:00.0+01:00.0"] {
            let single = examine(entry);
            assert_eq!((single.visible.len(), single.buses.len()), (1, 0), "{entry}");
        }
    }
}
