//! The key of this host's link. It is not the node's key, so a link cannot act as a member.

use std::io::ErrorKind;
use std::path::Path;

use blixard_link_api::Seed;
use ring::signature::{Ed25519KeyPair, KeyPair};

use crate::auth::certificate::public_key_bytes;
use crate::auth::identity::replace;
use crate::auth::{AuthError, hex, random_hex};

const FILE: &str = "link.key";

/// Both halves of the key.
#[derive(Debug, Clone)]
pub struct LinkKey {
    /// The private half.
    pub seed: Seed,
    /// The public half in hexadecimal.
    pub public: String,
}

impl LinkKey {
    /// Reads the key in the state folder. A missing or damaged one is replaced, and the node then announces
    /// the new one.
    pub fn load(state: &Path) -> Result<Self, AuthError> {
        let path = state.join(FILE);
        let stored = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => {
                read.map_err(|error| AuthError::Damaged { path: path.clone(), reason: error.to_string() })?
            }
        };
        if let Some(key) = Self::parse(&String::from_utf8_lossy(&stored)) {
            return Ok(key);
        }
        let text = random_hex()?;
        replace(&path, &text)?;
        Self::parse(&text).ok_or(AuthError::Random)
    }

    fn parse(text: &str) -> Option<Self> {
        let seed = public_key_bytes(text.trim())?;
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).ok()?;
        Some(Self { seed: Seed(seed), public: hex(pair.public_key().as_ref()) })
    }
}
