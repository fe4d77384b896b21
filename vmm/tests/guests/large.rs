//! A kernel as large as real ones, whose segment is mapped from its file, and guest memory in huge pages.

use crate::puppet::Parts;
use crate::vm::{Ended, Vm, possible};
use crate::{code, config};

#[test]
fn a_large_kernel_runs_from_its_file_and_does_not_change_it() {
    if possible() {
        let kernel = code::prints_its_command_line().elf_of(300_000);
        let vm = Vm::run_file(&kernel, &["--cmdline", "mapped"]);
        let path = vm.path("kernel");
        // Open the file now: the directory is deleted with the VM.
        let file = std::fs::File::open(path).unwrap();
        assert_eq!(vm.end(), Ended { code: Some(0), output: "mapped".into(), problems: String::new() });
        let mut after = vec![];
        std::io::Read::read_to_end(&mut &file, &mut after).unwrap();
        assert!(after == kernel, "the kernel's file has changed");
    }
}

/// Size of the host's pool of huge pages.
const POOL: &str = "/proc/sys/vm/nr_hugepages";

/// Huge pages of 2 MiB for one test. The pool gets its old size back when this is dropped.
struct HugePages {
    before: u64,
}

impl HugePages {
    /// Enlarges the pool. Returns `None` if the test is left out.
    fn new(count: u64) -> Option<Self> {
        let size = || std::fs::read_to_string(POOL).map_or(0, |text| text.trim().parse().unwrap());
        let pages = Self { before: size() };
        let wanted = pages.before + count;
        let got = std::fs::write(POOL, wanted.to_string()).is_ok() && size() >= wanted;
        if !got {
            blixard_needs::missing("the right to reserve huge pages");
        }
        got.then_some(pages)
    }
}

impl Drop for HugePages {
    fn drop(&mut self) {
        let _ = std::fs::write(POOL, self.before.to_string());
    }
}

#[test]
fn memory_comes_from_the_pool_of_huge_pages() {
    if possible()
        && let Some(_pages) = HugePages::new(u64::from(config().memory_mib) / 2)
    {
        let mut parts = Parts::new();
        parts.config.memory.huge_pages = true;
        let guest = parts.start();
        guest.write32(0x60_0000, 7);
        assert_eq!(guest.read32(0x60_0000), 7);
        let status = std::fs::read_to_string(format!("/proc/{}/status", guest.0.process())).unwrap();
        let used = status.lines().find_map(|line| line.strip_prefix("HugetlbPages:")).unwrap();
        assert_ne!(used.trim(), "0 kB");
        guest.power_off();
    }
}
