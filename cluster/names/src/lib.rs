//! The name server for guests. It knows the names of all VMs, and asks the name servers of the host about
//! everything else.
//!
//! * [`program`]: settings, start and end
//! * [`table`]: names and addresses of VMs, and which name a guest means
//! * [`reach`]: which networks may reach each other
//! * [`answer`]: the response to a query, or the decision that the host's servers must be asked
//! * [`serve`]: queries over UDP and TCP, with limits
//! * [`forward`]: asks the name servers of the host
//! * [`follow`]: learns from the node which VMs and name servers there are
//! * [`known`]: these VMs and name servers, shared by all tasks
//! * [`stored`]: the file with what was known last
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic))]

mod absent;
pub mod answer;
mod datagram;
pub mod follow;
pub mod forward;
pub mod known;
mod outbound;
pub mod program;
pub mod reach;
pub mod serve;
pub mod stored;
pub mod table;
