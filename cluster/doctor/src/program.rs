//! Finds and runs other programs, with limits on their time and output.

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// Most bytes of a program's output.
const OUTPUT_MAX: u64 = 1 << 20;
/// Searched after PATH, which omits sbin for non-root users on Debian.
const SYSTEM_FOLDERS: &str = "/usr/sbin:/sbin:/usr/local/sbin:/run/current-system/sw/bin";

/// What a program printed.
#[derive(Debug)]
pub struct Answer {
    /// How it ended.
    pub status: ExitStatus,
    /// Its standard output.
    pub out: String,
    /// Its standard error.
    pub err: String,
}

/// Runs a program with this standard input.
///
/// # Errors
/// It cannot be started, or it was killed after `timeout`.
pub async fn run(command: &mut Command, input: &[u8], timeout: Duration) -> io::Result<Answer> {
    let mut child = command
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let (stdin, out, err) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let write = async {
        if let Some(mut stdin) = stdin {
            // A program may end before it has read everything.
            let _ = stdin.write_all(input).await;
        }
    };
    let all = async {
        let ((), out, err) = tokio::join!(write, read_capped(out), read_capped(err));
        Ok(Answer { status: child.wait().await?, out, err })
    };
    tokio::time::timeout(timeout, all).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

async fn read_capped(stream: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        // What was read before an error is still of use.
        let _ = stream.take(OUTPUT_MAX).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy_owned(bytes)
}

/// Finds a program in PATH or among the programs for root. An absolute path is only checked.
pub fn find_system_program(name: &str) -> Option<PathBuf> {
    let folders = [std::env::var_os("PATH").unwrap_or_default(), SYSTEM_FOLDERS.into()].join(OsStr::new(":"));
    which::which_in_global(name, Some(folders)).ok()?.find(|program| program.is_absolute())
}
