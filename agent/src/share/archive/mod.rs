//! Packs and unpacks the files of a shared volume for a move.
//!
//! A guest has written the files, and another host has written the archive. So a [`helper`] does the work,
//! with the volume as its root folder and the rights of the volume's daemons.
//!
//! * [`record`]: the format; `pack`, `unpack`: write and read it

use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::thread;

use blixard_agent_api::{Problem, ProblemKind};

use super::daemon::{self, Owners, Served};
use crate::error::refused;

pub mod helper;
mod pack;
pub mod record;
mod unpack;

/// What a helper does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Task {
    /// `own_inodes` belong to the file system itself.
    Pack {
        own_inodes: u32,
    },
    Unpack,
}

/// A helper's end of its socket. The helper ends when this is dropped, whatever the node does with its end.
#[derive(Debug)]
pub(crate) struct Helper(UnixStream);

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Starts a helper for a mounted volume, and returns the socket for the archive. The helper ends with the
/// archive, or when the socket is closed.
pub(crate) fn start(tree: OwnedFd, task: Task) -> io::Result<(Helper, OwnedFd)> {
    let served = Served { tree, read_only: task != Task::Unpack, owners: Owners::Guest, parts: vec![] };
    let (stream, theirs) = UnixStream::pair()?;
    let (link, mut command) = daemon::command(helper::NAME, &served)?;
    if let Task::Pack { own_inodes } = task {
        command.arg(own_inodes.to_string());
    }
    let (kept, theirs) = (Helper(theirs.try_clone()?), Helper(theirs));
    let mut child = command.stdin(OwnedFd::from(theirs.0.try_clone()?)).spawn()?;
    drop(command);
    let confined = daemon::confine(child.id().cast_signed(), &served, &link, |_| Ok(()));
    drop(served);
    if let Err(error) = confined {
        let _ = (child.kill(), child.wait());
        return Err(error);
    }
    thread::Builder::new().name("archive".into()).spawn(move || {
        let result = outcome(child, &link);
        if let Err(problem) = &result {
            tracing::warn!(?task, reason = problem.message, "cannot copy the files of a shared volume");
        }
        // The volume is now unmounted, so the verification reads from the disk.
        if task == Task::Unpack {
            let _ = serde_json::to_writer(&theirs.0, &result);
        }
        drop(theirs);
    })?;
    Ok((kept, stream.into()))
}

fn outcome(mut child: Child, mut link: &UnixStream) -> Result<(), Problem> {
    let _ = link.set_read_timeout(None);
    let reason = daemon::reason(link);
    let _ = io::copy(&mut link, &mut io::sink());
    let status = child.wait().map_err(|error| refused(ProblemKind::Host, error.to_string()))?;
    if status.success() {
        return Ok(());
    }
    let is_full = status.code() == Some(helper::FULL.into());
    let text = reason.map_or_else(|| format!("the helper has ended with {status}"), |it| it.to_string());
    Err(refused(if is_full { ProblemKind::NoRoom } else { ProblemKind::Host }, text))
}
