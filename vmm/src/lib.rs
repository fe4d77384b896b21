//! Virtual machine monitor: one process, one microVM.
//!
//! ```text
//!  main thread = I/O thread                        vCPU threads, one each
//!  epoll: mailbox, queue kicks, device             KVM_RUN ─► exit ─► bus ─► serial, I/O APIC, PCI registers
//!  descriptors, console, control, signals                                │
//!        ▲                     │                                         │ messages
//!        │                     └── interrupts (eventfd) ──► KVM          ▼
//!        └─────────────────────────────────────────────────────────── mailbox
//! ```
//!
//! [`process`] runs a VM from its configuration, and `machine` has one type per phase of a VM. [`layout`]
//! is the map of guest memory.

#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::indexing_slicing,
        clippy::cast_possible_truncation,
        clippy::cast_possible_wrap,
        clippy::cast_sign_loss
    )
)]

mod boot_error;
pub mod emulated;
pub mod extras;
pub mod fd_passing;
#[cfg(any(test, feature = "guest-driver"))]
pub mod hostile;
pub mod layout;
pub mod probe;
pub mod process;
pub mod sandbox;
mod signals;
mod slot;
pub mod snapshot;

mod arch;
mod boot;
mod bus;
mod control;
mod descriptors;
mod device_id;
mod devices;
mod elf;
mod flight;
mod gate;
mod image;
mod initramfs;
mod interrupt;
mod ioctl;
mod kvm;
mod log_mask;
#[cfg(all(test, loom))]
mod loom_test;
mod machine;
mod mailbox;
mod memory;
mod migration;
mod own_process;
mod pci;
mod poll;
mod spare;
mod stats;
mod sync;
mod times;
mod vcpu;
mod vcpu_stats;
mod vcpu_thread;
mod vfio;
mod virtio;
mod worker;

pub use blixard_util::errors::chain;
pub use descriptors::Descriptors;
pub use kvm::host_baseline;
pub use machine::StartError;
pub use memory::memfd;
pub use times::Times;
pub use virtio::device::DeviceKind;
#[cfg(feature = "guest-driver")]
pub use virtio::{backing::Backing, block::Block, block::engine::Engine, guest_driver};
