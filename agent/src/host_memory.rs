//! How much memory this host has for VMs.
//!
//! `MemTotal` is too much in two cases, in which the kernel would kill VMs although memory seems free. Pools
//! of huge pages are set aside for the programs that ask for them. And a cpuset may confine the cgroups of
//! VMs to some NUMA nodes.

use std::fs;
use std::path::{Path, PathBuf};

use crate::cgroup::CgroupTree;

/// Memory for VMs, in MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostMemory {
    /// All of it.
    pub total_mib: u64,
    /// What they can get now without swapping.
    pub available_mib: u64,
}

impl HostMemory {
    /// Reads it for VMs in these cgroups.
    ///
    /// # Errors
    /// It cannot be read, as one sentence.
    pub fn read(cgroups: &Result<Option<CgroupTree>, String>) -> Result<Self, String> {
        Self::below(Path::new("/"), cgroups.as_ref().ok().and_then(Option::as_ref).map(CgroupTree::root))
    }

    fn below(root: &Path, cgroup: Option<&Path>) -> Result<Self, String> {
        let path = root.join("proc/meminfo");
        let text = fs::read_to_string(&path).map_err(|e| format!("cannot read {}: {e}", path.display()))?;
        let field = |name| kib(&text, name).ok_or_else(|| format!("{} has no {name}", path.display()));
        let mut total = field("MemTotal")?.saturating_sub(kib(&text, "Hugetlb").unwrap_or(0));
        let mut available = field("MemAvailable")?;
        if let Some(nodes) = cgroup.and_then(|cgroup| confining_nodes(root, cgroup)) {
            let (all, free): (Vec<u64>, Vec<u64>) = nodes.iter().map(|node| of_node(node)).unzip();
            (total, available) = (total.min(all.iter().sum()), available.min(free.iter().sum()));
        }
        Ok(Self { total_mib: total / 1024, available_mib: available / 1024 })
    }
}

/// The folders of the nodes to which a cgroup is confined; `None` if it may use all. A cgroup without the
/// controller has the nodes of its nearest ancestor with it.
fn confining_nodes(root: &Path, cgroup: &Path) -> Option<Vec<PathBuf>> {
    let allowed =
        cgroup.ancestors().find_map(|it| fs::read_to_string(it.join("cpuset.mems.effective")).ok())?;
    let folder = root.join("sys/devices/system/node");
    if allowed == fs::read_to_string(folder.join("has_memory")).ok()? {
        return None;
    }
    let mut nodes = vec![];
    for range in allowed.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let numbers = first.parse::<u16>().ok()?..=last.parse().ok()?;
        nodes.extend(numbers.map(|number| folder.join(format!("node{number}"))));
    }
    Some(nodes)
}

/// The memory of a node without its pools, and the part that is free or a cache, in KiB.
fn of_node(node: &Path) -> (u64, u64) {
    let text = fs::read_to_string(node.join("meminfo")).unwrap_or_default();
    let field = |name| kib(&text, name).unwrap_or(0);
    let pools = fs::read_dir(node.join("hugepages")).into_iter().flatten().flatten().filter_map(|pool| {
        let size: u64 =
            pool.file_name().to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        size.checked_mul(fs::read_to_string(pool.path().join("nr_hugepages")).ok()?.trim().parse().ok()?)
    });
    let free = ["MemFree", "Active(file)", "Inactive(file)", "SReclaimable"].map(field).iter().sum();
    (field("MemTotal").saturating_sub(pools.sum()), free)
}

/// The lines of a node's `meminfo` begin with two more words than those of the host's.
fn kib(text: &str, name: &str) -> Option<u64> {
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = fields.find(|(words, _)| words.rsplit(' ').next() == Some(name))?;
    value.trim().strip_suffix("kB")?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three nodes of 8 GiB. The last one has 2 GiB in pools, and the others are almost free.
    fn three_nodes(allowed: Option<&str>) -> HostMemory {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("proc/meminfo", "MemTotal: 25165824 kB\nMemAvailable: 15728640 kB\nHugetlb:  2097152 kB\n");
        let nodes = "sys/devices/system/node";
        write(&format!("{nodes}/has_memory"), "0-2\n");
        for (node, free) in [(0, 7 << 20), (1, 7 << 20), (2, 1 << 19)] {
            let lines = [("MemTotal", 8 << 20), ("MemFree", free), ("Inactive(file)", 1 << 19)];
            let text = lines.map(|(name, kib)| format!("Node {node} {name}:   {kib} kB\n")).concat();
            write(&format!("{nodes}/node{node}/meminfo"), &text);
        }
        write(&format!("{nodes}/node2/hugepages/hugepages-2048kB/nr_hugepages"), "512\n");
        write(&format!("{nodes}/node2/hugepages/hugepages-1048576kB/nr_hugepages"), "1\n");
        allowed.iter().for_each(|nodes| write("cgroup/cpuset.mems.effective", nodes));
        HostMemory::below(root.path(), Some(&root.path().join("cgroup/blixard"))).unwrap()
    }

    #[test]
    fn pools_of_huge_pages_and_nodes_outside_of_the_cpuset_do_not_count() {
        for (allowed, total_mib, available_mib) in [
            (None, 22 << 10, 15 << 10),
            (Some("0-2\n"), 22 << 10, 15 << 10),
            (Some("2\n"), 6 << 10, 1 << 10),
            (Some("0,2\n"), 14 << 10, 8704),
            (Some("0-1\n"), 16 << 10, 15 << 10),
        ] {
            assert_eq!(three_nodes(allowed), HostMemory { total_mib, available_mib }, "{allowed:?}");
        }
    }

    #[test]
    fn the_nodes_of_this_machine_have_its_memory() {
        let nodes = fs::read_dir("/sys/devices/system/node").into_iter().flatten().flatten();
        let all: u64 = nodes.map(|node| of_node(&node.path()).0).sum();
        if blixard_needs::check(Path::new("/sys/devices/system/node").exists(), "a kernel with NUMA") {
            // Another test changes a pool a little.
            assert!(HostMemory::read(&Ok(None)).unwrap().total_mib.abs_diff(all / 1024) < 256, "{all} KiB");
        }
    }
}
