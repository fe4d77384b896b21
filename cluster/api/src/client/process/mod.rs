//! Processes in a guest that outlive their connection. Each call is one exec stream to the guest's init;
//! [`blixard_vmm_api::guest::processes`] has the protocol.

mod attachment;
mod link;

use std::io;

use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::processes::{Failure, Position, ProcessView, Reply, Request, Selector, Start};

pub use attachment::{Attachment, ProcessEvent};
use link::Link;

use super::exec::INPUT_BYTES;
use super::{Client, ClientError, Stream};
use crate::{ProjectName, ProjectStr};

/// Most bytes of a list, which the guest controls.
const LIST_BYTES_MAX: usize = 4 << 20;

/// Why a call for a process failed.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The node opened no stream to the guest.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The guest refused the request.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The guest takes no requests at the moment.
    #[error("the VM refused: {0}")]
    Busy(String),
    /// The guest's init is older than this feature.
    #[error("the VM needs a restart to keep processes, because it runs with an older init")]
    OldInit,
    /// The connection broke. The request may have been carried out.
    #[error("the connection to the VM broke")]
    Lost(#[source] io::Error),
    /// The guest violates the protocol.
    #[error("the VM sent {0}")]
    Protocol(&'static str),
}

/// The processes of one VM. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Processes {
    client: Client,
    project: ProjectName,
    vm: String,
}

impl Client {
    /// Returns the calls for the processes of a VM. Does not connect yet.
    pub fn processes(&self, project: &ProjectStr, vm: &str) -> Processes {
        Processes { client: self.clone(), project: project.to_owned(), vm: vm.to_owned() }
    }
}

impl Processes {
    async fn open(&self, request: &Request) -> Result<Link, ProcessError> {
        request.validate()?;
        Link::begin(self.client.exec(&self.project, &self.vm).await?, request).await
    }

    /// Starts a process and reads its output from the first byte on.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn start(&self, start: Start) -> Result<Attachment, ProcessError> {
        let mut link = self.open(&Request::Start(Box::new(Start { detached: false, ..start }))).await?;
        let attached = link.attached().await?;
        Ok(Attachment::new(self.clone(), link, attached))
    }

    /// Starts a process over a new stream of [`Client::exec`], and returns its id.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn start_detached(stream: Stream, start: Start) -> Result<u32, ProcessError> {
        let request = Request::Start(Box::new(Start { detached: true, ..start }));
        Ok(Link::begin(stream, &request).await?.attached().await?.pid)
    }

    /// Reads the output of a process, which may have ended.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn attach(&self, process: Selector, from: Position) -> Result<Attachment, ProcessError> {
        let mut link = self.open(&Request::Attach(process, from)).await?;
        let attached = link.attached().await?;
        Ok(Attachment::new(self.clone(), link, attached))
    }

    /// Lists the running processes and the ended ones that the guest still has, the oldest first.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn list(&self) -> Result<Vec<ProcessView>, ProcessError> {
        let mut link = self.open(&Request::List).await?;
        let mut processes = vec![];
        while link.bytes_read() <= LIST_BYTES_MAX {
            match link.reply().await? {
                Reply::Listed(process) => processes.push(*process),
                Reply::Done => return Ok(processes),
                _ => return Err(link::UNEXPECTED),
            }
        }
        Err(ProcessError::Protocol("a list of more than 4 MiB"))
    }

    /// Sends a signal to the process group of a process.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn signal(&self, process: Selector, signal: u8) -> Result<(), ProcessError> {
        self.open(&Request::Signal(process, signal)).await?.done().await
    }

    /// Gives the terminal of a process a new size (columns, rows).
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn resize(&self, process: Selector, size: (u16, u16)) -> Result<(), ProcessError> {
        self.open(&Request::Resize(process, size)).await?.done().await
    }

    /// Opens a stream for the input of a process. Later calls report it if there is no such process.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn input(&self, process: Selector) -> Result<ProcessInput, ProcessError> {
        self.open(&Request::Input(process)).await.map(ProcessInput)
    }
}

/// A stream for the input of a process. The input stays open when this is dropped.
pub struct ProcessInput(Link);

impl ProcessInput {
    /// Sends input. Only [`Self::confirm`] shows whether it has arrived.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), ProcessError> {
        for part in bytes.chunks(INPUT_BYTES) {
            self.0.send_or_explain(&Frame::Stdin(part.to_vec())).await?;
        }
        Ok(())
    }

    /// Waits until all input so far is in the pipe or the terminal of the process.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn confirm(&mut self) -> Result<(), ProcessError> {
        self.0.send_or_explain(&link::frame(&Request::Confirm)).await?;
        self.0.done().await
    }

    /// Closes the input of the process for all clients. On a terminal this types Ctrl-D.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub async fn close(mut self) -> Result<(), ProcessError> {
        self.0.send_or_explain(&Frame::Stdin(vec![])).await?;
        self.confirm().await
    }
}
