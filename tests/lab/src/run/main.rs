//! blixard-lab: disposable hosts in namespaces, whose guests run in QEMU. See `tests/lab/README.md`.
//!
//! A process cannot enter a new process namespace itself. So this program starts itself again, with the same
//! arguments, for each [`Role`].
#![forbid(unsafe_code)]

mod enclosure;
mod host;
mod lab;
mod layers;
mod mounts;
mod options;

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus, Stdio};

use anyhow::{Context, Result, ensure};
use blixard_lab::Cluster;
use clap::Parser;

use options::{Options, Role};

/// The exit code for failures of the lab itself, as in the rig.
const OWN_FAILURE: u8 = 125;

fn main() -> ExitCode {
    let options = Options::parse();
    let result = match options.role {
        None => enclosure::run(&options),
        Some(Role::Lab) => lab::run(&options),
        Some(Role::Host) => host::boot(&options),
        Some(Role::Operator) => {
            let cluster = Cluster::here();
            cluster.form();
            cluster.import();
            Ok(0)
        }
    };
    ExitCode::from(result.unwrap_or_else(|error| {
        say(format_args!("{error:#}"));
        OWN_FAILURE
    }))
}

fn say(text: impl std::fmt::Display) {
    eprintln!("lab: {text}");
}

/// Runs a program that must succeed, and returns its standard output.
fn output(command: &mut Command) -> Result<String> {
    command.stdin(Stdio::null()).stderr(Stdio::inherit());
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} has failed: {}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|number| 128 + number));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(OWN_FAILURE)
}

/// The folder of the lab's own files. It exists only in the lab's mount namespace.
pub const FOLDER: &str = "/run/lab";

/// Locks a folder until the result is dropped.
pub fn lock(path: &Path) -> Result<File> {
    let locked = File::open(path).and_then(|folder| folder.lock().map(|()| folder));
    locked.with_context(|| format!("cannot lock {}", path.display()))
}
