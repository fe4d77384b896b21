//! The client of a VM's control socket, for people and benchmarks: `blixard-vmm snapshot`, `fork` and the
//! simple requests.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::snapshot::{self, SnapshotKind};

use crate::connection::Client;
use crate::migrate;
use crate::options::{Options, Snapshots};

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

/// Copies memory while the VM runs: to the file in `beside`, or for a fork if there is none.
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
        ["snapshot", control, state, memory, kind @ ..]
            if matches!(kind, [] | ["--diff"] | ["--pre-copy"]) =>
        {
            let diff = matches!(kind, ["--diff"]);
            let kind_made = if diff { SnapshotKind::Diff } else { SnapshotKind::Full };
            create(state).and_then(|state| Ok([state, create(memory)?])).and_then(|files| {
                if let (["--pre-copy"], [_, memory]) = (kind, &files) {
                    let client = Client::connect(control).map_err(|error| format!("{control}: {error}"))?;
                    pre_copy(&client, &[memory.as_raw_fd()])?;
                }
                tell(to, control, &Request::Snapshot(kind_made), &files)
            })
        }
        ["migrate", control, socket] => migrate::migrate(to, control, socket, false),
        ["migrate", control, socket, "--verify"] => migrate::migrate(to, control, socket, true),
        ["working-set", control, file] => {
            create(file).and_then(|file| tell(to, control, &Request::WorkingSet, &[file]))
        }
        ["cpu-baseline", "--name", name, files @ ..] => baseline(to, Some(name), files),
        ["cpu-baseline", files @ ..] => baseline(to, None, files),
        ["fork", control, count, rest @ ..] => match (count.parse(), Options::parse_for_fork(rest)) {
            (Ok(count), Ok(options)) => fork(to, control, count, &options),
            (Err(_), _) => Err(format!("fork: {count} is not a valid number of children")),
            (_, Err(problem)) => Err(problem),
        },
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

/// Forks the VM at `control` and starts `count` children, then waits for their end.
fn fork(to: &mut dyn Write, control: &str, count: usize, options: &Options) -> Result<(), String> {
    let client = Client::connect(control).map_err(|error| format!("{control}: {error}"))?;
    pre_copy(&client, &[]).map_err(|error| format!("{control}: {error}"))?;
    let asked = client.ask(&Request::Fork, &[]).map_err(|error| format!("{control}: {error}"))?;
    let (made, files) = match asked {
        (Reply::Forked(made), files) => (made, files),
        (Reply::Refused { reason }, _) => return Err(reason),
        (other, _) => return Err(format!("unexpected reply to a fork request: {other:?}")),
    };
    let text = serde_json::to_string(&made).map_err(|error| error.to_string())?;
    writeln!(to, "{text}").map_err(|error| error.to_string())?;
    let mut children = vec![];
    for number in 0..count {
        let start = Instant::now();
        let child = child(&files, &options.for_child(number))?;
        let took = start.elapsed().as_micros();
        writeln!(to, "child {number}: process {}, started in {took} us", child.id())
            .map_err(|error| error.to_string())?;
        children.push(child);
    }
    for mut child in children {
        // If waiting fails, the child is gone already.
        let _ = child.wait();
    }
    Ok(())
}

/// Duplicates the files for a child. The VMM sends the fork's state and memory first, then those of its base.
/// A configuration needs the base first.
fn snapshots(files: &[OwnedFd]) -> io::Result<Snapshots> {
    let mut pairs = vec![];
    for pair in files.chunks(2) {
        if let [state, memory] = pair {
            pairs.push((state.try_clone()?, memory.try_clone()?));
        }
    }
    pairs.reverse();
    Ok(pairs)
}

fn child(files: &[OwnedFd], options: &Options) -> Result<Child, String> {
    let problem = |error: io::Error| format!("cannot start a child: {error}");
    let config =
        options.open_with(snapshots(files).map_err(problem)?).map_err(|reason| reason.to_string())?;
    let text = serde_json::to_vec(&config).map_err(|error| error.to_string())?;
    let mut file = blixard_vmm::memfd(c"config", 0).map_err(problem)?;
    file.write_all(&text).and_then(|()| file.rewind()).map_err(problem)?;
    let numbers: Vec<RawFd> = config.descriptors.values().copied().chain([file.as_raw_fd()]).collect();
    for number in &numbers {
        // SAFETY: no pointers are involved; the descriptor is open.
        if unsafe { libc::fcntl(*number, libc::F_SETFD, 0) } != 0 {
            return Err(problem(io::Error::last_os_error()));
        }
    }
    let program = std::env::current_exe().map_err(problem)?;
    let number = file.as_raw_fd().to_string();
    // Like every VMM, it is listed as `blixard-vmm`.
    let started = Command::new(&program)
        .arg0(program.with_file_name("blixard-vmm"))
        .args(["--config-fd", &number])
        .stdin(Stdio::null())
        .spawn();
    for number in config.descriptors.into_values() {
        // SAFETY: the configuration owns these descriptors, and the child has inherited its own copies.
        drop(unsafe { OwnedFd::from_raw_fd(number) });
    }
    started.map_err(problem)
}
