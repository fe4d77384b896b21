//! Virtio: the queues, the devices, and the interface between devices and the I/O thread.

pub mod backing;
pub mod balloon;
pub mod block;
pub mod chain;
pub mod clock;
pub mod device;
pub mod failure;
pub mod fs;
#[cfg(any(test, feature = "guest-driver"))]
pub mod guest_driver;
pub mod iovec;
pub mod net;
pub mod pmem;
#[cfg(test)]
mod pmem_test;
pub mod queue;
pub mod queue_error;
#[cfg(test)]
mod queue_test;
pub mod rate;
pub mod rng;
#[cfg(test)]
mod small_files;
pub mod socket;
pub mod transport;
pub mod turn;
pub mod vsock;
