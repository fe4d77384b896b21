//! Process settings of a VM.

pub use blixard_vmm_api::process::{ProcessSettings, Ulimit};
