//! The scheduler chooses the node for each VM. It is pure: no clock, no randomness, no I/O. See `README.md`
//! in this folder for the problem and its limits.
//!
//! * `model`: nodes, VMs, requests and decisions
//! * `node`: one node with its VMs
//! * `view`: the cluster with indexes, kept up to date VM by VM; a clone is a snapshot
//! * [`mod@place`]: filters, scores, the search, and the explanation
//! * `preempt`: which VMs make room

mod model;
mod node;
pub mod place;
mod preempt;
mod search;
mod view;

pub use model::{
    Data, Decision, Explanation, Member, NodeId, NodeInfo, Placed, Reason, Request, Resource, Size, counted,
    counted_for, device_key,
};
pub use place::{explain, find, find_free, place, rank, refuses, score};
pub use view::View;
