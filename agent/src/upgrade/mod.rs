//! What agents, VMMs and guests of earlier releases have left on a host.
//!
//! * `kept`: descriptions of kept volumes that stay safe if an operator goes back

pub(crate) mod kept;
