//! The namespaces and the cgroup around a whole lab. When this process ends, the kernel kills all processes
//! of the lab, which also removes its mounts, files and interfaces.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::{Mode, umask};

use crate::layers::Layers;
use crate::options::Options;
use crate::{FOLDER, exit_code, lock, mounts, say};

const CGROUPS: &str = "/sys/fs/cgroup";
const CGROUP_PREFIX: &str = "blixard-lab-";
const TIMED_OUT: u8 = 124;

/// Runs a lab, and returns the exit code of its command.
pub fn run(options: &Options) -> Result<u8> {
    ensure!(nix::unistd::geteuid().is_root(), "the lab needs root: use sudo, or blixard-rig, which does not");
    umask(Mode::from_bits_truncate(0o022));
    let layers = Layers::prepare(options)?;
    let program = std::env::current_exe().context("cannot find this program")?;

    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWCGROUP)
        .context("cannot create namespaces (a container must be privileged for that)")?;
    mounts::make_private()?;
    mounts::new("tmpfs", "/run", "mode=755")?;
    mounts::new("sysfs", "/sys", "")?;
    mounts::new("cgroup2", CGROUPS, "")?;
    layers.mount()?;
    let signals: SigSet = [Signal::SIGCHLD, Signal::SIGALRM, Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]
        .into_iter()
        .collect();
    signals.thread_block().context("cannot block signals")?;
    let cgroup = Cgroup::create()?;
    mounts::link(&cgroup.path, &format!("{FOLDER}/cgroup"))?;

    unshare(CloneFlags::CLONE_NEWPID).context("cannot create a process namespace")?;
    if let Some(seconds) = options.timeout {
        nix::unistd::alarm::set(seconds);
    }
    let begin = Instant::now();
    let lab = Command::new(program).arg("--role=lab").args(std::env::args_os().skip(1)).spawn();
    let code = wait(lab.context("cannot start the lab")?, &signals)?;
    if let Some(used) = cgroup.seconds().filter(|_| options.time) {
        say(format_args!("{used:.1} s of processor time in {:.1} s", begin.elapsed().as_secs_f64()));
    }
    Ok(code)
}

fn wait(mut lab: Child, signals: &SigSet) -> Result<u8> {
    let code = loop {
        match signals.wait().context("cannot wait for a signal")? {
            Signal::SIGCHLD => {
                if let Some(status) = lab.try_wait().context("cannot wait for the lab")? {
                    return Ok(exit_code(status));
                }
            }
            Signal::SIGALRM => {
                say("the time limit has passed");
                break TIMED_OUT;
            }
            other => break 128 + other as u8,
        }
    };
    lab.kill().and_then(|()| lab.wait()).context("cannot end the lab")?;
    Ok(code)
}

/// The lab's cgroup. It passes no controllers on, so hosts behave alike on all machines.
struct Cgroup {
    path: PathBuf,
    _in_use: File,
}

impl Cgroup {
    /// Takes the first name that no lab has locked. This also removes what a killed lab has left there.
    fn create() -> Result<Self> {
        let _others_wait = lock(Path::new(CGROUPS))?;
        let mut paths =
            (0..u32::MAX).map(|number| Path::new(CGROUPS).join(format!("{CGROUP_PREFIX}{number}")));
        let is_free = |path: &PathBuf| match File::open(path) {
            Ok(folder) => folder.try_lock().is_ok() && remove(path),
            Err(_) => true,
        };
        let path = paths.find(is_free).context("no name is free for a cgroup")?;
        mounts::create_folder(&path)?;
        Ok(Self { _in_use: lock(&path)?, path })
    }

    /// The processor time of all processes that have been in it.
    fn seconds(&self) -> Option<f64> {
        let stat = fs::read_to_string(self.path.join("cpu.stat")).ok()?;
        let micros: f64 = stat.lines().find_map(|line| line.strip_prefix("usage_usec "))?.parse().ok()?;
        Some(micros / 1e6)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

/// Removes a cgroup with those below it. Returns false if one of them has a process.
fn remove(cgroup: &Path) -> bool {
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    let mut below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    below.all(|entry| remove(&entry.path())) && fs::remove_dir(cgroup).is_ok()
}
