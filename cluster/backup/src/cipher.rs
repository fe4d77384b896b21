//! restic's encryption of files and blobs. rustic_core keeps its own private.

use std::num::NonZeroU32;

use aes256ctr_poly1305aes::aead::AeadInPlace;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key};
use ring::digest::SHA256;
use ring::hmac;
use rustic_core::Id;
use rustic_core::repofile::MasterKey;
use serde::Serialize;

use crate::Error;

const NONCE_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
/// The first byte of a compressed file. Other files begin with their JSON.
const COMPRESSED: u8 = 2;
/// Largest lock file that is decompressed.
const LOCK_BYTES_MAX: usize = 1 << 20;

/// The name of a file or a blob with this content. On processors without SHA instructions, ring is much
/// faster than the crate `sha2`.
pub fn digest(content: &[u8]) -> Id {
    let mut bytes = [0; 32];
    bytes.iter_mut().zip(ring::digest::digest(&SHA256, content).as_ref()).for_each(|(to, from)| *to = *from);
    Id::new(bytes)
}

/// Compresses at zstd's default level, as restic does.
pub fn compress(plain: &[u8]) -> Result<Vec<u8>, Error> {
    zstd::bulk::compress(plain, zstd::DEFAULT_COMPRESSION_LEVEL)
        .map_err(|error| Error::Invalid(format!("cannot compress data: {error}")))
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
        let mut sealed = Vec::with_capacity(NONCE_BYTES + plain.len() + TAG_BYTES);
        sealed.extend(nonce);
        sealed.extend_from_slice(plain);
        let text = sealed.get_mut(NONCE_BYTES..).unwrap_or_default();
        let tag = self.0.encrypt_in_place_detached(&nonce.into(), &[], text);
        sealed.extend(tag.map_err(|_| Error::Invalid("a file is too large to be encrypted".into()))?);
        Ok(sealed)
    }

    /// The content of a snapshot, or of a file of the index.
    pub fn seal_file(&self, value: &impl Serialize, is_compressed: bool) -> Result<Vec<u8>, Error> {
        let json = serde_json::to_vec(value).map_err(|error| Error::Invalid(error.to_string()))?;
        self.seal(&if is_compressed { [&[COMPRESSED], compress(&json)?.as_slice()].concat() } else { json })
    }

    /// `None` if any byte has changed.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        let (text, tag) = rest.split_last_chunk::<TAG_BYTES>()?;
        let mut plain = text.to_vec();
        self.0.decrypt_in_place_detached(nonce.into(), &[], &mut plain, tag.into()).ok().map(|()| plain)
    }

    pub fn open_lock(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let plain = self.open(sealed)?;
        match plain.split_first() {
            Some((&COMPRESSED, rest)) => zstd::bulk::decompress(rest, LOCK_BYTES_MAX).ok(),
            _ => Some(plain),
        }
    }

    /// Decrypts and decompresses a blob. Only a compressed one has `bytes`.
    pub fn unpack(&self, sealed: &[u8], bytes: Option<NonZeroU32>) -> Option<Vec<u8>> {
        match (self.open(sealed)?, bytes) {
            (packed, Some(bytes)) => zstd::bulk::decompress(&packed, bytes.get() as usize).ok(),
            (plain, None) => Some(plain),
        }
    }

    /// Like [`Self::unpack`], but `None` unless the content has this id.
    pub fn open_blob(&self, sealed: &[u8], id: &Id, bytes: Option<NonZeroU32>) -> Option<Vec<u8>> {
        self.unpack(sealed, bytes).filter(|plain| digest(plain) == *id)
    }
}
