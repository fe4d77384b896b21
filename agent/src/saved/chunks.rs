//! The memory file of a VM that is saved as a stream: sections of bytes, each in chunks.
//!
//! A chunk has its length in four bytes, little-endian, and then its content. An empty chunk ends a section.
//! With a key, the content is encrypted with XChaCha20-Poly1305 and followed by its tag. The nonce has the
//! number of the chunk, so chunks cannot be reordered or left out.

use std::io::{self, Read, Write};

use blixard_agent_api::MemoryKey;
use blixard_vmm_api::VmId;
use chacha20poly1305::{AeadInOut, KeyInit, Tag, XChaCha20Poly1305, XNonce};

/// Most bytes of content in a chunk.
pub const CHUNK_BYTES: usize = 256 << 10;

/// The key of one file.
pub struct Cipher {
    cipher: XChaCha20Poly1305,
    salt: [u8; 16],
    /// Binds the file to its VM.
    vm: [u8; 16],
    chunks: u64,
}

impl Cipher {
    /// `salt` must be random, and new for each file.
    pub fn new(key: &MemoryKey, salt: [u8; 16], vm: VmId) -> Self {
        Self {
            cipher: XChaCha20Poly1305::new(&key.bytes.into()),
            salt,
            vm: vm.to_u128().to_le_bytes(),
            chunks: 0,
        }
    }

    fn next_nonce(&mut self) -> XNonce {
        self.chunks += 1;
        let mut nonce = XNonce::default();
        let bytes = self.salt.into_iter().chain(self.chunks.to_le_bytes());
        nonce.iter_mut().zip(bytes).for_each(|(to, from)| *to = from);
        nonce
    }
}

/// Writes a file.
pub struct ChunkWriter<W> {
    to: W,
    cipher: Option<Cipher>,
    bytes_left: u64,
}

impl<W: Write> ChunkWriter<W> {
    /// The file gets at most `bytes_max` bytes.
    pub fn new(to: W, cipher: Option<Cipher>, bytes_max: u64) -> Self {
        Self { to, cipher, bytes_left: bytes_max }
    }

    /// Writes at most [`CHUNK_BYTES`], which it overwrites. An empty chunk ends the section.
    pub fn write(&mut self, content: &mut [u8]) -> io::Result<()> {
        let length = u32::try_from(content.len()).map_err(io::Error::other)?.to_le_bytes();
        let encrypt = |it: &mut Cipher| {
            let nonce = it.next_nonce();
            it.cipher.encrypt_inout_detached(&nonce, &it.vm, (&mut *content).into())
        };
        let tag = self.cipher.as_mut().map(encrypt).transpose().map_err(io::Error::other)?;
        for part in [&length[..], content, tag.as_ref().map_or(&[], |tag| &tag[..])] {
            let left = self.bytes_left.checked_sub(part.len() as u64);
            self.bytes_left = left.ok_or_else(|| io::Error::other("it is larger than the VM's memory"))?;
            self.to.write_all(part)?;
        }
        Ok(())
    }
}

/// Reads a file.
pub struct ChunkReader<R> {
    from: R,
    cipher: Option<Cipher>,
    content: Vec<u8>,
}

impl<R: Read> ChunkReader<R> {
    pub fn new(from: R, cipher: Option<Cipher>) -> Self {
        Self { from, cipher, content: vec![0; CHUNK_BYTES] }
    }

    /// The next chunk of a section, or `None` at its end.
    pub fn read(&mut self) -> io::Result<Option<&[u8]>> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
        let mut length = [0; 4];
        self.from.read_exact(&mut length)?;
        let content = self.content.get_mut(..u32::from_le_bytes(length) as usize).ok_or_else(damaged)?;
        self.from.read_exact(content)?;
        if let Some(it) = &mut self.cipher {
            let (nonce, mut tag) = (it.next_nonce(), Tag::default());
            self.from.read_exact(&mut tag)?;
            it.cipher
                .decrypt_inout_detached(&nonce, &it.vm, (&mut *content).into(), &tag)
                .map_err(|_| damaged())?;
        }
        Ok(Some(&*content).filter(|content| !content.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTIONS: [&[&[u8]]; 2] = [&[b"password-1", b"password-2"], &[b"password-3"]];

    fn cipher(key: u8, salt: u8, vm: u128) -> Option<Cipher> {
        Some(Cipher::new(
            &MemoryKey { name: String::new(), bytes: [key; 32] },
            [salt; 16],
            VmId::from_u128(vm),
        ))
    }

    fn written(cipher: Option<Cipher>, bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut writer = ChunkWriter::new(Vec::new(), cipher, bytes_max);
        for section in SECTIONS {
            section.iter().try_for_each(|chunk| writer.write(&mut chunk.to_vec()))?;
            writer.write(&mut [])?;
        }
        Ok(writer.to)
    }

    fn read(file: &[u8], cipher: Option<Cipher>) -> io::Result<[Vec<u8>; 2]> {
        let (mut reader, mut sections) = (ChunkReader::new(file, cipher), [vec![], vec![]]);
        for section in &mut sections {
            while let Some(chunk) = reader.read()? {
                section.extend(chunk);
            }
        }
        Ok(sections)
    }

    #[test]
    fn sections_come_back_with_and_without_a_key() {
        for cipher in [|| None, || cipher(1, 1, 1)] {
            let file = written(cipher(), 1000).unwrap();
            assert_eq!(read(&file, cipher()).unwrap(), SECTIONS.map(<[_]>::concat));
            assert_eq!(file.windows(8).any(|bytes| bytes == b"password"), cipher().is_none());
            assert!(written(cipher(), file.len() as u64 - 1).is_err());
        }
    }

    #[test]
    fn an_encrypted_file_is_refused_after_any_change_and_for_another_vm() {
        let file = written(cipher(1, 1, 1), 1000).unwrap();
        for other in [cipher(2, 1, 1), cipher(1, 2, 1), cipher(1, 1, 2)] {
            assert!(read(&file, other).is_err());
        }
        let swapped = [&file[30..60], &file[..30], &file[60..]].concat();
        assert!(read(&swapped, cipher(1, 1, 1)).is_err());
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(read(&changed, cipher(1, 1, 1)).is_err() && read(&file[..at], cipher(1, 1, 1)).is_err());
        }
    }
}
