//! Assembles what the kernel unpacks as its first file system: the given initramfs, and then a `newc` cpio
//! archive with init and its configuration (Linux
//! Documentation/driver-api/early-userspace/buffer-format.rst).

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use blixard_vmm_api::guest::{CONFIG_PATH, GuestConfig};

use crate::boot_error::{BootError, file_size};

/// The file that the kernel starts.
const INIT: &str = "init";
const MAGIC: &[u8] = b"070701";
/// Length of an entry's header without the name.
const HEADER: usize = 110;
/// How many entries are searched for an init. `blixard kernel import` writes six before it.
const SEARCHED: usize = 8;

/// A part of the result. Each begins at the next multiple of 4, and the kernel skips the zeros before it.
pub enum Part<'a> {
    /// A range of a file, with the file's name for errors.
    File(&'static str, &'a File, Range<u64>),
    Bytes(Vec<u8>),
}

impl Part<'_> {
    pub fn size(&self) -> u64 {
        match self {
            Self::File(_, _, range) => range.end.saturating_sub(range.start),
            Self::Bytes(bytes) => u64::try_from(bytes.len()).unwrap_or(u64::MAX),
        }
    }
}

/// Lists the parts in order.
///
/// # Errors
/// A file is not a regular one, or the configuration cannot be encoded.
pub fn parts<'a>(
    initramfs: &'a File,
    init: Option<&'a File>,
    config: Option<&GuestConfig>,
) -> Result<Vec<Part<'a>>, BootError> {
    let size = file_size(initramfs, "initramfs")?;
    // A later file replaces an earlier one, but the guest would spend time and memory on unpacking both.
    let left_out = init.and_then(|_| own_init(initramfs)).filter(|it| it.end <= size).unwrap_or(size..size);
    let mut parts =
        Vec::from([0..left_out.start, left_out.end..size].map(|it| Part::File("initramfs", initramfs, it)));
    if let Some(init) = init {
        let size = file_size(init, INIT)?;
        parts.extend([header(INIT, 0o100_755, size), Part::File(INIT, init, 0..size)]);
    }
    if let Some(config) = config {
        let content = Part::Bytes(serde_json::to_vec(config).map_err(BootError::GuestConfig)?);
        parts.extend([header(CONFIG_PATH.trim_start_matches('/'), 0o100_400, content.size()), content]);
    }
    if init.is_some() || config.is_some() {
        parts.push(header("TRAILER!!!", 0, 0));
    }
    parts.retain(|part| part.size() > 0);
    Ok(parts)
}

/// The entry of an init near the beginning of an uncompressed archive.
fn own_init(archive: &File) -> Option<Range<u64>> {
    let mut start = 0;
    for _ in 0..SEARCHED {
        let mut head = [0; HEADER + INIT.len() + 1];
        archive.read_exact_at(&mut head, start).ok()?;
        let (fields, name) = head.strip_prefix(MAGIC)?.split_at_checked(HEADER - MAGIC.len())?;
        let field = |index| u64::from_str_radix(str::from_utf8(fields.chunks(8).nth(index)?).ok()?, 16).ok();
        let content = (start + HEADER as u64 + field(11)?).next_multiple_of(4);
        let end = (content + field(6)?).next_multiple_of(4);
        if name.strip_suffix(b"\0") == Some(INIT.as_bytes()) {
            return Some(start..end);
        }
        start = end;
    }
    None
}

/// A file of 4 GiB or more does not fit into the header, nor into the memory for an initramfs.
fn header(name: &str, mode: u64, size: u64) -> Part<'static> {
    // inode, mode, uid, gid, links, mtime, size, device (2), node (2), length of the name with its NUL,
    // checksum
    let fields = [u64::from(mode != 0), mode, 0, 0, 1, 0, size, 0, 0, 0, 0, name.len() as u64 + 1, 0];
    let fields = fields.map(|field| format!("{field:08x}")).concat();
    Part::Bytes([MAGIC, fields.as_bytes(), name.as_bytes(), b"\0"].concat())
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{Command, Stdio};

    use super::*;
    use crate::memory::memfd;

    fn file(content: &[u8]) -> File {
        let mut file = memfd(c"test", 0).unwrap();
        file.write_all(content).unwrap();
        file
    }

    fn joined(parts: Vec<Part<'_>>) -> Vec<u8> {
        let mut bytes = vec![];
        for part in parts {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
            let mut content = vec![0; part.size() as usize];
            match part {
                Part::File(_, file, range) => file.read_exact_at(&mut content, range.start).unwrap(),
                Part::Bytes(own) => content = own,
            }
            bytes.extend(content);
        }
        bytes
    }

    fn archive(files: &[(&str, &str)]) -> Vec<u8> {
        let entry = |(name, text): &(&str, &str)| {
            [header(name, 0o100_755, text.len() as u64), Part::Bytes(text.as_bytes().into())]
        };
        joined(files.iter().flat_map(entry).chain([header("TRAILER!!!", 0, 0)]).collect())
    }

    fn with_init(initramfs: &[u8]) -> Vec<u8> {
        joined(parts(&file(initramfs), Some(&file(b"today")), None).unwrap())
    }

    fn followed_by_init(initramfs: &[u8]) -> Vec<u8> {
        joined(vec![Part::Bytes(initramfs.into()), Part::Bytes(archive(&[("init", "today")]))])
    }

    #[test]
    fn the_given_init_takes_the_place_of_that_in_the_initramfs() {
        let own = archive(&[("initial", "1"), ("init", "yesterday"), ("module", "22")]);
        let without = archive(&[("initial", "1"), ("module", "22")]);
        assert_eq!(with_init(&own), followed_by_init(&without));
        assert_eq!(with_init(&without), followed_by_init(&without));
        assert_eq!(joined(parts(&file(&own), None, None).unwrap()), own);
    }

    #[test]
    fn the_init_that_a_release_has_stored_is_left_out() {
        let stored = include_bytes!("../../tests/release/4288c88.initramfs");
        let text = String::from_utf8(with_init(stored)).unwrap();
        assert!(
            !text.contains("an init program") && text.contains("dev/null") && text.contains("modules/order")
        );
    }

    #[test]
    fn an_initramfs_that_is_compressed_or_cut_off_stays_whole() {
        let own = archive(&[("init", "yesterday")]);
        for initramfs in [b"\x1f\x8b\x08".repeat(100).as_slice(), &own[..120], &own[..50], b""] {
            assert_eq!(with_init(initramfs), followed_by_init(initramfs));
        }
    }

    #[test]
    fn the_cpio_program_finds_init_and_configuration() {
        if !blixard_needs::program("cpio") {
            return;
        }
        let config: GuestConfig = serde_json::from_str(r#"{"hostname": "web"}"#).unwrap();
        let bytes = joined(parts(&file(b""), Some(&file(b"today")), Some(&config)).unwrap());
        let mut cpio = Command::new("cpio");
        cpio.args(["--extract", "--to-stdout", "--quiet", "init", "blixard.json"]);
        let mut cpio = cpio.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        cpio.stdin.take().unwrap().write_all(&bytes).unwrap();
        let output = String::from_utf8(cpio.wait_with_output().unwrap().stdout).unwrap();
        assert_eq!(output, format!("today{}", serde_json::to_string(&config).unwrap()));
    }
}
