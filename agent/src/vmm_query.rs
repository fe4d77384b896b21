//! Runs a command of the VMM's program that prints JSON.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use crate::process;

/// Longest output in bytes. It fits into a pipe, so the program can end before it is read.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;

/// Why the program gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("cannot run it: {0}")]
    Run(io::Error),
    #[error("cannot watch its process: pidfd_open: {0}")]
    Watch(io::Error),
    #[error("it did not finish in time")]
    Late,
    #[error("cannot read its output: {0}")]
    Read(io::Error),
    #[error("it has failed ({0}): {1}")]
    Failed(ExitStatus, String),
    #[error("cannot parse its output: {0}")]
    Parse(serde_json::Error),
}

/// Runs the program, and kills it after `time`. A valid answer counts whatever the exit status is.
///
/// # Errors
/// See [`QueryError`].
pub fn run<T: DeserializeOwned>(vmm: &Path, args: &[&str], time: Duration) -> Result<T, QueryError> {
    let mut command = Command::new(vmm);
    command.args(args).env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(QueryError::Run)?;
    let ended = match process::open(child.id().cast_signed()) {
        Ok(pidfd) if process::wait_until(&pidfd, Instant::now() + time) => Ok(()),
        Ok(_) => Err(QueryError::Late),
        Err(error) => Err(QueryError::Watch(error)),
    };
    if ended.is_err() {
        let _ = child.kill();
    }
    let status = child.wait();
    ended?;
    let status = status.map_err(QueryError::Run)?;
    let output = read(child.stdout.take()).map_err(QueryError::Read)?;
    serde_json::from_slice(&output).map_err(|error| {
        if status.success() {
            return QueryError::Parse(error);
        }
        let text = read(child.stderr.take()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        QueryError::Failed(status, text.lines().next().unwrap_or("it names no reason").into())
    })
}

fn read(pipe: Option<impl Read>) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut text)?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_takes_too_long_is_reported_as_late() {
        let args = ["-c", "while :; do :; done"];
        let error = run::<u8>(Path::new("/bin/sh"), &args, Duration::from_millis(50)).unwrap_err();
        assert_eq!(error.to_string(), "it did not finish in time");
    }
}
