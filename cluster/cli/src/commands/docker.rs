//! `docker serve`: Docker's API for one project.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_docker::{Caller, Server, Settings};
use clap::{Args, Subcommand};
use rustix::fs::{Mode, fchmod};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{UnixListener, UnixSocket};

use crate::error::CliError;
use crate::local::signals::interrupted;
use crate::remote::context::Context;

/// Pause after a connection could not be accepted, for example for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// `docker …`
#[derive(Debug, Subcommand)]
pub enum EngineCommand {
    /// Serve Docker's API, so that docker, Compose and Testcontainers run their containers as VMs
    ///
    /// It prints the DOCKER_HOST for these programs, and runs until Ctrl-C. They act with your rights, in one
    /// project. On a computer that is no node, published TCP ports also answer at localhost.
    Serve(ServeOptions),
}

/// Options of `docker serve`.
#[derive(Debug, Args)]
pub struct ServeOptions {
    /// Path of the socket [default: $XDG_RUNTIME_DIR/blixard/docker-PROJECT.sock]
    ///
    /// Without that variable, the folder is ~/.local/state/blixard. Only you can use the socket.
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Create volumes that several containers can write to at the same time
    ///
    /// Such containers run on one host. Otherwise a volume is a disk, which is faster and has one writer.
    #[arg(long)]
    shared_volumes: bool,
}

/// `docker`.
pub async fn docker(context: &Context, command: EngineCommand) -> Result<u8, CliError> {
    let EngineCommand::Serve(options) = command;
    let path = options.socket.map_or_else(|| default_socket(context), Ok)?;
    let failed = |error| CliError::local(format!("cannot listen at {}", path.display()), error);
    let socket = std::path::absolute(&path).map_err(failed)?;
    let server = Server::new(Settings {
        client: context.client.clone(),
        project: context.project.clone(),
        caller: Caller::User { socket: socket.clone() },
        shared_volumes: options.shared_volumes,
    });
    let listener = listen(&socket).map_err(failed)?;
    // Each stream needs two descriptors.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).ok();
    let served = async {
        server.resume().await?;
        context.output.line(&format!("DOCKER_HOST=unix://{}", socket.display()))?;
        accept(&listener, &server).await
    };
    let result = tokio::select! {
        result = served => result,
        () = interrupted() => Ok(0),
    };
    fs::remove_file(&socket).ok();
    result
}

async fn accept(listener: &UnixListener, server: &Server) -> ! {
    loop {
        let server = server.clone();
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(async move { server.serve(stream).await })),
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

fn default_socket(context: &Context) -> Result<PathBuf, CliError> {
    let folder = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = folder("XDG_RUNTIME_DIR").or_else(|| Some(folder("HOME")?.join(".local/state")));
    let own = base.map(|base| base.join("blixard")).ok_or_else(|| CliError::Usage {
        message: "there is no folder for the socket, because HOME is not set".into(),
        suggestion: "name a path with --socket".into(),
    })?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&own);
    created.map_err(|error| CliError::local(format!("cannot create {}", own.display()), error))?;
    Ok(own.join(format!("docker-{}.sock", context.project)))
}

/// Replaces only a socket at which nobody listens.
fn listen(path: &Path) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_socket());
    let is_dead = || {
        std::os::unix::net::UnixStream::connect(path)
            .is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused)
    };
    if is_socket && is_dead() {
        fs::remove_file(path)?;
    }
    let socket = UnixSocket::new_stream()?;
    // Linux gives the file the mode that the socket has at this moment.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    socket.bind(path)?;
    socket.listen(1024)
}
