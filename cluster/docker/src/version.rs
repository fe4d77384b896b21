//! The version of Docker's API that a request names at the beginning of its path.

use crate::error::{Error, Result};

/// The minor number of a version `1.N`. Handlers get it as an extension of the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32);

impl Version {
    pub const NEWEST: Self = Self(44);
    /// Traefik demands this one up to its version 3.6.0.
    pub const OLDEST: Self = Self(24);

    /// The version of a path, and the rest of that path.
    pub fn split(path: &str) -> Result<(Self, &str)> {
        let named = || {
            let rest = path.strip_prefix("/v")?;
            let (number, rest) = rest.split_at_checked(rest.find('/')?)?;
            let (major, minor) = number.split_once('.')?;
            Some((number, (major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?), rest))
        };
        // Clients find the version that they may use in these words.
        match named() {
            None => Ok((Self::NEWEST, path)),
            Some((text, number, _)) if number > (1, Self::NEWEST.0) => Err(Error::invalid(format!(
                "client version {text} is too new. Maximum supported API version is {}",
                Self::NEWEST
            ))),
            Some((text, number, _)) if number < (1, Self::OLDEST.0) => Err(Error::invalid(format!(
                "client version {text} is too old. Minimum supported API version is {}",
                Self::OLDEST
            ))),
            Some((_, (_, minor), rest)) => Ok((Self(minor), rest)),
        }
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "1.{}", self.0)
    }
}
