//! Prepares a command from the host for execution: user, environment, working directory, program.

use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process;

use blixard_vmm_api::guest::{Command, WorkloadExit};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::{Gid, Uid};

use crate::users::{self, Identity};
use crate::{confine, sys};

/// `PATH` if the environment has none: the value that container engines use.
pub const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Mode of terminals. Only the owner can read them, but all users can write, for example to `/dev/stderr`.
pub const TERMINAL_MODE: u32 = 0o622;
/// Exit code for a program that exists but cannot be executed (POSIX, Shell Command Language, section 2.8.2).
const NOT_EXECUTABLE: u8 = 126;
/// Exit code for a program that does not exist (the same section).
const NOT_FOUND: u8 = 127;

/// The program of init, from which children begin. The link works although the initramfs is gone.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Why a command was not started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct NotStarted {
    /// The exit code of a shell, 126 or 127, or [`blixard_copy::program::NO_USER`].
    pub code: u8,
    /// For the user.
    pub reason: String,
}

impl NotStarted {
    fn found(reason: String) -> Self {
        Self { code: NOT_EXECUTABLE, reason }
    }

    fn missing(reason: String) -> Self {
        Self { code: NOT_FOUND, reason }
    }

    /// Converts the error of an attempt to execute `program`.
    pub fn from_spawn(program: &str, error: &io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::ENOENT) => Self::missing(format!("{program}: its interpreter does not exist")),
            Some(libc::ENOEXEC) => Self::found(format!("{program}: not a program for this machine")),
            _ => Self::found(format!("{program}: {error}")),
        }
    }

    /// The exit of a workload or exec command that was not started.
    pub fn exit(&self) -> WorkloadExit {
        WorkloadExit::NotStarted(self.code)
    }
}

/// What differs between a workload and an exec command.
#[derive(Debug, Clone, Copy)]
pub struct SpawnOptions {
    /// Default of `TERM`, if the command has a terminal as standard input.
    pub terminal: Option<&'static str>,
    /// Create the working directory if it does not exist.
    pub make_directory: bool,
    /// It is the first process of a PID namespace, and gets that namespace's `/proc`.
    pub is_process_1: bool,
}

/// What an exec request runs: its own settings, and those of the workload for the rest.
pub fn surrounded(request: &Command, workload: &Command) -> Command {
    let mut env = workload.env.clone();
    env.extend(request.env.iter().map(|(name, value)| (name.clone(), value.clone())));
    let or = |ours: &String, theirs: &String| if ours.is_empty() { theirs.clone() } else { ours.clone() };
    let (cwd, user) = (or(&request.cwd, &workload.cwd), or(&request.user, &workload.user));
    // A copy must set owners and write large files, whatever the workload may do.
    let is_copy = request.args.first().is_some_and(|name| name == blixard_copy::program::NAME);
    let process = if is_copy { Box::default() } else { workload.process.clone() };
    Command { args: request.args.clone(), env, cwd, user, process, ..Command::default() }
}

/// Opens a pipe for a standard stream. Programs of all users can open it again, for example as `/dev/stdout`.
///
/// # Errors
/// There are too many open files.
pub fn pipe() -> io::Result<(PipeReader, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    fchmod(&writer, Mode::from_bits_truncate(0o666))?;
    Ok((reader, writer))
}

/// Prepares `wanted`. The caller must still set standard input, output and error.
///
/// # Errors
/// User, directory or program do not exist or cannot be used.
pub fn prepare(wanted: &Command, options: SpawnOptions) -> Result<(process::Command, Identity), NotStarted> {
    let identity = users::look_up(Path::new("/"), &wanted.user)
        .and_then(|identity| identity.with_groups(Path::new("/"), &wanted.process.group_add))
        .map_err(|error| {
            let is_copy = wanted.args.first().is_some_and(|name| name == blixard_copy::program::NAME);
            let code = if is_copy { blixard_copy::program::NO_USER } else { NOT_EXECUTABLE };
            NotStarted { code, reason: error.to_string() }
        })?;
    let env = environment(wanted, &identity, options.terminal);
    let cwd = if wanted.cwd.is_empty() { Path::new("/") } else { Path::new(&wanted.cwd) };
    if options.make_directory
        && let Err(error) = std::fs::create_dir_all(cwd)
    {
        return Err(NotStarted::found(format!(
            "cannot create the working directory {}: {error}",
            cwd.display()
        )));
    }
    if !cwd.is_absolute() || !cwd.is_dir() {
        return Err(NotStarted::found(format!("working directory {} does not exist", cwd.display())));
    }
    let [name, arguments @ ..] = wanted.args.as_slice() else {
        return Err(NotStarted::missing("no program was given".into()));
    };
    let path = env.get("PATH").map_or(PATH_DEFAULT, String::as_str);
    let mut command = process::Command::new(find(name, path, cwd)?);
    command.arg0(name).args(arguments).current_dir(cwd).env_clear().envs(&env);
    let groups = identity.groups.iter().map(|gid| Gid::from_raw(*gid)).collect();
    let (uid, gid) = (Uid::from_raw(identity.uid), Gid::from_raw(identity.gid));
    if options.is_process_1 {
        sys::mount_own_proc(&mut command);
    }
    confine::apply(&mut command, &wanted.process);
    sys::begin_session_as(&mut command, options.terminal.is_some(), (uid, gid, groups));
    Ok((command, identity))
}

/// The file that [`prepare`] would execute, if there is one.
pub fn file_of(wanted: &Command) -> Option<PathBuf> {
    let cwd = Path::new("/").join(&wanted.cwd);
    let path = wanted.env.get("PATH").map_or(PATH_DEFAULT, String::as_str);
    find(wanted.args.first()?, path, &cwd).ok().map(|file| cwd.join(file))
}

fn environment(wanted: &Command, identity: &Identity, terminal: Option<&str>) -> BTreeMap<String, String> {
    let mut env = wanted.env.clone();
    let mut default = |name: &str, value: &str| {
        // As in Docker, a program always has a home.
        if name == "HOME" || !wanted.process.unset_env.contains(name) {
            env.entry(name.into()).or_insert_with(|| value.into());
        }
    };
    default("PATH", PATH_DEFAULT);
    default("HOME", &identity.home);
    if let Ok(name) = nix::unistd::gethostname() {
        default("HOSTNAME", &name.to_string_lossy());
    }
    if let Some(terminal) = terminal {
        default("TERM", terminal);
    }
    env
}

/// Finds the file to execute for `name`: the name itself if it contains a `/`, else the first executable file
/// in `path`.
fn find(name: &str, path: &str, cwd: &Path) -> Result<PathBuf, NotStarted> {
    // Only root may follow the link of process 1, and the workload of a sandbox has the image's user.
    if name == blixard_copy::program::NAME || name == "/proc/1/exe" {
        return Ok(OWN_PROGRAM.into());
    }
    let mut candidates = path.split(':').map(|directory| cwd.join(directory).join(name));
    let alone = name.contains('/');
    let tried: Vec<(PathBuf, Use)> = if alone {
        vec![(name.into(), look(&cwd.join(name)))]
    } else {
        candidates.by_ref().map(|file| (file.clone(), look(&file))).collect()
    };
    let first = |wanted| tried.iter().find(|(_, use_)| *use_ == wanted).map(|(file, _)| file);
    if let Some(file) = first(Use::Executable) {
        return Ok(file.clone());
    }
    match first(Use::NotExecutable) {
        Some(file) => Err(NotStarted::found(format!("{}: not executable", file.display()))),
        None if alone => Err(NotStarted::missing(format!("{name}: no such file"))),
        None => Err(NotStarted::missing(format!("{name}: not found in PATH"))),
    }
}

#[derive(PartialEq, Eq)]
enum Use {
    Executable,
    NotExecutable,
    Missing,
}

fn look(file: &Path) -> Use {
    match std::fs::metadata(file) {
        Ok(found) if found.is_file() && found.permissions().mode() & 0o111 != 0 => Use::Executable,
        Ok(_) => Use::NotExecutable,
        Err(_) => Use::Missing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: SpawnOptions = SpawnOptions { terminal: None, make_directory: false, is_process_1: false };

    fn command(args: &[&str]) -> Command {
        Command { args: args.iter().map(|a| (*a).into()).collect(), ..Command::default() }
    }

    fn refused(wanted: &Command) -> NotStarted {
        prepare(wanted, PLAIN).map(|_| ()).unwrap_err()
    }

    #[test]
    fn a_missing_program_is_127_and_one_that_cannot_be_executed_126() {
        assert_eq!(refused(&command(&["no-such-program-here"])).code, 127);
        assert_eq!(refused(&command(&["/no/such/program"])).code, 127);
        assert_eq!(refused(&command(&["/etc/passwd"])).code, 126);
        assert_eq!(refused(&command(&["/etc"])).code, 126);
        assert_eq!(refused(&command(&[])).code, 127);
    }

    #[test]
    fn the_first_executable_file_in_the_path_wins() {
        let directory = tempfile::tempdir().unwrap();
        let make = |name: &str, mode| {
            let file = directory.path().join(name).join("tool");
            std::fs::create_dir(file.parent().unwrap()).unwrap();
            std::fs::write(&file, "#!/bin/sh\n").unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        make("a", 0o644);
        make("b", 0o755);
        make("c", 0o755);
        let found = find("tool", "missing:a:b:c", directory.path()).unwrap();
        assert_eq!(found, directory.path().join("b/tool"));
        assert_eq!(find("tool", "missing:a", directory.path()).unwrap_err().code, 126);
    }

    #[test]
    fn a_user_or_directory_that_does_not_exist_is_named() {
        let mut wanted = command(&["/bin/sh"]);
        wanted.user = "no-such-user".into();
        assert!(refused(&wanted).reason.contains("no-such-user"));
        wanted.user.clear();
        wanted.cwd = "/no/such/directory".into();
        assert!(refused(&wanted).reason.contains("/no/such/directory"));
        wanted.cwd = "relative".into();
        assert_eq!(refused(&wanted).code, 126);
    }

    #[test]
    fn an_exec_request_inherits_the_settings_of_the_workload_and_can_override_them() {
        let env = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
        let workload = Command {
            env: env(&[("A", "workload"), ("B", "workload")]),
            cwd: "/srv".into(),
            user: "app".into(),
            stop_signal: Some(2),
            ..command(&["server"])
        };
        let plain = surrounded(&command(&["id"]), &workload);
        assert_eq!(plain, Command { args: vec!["id".into()], stop_signal: None, ..workload.clone() });
        let own =
            Command { env: env(&[("B", "own")]), cwd: "/".into(), user: "0".into(), ..command(&["id"]) };
        let expected = Command { env: env(&[("A", "workload"), ("B", "own")]), ..own.clone() };
        assert_eq!(surrounded(&own, &workload), expected);
        assert_eq!(surrounded(&own, &Command::default()), own);
    }

    #[test]
    fn given_variables_override_defaults() {
        let mut wanted = command(&["/bin/sh"]);
        wanted.env.insert("HOME".into(), "/elsewhere".into());
        let identity = Identity { uid: 0, gid: 0, groups: vec![0], home: "/root".into() };
        let env = environment(&wanted, &identity, Some("linux"));
        assert_eq!(env["HOME"], "/elsewhere");
        assert_eq!(env["TERM"], "linux");
        assert_eq!(env["PATH"], PATH_DEFAULT);
    }
}
