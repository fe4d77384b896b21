//! Decides with Cedar policies who may do what. `docs/reference/policies.md` describes this for users.
//!
//! * [`Action`]: what can be done, and the schema that follows from it
//! * [`Principal`], [`Resource`]: who does it, and to what
//! * [`Policies`]: the built-in roles and the policies of users; [`decide`] answers a request with them
//! * [`check`]: validates a user's policy before it is stored
//!
//! Nothing here reads the state of a cluster, a clock or a file.
#![forbid(unsafe_code)]

mod decision;
mod entities;
mod schema;
mod text;
mod worst_case;

#[cfg(test)]
mod tests;

pub use blixard_api::action::{Action, Group, Kind};
pub use decision::{Decision, Policies, decide};
pub use entities::{Principal, Resource};
pub use text::{ROLES, ROLES_NAME, TextError, check};
