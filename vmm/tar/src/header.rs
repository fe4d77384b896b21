//! Fields of a header block.

use std::ops::Range;

/// Length of a block in bytes.
pub const BLOCK: usize = 512;

/// The position of a field in a header.
pub type Field = Range<usize>;

pub(crate) const NAME: Field = 0..100;
/// Permissions.
pub const MODE: Field = 100..108;
/// Number of the owner.
pub const UID: Field = 108..116;
/// Number of the group.
pub const GID: Field = 116..124;
/// Length of the contents that follow.
pub const SIZE: Field = 124..136;
/// Seconds since 1970 of the last change.
pub const MTIME: Field = 136..148;
pub(crate) const CHECKSUM: Field = 148..156;
pub(crate) const KIND: Field = 156..157;
/// Where a link points to.
pub const TARGET: Field = 157..257;
pub(crate) const MAGIC: Field = 257..265;
/// Major number of a device.
pub const MAJOR: Field = 329..337;
/// Minor number of a device.
pub const MINOR: Field = 337..345;
const PREFIX: Field = 345..500;
/// The first parts of a sparse file in GNU's old format, and whether more follow.
pub const SPARSE_MAP: Field = 386..483;
/// Length of such a file with its holes.
pub const SPARSE_SIZE: Field = 483..495;

/// A header block.
pub struct Header(pub [u8; BLOCK]);

impl Header {
    /// True for a block of zeros, which ends an archive.
    pub fn is_empty(&self) -> bool {
        self.0 == [0; BLOCK]
    }

    /// Checks the checksum. It counts its own field as spaces. Some old archivers add signed bytes.
    pub fn is_valid(&self) -> bool {
        let own = self.bytes(CHECKSUM);
        let unsigned = |bytes: &[u8]| bytes.iter().map(|byte| i64::from(*byte)).sum::<i64>();
        let signed = |bytes: &[u8]| bytes.iter().map(|byte| i64::from(byte.cast_signed())).sum::<i64>();
        let stored = self.number(CHECKSUM);
        let spaces = 8 * i64::from(b' ');
        stored == Some(unsigned(&self.0) - unsigned(own) + spaces)
            || stored == Some(signed(&self.0) - signed(own) + spaces)
    }

    /// The type flag.
    pub fn kind(&self) -> u8 {
        self.0.get(KIND.start).copied().unwrap_or(0)
    }

    /// All bytes of a field.
    pub fn bytes(&self, field: Field) -> &[u8] {
        self.0.get(field).unwrap_or(&[])
    }

    /// A text field without the NUL bytes at its end.
    pub fn text(&self, field: Field) -> &[u8] {
        until_nul(self.bytes(field))
    }

    /// A number field without a sign. Returns `None` if it is malformed or does not fit.
    pub fn number<T: TryFrom<u64>>(&self, field: Field) -> Option<T> {
        number(self.bytes(field))?.try_into().ok()
    }

    /// [`MTIME`], also if it is before 1970.
    pub fn signed_mtime(&self) -> Option<i64> {
        match self.bytes(MTIME) {
            [0xff, 0xff, 0xff, 0xff, rest @ ..] => rest.try_into().ok().map(i64::from_be_bytes),
            [b'-', digits @ ..] => 0_i64.checked_sub_unsigned(number(digits)?),
            _ => self.number(MTIME),
        }
    }

    /// The path of the entry.
    pub fn path(&self) -> Vec<u8> {
        let name = self.text(NAME);
        // GNU tar has another magic number, and uses the bytes of the prefix for other fields.
        let is_posix = self.bytes(MAGIC).starts_with(b"ustar\0");
        let prefix = if is_posix { self.text(PREFIX) } else { &[] };
        if prefix.is_empty() { name.to_vec() } else { [prefix, b"/", name].concat() }
    }
}

/// The bytes before the first NUL.
pub(crate) fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or(&[])
}

/// Reads a number: octal digits, or big-endian binary if the first bit is set.
pub(crate) fn number(field: &[u8]) -> Option<u64> {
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

/// Parses a decimal number.
pub(crate) fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
