//! Namespaces for a workload that has to be process 1, such as systemd or the init of s6-overlay.
//!
//! unshare(2) and setns(2) change the PID namespace of the later children of one thread only
//! (pid_namespaces(7)). So one thread creates the namespaces and starts the workload as their first process,
//! and each thread that starts another program there enters them first. Such a thread can start processes,
//! but no more threads.

use std::fs::File;
use std::io;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};

/// The namespaces of a workload.
#[derive(Debug)]
pub struct Namespaces {
    processes: File,
    mounts: File,
}

/// Calls `start` in a thread whose first child is process 1 of new namespaces.
///
/// # Errors
/// The kernel refuses the thread or the namespaces.
pub fn begin<T: Send>(start: impl FnOnce() -> T + Send) -> io::Result<T> {
    let run = || {
        unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS)?;
        // Mounts of the workload, above all that of its `/proc`, must not appear outside.
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(None::<&str>, "/", None::<&str>, private, None::<&str>)?;
        Ok(start())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("workload".into()).spawn_scoped(scope, run)?;
        thread.join().unwrap_or_else(|_panic| Err(io::Error::other("the thread panicked")))
    })
}

impl Namespaces {
    /// The namespaces of a process.
    ///
    /// # Errors
    /// It has ended.
    pub fn of(pid: i32) -> io::Result<Self> {
        let open = |kind| File::open(format!("/proc/{pid}/ns/{kind}"));
        Ok(Self { processes: open("pid")?, mounts: open("mnt")? })
    }

    /// Lets the calling thread start its next children there. It also sees the mounts there.
    ///
    /// # Errors
    /// As setns(2).
    pub fn enter(&self) -> io::Result<()> {
        // A thread that shares its root and working directory with others cannot change its mounts.
        unshare(CloneFlags::CLONE_FS)?;
        setns(&self.mounts, CloneFlags::CLONE_NEWNS)?;
        setns(&self.processes, CloneFlags::CLONE_NEWPID)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::Read;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;
    use std::process::Stdio;

    use blixard_vmm_api::guest::Command;
    use nix::sys::statvfs::{FsFlags, statvfs};

    use super::*;
    use crate::children::tests::children;
    use crate::command::{SpawnOptions, pipe, prepare};

    /// Starts a shell script as this user. It writes to the returned pipe.
    fn start(script: &str, user: &str, is_process_1: bool) -> (i32, io::PipeReader) {
        let args = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
        let wanted = Command { args, user: user.to_owned(), ..Command::default() };
        let options = SpawnOptions { terminal: None, make_directory: false, is_process_1 };
        let (mut command, _) = prepare(&wanted, options).unwrap();
        let (output, write) = pipe().unwrap();
        command.stdin(Stdio::null()).stdout(write);
        (children().spawn(&mut command, Box::new(|_| ())).unwrap(), output)
    }

    #[test]
    fn a_workload_is_process_1_and_later_programs_run_beside_it() {
        // Start the reaper first, because no thread can be started after entering the namespaces.
        let _reaper = children();
        let (pid, mut output) = match begin(|| start("echo $$; exec sleep 1000", "", true)) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                blixard_needs::missing("root with namespaces");
                return;
            }
            begun => begun.unwrap(),
        };
        let mut own_number = [0; 2];
        output.read_exact(&mut own_number).unwrap();
        assert_eq!(own_number, *b"1\n");
        let beside = || {
            Namespaces::of(pid).unwrap().enter().unwrap();
            let (_, output) = start("tr '\\0' ' ' </proc/1/cmdline", "", false);
            io::read_to_string(output).unwrap()
        };
        let seen = std::thread::scope(|scope| scope.spawn(beside).join().unwrap());
        crate::sys::kill(pid, libc::SIGKILL).unwrap();
        assert!(seen == "sleep 1000 " || seen.starts_with("/bin/sh"), "{seen}");
        assert!(Path::new("/proc/self").exists(), "the machine that runs the tests keeps its /proc");
    }
    #[test]
    fn process_1_of_a_user_can_start_programs_that_are_setuid_root() {
        let _reaper = children();
        let folder = tempfile::tempdir().unwrap();
        if statvfs(folder.path()).unwrap().flags().contains(FsFlags::ST_NOSUID) {
            blixard_needs::missing("a folder for temporary files that allows setuid programs");
            return;
        }
        let program = folder.path().join("id");
        std::fs::copy("/usr/bin/id", &program).unwrap();
        for (path, mode) in [(folder.path(), 0o755), (&program, 0o4755)] {
            std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        // The init of s6-overlay prepares `/run` with such a program.
        let script = format!("echo $$ $(id -u) $({} -u)", program.display());
        match begin(|| start(&script, "1000", true)) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                blixard_needs::missing("root with namespaces");
            }
            begun => assert_eq!(io::read_to_string(begun.unwrap().1).unwrap(), "1 1000 0\n"),
        }
    }
}
