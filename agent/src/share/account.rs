//! The rights of a user of the host, and how the agent opens a path with them.

use std::ffi::CString;
use std::io;
use std::thread;

use caps::CapSet;
use nix::unistd::{User, getgrouplist, setfsgid, setfsuid};
use serde::{Deserialize, Serialize};

/// The ids with which the kernel checks a user's access to files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    /// The user's name, if the host lists it. A static program may not see the users of a directory service.
    pub name: Option<String>,
}

impl Account {
    /// A user whom the host lists, with the groups that a login would get now.
    pub fn listed(uid: u32) -> io::Result<Option<Self>> {
        let Some(user) = User::from_uid(uid.into())? else { return Ok(None) };
        let groups = getgrouplist(&CString::new(user.name.as_str())?, user.gid)?;
        let groups = groups.into_iter().map(u32::from).collect();
        Ok(Some(Self { uid, gid: user.gid.as_raw(), groups, name: Some(user.name) }))
    }

    /// The same user today. One whom the host does not list keeps the recorded groups.
    ///
    /// # Errors
    /// The user was removed, or somebody else has the number.
    pub fn current(self) -> io::Result<Self> {
        match (&self.name, Self::listed(self.uid)?) {
            (None, now) => Ok(now.unwrap_or(self)),
            (Some(_), Some(now)) if now.name == self.name => Ok(now),
            (Some(name), _) => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("the user {name} no longer exists"),
            )),
        }
    }

    /// Runs `work` with this user's access to files. The ids change only in a thread of its own. Its real and
    /// saved ids stay those of root, so the user cannot send it signals.
    pub fn act<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        if self.uid == 0 {
            return work();
        }
        let as_user = || {
            // SAFETY: the kernel reads as many groups as the list has. The C library's function would change
            // all threads.
            let answer =
                unsafe { libc::syscall(libc::SYS_setgroups, self.groups.len(), self.groups.as_ptr()) };
            nix::errno::Errno::result(answer)?;
            // These calls report no error, only the id from before.
            let set = || (setfsgid(self.gid.into()).as_raw(), setfsuid(self.uid.into()).as_raw());
            set();
            if set() != (self.gid, self.uid) {
                return Err(io::Error::other("cannot take the ids of the user"));
            }
            caps::clear(None, CapSet::Effective).map_err(io::Error::other)?;
            work()
        };
        thread::scope(|scope| {
            let thread = thread::Builder::new().name("as-user".into()).spawn_scoped(scope, as_user)?;
            thread.join().map_err(|_| io::Error::other("a thread has panicked"))?
        })
    }
}
