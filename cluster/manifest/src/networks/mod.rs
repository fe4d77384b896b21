//! Reads the networks of a compose file, and connects its services to them.

mod addresses;
mod definitions;
mod membership;
mod nics;
mod upgrade;

pub(crate) use self::definitions::declared;
pub(crate) use self::membership::{Membership, read};
pub(crate) use self::nics::connect;
pub use self::upgrade::lower;
