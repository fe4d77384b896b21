//! The output stream: init sends the output of the workload, and the device records it in a file.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::frame::{HEADER, NotAFrame, decode_header};
use blixard_vmm_api::output::{OutputStream, OutputWriter};

use crate::snapshot::codec::{Invalid, Reader, Writer};

/// The file that records the output.
pub(super) struct Recorder {
    file: File,
    writer: OutputWriter,
    failures: u64,
}

impl Recorder {
    /// Continues a file.
    ///
    /// # Errors
    /// It cannot be read.
    pub(super) fn new(file: File) -> io::Result<Self> {
        let writer = OutputWriter::open(|into, at| file.read_at(into, at))?;
        Ok(Self { file, writer, failures: 0 })
    }

    /// Continues at the end of the file, which another process has written.
    pub(super) fn reopen(&mut self) {
        let read = |into: &mut [u8], at: u64| {
            let piece = libc::iovec { iov_base: into.as_mut_ptr().cast(), iov_len: into.len() };
            let offset = at.try_into().map_err(io::Error::other)?;
            // SAFETY: `piece` describes `into`, which is writable until the call returns. (The sandbox does
            // not allow pread.)
            let result = unsafe { libc::preadv(self.file.as_raw_fd(), &raw const piece, 1, offset) };
            usize::try_from(result).map_err(|_| io::Error::last_os_error())
        };
        match OutputWriter::open(read) {
            Ok(writer) => self.writer = writer,
            Err(_) => self.failures += 1,
        }
    }

    /// How often the file could not be written.
    pub(super) fn failures(&self) -> u64 {
        self.failures
    }

    fn begin(&mut self) {
        let Self { file, writer, .. } = self;
        let result = writer.begin(&mut |from, at| file.write_all_at(from, at));
        self.failures += u64::from(result.is_err());
    }

    fn append(&mut self, pieces: &[(OutputStream, &[u8])]) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let time_ms = u64::try_from(now.as_millis()).unwrap_or(0);
        let Self { file, writer, .. } = self;
        // A full disk must not end the VM, so a failure is only counted.
        let result = writer.append(time_ms, pieces, &mut |from, at| file.write_all_at(from, at));
        self.failures += u64::from(result.is_err());
    }
}

/// Our end of an output stream.
pub(super) struct OutputEnd {
    recorder: Arc<Mutex<Recorder>>,
    /// The header of the next frame, as far as it has arrived.
    header: Vec<u8>,
    stream: OutputStream,
    /// Bytes of the current frame that have not arrived.
    left: usize,
}

impl OutputEnd {
    pub(super) fn new(recorder: &Arc<Mutex<Recorder>>) -> Self {
        ignore_poison(recorder.lock()).begin();
        Self { recorder: Arc::clone(recorder), header: Vec::new(), stream: OutputStream::Stdout, left: 0 }
    }

    /// Writes where in its frames the stream is.
    pub(super) fn save(&self, to: &mut Writer) {
        to.bytes(&self.header);
        to.bool(self.stream == OutputStream::Stderr);
        to.u32(u32::try_from(self.left).unwrap_or(u32::MAX));
    }

    /// Continues a stream. This does not write to the file.
    pub(super) fn restore(from: &mut Reader<'_>, recorder: &Arc<Mutex<Recorder>>) -> Result<Self, Invalid> {
        let header = from.bytes("part of a header", HEADER - 1)?.to_vec();
        let stream = if from.bool("stream")? { OutputStream::Stderr } else { OutputStream::Stdout };
        Ok(Self { recorder: Arc::clone(recorder), header, stream, left: from.count("rest", usize::MAX)? })
    }

    /// Records the output in these bytes from the guest.
    pub(super) fn take(&mut self, bytes: &[u8]) -> Result<(), NotAFrame> {
        let mut pieces = Vec::new();
        let result = self.split(bytes, &mut pieces);
        // Together, because frames can be very short. Output before an invalid frame is recorded, too.
        if !pieces.is_empty() {
            ignore_poison(self.recorder.lock()).append(&pieces);
        }
        result
    }

    /// Adds the output in these bytes to `pieces`.
    fn split<'a>(
        &mut self,
        bytes: &'a [u8],
        pieces: &mut Vec<(OutputStream, &'a [u8])>,
    ) -> Result<(), NotAFrame> {
        let mut rest = bytes;
        while !rest.is_empty() {
            let wanted = if self.left > 0 { self.left } else { HEADER - self.header.len() };
            let (part, after) = rest.split_at(wanted.min(rest.len()));
            rest = after;
            if self.left > 0 {
                self.left -= part.len();
                pieces.push((self.stream, part));
                continue;
            }
            self.header.extend_from_slice(part);
            let Some(header) = self.header.first_chunk::<HEADER>() else { continue };
            let (kind, length) = decode_header(*header)?;
            self.header.clear();
            (self.left, self.stream) = match kind {
                16 => (length, OutputStream::Stdout),
                17 => (length, OutputStream::Stderr),
                _ => return Err(NotAFrame { kind, length: u32::try_from(length).unwrap_or(u32::MAX) }),
            };
        }
        Ok(())
    }
}
