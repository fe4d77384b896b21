//! What the caller decides about servers that fail: the pauses between tries, and circuit breakers.

use blixard_api::retry::Policy;

/// Reports whether a server was available. It is dropped without a call if the server was not asked.
pub type Report = Box<dyn FnOnce(bool) + Send>;

/// The retry policy and the circuit breakers of the caller.
pub trait Rules: Send + Sync {
    /// The pauses for a pull that begins now.
    fn policy(&self) -> Policy;

    /// The tries of the policy, including the first one. With 1 a pull repeats no request.
    fn tries(&self) -> u32;

    /// Asks whether the server `name` may be asked for an image now. `kind` is `registry` or `mirror`.
    ///
    /// # Errors
    /// Why it may not be asked.
    fn admit(&self, kind: &'static str, name: &str) -> Result<Report, String>;
}

/// The default policy, without circuit breakers.
pub(crate) struct DefaultRules;

impl Rules for DefaultRules {
    fn policy(&self) -> Policy {
        Policy::default()
    }

    fn tries(&self) -> u32 {
        3
    }

    fn admit(&self, _kind: &'static str, _name: &str) -> Result<Report, String> {
        Ok(Box::new(|_| ()))
    }
}
