//! The crate `blixard-state`, with further paths by which `api` and `background` name some of its items.

pub use blixard_state::*;

pub(crate) use blixard_state::network as apply_network;
pub(crate) use blixard_state::vm::workload;
pub(crate) use {blixard_state as apply, blixard_state as placement, blixard_state as records};
