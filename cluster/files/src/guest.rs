//! The operations.

use blixard_copy::operation::{
    Answer, Attributes, CHANGES_MAX, Change, ENTRIES_MAX, Entry, Failure, FailureKind, Operation, Watch,
};
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::Error;
use crate::streams::{Changes, Connection, Download, List, Upload, last_entry};
use crate::wire::{Input, Output};

/// Longest request in bytes. The kernel limits an argument to 128 KiB.
const REQUEST_MAX: usize = 64 << 10;

/// An exec stream for one operation. A path may begin with `~`, or be relative to the working directory of
/// the workload. Each operation fails with an [`Error`].
pub struct Guest {
    input: Input,
    output: Output,
    user: String,
    is_logged_in: bool,
}

impl Guest {
    /// Takes a new exec stream. The operation runs as `user`, or as the user of the workload if that is
    /// empty.
    pub fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static, user: &str) -> Self {
        let (read, write) = tokio::io::split(stream);
        Self {
            input: Input(Box::new(write)),
            output: Output::new(Box::new(read)),
            user: user.into(),
            is_logged_in: false,
        }
    }

    /// Lets relative paths begin at the user's home if the workload has no working directory of its own.
    #[must_use]
    pub fn logged_in(self) -> Self {
        Self { is_logged_in: true, ..self }
    }

    async fn begin(&mut self, operation: Operation) -> Result<(), Error> {
        let stdin = matches!(operation, Operation::Write { .. } | Operation::Connect(_));
        // Init refuses a command if the working directory of the workload no longer exists.
        let (cwd, args) = match (has_relative_path(&operation), self.is_logged_in) {
            (true, true) => ("", Operation::LoggedIn(operation.into()).to_args()),
            (true, false) => ("", operation.to_args()),
            (false, _) => ("/", operation.to_args()),
        };
        if args.iter().map(String::len).sum::<usize>() + self.user.len() > REQUEST_MAX {
            let message = format!("paths and attributes are longer than {REQUEST_MAX} bytes");
            return Err(Failure { kind: FailureKind::Invalid, message }.into());
        }
        let command = Command { args, cwd: cwd.into(), user: self.user.clone(), ..Command::default() };
        // If init has refused the stream, its reason is still to be read.
        let _closed = self.input.send(Frame::Start(ExecRequest { command, terminal: None, stdin })).await;
        Ok(())
    }

    async fn entry(mut self, operation: Operation) -> Result<Entry, Error> {
        self.begin(operation).await?;
        last_entry(&mut self.output).await
    }

    async fn done(mut self, operation: Operation) -> Result<(), Error> {
        self.begin(operation).await?;
        self.output.expect(&Answer::Done).await
    }

    /// Describes a file, without following a link at the end of the path.
    pub async fn stat(self, path: &str) -> Result<Entry, Error> {
        self.entry(Operation::Stat(path.into())).await
    }

    /// Lists a folder, and `depth - 1` levels of folders below it.
    pub async fn list(mut self, path: &str, depth: u32) -> Result<List<Entry>, Error> {
        let entry = |answer| if let Answer::Entry(entry) = answer { Some(*entry) } else { None };
        self.begin(Operation::List { path: path.into(), depth }).await?;
        List::begin(self.output, ENTRIES_MAX, entry).await
    }

    /// Creates a folder and those above it. It fails with [`FailureKind::Exists`] if the folder exists.
    pub async fn make_folder(self, path: &str) -> Result<Entry, Error> {
        self.entry(Operation::MakeFolder(path.into())).await
    }

    /// Gives a file or folder another path.
    pub async fn rename(self, from: &str, to: &str) -> Result<Entry, Error> {
        self.entry(Operation::Move { from: from.into(), to: to.into() }).await
    }

    /// Removes a file, or if `recursive` also a folder with its content.
    pub async fn remove(self, path: &str, recursive: bool) -> Result<(), Error> {
        self.done(Operation::Remove { path: path.into(), recursive }).await
    }

    /// Opens a regular file for reading.
    pub async fn read(mut self, path: &str) -> Result<Download, Error> {
        self.begin(Operation::Read(path.into())).await?;
        let Answer::Opened { bytes } = self.output.answer().await? else { return Err(Error::Invalid) };
        Ok(Download { output: self.output, left: bytes, has_ended: false })
    }

    /// Creates or empties a file, and opens it for writing.
    pub async fn write(mut self, path: &str, attributes: Option<Attributes>) -> Result<Upload, Error> {
        self.begin(Operation::Write { path: path.into(), attributes }).await?;
        self.output.expect(&Answer::Ready).await?;
        Ok(Upload::new(self.input, self.output))
    }

    /// Begins to watch a folder.
    pub async fn watch(mut self, watch: Watch) -> Result<Changes, Error> {
        self.begin(Operation::Watch(watch)).await?;
        self.output.expect(&Answer::Ready).await?;
        Ok(Changes(self.output))
    }

    /// Starts a watcher in the guest, which keeps changes until they are fetched.
    pub async fn start_watcher(self, id: &str, watch: Watch) -> Result<(), Error> {
        self.done(Operation::StartWatcher { id: id.into(), watch }).await
    }

    /// Returns the changes that a watcher has seen since the last call.
    pub async fn fetch_changes(mut self, id: &str) -> Result<List<Change>, Error> {
        let change = |answer| if let Answer::Change(change) = answer { Some(change) } else { None };
        self.begin(Operation::FetchChanges(id.into())).await?;
        List::begin(self.output, CHANGES_MAX, change).await
    }

    /// Ends a watcher.
    pub async fn stop_watcher(self, id: &str) -> Result<(), Error> {
        self.done(Operation::StopWatcher(id.into())).await
    }

    /// Connects to a TCP port of the guest.
    pub async fn connect(mut self, port: u16) -> Result<Connection, Error> {
        self.begin(Operation::Connect(port)).await?;
        self.output.expect(&Answer::Ready).await?;
        Ok(Connection { input: self.input, output: self.output })
    }
}

fn has_relative_path(operation: &Operation) -> bool {
    let is_relative = |path: &str| !(path.starts_with('/') || path.starts_with("~/") || path == "~");
    match operation {
        Operation::Stat(path)
        | Operation::Read(path)
        | Operation::MakeFolder(path)
        | Operation::List { path, .. }
        | Operation::Write { path, .. }
        | Operation::Remove { path, .. }
        | Operation::Watch(Watch { path, .. })
        | Operation::StartWatcher { watch: Watch { path, .. }, .. } => is_relative(path),
        Operation::Move { from, to } => is_relative(from) || is_relative(to),
        Operation::LoggedIn(operation) => has_relative_path(operation),
        Operation::FetchChanges(_) | Operation::StopWatcher(_) | Operation::Connect(_) => false,
    }
}
