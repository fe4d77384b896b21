//! Errors as text for logs and users.

pub use blixard_util::errors::chain;
