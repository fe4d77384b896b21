//! Reads the networks of a compose file, and connects its services to them.

mod addresses;
mod definitions;
mod membership;
mod nics;
mod single;

pub use self::definitions::declared;
pub use self::membership::{Membership, read};
pub use self::nics::connect;
pub use self::single::lower;
