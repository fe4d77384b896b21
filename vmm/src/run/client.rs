//! The client of a VM's control socket, for people and benchmarks: `blixard-vmm snapshot` and the simple
//! requests.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::{AsRawFd, RawFd};

use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::snapshot::{self, SnapshotKind};

use crate::connection::Client;
use crate::migrate;

/// Sends one request and prints the reply as JSON.
fn tell(to: &mut dyn Write, path: &str, request: &Request, files: &[File]) -> Result<(), String> {
    let client = Client::connect(path).map_err(|error| format!("{path}: {error}"))?;
    let beside: Vec<RawFd> = files.iter().map(AsRawFd::as_raw_fd).collect();
    let (reply, _) = client.ask(request, &beside).map_err(|error| format!("{path}: {error}"))?;
    if let Reply::Refused { reason } = reply {
        return Err(reason);
    }
    let text = serde_json::to_string(&reply).map_err(|error| error.to_string())?;
    writeln!(to, "{text}").map_err(|error| error.to_string())
}

/// Copies memory while the VM runs, to the file in `beside`.
fn pre_copy(client: &Client, beside: &[RawFd]) -> Result<(), String> {
    snapshot::pre_copy(|| match client.ask(&Request::PreCopy, beside) {
        Ok((Reply::PreCopied { left_bytes }, _)) => Ok(left_bytes),
        Ok((Reply::Refused { reason }, _)) => Err(reason),
        Ok((other, _)) => Err(format!("unexpected reply to a pre-copy request: {other:?}")),
        Err(error) => Err(error.to_string()),
    })
}

fn create(path: &str) -> Result<File, String> {
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    opened.map_err(|error| format!("{path}: {error}"))
}

/// Runs the command if it is one for a client; `None` if it is not.
///
/// # Errors
/// Says what went wrong, for people.
// Out of line, so that a VM does not keep its stack.
#[inline(never)]
pub fn run(words: &[&str], to: &mut dyn Write) -> Option<Result<(), String>> {
    let mut plain = |request| tell(to, words.get(1).copied().unwrap_or_default(), &request, &[]);
    Some(match words {
        ["pause", _] => plain(Request::Pause),
        ["resume", _] => plain(Request::Resume),
        ["status", _] => plain(Request::Status),
        ["stats", _] => plain(Request::Stats),
        ["kill", _] => plain(Request::Kill),
        ["snapshot", control, state, memory, kind @ ..] if matches!(kind, [] | ["--pre-copy"]) => {
            create(state).and_then(|state| Ok([state, create(memory)?])).and_then(|files| {
                if let (["--pre-copy"], [_, memory]) = (kind, &files) {
                    let client = Client::connect(control).map_err(|error| format!("{control}: {error}"))?;
                    pre_copy(&client, &[memory.as_raw_fd()])?;
                }
                tell(to, control, &Request::Snapshot(SnapshotKind::Full), &files)
            })
        }
        ["migrate", control, socket] => migrate::migrate(to, control, socket, false),
        ["migrate", control, socket, "--verify"] => migrate::migrate(to, control, socket, true),
        ["working-set", control, file] => {
            create(file).and_then(|file| tell(to, control, &Request::WorkingSet, &[file]))
        }
        ["cpu-baseline", "--name", name, files @ ..] => baseline(to, Some(name), files),
        ["cpu-baseline", files @ ..] => baseline(to, None, files),
        _ => return None,
    })
}

/// Prints the CPU baseline of this host, or what the baselines in `files` have in common.
fn baseline(to: &mut dyn Write, name: Option<&str>, files: &[&str]) -> Result<(), String> {
    let mut common: Option<CpuBaseline> = None;
    for path in files {
        let text = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
        let one: CpuBaseline = serde_json::from_str(&text).map_err(|error| format!("{path}: {error}"))?;
        let both = common.map_or(Ok(one.clone()), |common| common.intersect(&one));
        common = Some(both.map_err(|error| format!("{path}: {error}"))?);
    }
    let mut answer = common.map_or_else(host_baseline, Ok)?;
    answer.name = name.map(str::to_owned);
    let text = serde_json::to_string(&answer).map_err(|error| error.to_string())?;
    writeln!(to, "{text}").map_err(|error| error.to_string())
}

fn host_baseline() -> Result<CpuBaseline, String> {
    let kvm = OpenOptions::new().read(true).write(true).open("/dev/kvm");
    let kvm = kvm.map_err(|error| format!("/dev/kvm: {error}"))?;
    blixard_vmm::host_baseline(kvm.into()).map_err(|error| blixard_vmm::chain(&error))
}
