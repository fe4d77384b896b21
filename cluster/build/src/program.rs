//! Runs programs in the builder. The guest runs the user's commands as root, so its output is not trusted.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use blixard_api::client::exec::{self, INPUT_BYTES, Received};
use blixard_util::errors::chain;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
use blixard_workflow::error::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{Builder, failed};

/// Standard input of a program.
pub type Input<'a> = &'a mut (dyn AsyncRead + Unpin + Send);
/// Takes the progress of a build: Buildah's output, and lines about the other steps.
pub type Log<'a> = &'a mut (dyn AsyncWrite + Unpin + Send);

/// Bytes from the end of standard error that explain a failure.
const TAIL_BYTES: usize = 4 << 10;

/// How a program ended.
pub(crate) struct Ended {
    pub code: u8,
    /// The end of its standard error.
    pub errors: String,
}

/// The arguments that run a shell script. It ends at the first error, and gets `args` as `$1` and so on.
pub(crate) fn script(text: &str, args: &[&str]) -> Vec<String> {
    ["sh", "-euc", text, "sh"].iter().chain(args).map(|word| (*word).to_owned()).collect()
}

impl Builder {
    /// Runs a shell script, which gets `args` as `$1` and so on. Returns its output, which may have up to
    /// `most` bytes. `what` names the operation for errors, as in "cannot `what`".
    ///
    /// # Errors
    /// The script fails, its input cannot be read, or the connection breaks.
    pub async fn script(
        &self,
        what: &str,
        text: &str,
        args: &[&str],
        input: Option<Input<'_>>,
        most: usize,
    ) -> Result<Vec<u8>, Error> {
        let mut output = Bounded { bytes: vec![], most };
        self.succeed(what, script(text, args), input, &mut output).await?;
        Ok(output.bytes)
    }

    /// Runs a program that must succeed.
    pub(crate) async fn succeed(
        &self,
        what: &str,
        args: Vec<String>,
        input: Option<Input<'_>>,
        output: Log<'_>,
    ) -> Result<(), Error> {
        match self.run(what, args, input, output, false).await? {
            Ended { code: 0, .. } => Ok(()),
            Ended { code, errors } => Err(failed(
                format!("cannot {what}: {} (exit code {code} in the builder)", errors.trim()),
                "if the builder's disk or cache is full, see `blixard events` and `blixard builder prune`",
            )),
        }
    }

    /// Runs a program. With `joined`, its standard error also goes to `output`.
    pub(crate) async fn run(
        &self,
        what: &str,
        args: Vec<String>,
        input: Option<Input<'_>>,
        output: Log<'_>,
        joined: bool,
    ) -> Result<Ended, Error> {
        let vm = self.vm();
        let (read, mut write) = tokio::io::split(vm.client.exec(vm.project, vm.name).await?);
        let command = Command { args, cwd: "/".into(), user: "0".into(), ..Command::default() };
        let start = Frame::Start(ExecRequest { command, terminal: None, stdin: input.is_some() });
        let ended = tokio::select! {
            ended = receive(read, output, joined) => ended,
            error = send(&mut write, &start, input) => Err(error),
        };
        ended.map_err(|error| failed(format!("cannot {what}: {}", chain(&error)), "blixard events"))
    }
}

/// Returns only if the input fails. If the guest takes no more, its exit code says why.
async fn send(write: &mut (impl AsyncWrite + Unpin), start: &Frame, input: Option<Input<'_>>) -> io::Error {
    let mut is_open = match exec::send(write, start).await {
        Err(error) => return error,
        Ok(()) => true,
    };
    if let Some(input) = input {
        while is_open {
            let mut bytes = Vec::with_capacity(INPUT_BYTES);
            match input.read_buf(&mut bytes).await {
                Ok(length) => is_open = exec::send(write, &Frame::Stdin(bytes)).await.is_ok() && length > 0,
                Err(error) => return error,
            }
        }
    }
    std::future::pending().await
}

async fn receive(mut read: impl AsyncRead + Unpin, output: Log<'_>, joined: bool) -> io::Result<Ended> {
    let mut tail = vec![];
    loop {
        match exec::receive(&mut read).await.map_err(io::Error::other)? {
            Received::Stdout(bytes) => output.write_all(&bytes).await?,
            Received::Stderr(bytes) => {
                if joined {
                    output.write_all(&bytes).await?;
                }
                tail.extend(bytes);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            }
            Received::Exit(exit) => {
                return Ok(Ended { code: exit.shell_code(), errors: String::from_utf8_lossy_owned(tail) });
            }
            Received::Refused(reason) => return Err(io::Error::other(reason)),
        }
    }
}

/// Writes a line about a step. The build does not depend on its log.
pub(crate) async fn note(log: Log<'_>, line: &str) {
    log.write_all(format!("{line}\n").as_bytes()).await.ok();
}

/// Collects output up to a limit.
struct Bounded {
    bytes: Vec<u8>,
    most: usize,
}

impl AsyncWrite for Bounded {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.bytes.len() + bytes.len() > this.most {
            return Poll::Ready(Err(io::Error::other(format!("it has more than {} bytes", this.most))));
        }
        Pin::new(&mut this.bytes).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
