//! What a VM may use of its host. Pure.

/// Period of `cpu.max` in microseconds (the kernel's default).
pub(super) const PERIOD_US: u64 = 100_000;
pub(super) const MIB: u64 = 1 << 20;

/// Limits of one VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Processor time in microseconds per 100 ms.
    pub cpu_quota_us: u64,
    /// Share when processors or disks are scarce, 1 to 10,000.
    pub weight: u64,
    /// Memory in bytes above which the VMM is slowed down and its page cache is reclaimed.
    pub memory_high: u64,
    /// Memory in bytes above which the VMM is killed.
    pub memory_max: u64,
    /// Maximum number of threads.
    pub pids: u32,
}

impl Limits {
    /// The limits of a VM with this many vCPUs and this much memory.
    ///
    /// * Processor: one processor per vCPU and half of one for the VMM's I/O thread; weight 100 per vCPU.
    /// * Memory: the guest's, plus 48 MiB for the VMM, its buffers for io_uring and moves, and the page cache
    ///   of its disks, plus 1/64 of the guest's for page tables (8 bytes per 4 KiB twice: host and nested,
    ///   with room), plus 1 MiB per vCPU. The VMM is slowed down 8 MiB below that, so that page cache is
    ///   reclaimed first.
    /// * Threads: one per vCPU and 64 for I/O threads, io_uring workers and the kernel's own threads of a VM.
    pub fn of(vcpus: u8, memory_mib: u32) -> Self {
        let cpus = u64::from(vcpus);
        let memory = u64::from(memory_mib) * MIB;
        let memory_max = memory + 48 * MIB + memory / 64 + cpus * MIB;
        Self {
            cpu_quota_us: cpus * PERIOD_US + PERIOD_US / 2,
            weight: (cpus * 100).clamp(1, 10_000),
            memory_high: memory_max - 8 * MIB,
            memory_max,
            pids: u32::from(vcpus) + 64,
        }
    }

    /// The same limits with room for this many more bytes.
    #[must_use]
    pub fn with_room(self, bytes: u64) -> Self {
        let more = |limit: u64| limit.saturating_add(bytes);
        Self { memory_high: more(self.memory_high), memory_max: more(self.memory_max), ..self }
    }
}
