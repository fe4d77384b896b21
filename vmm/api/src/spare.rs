//! Spare VMMs: processes that are confined and have a VM in the kernel before a guest needs it. A spare with
//! a [template](crate::template) also prepares its memory, and runs only warm VMs of it. A *blank* spare runs
//! any VM that [fits](crate::VmConfig::fits_blank_spare).
//!
//! A VMM is a spare if its configuration has [`handover`](crate::VmConfig::handover). That socket carries
//! three messages:
//!
//! 1. The spare sends [`READY`] when it is prepared.
//! 2. The agent sends [`RUN`] with the descriptors of the VM, followed by a file with its configuration. The
//!    configuration numbers the descriptors in their order, from [`FIRST_NUMBER`].
//!    After the word come 8 bytes in little-endian order: the `RLIMIT_FSIZE` that the spare must set.
//! 3. The agent sends [`GO`]. Until then the spare builds the VM, but runs no guest and writes to no disk.
//!
//! From then on the process behaves like any other VMM. If the socket is closed before that, it exits
//! without an exit record. Agent and spare have the same version, because the agent copies the VMM when it
//! starts.

use std::ffi::CStr;

/// The spare's message.
pub const READY: &[u8] = b"ready to limit";
/// The agent's message with the VM.
pub const RUN: &[u8] = b"run";
/// The agent's message that lets the guest run.
pub const GO: &[u8] = b"go";
/// The number that a configuration gives to the first descriptor of [`RUN`].
pub const FIRST_NUMBER: i32 = 3;
/// Maximum number of descriptors of [`RUN`].
pub const DESCRIPTORS_MAX: usize = 64;
/// The name of the process until it has received [`GO`].
pub const PROCESS_NAME: &CStr = c"blixard-spare";
