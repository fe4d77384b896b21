//! What a gateway keeps between requests. All else is in the cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use blixard_api::VmId;
use blixard_api::stats::StatsList;
use blixard_api::vm::Stdio;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::Command;
use tokio::sync::watch;
use tokio::time::Instant;

/// Bytes that the records of `exec` may take together. The oldest ones that do not run make room.
const EXEC_BYTES_MAX: usize = 8 << 20;
/// What a record takes beside the words of its command.
const RECORD_BYTES: usize = 512;

#[derive(Default)]
pub struct Memory {
    /// The clients that wait for the next start of a VM, with the streams that they need.
    pub followers: Claims<Stdio>,
    pub boots: Claims<tokio::sync::Mutex<Boot>>,
    pub execs: Execs,
    /// The newest use of the project's VMs, which all streams of statistics share.
    pub usage: tokio::sync::Mutex<Option<(Instant, Arc<StatsList>)>>,
}

/// A value for a VM that lasts as long as a task holds it.
pub struct Claims<T>(Mutex<BTreeMap<VmId, Weak<T>>>);

impl<T> Default for Claims<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Claims<T> {
    pub fn get(&self, vm: VmId) -> Option<Arc<T>> {
        ignore_poison(self.0.lock()).get(&vm).and_then(Weak::upgrade)
    }

    /// Sets the value. The error has the one that is there already.
    pub fn claim(&self, vm: VmId, value: T) -> Result<Arc<T>, Arc<T>> {
        let mut all = ignore_poison(self.0.lock());
        all.retain(|_, value| value.strong_count() > 0);
        if let Some(present) = all.get(&vm).and_then(Weak::upgrade) {
            return Err(present);
        }
        let value = Arc::new(value);
        all.insert(vm, Arc::downgrade(&value));
        Ok(value)
    }
}

/// A boot without the workload.
#[derive(Default)]
pub struct Boot {
    /// Its number, if this gateway has to stop it.
    pub start: Option<u64>,
    /// The requests that use it, or have just done so.
    pub users: usize,
}

/// A command that a client has prepared.
pub struct Exec {
    pub id: String,
    pub vm: VmId,
    pub command: Command,
    pub terminal: Option<(u16, u16)>,
    /// Whether the client gets standard input, output and error.
    pub attached: [bool; 3],
    pub detach_keys: Vec<u8>,
    pub progress: watch::Sender<Progress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Created,
    Starting,
    Running { pid: u32 },
    Ended { pid: u32, code: u8 },
}

impl Exec {
    pub fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    pub fn runs(&self) -> bool {
        matches!(self.progress(), Progress::Starting | Progress::Running { .. })
    }

    fn bytes(&self) -> usize {
        let Command { args, env, cwd, user, .. } = &self.command;
        let words = args.iter().chain(env.keys()).chain(env.values()).chain([cwd, user]);
        RECORD_BYTES
            + self.detach_keys.len()
            + words.map(|word| size_of::<String>() + word.len()).sum::<usize>()
    }
}

/// The records of `exec`, the oldest first, and their bytes.
#[derive(Default)]
pub struct Execs(Mutex<(VecDeque<Arc<Exec>>, usize)>);

impl Execs {
    fn lock(&self) -> MutexGuard<'_, (VecDeque<Arc<Exec>>, usize)> {
        ignore_poison(self.0.lock())
    }

    /// Returns false if running commands leave no room.
    pub fn add(&self, exec: Exec) -> bool {
        let (all, bytes) = &mut *self.lock();
        while *bytes + exec.bytes() > EXEC_BYTES_MAX {
            let Some(old) = all.iter().position(|it| !it.runs()).and_then(|at| all.remove(at)) else {
                return false;
            };
            *bytes -= old.bytes();
        }
        *bytes += exec.bytes();
        all.push_back(Arc::new(exec));
        true
    }

    pub fn get(&self, id: &str) -> Option<Arc<Exec>> {
        self.lock().0.iter().rfind(|exec| exec.id == id).cloned()
    }

    /// The ids of the commands of a VM that have not ended.
    pub fn ids(&self, vm: VmId) -> Vec<String> {
        let is_open = |exec: &&Arc<Exec>| exec.vm == vm && !matches!(exec.progress(), Progress::Ended { .. });
        self.lock().0.iter().filter(is_open).map(|exec| exec.id.clone()).collect()
    }
}
