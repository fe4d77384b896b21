//! The frames of a migration stream. The checksum of each header continues that of the one before, so a
//! frame that is missing, repeated or out of order is found like a damaged one.

use std::io::{self, Read};

use crc32c::{crc32c, crc32c_append};

use super::{StreamError, VERSION, pages};
use crate::snapshot::file::FILE_MAX;

/// First bytes of a stream.
pub const MAGIC: [u8; 8] = *b"BLXMOVE\x1A";
/// Bytes of a frame's header.
const HEADER: usize = 16;

/// What a frame contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The description of the VM.
    Header = 1,
    /// Pages of one group.
    Pages = 2,
    /// The number of a round that is complete.
    Round = 3,
    /// The digest of all memory.
    Digest = 4,
    /// The state of the paused VM. It is the last frame.
    State = 5,
}

impl Kind {
    const ALL: [Self; 5] = [Self::Header, Self::Pages, Self::Round, Self::Digest, Self::State];

    fn bytes_max(self) -> usize {
        match self {
            Self::Header | Self::State => FILE_MAX,
            Self::Pages => pages::FRAME_BYTES_MAX,
            Self::Round | Self::Digest => 8,
        }
    }
}

/// Frames that wait to be sent.
pub struct FrameWriter {
    /// It keeps its length, so that it is not cleared for each frame.
    buffer: Vec<u8>,
    sent: usize,
    filled: usize,
    chain: u32,
}

impl FrameWriter {
    /// Begins a stream.
    pub fn new() -> Self {
        let buffer = [MAGIC.as_slice(), &VERSION.to_le_bytes()].concat();
        Self { sent: 0, filled: buffer.len(), chain: crc32c(&buffer), buffer }
    }

    /// Adds a frame with this content.
    pub fn add(&mut self, kind: Kind, content: &[u8]) {
        self.add_with(kind, content.len(), |room| {
            room.copy_from_slice(content);
            content.len()
        });
    }

    /// Adds a frame. `fill` gets room for `most` bytes of content, and returns how many it has used.
    pub fn add_with(&mut self, kind: Kind, most: usize, fill: impl FnOnce(&mut [u8]) -> usize) {
        let end = self.filled + HEADER + most;
        if self.buffer.len() < end {
            self.buffer.resize(end, 0);
        }
        let frame = self.buffer.get_mut(self.filled..end).and_then(<[u8]>::split_first_chunk_mut::<HEADER>);
        let Some((header, room)) = frame else { return };
        let length = fill(room).min(most);
        let checksum = crc32c(room.get(..length).unwrap_or_default());
        let fields = [kind as u32, u32::try_from(length).unwrap_or(u32::MAX), checksum].map(u32::to_le_bytes);
        self.chain = crc32c_append(self.chain, fields.as_flattened());
        let [kind, length_field, checksum] = fields;
        header.copy_from_slice([kind, length_field, checksum, self.chain.to_le_bytes()].as_flattened());
        self.filled += HEADER + length;
    }

    /// The bytes that are not sent yet.
    pub fn unsent(&self) -> &[u8] {
        self.buffer.get(self.sent..self.filled).unwrap_or_default()
    }

    /// Notes that the first `count` of these bytes are sent.
    pub fn advance(&mut self, count: usize) {
        self.sent += count;
        if self.sent >= self.filled {
            (self.sent, self.filled) = (0, 0);
        }
    }
}

/// Reads and checks frames.
pub struct FrameReader<R> {
    from: R,
    /// It keeps its length, so that it is not cleared for each frame.
    buffer: Vec<u8>,
    chain: u32,
}

impl<R: Read> FrameReader<R> {
    /// Reads the beginning of a stream.
    ///
    /// # Errors
    /// It is no migration stream, or has another version.
    pub fn open(mut from: R) -> Result<Self, StreamError> {
        let (mut magic, mut version) = ([0; MAGIC.len()], [0; 4]);
        read(&mut from, &mut magic)?;
        if magic != MAGIC {
            return Err(StreamError::Damaged("it does not begin like one"));
        }
        read(&mut from, &mut version)?;
        match u32::from_le_bytes(version) {
            VERSION => Ok(Self { from, buffer: vec![], chain: crc32c_append(crc32c(&magic), &version) }),
            other => Err(StreamError::Version(other)),
        }
    }

    /// The next frame and its content.
    ///
    /// # Errors
    /// The stream ends or is damaged.
    pub fn next(&mut self) -> Result<(Kind, &[u8]), StreamError> {
        let mut header = [[0; 4]; HEADER / 4];
        read(&mut self.from, header.as_flattened_mut())?;
        let [fields @ .., _] = &header;
        self.chain = crc32c_append(self.chain, fields.as_flattened());
        let [kind, length, checksum, chain] = header.map(u32::from_le_bytes);
        if chain != self.chain {
            return Err(StreamError::Damaged("the checksum of a frame's header does not match"));
        }
        let kind = Kind::ALL.into_iter().find(|known| *known as u32 == kind);
        let kind = kind.ok_or(StreamError::Damaged("a frame is of an unknown kind"))?;
        let length = usize::try_from(length).ok().filter(|length| *length <= kind.bytes_max());
        let length = length.ok_or(StreamError::Damaged("a frame is too long"))?;
        if self.buffer.len() < length {
            self.buffer.resize(length, 0);
        }
        let content = self.buffer.get_mut(..length).unwrap_or_default();
        read(&mut self.from, content)?;
        if checksum != crc32c(content) {
            return Err(StreamError::Damaged("the checksum of a frame does not match"));
        }
        Ok((kind, content))
    }

    /// What the frames are read from.
    pub fn source(&self) -> &R {
        &self.from
    }
}

fn read(from: &mut impl Read, into: &mut [u8]) -> Result<(), StreamError> {
    from.read_exact(into).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => StreamError::Ended,
        _ => StreamError::Read(error),
    })
}
