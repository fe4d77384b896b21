//! Authentication of nodes and users: the cluster's certificate authority, a node's identity,
//! TLS, and tokens.
//!
//! * [`authority`]: creates the authority, signs certificates of nodes
//! * [`api_certificate`]: the certificate for clients such as curl
//! * [`identity`]: the folder with this node's key and certificate
//! * [`tls`]: connections between nodes and from users
//! * [`renewal`]: decides when a certificate is renewed and a change of the authority continues
//! * [`vouch`]: checks which keys belong to a member
//! * [`access`]: who may use the API over TLS
//! * [`local`]: what users of this host may do
//! * [`cipher`]: encrypts with AES-256-GCM
//! * [`secret_keys`]: the keys with which secrets are encrypted
//! * [`sealing`]: encrypts the authority's key with such a key
//!
//! The authority's key is part of the replicated state, so that any node can let another one join, and can
//! renew its own certificate while others are away. It is encrypted there.
#![forbid(unsafe_code)]

pub mod access;
pub mod api_certificate;
pub mod authority;
pub mod certificate;
pub mod cipher;
pub mod identity;
pub mod local;
pub mod protocols;
pub mod renewal;
pub mod sealing;
pub mod secret_keys;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tls;
pub mod vouch;

#[cfg(test)]
mod rotation_model_test;

use std::path::PathBuf;

use blixard_state as state;
pub use blixard_util::hex::of as hex;
use sha2::{Digest, Sha256};

/// What can go wrong with keys and certificates.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// A key or certificate cannot be created.
    #[error("cannot create a key or certificate")]
    Make(#[from] rcgen::Error),
    /// A key or certificate cannot be used.
    #[error("cannot use the certificate")]
    Use(#[from] rustls::Error),
    /// The verifier of certificates cannot be created.
    #[error("cannot verify certificates with these authorities")]
    Verifier(#[from] rustls::client::VerifierBuilderError),
    /// A key or certificate is not valid here.
    #[error("not a certificate of this cluster: {0}")]
    Foreign(String),
    /// A file of the identity cannot be read or written.
    #[error("cannot read or write {path}")]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// A file of the identity is damaged.
    #[error("{path} is damaged: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The authority's key cannot be decrypted without the key of this name.
    #[error(
        "cannot decrypt the key of the cluster's authority without the file secret-keys/{0}: start a node \
         that has it, or restore it; if it is lost, run `blixard cluster rotate-authority`"
    )]
    Sealed(String),
    /// The operating system returns no random numbers.
    #[error("cannot get random numbers from the operating system")]
    Random,
}

/// SHA-256 of bytes in hexadecimal.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

/// 32 random bytes in hexadecimal.
///
/// # Errors
/// [`AuthError::Random`].
pub fn random_hex() -> Result<String, AuthError> {
    let mut bytes = [0; 32];
    let random = blixard_tls::provider().secure_random;
    random.fill(&mut bytes).map_err(|_| AuthError::Random)?;
    Ok(hex(&bytes))
}

/// Unit tests use the node's allocator, because musl's makes the model tests slow.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
