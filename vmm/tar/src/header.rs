//! Fields of a header block.

/// Length of a block in bytes.
pub const BLOCK: usize = 512;

/// A header block.
pub struct Header(pub [u8; BLOCK]);

impl Header {
    /// True for a block of zeros, which ends an archive.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }

    /// Checks the checksum. It counts its own field as spaces. Some old archivers add signed bytes.
    pub fn is_valid(&self) -> bool {
        let own = self.0.get(148..156).unwrap_or(&[]);
        let unsigned = |bytes: &[u8]| bytes.iter().map(|byte| i64::from(*byte)).sum::<i64>();
        let signed = |bytes: &[u8]| bytes.iter().map(|byte| i64::from(byte.cast_signed())).sum::<i64>();
        let stored = self.number(148, 8).and_then(|stored| i64::try_from(stored).ok());
        let spaces = 8 * i64::from(b' ');
        stored == Some(unsigned(&self.0) - unsigned(own) + spaces)
            || stored == Some(signed(&self.0) - signed(own) + spaces)
    }

    /// The type flag.
    pub fn kind(&self) -> u8 {
        self.0.get(156).copied().unwrap_or(0)
    }

    /// A text field without the NUL bytes at its end.
    pub fn field(&self, at: usize, length: usize) -> &[u8] {
        until_nul(self.0.get(at..at + length).unwrap_or(&[]))
    }

    /// A number field. See [`number`].
    pub fn number(&self, at: usize, length: usize) -> Option<u64> {
        number(self.0.get(at..at + length)?)
    }

    /// A number field of 8 bytes. Returns `u32::MAX` if it is larger.
    pub fn small(&self, at: usize) -> Option<u32> {
        self.number(at, 8).map(|n| u32::try_from(n).unwrap_or(u32::MAX))
    }

    /// The path of the entry.
    pub fn path(&self) -> Vec<u8> {
        let name = self.field(0, 100);
        // GNU tar has another magic number, and uses the bytes of the prefix for other fields.
        let is_posix = self.0.get(257..263) == Some(b"ustar\0");
        let prefix = if is_posix { self.field(345, 155) } else { &[] };
        if prefix.is_empty() { name.to_vec() } else { [prefix, b"/", name].concat() }
    }
}

/// The bytes before the first NUL.
pub fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or(&[])
}

/// Reads a number: octal digits, or big-endian binary if the first bit is set.
pub fn number(field: &[u8]) -> Option<u64> {
    if let [first, rest @ ..] = field
        && first & 0x80 != 0
    {
        return rest.iter().try_fold(u64::from(first & 0x7f), |value, byte| {
            value.checked_mul(256).map(|value| value | u64::from(*byte))
        });
    }
    let text = field.trim_ascii_start();
    let end = text.iter().position(|byte| matches!(byte, 0 | b' ')).unwrap_or(text.len());
    text.iter().take(end).try_fold(0u64, |value, byte| match byte {
        b'0'..=b'7' => value.checked_mul(8).map(|value| value | u64::from(byte - b'0')),
        _ => None,
    })
}
