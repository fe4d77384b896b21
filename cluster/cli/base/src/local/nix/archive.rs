//! Writes a closure as an archive of Docker with one layer. The same closure always gives the same bytes.
//!
//! The length of the layer comes before its content. So the closure is read twice, and no file holds it.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use blixard_util::hex;
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::layout::{Extra, Package};
use super::nar::{self, Entry};
use super::program;

/// The time of all files in a store.
const MTIME: u64 = 1;
/// NixOS registers the paths of this file in its database when it starts as a container.
const REGISTRATION: &str = "/nix-path-registration";
const LAYER: &str = "layer.tar";

/// A closure whose layer has a known length.
pub struct Archive {
    pub package: Package,
    closure: Vec<String>,
    /// The content of [`REGISTRATION`], for a system.
    registration: Option<Vec<u8>>,
    layer_bytes: u64,
}

/// Counts and hashes what passes it.
struct Measured<'a> {
    out: &'a mut dyn Write,
    bytes: u64,
    hash: Option<Sha256>,
}

impl Write for Measured<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.bytes += bytes.len() as u64;
        self.hash.iter_mut().for_each(|hash| hash.update(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Archive {
    /// Reads the closure for the first time.
    pub fn measure(mut package: Package, closure: Vec<String>) -> io::Result<Self> {
        let mut counted = Measured { out: &mut io::sink(), bytes: 0, hash: None };
        let mut tar = Builder::new(&mut counted);
        write_store(&mut tar, &closure, &mut |root, path, entry| package.notice(root, path, entry))?;
        let registration = package.system.as_ref().map(|_| program::registration(&closure)).transpose()?;
        let archive = Self { package, closure, registration, layer_bytes: 0 };
        archive.finish_layer(tar)?;
        Ok(Self { layer_bytes: counted.bytes, ..archive })
    }

    /// Writes the archive.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut head = header(EntryType::Regular, 0o644, self.layer_bytes);
        head.set_path(LAYER)?;
        head.set_cksum();
        out.write_all(head.as_bytes())?;
        let mut layer = Measured { out, bytes: 0, hash: Some(Sha256::new()) };
        let mut tar = Builder::new(&mut layer);
        write_store(&mut tar, &self.closure, &mut |_, _, _| {})?;
        self.finish_layer(tar)?;
        if layer.bytes != self.layer_bytes {
            return Err(io::Error::other("the store has changed while it was read"));
        }
        let digest = hex::of(&layer.hash.unwrap_or_default().finalize());
        let config = json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "config": self.package.config(),
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{digest}")] },
        });
        let manifest = json!([{ "Config": "config.json", "Layers": [LAYER] }]);
        // A layer is a multiple of 512 bytes, so it needs no padding.
        let mut tar = Builder::new(out);
        for (name, document) in [("config.json", config), ("manifest.json", manifest)] {
            append_bytes(&mut tar, Path::new(name), document.to_string().as_bytes())?;
        }
        tar.finish()
    }

    fn finish_layer(&self, mut tar: Builder<impl Write>) -> io::Result<()> {
        for (path, extra) in self.package.extras() {
            match extra {
                Extra::Folder(mode) => append(&mut tar, &path, mode, Entry::Folder),
                Extra::Link(target) => append(&mut tar, &path, 0o777, Entry::Link(&target)),
                Extra::File(text) => append_bytes(&mut tar, &path, text.as_bytes()),
            }?;
        }
        if let Some(text) = &self.registration {
            append_bytes(&mut tar, Path::new(REGISTRATION), text)?;
        }
        tar.finish()
    }
}

fn write_store(
    tar: &mut Builder<impl Write>,
    closure: &[String],
    notice: &mut dyn FnMut(&str, &Path, &Entry<'_>),
) -> io::Result<()> {
    let folders: BTreeSet<&Path> =
        closure.iter().flat_map(|path| Path::new(path).ancestors().skip(1)).collect();
    for folder in folders.into_iter().filter(|folder| folder.parent().is_some()) {
        append(tar, folder, 0o755, Entry::Folder)?;
    }
    for root in closure {
        let mut visit = |path: &Path, entry: Entry<'_>| {
            notice(root, path, &entry);
            let mode = match entry {
                Entry::File { is_executable: false, .. } => 0o444,
                Entry::Link(_) => 0o777,
                Entry::File { .. } | Entry::Folder => 0o555,
            };
            append(tar, path, mode, entry)
        };
        program::dump(root, |source| nar::read(source, Path::new(root), &mut visit))?;
    }
    Ok(())
}

fn header(kind: EntryType, mode: u32, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_mtime(MTIME);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn append(tar: &mut Builder<impl Write>, path: &Path, mode: u32, entry: Entry<'_>) -> io::Result<()> {
    let path = path.trim_prefix("/");
    match entry {
        Entry::Folder => tar.append_data(&mut header(EntryType::Directory, mode, 0), path, io::empty()),
        Entry::Link(target) => {
            let mut header = header(EntryType::Symlink, mode, 0);
            // `append_link` would normalise a short target, and so change the hash of its store path.
            match header.set_link_name_literal(target.as_os_str().as_bytes()) {
                Ok(()) => tar.append_data(&mut header, path, io::empty()),
                Err(_) => tar.append_link(&mut header, path, target),
            }
        }
        Entry::File { size, content, .. } => {
            tar.append_data(&mut header(EntryType::Regular, mode, size), path, content)
        }
    }
}

fn append_bytes(tar: &mut Builder<impl Write>, path: &Path, mut bytes: &[u8]) -> io::Result<()> {
    let size = bytes.len() as u64;
    append(tar, path, 0o644, Entry::File { is_executable: false, size, content: &mut bytes })
}
