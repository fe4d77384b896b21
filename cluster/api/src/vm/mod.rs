//! VMs: what users ask for, and what the API reports.

mod request;
mod view;

pub use self::request::{
    CloudInit, CreateVm, ForkVm, RestoreVm, StartVm, Stdio, StopVm, VmSpec, grace_default,
};
pub use self::view::{Desired, NO_DISK, Phase, ReasonCode, RunningConfig, Timing, UnknownState, VmView};
