//! The allowed system calls of each kind of thread. A row gives its reason, unless it is plain reading,
//! writing or waiting.

/// How an argument is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Only {
    /// It is this value.
    Equal,
    /// It has none of these bits.
    Without,
}

/// One allowed call, when all conditions on its arguments (number, value, comparison) hold.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// Number of the call.
    pub call: i64,
    /// Conditions.
    pub only: &'static [(u8, u64, Only)],
    /// When the call is made, if the suite of small guests may run without it. All other calls must occur in
    /// its traces, which `tests/syscalls.sh` checks.
    pub unseen: Option<&'static str>,
}

const fn any(call: i64) -> Row {
    Row { call, only: &[], unseen: None }
}

const fn only(call: i64, only: &'static [(u8, u64, Only)]) -> Row {
    Row { call, only, unseen: None }
}

/// A row that the suite of small guests may not use: that depends on the host, on timing or on privileges.
const fn unseen(row: Row, when: &'static str) -> Row {
    Row { unseen: Some(when), ..row }
}

macro_rules! ioctl {
    ($number:expr) => {
        only(libc::SYS_ioctl, &[(1, $number, Only::Equal)])
    };
}

const KVM_RUN: u64 = 0xAE80;
const KVM_GET_REGS: u64 = 0x8090_AE81;
const KVM_SET_GSI_ROUTING: u64 = 0x4008_AE6A;
const KVM_IRQFD: u64 = 0x4020_AE76;
const KVM_IOEVENTFD: u64 = 0x4040_AE79;
const KVM_SIGNAL_MSI: u64 = 0x4020_AEA5;
const KVM_CHECK_EXTENSION: u64 = 0xAE03;
const KVM_GET_MSR_INDEX_LIST: u64 = 0xC004_AE02;
const KVM_GET_MSR_FEATURE_INDEX_LIST: u64 = 0xC004_AE0A;
const KVM_GET_CLOCK: u64 = 0x8030_AE7C;
const KVM_GET_DIRTY_LOG: u64 = 0x4010_AE42;
const KVM_SET_USER_MEMORY_REGION: u64 = 0x4020_AE46;
const KVM_RESET_DIRTY_RINGS: u64 = 0xAEC7;
const KVM_GET_SREGS: u64 = 0x8138_AE83;
const KVM_GET_XSAVE: u64 = 0x9000_AEA4;
const KVM_GET_XSAVE2: u64 = 0x9000_AECF;
const KVM_GET_XCRS: u64 = 0x8188_AEA6;
const KVM_GET_DEBUGREGS: u64 = 0x8080_AEA1;
const KVM_GET_LAPIC: u64 = 0x8400_AE8E;
const KVM_GET_MP_STATE: u64 = 0x8004_AE98;
const KVM_GET_VCPU_EVENTS: u64 = 0x8040_AE9F;
const KVM_GET_MSRS: u64 = 0xC008_AE88;
const KVM_GET_TSC_KHZ: u64 = 0xAEA3;
const KVM_KVMCLOCK_CTRL: u64 = 0xAEAD;
const RWF_NOWAIT: u64 = 8;
const TCSETS: u64 = 0x5402;
const BLKDISCARD: u64 = 0x1277;
const BLKGETSIZE64: u64 = 0x8008_1272;
const BLKSSZGET: u64 = 0x1268;
/// `IORING_REGISTER_FILES_UPDATE`.
const REGISTER_FILES_UPDATE: u64 = 6;
const TUNSETOFFLOAD: u64 = 0x4004_54D0;
const KVM_GET_API_VERSION: u64 = 0xAE00;
const KVM_CREATE_VM: u64 = 0xAE01;
const KVM_GET_VCPU_MMAP_SIZE: u64 = 0xAE04;
const KVM_GET_SUPPORTED_CPUID: u64 = 0xC008_AE05;
const KVM_CREATE_VCPU: u64 = 0xAE41;
const KVM_SET_TSS_ADDR: u64 = 0xAE47;
const KVM_SET_REGS: u64 = 0x4090_AE82;
const KVM_SET_SREGS: u64 = 0x4138_AE84;
const KVM_SET_MSRS: u64 = 0x4008_AE89;
const KVM_SET_CPUID2: u64 = 0x4008_AE90;
const KVM_ENABLE_CAP: u64 = 0x4068_AEA3;
const TCGETS: u64 = 0x5401;
const TIOCGWINSZ: u64 = 0x5413;
const TUNGETIFF: u64 = 0x8004_54D2;
const TUNSETVNETHDRSZ: u64 = 0x4004_54D8;
const KVM_SET_TSC_KHZ: u64 = 0xAEA2;
const KVM_SET_XCRS: u64 = 0x4188_AEA7;
const KVM_SET_XSAVE: u64 = 0x5000_AEA5;
const KVM_SET_LAPIC: u64 = 0x4400_AE8F;
const KVM_SET_DEBUGREGS: u64 = 0x4080_AEA2;
const KVM_SET_MP_STATE: u64 = 0x4004_AE99;
const KVM_SET_VCPU_EVENTS: u64 = 0x4040_AEA0;
const KVM_SET_CLOCK: u64 = 0x4030_AE7B;
const RLIMIT_FSIZE: u64 = 1;
const PR_SET_NAME: u64 = 15;
/// Flags of a new thread, which shares everything with the others.
const THREAD: u64 = 0x007D_0F00;
const VHOST_GET_FEATURES: u64 = 0x8008_AF00;
const VHOST_SET_OWNER: u64 = 0xAF01;
const TUNSETQUEUE: u64 = 0x4004_54D9;
const VHOST_SET_FEATURES: u64 = 0x4008_AF00;
const VHOST_SET_MEM_TABLE: u64 = 0x4008_AF03;
const VHOST_SET_LOG_BASE: u64 = 0x4008_AF04;
const VHOST_SET_VRING_NUM: u64 = 0x4008_AF10;
const VHOST_SET_VRING_ADDR: u64 = 0x4028_AF11;
const VHOST_SET_VRING_BASE: u64 = 0x4008_AF12;
const VHOST_GET_VRING_BASE: u64 = 0xC008_AF12;
const VHOST_SET_VRING_KICK: u64 = 0x4008_AF20;
const VHOST_SET_VRING_CALL: u64 = 0x4008_AF21;
const VHOST_SET_VRING_ERR: u64 = 0x4008_AF22;
const VHOST_NET_SET_BACKEND: u64 = 0x4008_AF30;
const KVM_CREATE_DEVICE: u64 = 0xC00C_AEE0;
const KVM_SET_DEVICE_ATTR: u64 = 0x4018_AEE1;
const KVM_GET_DEVICE_ATTR: u64 = 0x4018_AEE2;
pub(crate) const VFIO_DEVICE_GET_REGION_INFO: u32 = 0x3B6C;
pub(crate) const VFIO_DEVICE_SET_IRQS: u32 = 0x3B6E;
pub(crate) const VFIO_IOMMU_MAP_DMA: u32 = 0x3B71;
/// `AF_UNIX`.
const UNIX: u64 = 1;
/// `FALLOC_FL_PUNCH_HOLE` and `FALLOC_FL_KEEP_SIZE`.
const PUNCH_HOLE: u64 = 3;
/// `FALLOC_FL_ZERO_RANGE`. With `FALLOC_FL_KEEP_SIZE` it could take any amount of space beyond the end of a
/// file, because `RLIMIT_FSIZE` would not apply.
const ZERO_RANGE: u64 = 0x10;
// Why the suite of small guests does not use a row.
const TAP: &str = "net: a tap, which only root can create";
const VHOST: &str = "net: a host with vhost-net";
const DISK: &str = "blk: a driver for disks";
const RINGS: &str = "rings for written pages, which software implementations of KVM may lack or overrun";
const MASKED: &str = "a pending vector gets its route when it is unmasked";
const ALLOCATOR: &str = "the allocator, with more memory than the suite needs";
const ABORT: &str = "abort";
const CLOCK: &str = "a host whose clock cannot be read without the kernel";
const STOPPED: &str = "a wait that continues after the process was stopped";
/// `PROT_EXEC`.
const EXECUTABLE: u64 = 4;

/// Calls of all threads until they have their own filter, in addition to what those filters allow. With them
/// a thread can open no path, create no sockets but pairs, execute no program and look at no other process.
/// It creates only parts of this VM and of this process.
#[rustfmt::skip]
pub const SETUP: &[Row] = &[
    ioctl!(KVM_GET_API_VERSION),
    ioctl!(KVM_CREATE_VM),
    ioctl!(KVM_CHECK_EXTENSION),
    ioctl!(KVM_GET_VCPU_MMAP_SIZE),
    ioctl!(KVM_GET_SUPPORTED_CPUID),
    ioctl!(KVM_CREATE_VCPU),
    ioctl!(KVM_SET_USER_MEMORY_REGION),
    ioctl!(KVM_SET_TSS_ADDR),
    ioctl!(KVM_ENABLE_CAP),
    ioctl!(KVM_SET_CPUID2),
    ioctl!(KVM_SET_MSRS),
    ioctl!(KVM_SET_SREGS),
    ioctl!(KVM_SET_REGS),
    ioctl!(TCGETS),                      // developer front end: the terminal
    unseen(ioctl!(TIOCGWINSZ), "asked of a standard output that is a terminal"),
    unseen(ioctl!(BLKGETSIZE64), "size of a disk that is a block device"),
    unseen(ioctl!(TUNGETIFF), TAP),
    unseen(ioctl!(TUNSETVNETHDRSZ), TAP),
    unseen(ioctl!(VHOST_GET_FEATURES), VHOST),
    unseen(ioctl!(VHOST_SET_OWNER), VHOST),
    unseen(ioctl!(KVM_SET_TSC_KHZ), "restore on a host with another TSC frequency"),
    ioctl!(KVM_SET_XCRS),                // restore, as the next ones
    ioctl!(KVM_SET_XSAVE),
    ioctl!(KVM_SET_LAPIC),
    ioctl!(KVM_SET_DEBUGREGS),
    ioctl!(KVM_SET_MP_STATE),
    ioctl!(KVM_SET_VCPU_EVENTS),
    ioctl!(KVM_SET_CLOCK),
    ioctl!(KVM_GET_DEVICE_ATTR),         // restore: the offset of a time stamp counter, as the next one
    ioctl!(KVM_SET_DEVICE_ATTR),
    ioctl!(KVM_GET_MSR_FEATURE_INDEX_LIST), // a spare
    any(libc::SYS_memfd_create),         // guest memory
    any(libc::SYS_fcntl),                // seals of it; flags of descriptors
    any(libc::SYS_pread64),              // kernel, initramfs and init
    any(libc::SYS_fstat),                // checks that descriptors are what the configuration says
    unseen(any(libc::SYS_lseek), "size of a disk"),
    any(libc::SYS_getsockopt),           // vsock: checks that its listener is one
    any(libc::SYS_fstatfs),              // balloon: page size of guest memory
    any(libc::SYS_sysinfo),              // memory of the host
    any(libc::SYS_epoll_create1),
    any(libc::SYS_signalfd4),
    any(libc::SYS_timerfd_create), // time limits of vsock, statistics of a balloon, rate limits
    any(libc::SYS_io_uring_setup), // disks
    any(libc::SYS_io_uring_register), // disks
    any(libc::SYS_rt_sigaction),
    only(libc::SYS_mprotect, &[(2, EXECUTABLE, Only::Without)]), // the guard below a new stack
    only(libc::SYS_clone, &[(0, THREAD, Only::Equal)]),
    only(libc::SYS_prctl, &[(0, PR_SET_NAME, Only::Equal)]),
    only(libc::SYS_setrlimit, &[(0, RLIMIT_FSIZE, Only::Equal)]), // a spare gets its VM
    only(libc::SYS_seccomp, &[(0, 1, Only::Equal)]), // the filter of the second phase
];

/// The I/O thread, which is the main thread.
#[rustfmt::skip]
pub const IO: &[Row] = &[
    any(libc::SYS_read),
    any(libc::SYS_write),
    unseen(any(libc::SYS_readv), TAP),
    unseen(any(libc::SYS_writev), TAP),
    any(libc::SYS_pwrite64),
    unseen(any(libc::SYS_preadv), DISK),
    only(libc::SYS_preadv2, &[(5, RWF_NOWAIT, Only::Equal)]), // blk: what is in the page cache
    unseen(any(libc::SYS_pwritev), DISK),
    unseen(only(libc::SYS_getrusage, &[(0, 1, Only::Equal)]), "blk: whether a slow write has waited"),
    unseen(only(libc::SYS_getrusage, &[(0, 0, Only::Equal)]), "a host with transparent huge pages"),
    any(libc::SYS_close),
    only(libc::SYS_fcntl, &[(1, 1, Only::Equal)]), // F_GETFD: std looks before it closes, in debug builds
    any(libc::SYS_epoll_pwait),
    any(libc::SYS_epoll_ctl),
    any(libc::SYS_poll),                 // standard output is asked before it is written to; fs: replies
    any(libc::SYS_futex),
    unseen(any(libc::SYS_clock_gettime), "a warm guest that is late, or a host whose clock needs the kernel"),
    unseen(any(libc::SYS_restart_syscall), STOPPED),
    any(libc::SYS_rt_sigprocmask),       // musl around thread signals
    any(libc::SYS_tkill),                // pthread_kill: pause vCPU threads
    unseen(any(libc::SYS_gettid), ABORT),
    any(libc::SYS_exit_group),
    unseen(ioctl!(TCSETS), "developer front end: a terminal gets its settings back at exit"),
    unseen(any(libc::SYS_brk), ALLOCATOR),
    any(libc::SYS_munmap),
    unseen(any(libc::SYS_mremap), ALLOCATOR),
    any(libc::SYS_madvise),              // balloon; allocator; what the set-up needed of the stack
    only(libc::SYS_mmap, &[(2, EXECUTABLE, Only::Without)]),
    any(libc::SYS_accept4),              // clients of control socket, console and vsock
    any(libc::SYS_recvfrom),
    any(libc::SYS_recvmsg),              // requests and replies with descriptors; vsock
    any(libc::SYS_sendto),
    any(libc::SYS_sendmsg),
    unseen(only(libc::SYS_socketpair, &[(0, UNIX, Only::Equal)]), "vsock: streams that the guest opens"),
    any(libc::SYS_shutdown),             // half-closed vsock streams
    any(libc::SYS_getrandom),            // rng device
    any(libc::SYS_fdatasync),            // blk: flush
    any(libc::SYS_io_uring_enter), // blk: the ring was made before, restricted to reads, writes and flushes
    only(libc::SYS_fallocate, &[(1, PUNCH_HOLE, Only::Equal)]), // blk: discard
    only(libc::SYS_fallocate, &[(1, ZERO_RANGE, Only::Equal)]), // blk: write zeroes
    unseen(ioctl!(BLKDISCARD), "blk: discard on a block device"),
    only(libc::SYS_io_uring_register, &[(1, REGISTER_FILES_UPDATE, Only::Equal)]), // blk: another backing
    only(libc::SYS_fcntl, &[(1, 3, Only::Equal)]), // blk: F_GETFL of another backing
    unseen(ioctl!(BLKGETSIZE64), "blk: another backing, a disk that grew"),
    unseen(ioctl!(BLKSSZGET), "blk: another backing"),
    unseen(ioctl!(TUNSETOFFLOAD), TAP), // what its driver agreed to, at each activation
    unseen(ioctl!(TUNSETQUEUE), "net: how many queues its driver uses"),
    unseen(ioctl!(VHOST_SET_FEATURES), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_SET_MEM_TABLE), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_SET_LOG_BASE), "net with vhost: its driver is ready, writes are tracked"),
    unseen(ioctl!(VHOST_SET_VRING_NUM), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_SET_VRING_BASE), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_SET_VRING_ADDR), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_SET_VRING_KICK), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_SET_VRING_CALL), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_SET_VRING_ERR), "net with vhost: its driver is ready"),
    unseen(ioctl!(VHOST_NET_SET_BACKEND), "net with vhost: begins, pauses, ends"),
    unseen(ioctl!(VHOST_GET_VRING_BASE), "net with vhost: where it ended"),
    any(libc::SYS_ftruncate),            // size of a memory file; a full console log starts over
    any(libc::SYS_timerfd_settime), // rate limits, time limits of vsock, statistics of a balloon
    any(libc::SYS_eventfd2),             // a driver enables a queue, or a vector gets its route
    ioctl!(KVM_IOEVENTFD),               // a driver resets a device with a busy queue
    ioctl!(KVM_IRQFD),                   // a vector gets its route
    ioctl!(KVM_SET_GSI_ROUTING),
    ioctl!(KVM_SIGNAL_MSI),              // serial interrupts, and vectors without a route
    ioctl!(KVM_CHECK_EXTENSION),         // snapshot: size of the XSAVE area
    ioctl!(KVM_GET_MSR_INDEX_LIST),      // snapshot: which registers a vCPU has
    ioctl!(KVM_GET_CLOCK),               // snapshot
    ioctl!(KVM_GET_DIRTY_LOG),           // snapshot: pages that the guest wrote
    unseen(ioctl!(KVM_RESET_DIRTY_RINGS), RINGS),
    ioctl!(KVM_SET_USER_MEMORY_REGION),  // snapshot: KVM starts or stops to log writes
    any(libc::SYS_lseek),                // snapshot: where the memory file has data
    any(libc::SYS_mincore),              // snapshot: which pages of anonymous memory are there
    any(libc::SYS_sysinfo),              // snapshot: whether the host swaps
    any(libc::SYS_fstat),                // blk: another size or backing; snapshot: passed files must be regular
];

/// A vCPU thread.
#[rustfmt::skip]
pub const VCPU: &[Row] = &[
    ioctl!(KVM_RUN),
    unseen(ioctl!(KVM_SIGNAL_MSI), "a driver enables or unmasks a pending interrupt that has no route"),
    ioctl!(KVM_IOEVENTFD),               // a queue has become busy, or the guest moves its BAR
    unseen(ioctl!(KVM_IRQFD), MASKED),
    unseen(ioctl!(KVM_SET_GSI_ROUTING), MASKED),
    ioctl!(KVM_GET_REGS),                // where the guest failed; snapshot, as the next ones
    ioctl!(KVM_GET_SREGS),
    unseen(ioctl!(KVM_GET_XSAVE), "a host without KVM_CAP_XSAVE2"),
    ioctl!(KVM_GET_XSAVE2),
    ioctl!(KVM_GET_XCRS),
    ioctl!(KVM_GET_DEBUGREGS),
    ioctl!(KVM_GET_LAPIC),
    ioctl!(KVM_GET_MP_STATE),
    ioctl!(KVM_GET_VCPU_EVENTS),
    ioctl!(KVM_GET_MSRS),
    ioctl!(KVM_GET_TSC_KHZ),
    unseen(ioctl!(KVM_RESET_DIRTY_RINGS), RINGS),
    ioctl!(KVM_KVMCLOCK_CTRL),           // after a pause: keeps the guest's watchdogs from reporting a lock-up
    unseen(any(libc::SYS_eventfd2), MASKED),
    any(libc::SYS_write),                // wakes the I/O thread
    unseen(any(libc::SYS_writev), "a panic's message"),
    unseen(any(libc::SYS_close), MASKED),
    unseen(only(libc::SYS_fcntl, &[(1, 1, Only::Equal)]), "F_GETFD: std looks before it closes, in debug builds"),
    any(libc::SYS_futex),
    unseen(any(libc::SYS_clock_gettime), CLOCK),
    unseen(any(libc::SYS_restart_syscall), STOPPED),
    any(libc::SYS_rt_sigreturn),
    unseen(any(libc::SYS_rt_sigprocmask), ABORT),
    unseen(any(libc::SYS_tkill), ABORT),
    unseen(any(libc::SYS_gettid), ABORT),
    unseen(any(libc::SYS_exit_group), "after a forbidden call"),
    unseen(any(libc::SYS_brk), ALLOCATOR),
    any(libc::SYS_munmap),
    unseen(any(libc::SYS_mremap), ALLOCATOR),
    unseen(any(libc::SYS_madvise), ALLOCATOR),
    only(libc::SYS_mmap, &[(2, EXECUTABLE, Only::Without)]),
];

/// What a VM with devices of the host needs in addition to [`SETUP`]. It cannot open further devices of its
/// groups.
#[rustfmt::skip]
pub const PASSTHROUGH_SETUP: &[Row] = &[
    ioctl!(KVM_CREATE_DEVICE),           // tells KVM of the IOMMU groups
    ioctl!(VFIO_IOMMU_MAP_DMA as u64),
    ioctl!(VFIO_DEVICE_GET_REGION_INFO as u64),
];

/// What its vCPU threads need in addition to [`VCPU`]. They cannot change what the devices reach by DMA.
#[rustfmt::skip]
pub const PASSTHROUGH_VCPU: &[Row] = &[
    any(libc::SYS_pread64),              // configuration space, and parts of BARs that are not mapped
    any(libc::SYS_pwrite64),
    ioctl!(VFIO_DEVICE_SET_IRQS as u64),
    ioctl!(KVM_SET_USER_MEMORY_REGION),  // the guest moves a BAR, or turns it off
];
