//! Settings of the host that cost VMs memory or speed.

use std::path::Path;

use blixard_api::server::Finding;

use crate::{OK, WARNING, finding, number, read};

/// Makes the checks.
pub fn examine(root: &Path) -> Vec<Finding> {
    [overcommit(root), huge_pages(root), numa(root), swap(root)].into_iter().flatten().collect()
}

fn overcommit(root: &Path) -> Option<Finding> {
    let check = "memory overcommit";
    if number(root, "proc/sys/vm/overcommit_memory")? != 2 {
        return Some(finding(check, OK, "allowed", None));
    }
    let found = "forbidden (vm.overcommit_memory is 2): VMs may fail to start although memory is free";
    let fix = "set vm.overcommit_memory to 0, unless another program of this host needs 2";
    Some(finding(check, WARNING, found, Some(fix)))
}

fn huge_pages(root: &Path) -> Option<Finding> {
    const FOLDER: &str = "sys/kernel/mm/transparent_hugepage";
    let check = "huge pages";
    let chosen =
        |file: &str| Some(read(root, &format!("{FOLDER}/{file}"))?.split(['[', ']']).nth(1)?.to_owned());
    let warn = |found, value, file| {
        Some(finding(check, WARNING, found, Some(&format!("echo {value} >/{FOLDER}/{file}"))))
    };
    // Since Linux 6.8 each size has a setting, which overrides the general one.
    let of_size = "hugepages-2048kB/enabled";
    let file = if chosen(of_size).is_some_and(|it| it != "inherit") { of_size } else { "enabled" };
    let setting = chosen(file)?;
    if setting == "never" {
        return warn("never used: VMs are slower", "madvise", file);
    }
    // With any other value, the file system that the agent creates for their memory decides.
    if chosen("shmem_enabled").is_some_and(|it| it == "deny") {
        return warn("denied to VMs with shared files, which are slower", "never", "shmem_enabled");
    }
    let found = if setting == "always" { "used where possible" } else { "used on request" };
    Some(finding(check, OK, found, None))
}

/// VMs are bound to no node: the kernel puts a page where it is first used, and may move it later.
fn numa(root: &Path) -> Option<Finding> {
    let check = "NUMA";
    let nodes = read(root, "sys/devices/system/node/has_cpu").filter(|it| it.contains([',', '-']))?;
    let found = |what| format!("nodes {}; {what}", nodes.trim());
    // The other bit only moves pages between fast and slow memory.
    if number(root, "proc/sys/kernel/numa_balancing").is_none_or(|mode| mode & 1 == 0) {
        let found = found("the kernel does not move the memory of VMs to the nodes on which they run");
        return Some(finding(check, WARNING, found, Some("set kernel.numa_balancing to 1")));
    }
    if number(root, "proc/sys/vm/zone_reclaim_mode").is_some_and(|mode| mode != 0) {
        let found = found("VMs wait while a full node drops its caches, although other nodes have room");
        return Some(finding(check, WARNING, found, Some("set vm.zone_reclaim_mode to 0")));
    }
    Some(finding(check, OK, found("the kernel keeps VMs near their memory"), None))
}

fn swap(root: &Path) -> Option<Finding> {
    let text = read(root, "proc/swaps")?;
    let sizes = text.lines().skip(1).filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    let found = match sizes.sum::<u64>() >> 10 {
        0 => "none".to_owned(),
        size => format!("{size} MiB; VMs use it only if the agent's setting `swap` is on"),
    };
    Some(finding("swap", OK, found, None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{host, of};

    #[test]
    fn harmful_memory_settings_are_reported() {
        let root = host(&[
            ("proc/sys/vm/overcommit_memory", "2\n"),
            ("sys/kernel/mm/transparent_hugepage/enabled", "always madvise [never]\n"),
            ("proc/swaps", "Filename\tType\tSize\tUsed\tPriority\n/dev/sda2 partition\t2097148\t0\t-2\n"),
        ]);
        let findings = examine(root.path());
        assert_eq!(of(&findings, "memory overcommit").state, WARNING);
        assert_eq!(of(&findings, "huge pages").state, WARNING);
        assert!(of(&findings, "swap").found.starts_with("2047 MiB"), "{findings:?}");
        assert!(examine(host(&[]).path()).is_empty(), "what cannot be read is left out");
    }

    #[test]
    fn the_advice_on_huge_pages_names_the_setting_that_decides() {
        for (general, of_size, shared, fix) in [
            ("[madvise]", "[inherit]", "[never]", None),
            ("[never]", "[always]", "[advise]", None),
            ("[never]", "[inherit]", "[never]", Some("transparent_hugepage/enabled")),
            ("[always]", "inherit [never]", "[never]", Some("hugepages-2048kB/enabled")),
            ("[always]", "[inherit]", "never [deny]", Some("shmem_enabled")),
        ] {
            let root = host(&[
                ("sys/kernel/mm/transparent_hugepage/enabled", general),
                ("sys/kernel/mm/transparent_hugepage/hugepages-2048kB/enabled", of_size),
                ("sys/kernel/mm/transparent_hugepage/shmem_enabled", shared),
            ]);
            let found = huge_pages(root.path()).unwrap();
            assert_eq!(found.state, if fix.is_some() { WARNING } else { OK }, "{found:?}");
            assert!(found.fix.unwrap_or_default().ends_with(fix.unwrap_or_default()));
        }
    }

    #[test]
    fn only_a_host_with_several_nodes_needs_their_balancing() {
        let examined = |nodes, balancing, reclaim| {
            let root = host(&[
                ("sys/devices/system/node/has_cpu", nodes),
                ("proc/sys/kernel/numa_balancing", balancing),
                ("proc/sys/vm/zone_reclaim_mode", reclaim),
            ]);
            numa(root.path()).map(|found| found.fix.unwrap_or_default())
        };
        assert_eq!(examined("0\n", "0\n", "1\n"), None);
        assert_eq!(examined("0-1\n", "3\n", "0\n").unwrap(), "");
        assert!(examined("0,8\n", "2\n", "0\n").unwrap().contains("numa_balancing"));
        assert!(examined("0-3\n", "1\n", "1\n").unwrap().contains("zone_reclaim_mode"));
    }
}
