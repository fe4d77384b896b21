//! Reads parts of a disk over a stream.
//!
//! Each message of the server has one byte, which is 1 for the text of a failure and otherwise 0, then its
//! length in four bytes, and then its content. The first one has the size of the disk in eight bytes. The
//! client sends the numbers of segments in eight bytes each, and gets each segment. Zeros at its end may be
//! left out. Numbers are big-endian.

use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;

/// The size of a segment.
pub const SEGMENT_BYTES: u64 = 4 << 20;
const ZEROS: [u8; 4096] = [0; 4096];

fn send(mut output: impl Write, is_failure: bool, content: &[u8]) -> io::Result<()> {
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    output.write_all(&[&[u8::from(is_failure)][..], &length.to_be_bytes()].concat())?;
    output.write_all(content)?;
    output.flush()
}

/// Tells the client why it gets no more.
pub fn fail(output: impl Write, reason: &str) -> io::Result<()> {
    send(output, true, reason.as_bytes())
}

/// Answers with what `read` puts into a zeroed buffer for the bytes of a segment, until the client leaves.
pub fn serve<E>(
    mut stream: impl Read + Write,
    disk_bytes: u64,
    mut read: impl FnMut(Range<u64>, &mut [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let (mut answer, mut number) = (disk_bytes.to_be_bytes().to_vec(), [0; 8]);
    while send(&mut stream, false, &answer).and_then(|()| stream.read_exact(&mut number)).is_ok() {
        let start = u64::from_be_bytes(number).saturating_mul(SEGMENT_BYTES).min(disk_bytes);
        let end = start.saturating_add(SEGMENT_BYTES).min(disk_bytes);
        answer = vec![0; usize::try_from(end - start).unwrap_or(0)];
        read(start..end, &mut answer)?;
        while answer.ends_with(&ZEROS) {
            answer.truncate(answer.len() - ZEROS.len());
        }
    }
    Ok(())
}

/// The client's end.
pub struct RemoteDisk<R, W> {
    input: R,
    output: W,
    /// The size of the disk.
    pub bytes: u64,
}

impl<R: Read, W: Write> RemoteDisk<R, W> {
    /// Waits until the server has opened the disk.
    pub fn new(input: R, output: W) -> io::Result<Self> {
        let mut disk = Self { input, output, bytes: 0 };
        disk.bytes = u64::from_be_bytes(disk.receive()?.try_into().map_err(|_| ErrorKind::InvalidData)?);
        Ok(disk)
    }

    /// A segment, without some of the zeros at its end.
    pub fn segment(&mut self, number: u64) -> io::Result<Vec<u8>> {
        self.output.write_all(&number.to_be_bytes())?;
        self.output.flush()?;
        self.receive()
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        let ended = |_| io::Error::other("the connection to the node has ended");
        let mut header = [0; 5];
        self.input.read_exact(&mut header).map_err(ended)?;
        let [kind, length @ ..] = header;
        let length = Some(u32::from_be_bytes(length)).filter(|it| u64::from(*it) <= SEGMENT_BYTES);
        let mut content = vec![0; length.ok_or(ErrorKind::InvalidData)? as usize];
        self.input.read_exact(&mut content).map_err(ended)?;
        if kind == 0 { Ok(content) } else { Err(io::Error::other(String::from_utf8_lossy(&content))) }
    }
}
