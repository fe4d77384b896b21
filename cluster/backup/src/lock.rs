//! restic's lock files. rustic_core takes none, so `restic prune` would delete the packs of a running backup.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use blixard_util::locks::ignore_poison;
use rustic_core::jiff::Timestamp;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::cipher::{Cipher, digest};
use crate::{Error, Store};

const FOLDER: &str = "locks";
/// The age at which restic considers a lock stale.
const STALE: Duration = Duration::from_mins(30);
/// How long the holder relies on a lock. The rest is for differing clocks, and for a slow request.
const VALID: Duration = Duration::from_mins(15);
const RENEWAL: Duration = Duration::from_mins(4);
/// Like restic, wait this long for a new file to show in the list.
pub const SETTLE: Duration = Duration::from_millis(200);
/// How often the locks are listed if one vanishes before it is read.
const LOOKS_MAX: usize = 4;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct LockFile {
    time: Timestamp,
    exclusive: bool,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    pid: u32,
    /// The boot and the namespace in which `pid` is valid. Only our locks have this field.
    #[serde(default)]
    pid_scope: Option<String>,
    /// The id of the host, which stays the same across boots. Only our locks have this field.
    #[serde(default)]
    machine: Option<String>,
}

impl LockFile {
    fn new(exclusive: bool) -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let scope = boot.zip(fs::read_link("/proc/self/ns/pid").ok());
        Self {
            time: Timestamp::now(),
            exclusive,
            // If this were the host's name, `restic unlock` would send SIGHUP to the process to test it.
            hostname: format!("node:{}", rustix::system::uname().nodename().to_string_lossy()),
            username: "blixard".into(),
            pid: std::process::id(),
            pid_scope: scope.map(|(boot, namespace)| format!("{} {}", boot.trim(), namespace.display())),
            machine: fs::read_to_string("/etc/machine-id").ok().filter(|id| !id.trim().is_empty()),
        }
    }

    fn is_of_same_process(&self, own: &Self) -> bool {
        self.pid_scope.is_some() && (&self.pid_scope, self.pid) == (&own.pid_scope, own.pid)
    }

    /// A clone of a host can have its name and its id. So the caller also checks the age of the lock.
    fn is_of_earlier_boot(&self, own: &Self) -> bool {
        let boot = |lock: &Self| lock.pid_scope.as_deref()?.split(' ').next().map(str::to_owned);
        self.machine.is_some()
            && (&self.machine, &self.hostname) == (&own.machine, &own.hostname)
            && boot(self).zip(boot(own)).is_some_and(|(theirs, ours)| theirs != ours)
    }

    fn is_abandoned(&self, own: &Self, uptime: Duration) -> bool {
        // A `restic prune` that was suspended may continue to delete without looking at its lock.
        if self.exclusive && self.pid_scope.is_none() {
            return false;
        }
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        let has_ended = || pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH));
        let age = Duration::try_from(own.time.duration_since(self.time)).unwrap_or_default();
        age > STALE
            || (self.is_of_earlier_boot(own) && age > uptime)
            || (self.pid_scope.is_some() && self.pid_scope == own.pid_scope && has_ended())
    }
}

fn uptime() -> Duration {
    Duration::from_secs(rustix::system::sysinfo().uptime.unsigned_abs())
}

struct Holder {
    store: Store,
    cipher: Cipher,
    exclusive: bool,
    /// When the lock expires. The real-time clock also runs during a suspend.
    end: Option<SystemTime>,
    /// The files that may exist. The last one is the lock, and failed renewals leave others.
    files: Vec<String>,
}

impl Holder {
    /// Writes a further file, which becomes the first of `files`. Returns when it expires.
    fn write(&mut self) -> Result<SystemTime, Error> {
        let began = SystemTime::now();
        let json = serde_json::to_vec(&LockFile::new(self.exclusive));
        let sealed = self.cipher.seal(&json.map_err(|error| Error::Invalid(error.to_string()))?)?;
        let name = format!("{FOLDER}/{}", digest(&sealed).to_hex().as_str());
        self.files.insert(0, name.clone());
        self.store.write(&name, vec![sealed.into()])?;
        Ok(began + VALID)
    }

    fn check_others(&self) -> Result<(), Error> {
        for _ in 0..LOOKS_MAX {
            if self.look()? {
                return Ok(());
            }
            thread::sleep(SETTLE);
        }
        Err(Error::Locked("a program whose lock is listed but cannot be read".into()))
    }

    /// Returns false if a lock has vanished. Its holder may have renewed it under another name.
    fn look(&self) -> Result<bool, Error> {
        let own = LockFile::new(self.exclusive);
        for name in names(&self.store)?.filter(|name| !self.files.contains(name)) {
            let Some(sealed) = self.store.read(&name)? else { return Ok(false) };
            let other = self.cipher.open_lock(&sealed).and_then(|json| serde_json::from_slice(&json).ok());
            let other: LockFile = other.ok_or_else(|| {
                Error::Damaged(format!("{name} cannot be read; delete it if no program uses the repository"))
            })?;
            if other.is_abandoned(&own, uptime()) {
                self.store.delete(&name)?;
            } else if other.exclusive || self.exclusive {
                let LockFile { pid, username, hostname, .. } = other;
                return Err(Error::Locked(format!("process {pid} of {username:?} on {hostname:?}")));
            }
        }
        Ok(true)
    }

    fn confirm(&mut self) -> Result<(), Error> {
        // If the file is gone, another program may have had the repository to itself.
        let exists = self.store.read(self.files.last().ok_or(Error::LockLost)?)?.is_some();
        self.end = self.end.filter(|end| exists && SystemTime::now() < *end);
        self.end.map(drop).ok_or(Error::LockLost)
    }

    fn renew(&mut self) -> Result<(), Error> {
        let end = self.write()?;
        self.confirm()?;
        self.end = Some(end);
        self.files.rotate_left(1);
        self.delete_all_but(1);
        Ok(())
    }

    /// A file that cannot be deleted is abandoned later.
    fn delete_all_but(&mut self, newest: usize) {
        let old = self.files.len().saturating_sub(newest);
        self.files.drain(..old).for_each(|name| drop(self.store.delete(&name)));
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.delete_all_but(0);
    }
}

/// Deletes the abandoned locks, and those of this process.
pub fn clear(store: &Store, cipher: &Cipher) -> Result<(), Error> {
    let own = LockFile::new(false);
    for name in names(store)? {
        let json = store.read(&name)?.and_then(|sealed| cipher.open_lock(&sealed));
        let other = json.and_then(|json| serde_json::from_slice::<LockFile>(&json).ok());
        if other.is_some_and(|other| other.is_abandoned(&own, uptime()) || other.is_of_same_process(&own)) {
            store.delete(&name)?;
        }
    }
    Ok(())
}

/// The names of the locks. An interrupted upload can leave an empty file, which restic ignores too.
fn names(store: &Store) -> Result<impl Iterator<Item = String>, Error> {
    let locks = store.list(FOLDER)?.into_iter().filter(|file| file.bytes > 0);
    Ok(locks.map(|file| format!("{FOLDER}/{}", file.id.to_hex().as_str())))
}

/// A lock that is renewed until it is dropped.
pub struct Lock {
    holder: Arc<Mutex<Holder>>,
    renewer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Lock {
    /// Of two programs that do this at the same time, at least one sees the other's file.
    pub fn take(store: &Store, cipher: &Cipher, exclusive: bool) -> Result<Self, Error> {
        let (store, cipher) = (store.clone(), cipher.clone());
        let mut holder = Holder { store, cipher, exclusive, end: None, files: Vec::new() };
        holder.check_others()?;
        holder.end = Some(holder.write()?);
        thread::sleep(SETTLE);
        holder.check_others()?;
        let holder = Arc::new(Mutex::new(holder));
        let (stop, stopped) = mpsc::channel();
        let renewed = Arc::clone(&holder);
        let renewer = thread::Builder::new().spawn(move || {
            while stopped.recv_timeout(RENEWAL) == Err(RecvTimeoutError::Timeout) {
                // After several failures the lock expires, and the operation reports that.
                ignore_poison(renewed.lock()).renew().ok();
            }
        });
        Ok(Self { holder, renewer: Some((stop, renewer.map_err(Error::thread)?)) })
    }

    pub fn watch(&self) -> Watch {
        Watch(Arc::downgrade(&self.holder))
    }
}

/// Checks a lock without keeping it. Threads of rustic_core can outlive an operation.
pub struct Watch(Weak<Mutex<Holder>>);

impl Watch {
    /// Checks that the lock has been held without a gap.
    pub fn confirm(&self) -> Result<(), Error> {
        ignore_poison(self.0.upgrade().ok_or(Error::LockLost)?.lock()).confirm()
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, renewer)) = self.renewer.take() {
            drop(stop);
            renewer.join().ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cipher::derive_master_key;

    fn place() -> (tempfile::TempDir, Store, Cipher) {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::folder(folder.path()).unwrap();
        (folder, store, Cipher::new(&derive_master_key("key", "")).unwrap())
    }

    #[test]
    fn a_renewal_replaces_the_file_but_does_not_hide_its_removal() {
        let (folder, store, cipher) = place();
        let lock = Lock::take(&store, &cipher, false).unwrap();
        let first = store.list(FOLDER).unwrap();
        lock.holder.lock().unwrap().renew().unwrap();
        let second = store.list(FOLDER).unwrap();
        assert!(second.len() == 1 && second != first);
        assert_eq!(lock.watch().confirm(), Ok(()));

        fs::remove_dir_all(folder.path().join(FOLDER)).unwrap();
        assert_eq!(lock.holder.lock().unwrap().renew(), Err(Error::LockLost));
        assert_eq!(lock.watch().confirm(), Err(Error::LockLost));
    }

    #[test]
    fn a_lock_is_abandoned_if_it_is_old_or_its_process_here_has_ended() {
        let own = LockFile::new(false);
        let ended = LockFile { pid: 1 << 30, ..own.clone() };
        let elsewhere = LockFile { pid_scope: Some("another boot".into()), ..ended.clone() };
        let of_restic = LockFile { pid_scope: None, ..ended.clone() };
        let aged = |minutes| LockFile { time: own.time - Duration::from_mins(minutes), ..elsewhere.clone() };
        assert!(ended.is_abandoned(&own, STALE) && aged(31).is_abandoned(&own, STALE));
        let pruning = LockFile { exclusive: true, pid_scope: None, ..aged(31) };
        assert!(
            [own.clone(), of_restic, aged(29), pruning].iter().all(|other| !other.is_abandoned(&own, STALE))
        );
    }

    #[test]
    fn a_lock_of_this_host_is_abandoned_if_it_is_older_than_this_boot() {
        let own = LockFile { machine: Some("a".into()), ..LockFile::new(true) };
        let time = own.time - Duration::from_mins(2);
        let earlier = LockFile { time, pid_scope: Some("another boot".into()), ..own.clone() };
        assert!(earlier.is_abandoned(&own, Duration::from_mins(1)));
        assert!(!earlier.is_abandoned(&own, Duration::from_mins(3)), "a clone of this host has it");
        let elsewhere = LockFile { machine: Some("b".into()), ..earlier };
        let before_a_step_of_the_clock = LockFile { time, ..own.clone() };
        for other in [elsewhere, before_a_step_of_the_clock] {
            assert!(!other.is_abandoned(&own, Duration::from_mins(1)));
        }
    }
}
