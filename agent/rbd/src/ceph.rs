//! Runs Ceph's programs `rbd` and `ceph`. A static program cannot link Ceph's libraries.

use std::io::{self, Read};
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use blixard_rbd_api::{Pool, Problem, ProblemKind};
use serde::de::DeserializeOwned;

use crate::failures;

/// A short command is killed after this many timeouts. It makes several requests, and the kernel's client
/// does not know the timeout.
const TIMEOUTS_MAX: u32 = 3;
/// How often a command that has closed its output is checked for its end.
const EXIT_PAUSE: Duration = Duration::from_millis(1);

/// Commands for one pool.
#[derive(Debug, Clone, Copy)]
pub struct Ceph<'a> {
    /// The pool.
    pub pool: &'a Pool,
    /// How long Ceph may take to answer one request.
    pub timeout: Duration,
}

impl Ceph<'_> {
    /// The argument for an image of this pool.
    pub(crate) fn spec(&self, image: &str) -> String {
        format!("{}/{image}", self.pool.name)
    }

    /// Runs a short command of `rbd`, and returns its output. `what` is the operation, for messages.
    pub(crate) fn rbd(&self, what: &str, arguments: &[&str]) -> Result<String, Problem> {
        self.short("rbd", what, arguments)
    }

    /// Runs a short command of `ceph`.
    pub(crate) fn ceph(&self, what: &str, arguments: &[&str]) -> Result<String, Problem> {
        self.short("ceph", what, arguments)
    }

    /// Runs a command of `rbd` that prints JSON. Some print nothing instead of an empty list.
    pub(crate) fn json<T: DeserializeOwned + Default>(
        &self,
        what: &str,
        arguments: &[&str],
    ) -> Result<T, Problem> {
        let text = self.rbd(what, &[arguments, &["--format", "json"]].concat())?;
        if text.trim().is_empty() {
            return Ok(T::default());
        }
        serde_json::from_str(&text).map_err(|error| Problem::failed(format!("cannot {what}: {error}")))
    }

    /// Runs a command of `rbd` whose time grows with the image. `feed` writes its input.
    pub(crate) fn long(
        &self,
        what: &str,
        arguments: &[&str],
        feed: impl FnOnce(&mut ChildStdin) -> io::Result<()> + Send,
    ) -> Result<(), Problem> {
        let mut child = self.spawn("rbd", what, &[arguments, &["--no-progress"]].concat(), Stdio::piped())?;
        let input = child.stdin.take();
        let (fed, output) = thread::scope(|scope| {
            let feed = move || input.map_or(Ok(()), |mut input| feed(&mut input));
            let feeder = thread::Builder::new().name("feed".into()).spawn_scoped(scope, feed);
            let output = child.wait_with_output();
            (feeder.and_then(|it| it.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))), output)
        });
        match fed {
            // If the program has ended, its own error is the cause.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(not_run(what, &error)),
            _ => self.conclude(what, output).and(fed.map_err(|error| not_run(what, &error))),
        }
    }

    fn short(&self, program: &str, what: &str, arguments: &[&str]) -> Result<String, Problem> {
        let child = self.spawn(program, what, arguments, Stdio::null())?;
        match output_within(child, self.timeout.saturating_mul(TIMEOUTS_MAX)) {
            Some(output) => self.conclude(what, output),
            None => Err(Problem::failed(format!("cannot {what}: {}", failures::no_answer(self.pool)))),
        }
    }

    fn spawn(&self, program: &str, what: &str, arguments: &[&str], input: Stdio) -> Result<Child, Problem> {
        tracing::debug!(program, ?arguments, "running");
        let mut command = Command::new(program);
        command.args(["--cluster", &self.pool.cluster, "--id", &self.pool.user]);
        for name in ["client-mount-timeout", "rados-mon-op-timeout", "rados-osd-op-timeout"] {
            command.arg(format!("--{name}={}", self.timeout.as_secs()));
        }
        command.args(arguments).env("LC_ALL", "C").stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                let text = format!("the program {program} was not found; install the package ceph-common");
                Problem::new(ProblemKind::Unusable, text)
            }
            _ => not_run(what, &error),
        })
    }

    fn conclude(&self, what: &str, output: io::Result<Output>) -> Result<String, Problem> {
        let Output { status, stdout, stderr } = output.map_err(|error| not_run(what, &error))?;
        if status.success() {
            return Ok(String::from_utf8_lossy_owned(stdout));
        }
        let errors = failures::without_keys(&String::from_utf8_lossy(&stderr));
        tracing::debug!(what, %status, ?errors, "a command has failed");
        Err(failures::interpret(self.pool, what, status.code(), &errors))
    }
}

fn not_run(what: &str, error: &io::Error) -> Problem {
    Problem::failed(format!("cannot {what}: {error}"))
}

/// Collects the output of a program. Returns `None` if it had to be killed. A program that waits in the
/// kernel may outlive that, so another thread waits for its end.
fn output_within(mut child: Child, limit: Duration) -> Option<io::Result<Output>> {
    let deadline = std::time::Instant::now() + limit;
    let left = || deadline.saturating_duration_since(std::time::Instant::now());
    let (stdout, stderr) = (read_all(child.stdout.take()), read_all(child.stderr.take()));
    if let (Ok(stdout), Ok(stderr)) = (stdout.recv_timeout(left()), stderr.recv_timeout(left())) {
        while !left().is_zero() {
            match child.try_wait().transpose() {
                Some(status) => {
                    return Some(
                        status.and_then(|status| Ok(Output { status, stdout: stdout?, stderr: stderr? })),
                    );
                }
                None => thread::sleep(EXIT_PAUSE),
            }
        }
    }
    child.kill().ok();
    thread::Builder::new().name("reap".into()).spawn(move || child.wait()).ok();
    None
}

/// Reads a pipe in a thread of its own.
fn read_all(pipe: Option<impl Read + Send + 'static>) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel();
    let read = move || {
        let mut bytes = vec![];
        let read = pipe.map_or(Ok(0), |mut pipe| pipe.read_to_end(&mut bytes));
        sender.send(read.map(|_| bytes)).ok();
    };
    // Without a thread the sender is dropped, and the command fails.
    thread::Builder::new().name("read".into()).spawn(read).ok();
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_does_not_end_in_time_is_killed() {
        let run = |script: &str, limit_ms| {
            let mut command = Command::new("sh");
            let child = command.args(["-c", script]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
            output_within(child.unwrap(), Duration::from_millis(limit_ms)).map(Result::unwrap)
        };
        let ended = run("echo out; echo err >&2; exit 17", 60_000).unwrap();
        assert_eq!(
            (ended.status.code(), ended.stdout, ended.stderr),
            (Some(17), b"out\n".into(), b"err\n".into())
        );
        assert!(run("exec sleep 600", 50).is_none());
        assert!(run("exec sleep 600 >&- 2>&-", 50).is_none());
    }
}
