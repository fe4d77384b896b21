//! Reads text files as editors of any system write them.

use std::io::{self, Read};

/// The content of a file without a byte order mark. UTF-16 becomes UTF-8; other bytes are not checked.
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read(file: impl Read, mib_max: u64) -> io::Result<Vec<u8>> {
    let (mut bytes, mut file) = (vec![], file.take((mib_max << 20) + 1));
    file.read_to_end(&mut bytes)?;
    if file.limit() == 0 {
        let why = format!("the file is larger than {mib_max} MiB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    let invalid = |_| io::Error::new(io::ErrorKind::InvalidData, "it is not valid UTF-16 text");
    let mut bytes = match bytes.as_slice() {
        // PowerShell writes UTF-16.
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest).map_err(invalid)?.into_bytes(),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest).map_err(invalid)?.into_bytes(),
        [0xef, 0xbb, 0xbf, rest @ ..] => rest.to_vec(),
        _ => bytes,
    };
    // Otherwise a file whose lines end with CR alone would be one line, and often one comment.
    if !bytes.contains(&b'\n') {
        bytes.iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
    }
    Ok(bytes)
}
