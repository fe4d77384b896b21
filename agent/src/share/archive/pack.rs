//! Writes the archive of the root folder. Nothing may change the files meanwhile.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::fs::{SeekFrom, lgetxattr, llistxattr, seek};
use rustix::io::Errno;

use super::record::{self, ATTRIBUTE_PREFIX, BLOCK_BYTES, Kind, Record, WINDOW_BYTES, cannot};

struct Packer<W> {
    to: W,
    /// The first path of each inode with several names.
    linked: HashMap<u64, Vec<u8>>,
    /// The number of inodes that are in use, and that no folder has listed yet.
    unseen: u64,
    /// It is large enough for a window, and for any list or value of extended attributes.
    buffer: Vec<u8>,
}

/// Writes the archive. If a file cannot be read, it ends with the reason.
pub fn all(to: impl Write, own_inodes: u64) -> io::Result<()> {
    let inodes = rustix::fs::statvfs("/")?;
    let unseen = inodes.f_files.saturating_sub(inodes.f_ffree).saturating_sub(own_inodes);
    let mut packer = Packer { to, linked: HashMap::new(), unseen, buffer: vec![0; WINDOW_BYTES] };
    let packed = fs::metadata("/").and_then(|root| packer.content(Path::new("/"), &root));
    if let Err(error) = &packed {
        Record::Failed(error.to_string()).write(&mut packer.to)?;
    }
    packer.to.flush().and(packed)
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

impl<W: Write> Packer<W> {
    fn entry(&mut self, path: &Path) -> io::Result<()> {
        let not_read = cannot("read", bytes(path));
        let data = fs::symlink_metadata(path).map_err(&not_read)?;
        if data.nlink() > 1 && !data.is_dir() {
            let first = self.linked.entry(data.ino()).or_insert_with(|| bytes(path).into());
            if first != bytes(path) {
                return Record::Link { path: bytes(path).into(), to: first.clone() }.write(&mut self.to);
            }
        }
        self.unseen = self.unseen.saturating_sub(1);
        let kind = kind_of(path, &data).map_err(&not_read)?;
        Record::Open { path: bytes(path).into(), kind }.write(&mut self.to)?;
        self.content(path, &data)
    }

    /// Writes a file's content and its `Close`.
    fn content(&mut self, path: &Path, data: &Metadata) -> io::Result<()> {
        let not_read = cannot("read", bytes(path));
        if data.is_dir() {
            let names = fs::read_dir(path).and_then(|all| all.map(|it| Ok(it?.file_name())).collect());
            let mut names: Vec<_> = names.map_err(&not_read)?;
            names.sort_unstable();
            names.into_iter().try_for_each(|name| self.entry(&path.join(name)))?;
        } else if data.is_file() && data.len() > 0 {
            File::open(path).and_then(|file| self.data(&file, data.len())).map_err(&not_read)?;
        }
        // ext4 skips a damaged block of a folder without an error, and the move would delete those files.
        if path.parent().is_none() && self.unseen > 0 {
            let text = format!("has a damaged volume, with {} files in no folder", self.unseen);
            return Err(io::Error::other(format!("{text}; export it, and repair the export with e2fsck")));
        }
        let stored = record::Metadata {
            mode: data.mode() & 0o7777,
            owner: (data.uid(), data.gid()),
            times: [(data.atime(), data.atime_nsec()), (data.mtime(), data.mtime_nsec())],
            attributes: self.attributes(path).map_err(&not_read)?,
        };
        Record::Close(stored).write(&mut self.to)
    }

    /// Writes the blocks that are not zero. A hole and written zeros give the same archive.
    fn data(&mut self, file: &File, size: u64) -> io::Result<()> {
        let mut next = 0;
        while next < size {
            let mut offset = match seek(file, SeekFrom::Data(next)) {
                Err(Errno::NXIO) => break,
                found => found? / WINDOW_BYTES as u64 * WINDOW_BYTES as u64,
            };
            next = offset.saturating_add(WINDOW_BYTES as u64);
            let length = usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX).min(WINDOW_BYTES);
            let window = self.buffer.get_mut(..length).unwrap_or_default();
            file.read_exact_at(window, offset)?;
            let blocks: Vec<&[u8]> = window.chunks(BLOCK_BYTES).collect();
            for run in blocks.chunk_by(|one, next| is_zero(one) == is_zero(next)) {
                let length = run.iter().map(|block| block.len() as u64).sum();
                if run.first().is_some_and(|block| !is_zero(block)) {
                    Record::Data { offset, length }.write(&mut self.to)?;
                    run.iter().try_for_each(|block| self.to.write_all(block))?;
                }
                offset += length;
            }
        }
        Ok(())
    }

    /// Only `user.` attributes are copied. The others belong to the host, such as its security labels.
    fn attributes(&mut self, path: &Path) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let length = llistxattr(path, self.buffer.as_mut_slice())?;
        let names = self.buffer.get(..length).unwrap_or_default().split(|byte| *byte == 0);
        let mut names: Vec<Vec<u8>> =
            names.filter(|it| it.starts_with(ATTRIBUTE_PREFIX)).map(Into::into).collect();
        names.sort_unstable();
        let with_value = |name: Vec<u8>| {
            let length = lgetxattr(path, OsStr::from_bytes(&name), self.buffer.as_mut_slice())?;
            Ok((name, self.buffer.get(..length).unwrap_or_default().into()))
        };
        names.into_iter().map(with_value).collect()
    }
}

fn is_zero(block: &[u8]) -> bool {
    [0; BLOCK_BYTES].starts_with(block)
}

fn kind_of(path: &Path, data: &Metadata) -> io::Result<Kind> {
    Ok(match data.file_type() {
        kind if kind.is_dir() => Kind::Folder,
        kind if kind.is_file() => Kind::Regular { size: data.len() },
        kind if kind.is_symlink() => Kind::Symlink { to: fs::read_link(path)?.into_os_string().into_vec() },
        kind if kind.is_fifo() => Kind::Pipe,
        kind if kind.is_socket() => Kind::Socket,
        kind if kind.is_char_device() && data.rdev() == 0 => Kind::Whiteout,
        _ => return Err(io::Error::other("it is a device")),
    })
}
