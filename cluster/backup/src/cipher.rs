//! restic's encryption of files and blobs. rustic_core keeps its own private.

use std::num::NonZeroU32;

use aes256ctr_poly1305aes::aead::Aead;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key};
use ring::digest::SHA256;
use ring::hmac;
use rustic_core::Id;
use rustic_core::repofile::MasterKey;

use crate::Error;

const NONCE_BYTES: usize = 16;
/// The first byte of a compressed file. Other files begin with their JSON.
const COMPRESSED: u8 = 2;
/// Largest lock file that is decompressed.
const LOCK_BYTES_MAX: usize = 1 << 20;

/// The name of a file or a blob with this content.
pub fn digest(content: &[u8]) -> Id {
    Id::new(sha256(content))
}

/// On processors without SHA instructions, ring is much faster than the crate `sha2`.
pub fn sha256(content: &[u8]) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.iter_mut().zip(ring::digest::digest(&SHA256, content).as_ref()).for_each(|(to, from)| *to = *from);
    bytes
}

/// The master key for a new repository. Two nodes that create it at the same time choose the same one.
pub fn derive_master_key(key: &str, repository: &str) -> MasterKey {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
    let derive = |part: &str, bytes: usize| -> Vec<u8> {
        let tag = hmac::sign(&key, format!("blixard backup {part} {repository}").as_bytes());
        tag.as_ref().iter().take(bytes).copied().collect()
    };
    let mut master = MasterKey::new();
    (master.encrypt, master.mac.k, master.mac.r) = (derive("encrypt", 32), derive("k", 16), derive("r", 16));
    master
}

/// The master key of a repository.
#[derive(Clone)]
pub struct Cipher(Aes256CtrPoly1305Aes);

impl Cipher {
    pub fn new(key: &MasterKey) -> Result<Self, Error> {
        let bytes = [&key.encrypt, &key.mac.k, &key.mac.r].map(Vec::as_slice).concat();
        let cipher = Key::from_exact_iter(bytes).map(|key| Aes256CtrPoly1305Aes::new(&key));
        cipher.map(Self).ok_or_else(|| Error::Damaged("its master key has the wrong length".into()))
    }

    pub fn seal(&self, plain: &[u8]) -> Result<Vec<u8>, Error> {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let sealed = self.0.encrypt(&nonce.into(), plain);
        let sealed = sealed.map_err(|_| Error::Invalid("a file is too large to be encrypted".into()))?;
        Ok([nonce.as_slice(), &sealed].concat())
    }

    /// `None` if any byte has changed.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        self.0.decrypt(nonce.into(), rest).ok()
    }

    pub fn open_lock(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let plain = self.open(sealed)?;
        match plain.split_first() {
            Some((&COMPRESSED, rest)) => zstd::bulk::decompress(rest, LOCK_BYTES_MAX).ok(),
            _ => Some(plain),
        }
    }

    /// `None` unless the content has this id. Only a compressed blob has `bytes`.
    pub fn open_blob(&self, sealed: &[u8], id: &Id, bytes: Option<NonZeroU32>) -> Option<Vec<u8>> {
        let plain = match (self.open(sealed)?, bytes) {
            (packed, Some(bytes)) => zstd::bulk::decompress(&packed, bytes.get() as usize).ok()?,
            (plain, None) => plain,
        };
        (digest(&plain) == *id).then_some(plain)
    }
}
