//! The records on standard output, and the failures that they report.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;

use blixard_copy::operation::{Answer, Failure, FailureKind, HEADER, Record};

/// Most bytes of data in a record. With its header, it fills a pipe.
pub const PIECE: usize = (64 << 10) - HEADER;

/// Writes records.
pub struct Answers(BufWriter<File>);

impl Answers {
    /// Writes to standard output, without the search for line ends that `io::stdout` does.
    pub fn open() -> io::Result<Self> {
        Ok(Self::to(io::stdout().as_fd().try_clone_to_owned()?.into()))
    }

    /// Writes to a pipe or a socket.
    pub fn to(file: File) -> Self {
        Self(BufWriter::new(file))
    }

    /// Queues an answer.
    pub fn add(&mut self, answer: &Answer) -> Result<(), Failure> {
        let text = serde_json::to_vec(answer).map_err(|error| gone(error.into()))?;
        self.0.write_all(&Record::Answer.header(text.len())).map_err(gone)?;
        self.0.write_all(&text).map_err(gone)
    }

    /// Sends an answer at once.
    pub fn send(&mut self, answer: &Answer) -> Result<(), Failure> {
        self.add(answer)?;
        self.flush()
    }

    /// Sends what is queued.
    pub fn flush(&mut self) -> Result<(), Failure> {
        self.0.flush().map_err(gone)
    }

    /// Sends all of `from` as data, and returns the number of bytes. `failed` explains an error of `from`.
    pub fn copy(
        &mut self,
        mut from: impl Read,
        failed: impl Fn(io::Error) -> Failure,
    ) -> Result<u64, Failure> {
        let (mut record, mut total) = (vec![0; HEADER + PIECE], 0);
        loop {
            let (header, data) = record.split_at_mut(HEADER);
            let length = match from.read(data) {
                Ok(0) => return Ok(total),
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(failed(error)),
            };
            header.copy_from_slice(&Record::Data.header(length));
            self.0.write_all(record.get(..HEADER + length).unwrap_or_default()).map_err(gone)?;
            self.flush()?;
            total += length as u64;
        }
    }

    /// Passes on the answers of another process of this program, and returns its result.
    pub fn pass_on(&mut self, mut from: impl Read) -> Result<(), Failure> {
        loop {
            match receive(&mut from).map_err(|error| failure("cannot hear the watcher", &error))? {
                Answer::Done => return Ok(()),
                Answer::Failed(failure) => return Err(failure),
                other => self.add(&other)?,
            }
        }
    }
}

fn receive(from: &mut impl Read) -> io::Result<Answer> {
    let mut text = vec![0; next_record(from, Record::Answer)?];
    from.read_exact(&mut text)?;
    Ok(serde_json::from_slice(&text)?)
}

/// Reads the header of a record of this kind, and returns the length of its payload.
pub fn next_record(from: &mut impl Read, wanted: Record) -> io::Result<usize> {
    let mut header = [0; HEADER];
    from.read_exact(&mut header)?;
    let record = Record::from_header(header).filter(|(kind, _)| *kind == wanted);
    record.map(|(_, length)| length).ok_or_else(|| ErrorKind::InvalidData.into())
}

fn gone(error: io::Error) -> Failure {
    failure("cannot answer", &error)
}

/// The failure of an operation on a path, for `map_err`.
pub fn at(operation: &str, path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| failure(&format!("cannot {operation} {}", path.display()), &error)
}

/// An operation on a path that is not possible.
pub fn refused(kind: FailureKind, operation: &str, path: &Path, why: &str) -> Failure {
    Failure { kind, message: format!("cannot {operation} {}: {why}", path.display()) }
}

/// The failure with this cause. `what` is as in "cannot read FILE".
pub fn failure(what: &str, error: &io::Error) -> Failure {
    let kind = match error.kind() {
        ErrorKind::NotFound => FailureKind::NotFound,
        ErrorKind::AlreadyExists | ErrorKind::DirectoryNotEmpty => FailureKind::Exists,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => FailureKind::Denied,
        ErrorKind::IsADirectory => FailureKind::IsFolder,
        ErrorKind::NotADirectory => FailureKind::NotFolder,
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => FailureKind::DiskFull,
        ErrorKind::InvalidInput | ErrorKind::InvalidFilename | ErrorKind::Unsupported => FailureKind::Invalid,
        _ if error.raw_os_error() == Some(libc::ELOOP) => FailureKind::Invalid,
        _ => FailureKind::Other,
    };
    let why = error.to_string();
    Failure { kind, message: format!("{what}: {}", why.split(" (os error").next().unwrap_or(&why)) }
}
