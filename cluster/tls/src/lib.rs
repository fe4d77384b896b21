//! The algorithms of all TLS connections.
#![forbid(unsafe_code)]

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// The algorithms of ring, which has no post-quantum key exchange.
#[expect(deprecated, reason = "the alternative is aws-lc, a large C library that deny.toml bans")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
