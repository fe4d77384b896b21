//! restic's lock files. rustic_core takes none, so `restic prune` would delete the packs of a running backup.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use blixard_util::locks::ignore_poison;
use rustic_core::jiff::Timestamp;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::cipher::{Cipher, digest};
use crate::{Error, Store};

const FOLDER: &str = "locks";
/// The age at which restic takes a lock for abandoned.
const STALE: Duration = Duration::from_mins(30);
/// How long the holder relies on a lock. The rest is for differing clocks, and for a slow request.
const VALID: Duration = Duration::from_mins(15);
const RENEWAL: Duration = Duration::from_mins(4);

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
    /// The boot and the namespace in which `pid` counts. Hosts can have the same name. restic ignores it.
    #[serde(default)]
    pid_scope: Option<String>,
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
        }
    }

    fn is_abandoned(&self, own: &Self) -> bool {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        let has_ended = || pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH));
        Duration::try_from(own.time.duration_since(self.time)).is_ok_and(|age| age > STALE)
            || (self.pid_scope.is_some() && self.pid_scope == own.pid_scope && has_ended())
    }
}

/// Tells whether a lock can still be relied on. It uses the real-time clock, which runs during a suspend.
#[derive(Debug, Clone, Default)]
pub struct Validity(Arc<Mutex<Option<SystemTime>>>);

impl Validity {
    pub fn check(&self) -> Result<(), Error> {
        ignore_poison(self.0.lock()).filter(|end| SystemTime::now() < *end).map(drop).ok_or(Error::LockLost)
    }

    fn set(&self, end: Option<SystemTime>) {
        *ignore_poison(self.0.lock()) = end;
    }
}

struct Holder {
    store: Store,
    cipher: Cipher,
    exclusive: bool,
    validity: Validity,
    /// The files that may exist, the newest last. A failed renewal leaves more than one.
    files: Vec<String>,
}

impl Holder {
    fn write(&mut self) -> Result<SystemTime, Error> {
        let began = SystemTime::now();
        let json = serde_json::to_vec(&LockFile::new(self.exclusive));
        let sealed = self.cipher.seal(&json.map_err(|error| Error::Invalid(error.to_string()))?)?;
        let name = format!("{FOLDER}/{}", digest(&sealed).to_hex().as_str());
        self.files.insert(0, name.clone());
        self.store.write(&name, vec![sealed.into()])?;
        self.files.rotate_left(1);
        Ok(began + VALID)
    }

    fn check_others(&self) -> Result<(), Error> {
        let own = LockFile::new(self.exclusive);
        // An interrupted upload can leave an empty file, which restic ignores too.
        for (id, _) in self.store.list(FOLDER)?.into_iter().filter(|(_, bytes)| *bytes > 0) {
            let name = format!("{FOLDER}/{id}");
            if self.files.contains(&name) || id.parse::<rustic_core::Id>().is_err() {
                continue;
            }
            // Its holder may have renewed it under another name.
            let Some(sealed) = self.store.read(&name)? else { return self.check_others() };
            let other = self.cipher.open_lock(&sealed).and_then(|json| serde_json::from_slice(&json).ok());
            let other: LockFile = other.ok_or_else(|| {
                Error::Damaged(format!("{name} cannot be read; delete it if no program uses the repository"))
            })?;
            if other.is_abandoned(&own) {
                self.store.delete(&name)?;
            } else if other.exclusive || self.exclusive {
                let LockFile { pid, username, hostname, .. } = other;
                return Err(Error::Locked(format!("process {pid} of {username:?} on {hostname:?}")));
            }
        }
        Ok(())
    }

    fn confirm(&self) -> Result<(), Error> {
        let newest = self.files.last().ok_or(Error::LockLost)?;
        if self.store.read(newest)?.is_none() {
            self.validity.set(None);
        }
        self.validity.check()
    }

    fn renew(&mut self) -> Result<(), Error> {
        let old = self.files.last().cloned().ok_or(Error::LockLost)?;
        let end = self.write()?;
        // If the old file is gone, another program may have had the repository to itself.
        let was_held =
            self.store.read(&old).is_ok_and(|file| file.is_some()) && self.validity.check().is_ok();
        self.validity.set(was_held.then_some(end));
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
        self.validity.set(None);
        self.delete_all_but(0);
    }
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
        let mut holder =
            Holder { store, cipher, exclusive, validity: Validity::default(), files: Vec::new() };
        holder.check_others()?;
        let end = holder.write()?;
        holder.check_others()?;
        holder.validity.set(Some(end));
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

    pub fn validity(&self) -> Validity {
        ignore_poison(self.holder.lock()).validity.clone()
    }

    /// Checks that the lock has been held without a gap.
    pub fn confirm(&self) -> Result<(), Error> {
        ignore_poison(self.holder.lock()).confirm()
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
        assert_eq!(lock.confirm(), Ok(()));

        fs::remove_dir_all(folder.path().join(FOLDER)).unwrap();
        lock.holder.lock().unwrap().renew().unwrap();
        assert_eq!(lock.confirm(), Err(Error::LockLost));
    }

    #[test]
    fn a_lock_is_abandoned_if_it_is_old_or_its_process_here_has_ended() {
        let own = LockFile::new(false);
        let ended = LockFile { pid: 1 << 30, ..own.clone() };
        let elsewhere = LockFile { pid_scope: Some("another boot".into()), ..ended.clone() };
        let of_restic = LockFile { pid_scope: None, ..ended.clone() };
        let aged = |minutes| LockFile { time: own.time - Duration::from_mins(minutes), ..elsewhere.clone() };
        assert!(ended.is_abandoned(&own) && aged(31).is_abandoned(&own));
        assert!([own.clone(), of_restic, aged(29)].iter().all(|other| !other.is_abandoned(&own)));
    }
}
