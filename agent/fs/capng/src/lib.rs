//! The calls that the library of virtiofsd makes to turn one effective capability of a thread off and on.
//!
//! The crate with this name links libcap-ng, which distributions do not build for musl. That library collects
//! changes until `apply`. Here each takes effect at once, which is the same for these callers.

use caps::CapSet;
pub use caps::Capability;
pub use caps::errors::CapsError as Error;

/// The result of each call.
pub type Result<T> = std::result::Result<T, Error>;

/// What happens to a capability.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    /// The thread gets it.
    ADD,
    /// The thread loses it.
    DROP,
}

/// A set of a thread.
#[derive(Debug, Clone, Copy)]
pub enum Type {
    /// The capabilities that the kernel checks.
    EFFECTIVE,
}

/// The sets that a call concerns.
#[derive(Debug, Clone, Copy)]
pub enum Set {
    /// Those of `capset(2)`.
    CAPS,
    /// Also the bounding set.
    BOTH,
}

/// One change.
#[derive(Debug, Clone, Copy)]
pub struct CUpdate {
    /// What happens.
    pub action: Action,
    /// In which set.
    pub cap_type: Type,
    /// To which capability.
    pub capability: Capability,
}

/// The capability with a name such as `FSETID`.
pub fn name_to_capability(name: &str) -> Result<Capability> {
    format!("CAP_{name}").parse()
}

/// Whether this thread has the capability now.
pub fn have_capability(_: Type, capability: Capability) -> bool {
    caps::has_cap(None, CapSet::Effective, capability).unwrap_or(true)
}

/// Changes this thread.
pub fn update(changes: Vec<CUpdate>) -> Result<()> {
    changes.into_iter().try_for_each(|change| match change.action {
        Action::ADD => caps::raise(None, CapSet::Effective, change.capability),
        Action::DROP => caps::drop(None, CapSet::Effective, change.capability),
    })
}

/// There is no copy of the sets to refresh.
pub fn get_caps_process() -> Result<()> {
    Ok(())
}

/// Leaves the work to [`apply`], which refuses it.
pub fn clear(_: Set) {}

/// Only the sandbox of virtiofsd, which is not used, changes the bounding set.
pub fn apply(sets: Set) -> Result<()> {
    match sets {
        Set::CAPS => Ok(()),
        Set::BOTH => Err("the bounding set cannot be changed".into()),
    }
}
