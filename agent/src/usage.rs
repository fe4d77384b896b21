//! Reads what the kernel counts for each VM, for `blixard stats`. VMMs are not asked, and nothing is kept.

use std::fs::{self, File};
use std::io::Read;

use blixard_agent_api::usage::{HostUsage, Scope, VmUsage};
use blixard_vmm_api::VmId;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

use crate::cgroup::{CgroupError, CgroupTree};
use crate::disk::DiskDriver;
use crate::system;

/// Most bytes of one file of a cgroup. `memory.stat` is the longest one that every VM has, with about 2 KiB.
const FILE_BYTES_MAX: usize = 16 << 10;
/// Drivers of block devices that pass on what they get to another device, where the kernel counts it again.
const STACKED: [&str; 3] = ["device-mapper", "loop", "md"];

/// Reads the use of all VMs that have a cgroup.
///
/// # Errors
/// The cgroups cannot be listed.
pub fn read(tree: &CgroupTree, volumes: &dyn DiskDriver, scope: Scope) -> Result<HostUsage, CgroupError> {
    let stacked = stacked(&fs::read_to_string("/proc/devices").unwrap_or_default());
    let mut ids = tree.list()?;
    ids.sort_unstable();
    let mut files = Files::open(tree)?;
    let at_us = system::monotonic_us();
    let vms = ids.into_iter().map(|vm| {
        files.select(vm);
        let cpu_us = files.text("cpu.stat").and_then(|text| value(text, "usage_usec"));
        // A reading of many VMs takes as long as the time between two readings, so rates need the time of
        // each VM.
        let after_us = system::monotonic_us().saturating_sub(at_us);
        let usage = VmUsage { after_us, cpu_us, ..VmUsage::unknown(vm) };
        if scope == Scope::Cpu {
            return usage;
        }
        let memory_bytes = files.text("memory.current").and_then(|text| text.trim().parse().ok());
        let kinds = files.text("memory.stat").unwrap_or_default();
        let sum = |first, second| Some(value(kinds, first)?.saturating_add(value(kinds, second)?));
        let (used_bytes, huge_bytes) = (sum("anon", "shmem"), sum("anon_thp", "shmem_thp"));
        let disks = files.text("io.stat").map(|text| traffic(text, &stacked));
        VmUsage {
            memory_bytes,
            used_bytes,
            huge_bytes,
            read_bytes: disks.map(|(read, _)| read),
            written_bytes: disks.map(|(_, written)| written),
            disk_bytes: volumes.used_bytes(vm),
            ..usage
        }
    });
    Ok(HostUsage { at_us, vms: vms.collect() })
}

/// Reads the files of one leaf after the other. It opens them relative to the root of the tree, so that the
/// kernel looks up only two names for each.
struct Files<'a> {
    tree: &'a CgroupTree,
    root: File,
    /// The name of the selected leaf and a slash, followed by the name of the last file.
    path: String,
    /// Length of the path without the name of a file.
    leaf_bytes: usize,
    buffer: Vec<u8>,
}

impl<'a> Files<'a> {
    fn open(tree: &'a CgroupTree) -> Result<Self, CgroupError> {
        let failed = |source| CgroupError::File { operation: "open", path: tree.root().into(), source };
        let root = File::open(tree.root()).map_err(failed)?;
        Ok(Self { tree, root, path: String::new(), leaf_bytes: 0, buffer: vec![0; FILE_BYTES_MAX] })
    }

    fn select(&mut self, vm: VmId) {
        self.path.clear();
        self.path.push_str(&self.tree.leaf_name(vm));
        self.path.push('/');
        self.leaf_bytes = self.path.len();
    }

    /// Reads the beginning of a file with one system call. A second call could return newer numbers, which do
    /// not fit the first ones.
    fn text(&mut self, name: &str) -> Option<&str> {
        self.path.truncate(self.leaf_bytes);
        self.path.push_str(name);
        let file = openat(&self.root, self.path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty());
        let length = File::from(file.ok()?).read(&mut self.buffer).ok()?;
        std::str::from_utf8(self.buffer.get(..length)?).ok()
    }
}

/// The number after this word at the beginning of a line.
fn value(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(word, _)| *word == name)?.1.trim().parse().ok()
}

/// Major numbers of the [`STACKED`] drivers in `/proc/devices`.
fn stacked(devices: &str) -> Vec<String> {
    let block = devices.split_once("Block devices:").map_or("", |(_, block)| block);
    let lines = block.lines().filter_map(|line| line.trim().split_once(' '));
    lines.filter(|(_, driver)| STACKED.contains(driver)).map(|(major, _)| major.to_owned()).collect()
}

/// Bytes read and written according to `io.stat`, whose lines are `MAJOR:MINOR rbytes=N wbytes=N …`.
fn traffic(text: &str, stacked: &[String]) -> (u64, u64) {
    let mut sums = (0u64, 0u64);
    for line in text.lines() {
        let mut words = line.split_ascii_whitespace();
        let major = words.next().and_then(|device| device.split(':').next()).unwrap_or_default();
        if stacked.iter().any(|known| known == major) {
            continue;
        }
        for (name, count) in words.filter_map(|word| word.split_once('=')) {
            let count = count.parse().unwrap_or(0);
            match name {
                "rbytes" => sums.0 = sums.0.saturating_add(count),
                "wbytes" => sums.1 = sums.1.saturating_add(count),
                _ => {}
            }
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::file::FileDisks;

    #[test]
    fn each_vm_has_what_the_kernel_counts_and_nothing_that_it_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let volumes = FileDisks::open(folder.path()).unwrap();
        let [whole, bare] = [1, 2].map(VmId::from_u128);
        for (vm, file, text) in [
            (bare, "cpu.stat", "usage_usec 5\n"),
            (whole, "cpu.stat", "usage_usec 1234\nuser_usec 1000\n"),
            (whole, "memory.current", "900\n"),
            (whole, "memory.stat", "anon 500\nfile 300\nkernel 100\nshmem 20\nanon_thp 400\nshmem_thp 8\n"),
            (whole, "io.stat", "259:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n9:1 rbytes=10\n"),
        ] {
            let leaf = folder.path().join(format!("vm-{vm}"));
            fs::create_dir_all(&leaf).unwrap();
            fs::write(leaf.join(file), text).unwrap();
        }
        fs::write(folder.path().join("volumes").join(format!("{whole}.img")), [1; 8192]).unwrap();
        let usage = read(&CgroupTree::of_others(folder.path()), &volumes, Scope::All).unwrap();
        let [first, second] = usage.vms.as_slice() else { panic!("{usage:?}") };
        assert_eq!(
            VmUsage { disk_bytes: None, after_us: 0, ..*first },
            VmUsage {
                cpu_us: Some(1234),
                memory_bytes: Some(900),
                used_bytes: Some(520),
                huge_bytes: Some(408),
                read_bytes: first.read_bytes,
                written_bytes: Some(20),
                ..VmUsage::unknown(whole)
            }
        );
        assert!(first.disk_bytes >= Some(8192), "{first:?}");
        assert_eq!(VmUsage { after_us: 0, ..*second }, VmUsage { cpu_us: Some(5), ..VmUsage::unknown(bare) });
    }

    #[test]
    fn the_same_bytes_are_not_counted_for_each_device_that_they_pass() {
        let devices = "Character devices:\n  1 mem\n\nBlock devices:\n  7 loop\n  8 sd\n253 device-mapper\n";
        let stacked = stacked(devices);
        assert_eq!(stacked, ["7", "253"]);
        let text = "253:3 rbytes=4096 wbytes=1\n8:0 rbytes=4096 wbytes=8192 rios=1\n8:16 rbytes=1\n";
        assert_eq!(traffic(text, &stacked), (4097, 8192));
    }

    #[test]
    fn the_kernel_of_this_machine_counts_what_a_vm_uses() {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = mounts.lines().find_map(|line| {
            let mut words = line.split(' ').skip(1);
            let (path, kind) = (words.next()?, words.next()?);
            (kind == "cgroup2").then(|| path.to_owned())
        });
        let (folder, vm) = (tempfile::tempdir().unwrap(), VmId::from_u128(1));
        let root =
            Path::new(&mount.unwrap_or_default()).join(format!("blixard-usage-{}", std::process::id()));
        let tree = CgroupTree::of_others(&root);
        if fs::create_dir(&root).and_then(|()| fs::create_dir(tree.leaf(vm))).is_err() {
            return blixard_needs::missing("root and cgroup v2");
        }
        let procs = tree.leaf(vm).join("cgroup.procs").display().to_string();
        let script = format!("echo $$ > {procs} && i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done");
        let worked = std::process::Command::new("sh").args(["-c", &script]).status();
        let usage = read(&tree, &FileDisks::open(folder.path()).unwrap(), Scope::All);
        fs::remove_dir(tree.leaf(vm)).unwrap();
        fs::remove_dir(&root).unwrap();
        assert!(worked.unwrap().success());
        assert!(usage.unwrap().vms.first().unwrap().cpu_us > Some(0));
    }
}
