//! AES-256-GCM with random nonces.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use super::AuthError;

pub(super) fn random<const N: usize>() -> Result<[u8; N], AuthError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| AuthError::Random)?;
    Ok(bytes)
}

/// A key that is prepared for use.
#[derive(Debug)]
pub struct Cipher(LessSafeKey);

impl Cipher {
    /// `None` unless the key has 32 bytes.
    pub(super) fn new(key: &[u8]) -> Option<Self> {
        UnboundKey::new(&AES_256_GCM, key).ok().map(LessSafeKey::new).map(Self)
    }

    /// A new key that is only in memory.
    pub fn temporary() -> Result<Self, AuthError> {
        Self::new(&random::<32>()?).ok_or(AuthError::Random)
    }

    /// Returns nonce, encrypted data and tag. They can be decrypted only with the same `context`.
    pub fn seal(&self, context: &[u8], mut data: Vec<u8>) -> Result<Vec<u8>, AuthError> {
        let nonce = random::<NONCE_LEN>()?;
        let unique = Nonce::assume_unique_for_key(nonce);
        let tag = self.0.seal_in_place_separate_tag(unique, Aad::from(context), &mut data);
        Ok([nonce.as_slice(), &data, tag.map_err(|_| AuthError::Random)?.as_ref()].concat())
    }

    /// Reverses [`Self::seal`]. `None` if the data was changed, or encrypted with another key.
    pub fn open(&self, context: &[u8], mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key(*sealed.first_chunk::<NONCE_LEN>()?);
        let length = self.0.open_within(nonce, Aad::from(context), &mut sealed, NONCE_LEN..).ok()?.len();
        sealed.truncate(length);
        Some(sealed)
    }
}
