//! Moves files into and out of VMs as tar streams: the program [`blixard_copy::program`] runs in the guest,
//! and a thread reads or writes the files of this computer.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_copy::CopyError;
use blixard_copy::program::{Request, UNKNOWN};
use blixard_copy::unpack::{Destination, unpack};
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
use blixard_vmm_api::output::OutputStream;
use blixard_workflow::wait::VmRef;
use tokio::io::AsyncRead;
use tokio::sync::{mpsc, oneshot};

use super::exec;
use super::pump::{PumpError, converse};
use crate::error::{CliError, code};
use crate::local::upload;
use crate::output::printable;
use crate::output::progress::{Counter, Progress};

/// What the program in the guest usually does.
const COPY: &str = "copy files";
/// Pieces of a stream that may wait until they are written.
const PIECES: usize = 8;
/// How long an interrupted copy may take to end.
const END_TIME: Duration = Duration::from_secs(5);
/// Most bytes of the guest's error message.
const MESSAGE_MAX: usize = 8 << 10;

/// Counts the bytes of a copy, and shows them.
#[derive(Clone)]
pub struct Count(Arc<AtomicU64>, Counter);

impl Count {
    /// Shows the bytes in this line.
    pub fn new(progress: &Progress) -> Self {
        Self(Arc::default(), progress.counter(None))
    }

    /// The bytes so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds bytes that have been copied.
    pub fn add(&self, bytes: usize) {
        let bytes = u64::try_from(bytes).unwrap_or(0);
        self.1.set(self.0.fetch_add(bytes, Ordering::Relaxed) + bytes);
    }
}

impl From<CopyError> for CliError {
    fn from(error: CopyError) -> Self {
        Self::local(error.what, error.source)
    }
}

/// Runs the program that copies files in the guest, at the other end of `stream`. It reads `input`, and
/// `take` gets what it writes.
///
/// # Errors
/// [`CliError::Output`] if `take` fails, or what went wrong in the guest or on the way.
pub async fn run(
    vm: VmRef<'_>,
    stream: Stream,
    request: &Request,
    input: Option<impl AsyncRead + Unpin>,
    take: impl AsyncFnMut(&[u8]) -> io::Result<()>,
) -> Result<(), CliError> {
    run_with(vm, stream, (request.to_args(), COPY), input, take).await
}

/// Like [`run`], for the program with these arguments. `purpose` is what an older guest cannot do.
pub async fn run_with(
    vm: VmRef<'_>,
    stream: Stream,
    (args, purpose): (Vec<String>, &str),
    input: Option<impl AsyncRead + Unpin>,
    mut take: impl AsyncFnMut(&[u8]) -> io::Result<()>,
) -> Result<(), CliError> {
    // As root, like Docker, whatever the user of the workload is.
    let command = Command { args, cwd: "/".into(), user: "0".into(), ..Command::default() };
    let start = Frame::Start(ExecRequest { command, terminal: None, stdin: input.is_some() });
    let mut message = vec![];
    let show = async |from, bytes: &[u8]| match from {
        OutputStream::Stdout => take(bytes).await.map_err(PumpError::Output),
        OutputStream::Stderr => {
            message.extend(bytes.iter().take(MESSAGE_MAX - message.len().min(MESSAGE_MAX)));
            Ok(())
        }
    };
    // The sender is kept, because there are no further frames.
    let (_events, events) = mpsc::channel(1);
    match converse(stream, &start, input, events, show).await {
        Ok(exit) if exit.shell_code() == 0 => Ok(()),
        Ok(exit) if exit.shell_code() == UNKNOWN => Err(too_old(vm, purpose)),
        Ok(exit) => Err(in_guest(vm, &String::from_utf8_lossy(&message), exit.shell_code())),
        Err(PumpError::Output(error)) => Err(CliError::Output(error)),
        Err(error) => match exec::lost(vm, error).await {
            CliError::Vm { message, suggestion, .. } => {
                Err(CliError::Vm { message, suggestion, code: code::ERROR })
            }
            other => Err(other),
        },
    }
}

/// The error for a guest that cannot copy files.
pub fn older(vm: VmRef<'_>) -> CliError {
    too_old(vm, COPY)
}

fn too_old(vm: VmRef<'_>, purpose: &str) -> CliError {
    CliError::Vm {
        message: format!("VM {:?} needs a restart to {purpose}: it runs with an older init", vm.name),
        suggestion: format!("blixard restart {}", vm.name),
        code: code::ERROR,
    }
}

/// The error that the program in the guest has printed.
fn in_guest(vm: VmRef<'_>, message: &str, exit: u8) -> CliError {
    let message = printable(message.trim_end());
    let (what, why) = match message.rsplit_once(": ") {
        Some((what, why)) => (what.to_owned(), why.to_owned()),
        None if message.is_empty() => {
            ("cannot copy files".to_owned(), format!("the guest ended it with code {exit}"))
        }
        None => ("cannot copy files".to_owned(), message),
    };
    let kind = match exit {
        code::NOT_FOUND => ErrorKind::NotFound,
        code::DENIED => ErrorKind::PermissionDenied,
        _ => ErrorKind::Other,
    };
    CliError::local(format!("in VM {:?}: {what}", vm.name), io::Error::new(kind, why))
}

/// Sends what `source` writes to the program in the guest. `source` runs in a thread of its own.
///
/// # Errors
/// Those of `source`, or see [`run`].
pub async fn send(
    vm: VmRef<'_>,
    stream: Stream,
    request: &Request,
    count: Count,
    source: impl FnOnce(&mut dyn Write) -> Result<(), CliError> + Send + 'static,
) -> Result<(), CliError> {
    exchange(vm, stream, request.to_args(), count, source, 0).await.map(drop)
}

/// Like [`send`], for the program with these arguments. Returns up to `most` bytes of its output.
pub async fn exchange(
    vm: VmRef<'_>,
    stream: Stream,
    args: Vec<String>,
    count: Count,
    source: impl FnOnce(&mut dyn Write) -> Result<(), CliError> + Send + 'static,
    most: usize,
) -> Result<Vec<u8>, CliError> {
    let (report, mut reported) = oneshot::channel();
    let input = upload::piped(move |out| {
        let result = source(&mut Counted { out, count });
        // The guest sees that the stream is not complete.
        let end = if result.is_ok() { Ok(()) } else { Err(io::Error::other("the source failed")) };
        // If the guest has failed already, the receiver is gone.
        let _ended = report.send(result);
        end
    });
    let mut answer: Vec<u8> = vec![];
    let take = async |bytes: &[u8]| {
        answer.extend(bytes.iter().take(most.saturating_sub(answer.len())));
        Ok(())
    };
    let result = run_with(vm, stream, (args, COPY), Some(input), take).await;
    match result {
        Ok(()) => reported.await.unwrap_or(Ok(())).map(|()| answer),
        // The source may have failed first. If it has not, it may wait for its own input forever.
        Err(error) => {
            Err(reported.try_recv().ok().and_then(Result::err).filter(|e| !is_closed(e)).unwrap_or(error))
        }
    }
}

/// Whether the source failed only because the guest no longer reads.
fn is_closed(error: &CliError) -> bool {
    matches!(error, CliError::Local { source, .. } if source.kind() == ErrorKind::BrokenPipe)
}

/// Writes what the program in the guest sends to this computer. Returns how many devices were left out.
///
/// # Errors
/// A file cannot be written, or see [`run`].
pub async fn receive(
    vm: VmRef<'_>,
    stream: Stream,
    request: &Request,
    count: Count,
    destination: Destination,
) -> Result<usize, CliError> {
    let (pieces, receive) = mpsc::channel(PIECES);
    let (ends, ended) = std::sync::mpsc::channel();
    let writing = tokio::task::spawn_blocking(move || {
        let _ends = ends;
        unpack(&destination, Incoming { receive, piece: vec![], at: 0 })
    });
    let _thread = Thread(ended);
    let take = async move |bytes: &[u8]| {
        count.add(bytes.len());
        pieces.send(bytes.to_vec()).await.map_err(|_| io::Error::from(ErrorKind::BrokenPipe))
    };
    let sent = run(vm, stream, request, None::<tokio::io::Empty>, take).await;
    let written = writing.await.map_err(|error| CliError::local("cannot write files", error.into()))?;
    match sent {
        // The thread has ended early, and knows why.
        Err(CliError::Output(error)) => Err(written.err().map_or(CliError::Output(error), CliError::from)),
        Err(error) => Err(error),
        Ok(()) => Ok(written?),
    }
}

/// The thread that writes files. If the copy is interrupted, it first deletes the file that is not complete.
struct Thread(std::sync::mpsc::Receiver<()>);

impl Drop for Thread {
    fn drop(&mut self) {
        let _ended = self.0.recv_timeout(END_TIME);
    }
}

/// Counts what is written to `out`.
struct Counted<'a> {
    out: &'a mut dyn Write,
    count: Count,
}

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.out.write(bytes)?;
        self.count.add(length);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// The stream from a guest, for a thread that writes its files.
struct Incoming {
    receive: mpsc::Receiver<Vec<u8>>,
    piece: Vec<u8>,
    at: usize,
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.at >= self.piece.len() {
            let Some(piece) = self.receive.blocking_recv() else { return Ok(0) };
            (self.piece, self.at) = (piece, 0);
        }
        let length = self.piece.get(self.at..).unwrap_or_default().read(buffer)?;
        self.at += length;
        Ok(length)
    }
}
