//! The folders and users of `dev`.
//!
//! A process without privileges must be able to create its socket, and only the right other process may
//! connect to it. So netd and node have their sockets in folders of their own, and the folder's set-group-id
//! bit gives the socket the group that may connect. Owners and modes are set before the processes start and
//! never changed later.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

use super::cgroup;
use crate::error::{CliError, code};

/// First user id to try if the users of an installed Blixard do not exist.
const FREE_UID: u32 = 65_001;

/// A user and the group of the same number or of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Account {
    pub uid: u32,
    pub gid: u32,
}

/// The folders, which exist and are locked against another `dev` for as long as this value lives.
pub struct Folders {
    pub run: PathBuf,
    state: PathBuf,
    pub node_user: Account,
    pub netd_user: Account,
    pub names_user: Account,
    pub docker_user: Account,
    _lock: File,
}

/// The group of the user who has called `sudo`. It may use the sockets.
pub fn caller_group() -> u32 {
    std::env::var("SUDO_GID").ok().and_then(|group| group.parse().ok()).unwrap_or(0)
}

impl Folders {
    /// Creates the folders for state and sockets.
    pub fn make(state: &Path, run: &Path) -> Result<Self, CliError> {
        let absolute = |path: &Path| {
            std::path::absolute(path)
                .map_err(|e| CliError::local(format!("cannot use {}", path.display()), e))
        };
        let (state, run) = (absolute(state)?, absolute(run)?);
        folder(&state, None, 0o755)?;
        let lock = lock(&state)?;
        check_agent(&state.join("agent/lock"))?;
        check_agent(&cgroup::ours())?;
        folder(&run, None, 0o755)?;
        // Keep the owner of existing state, so that the node can still read what it wrote.
        let earlier = fs::metadata(state.join("node")).ok().filter(|m| m.uid() != 0);
        let earlier = earlier.map(|m| Account { uid: m.uid(), gid: m.gid() });
        let node_user = earlier.unwrap_or_else(|| account("blixard", FREE_UID));
        let netd_user =
            account("blixard-net", if node_user.uid == FREE_UID { FREE_UID + 1 } else { FREE_UID });
        let next = node_user.uid.max(netd_user.uid).saturating_add(1).max(FREE_UID);
        let names_user = account("blixard-names", next);
        let docker_user = account("blixard-docker", names_user.uid.saturating_add(1).max(next));
        let folders = Self { run, state, node_user, netd_user, names_user, docker_user, _lock: lock };
        folder(&folders.agent_state(), None, 0o700)?;
        folder(&folders.node_state(), Some(node_user), 0o700)?;
        // Group root, so that the agent can connect even without CAP_DAC_OVERRIDE.
        folder(&folders.run.join("netd"), Some(Account { gid: 0, ..netd_user }), 0o2755)?;
        folder(&folders.run.join("node"), Some(Account { gid: caller_group(), ..node_user }), 0o2755)?;
        folder(&folders.names_state(), Some(names_user), 0o700)?;
        folder(&folders.names(), Some(Account { gid: names_user.gid, ..node_user }), 0o2750)?;
        folder(&folders.run.join("node/vms"), Some(Account { gid: docker_user.gid, ..node_user }), 0o2750)?;
        folder(&folders.run.join("vms"), Some(Account { gid: node_user.gid, ..docker_user }), 0o2750)?;
        folders.link()?;
        Ok(folders)
    }

    /// Links the node's socket to the path where users look for it.
    fn link(&self) -> Result<(), CliError> {
        let public = self.public_socket();
        let cannot = |e| CliError::local(format!("cannot create {}", public.display()), e);
        match fs::remove_file(&public) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(cannot(error)),
            _ => symlink("node/node.sock", &public).map_err(cannot),
        }
    }

    pub fn agent_state(&self) -> PathBuf {
        self.state.join("agent")
    }

    pub fn node_state(&self) -> PathBuf {
        self.state.join("node")
    }

    pub fn names_state(&self) -> PathBuf {
        self.state.join("names")
    }

    /// Where the node offers names to the name server.
    pub fn names(&self) -> PathBuf {
        self.run.join("node/names")
    }

    /// Copies of programs that are in a folder closed to other users.
    pub fn programs(&self) -> PathBuf {
        self.state.join("bin")
    }

    pub fn netd_socket(&self) -> PathBuf {
        self.run.join("netd/netd.sock")
    }

    pub fn gateway_socket(&self) -> PathBuf {
        self.run.join(blixard_api::docker_socket::GATEWAY_SOCKET)
    }

    pub fn agent_socket(&self) -> PathBuf {
        self.run.join("agent.sock")
    }

    pub fn node_socket(&self) -> PathBuf {
        self.run.join("node/node.sock")
    }

    /// What users connect to.
    pub fn public_socket(&self) -> PathBuf {
        self.run.join("node.sock")
    }
}

/// The user of this name, or the first free number from `first` on.
fn account(name: &str, first: u32) -> Account {
    if let Ok(Some(user)) = User::from_name(name) {
        return Account { uid: user.uid.as_raw(), gid: user.gid.as_raw() };
    }
    let free = (first..first + 500).find(|uid| matches!(User::from_uid(Uid::from_raw(*uid)), Ok(None)));
    let uid = free.unwrap_or(first);
    Account { uid, gid: uid }
}

/// Creates a folder, or sets owner and mode of an existing one.
fn folder(path: &Path, owner: Option<Account>, mode: u32) -> Result<(), CliError> {
    let cannot = |e| CliError::local(format!("cannot create the folder {}", path.display()), e);
    fs::create_dir_all(path).map_err(cannot)?;
    let owner = owner.unwrap_or(Account { uid: 0, gid: 0 });
    let meta = fs::symlink_metadata(path).map_err(cannot)?;
    if (meta.uid(), meta.gid()) != (owner.uid, owner.gid) {
        chown(path, Some(owner.uid), Some(owner.gid)).map_err(cannot)?;
    }
    // After chown, which clears the set-group-id bit.
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(cannot)
}

fn lock(state: &Path) -> Result<File, CliError> {
    let path = state.join("dev.lock");
    let cannot = |e| CliError::local(format!("cannot use {}", path.display()), e);
    let file = File::create(&path).map_err(cannot)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(error)) => Err(cannot(error)),
        Err(TryLockError::WouldBlock) => Err(CliError::Vm {
            message: format!("another `blixard dev` uses {}", state.display()),
            suggestion: "stop that one first: a host can have only one agent, even with other folders".into(),
            code: code::CONFLICT,
        }),
    }
}

/// Refuses if an agent has locked this file or folder. Otherwise we would replace its sockets before our own
/// agent notices the conflict.
fn check_agent(locked: &Path) -> Result<(), CliError> {
    let held = File::open(locked).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)));
    if !held {
        return Ok(());
    }
    Err(CliError::Vm {
        message: format!("another agent uses {}; is Blixard installed on this host?", locked.display()),
        suggestion: "use that one (systemctl status blixard-node), or stop it first: sudo systemctl stop blixard-node blixard-agent".into(),
        code: code::CONFLICT,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_dev_command_with_the_same_state_folder_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let first = lock(folder.path()).unwrap();
        let error = lock(folder.path()).unwrap_err();
        assert_eq!(error.code(), 4, "{}", error.to_text());
        drop(first);
        assert!(lock(folder.path()).is_ok());
    }

    #[test]
    fn a_folder_that_another_agent_uses_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        assert!(check_agent(&folder.path().join("lock")).is_ok(), "there was none");
        let agent = File::open(folder.path()).unwrap();
        assert!(check_agent(folder.path()).is_ok(), "it has ended");
        agent.lock().unwrap();
        assert_eq!(check_agent(folder.path()).unwrap_err().code(), 4);
    }

    #[test]
    fn the_owners_of_folders_let_only_the_right_processes_create_and_use_sockets() {
        if !blixard_needs::root() {
            return;
        }
        let base = tempfile::tempdir().unwrap();
        let made = Folders::make(&base.path().join("state"), &base.path().join("run")).unwrap();
        let of = |path: PathBuf| {
            let meta = fs::metadata(path).unwrap();
            (meta.uid(), meta.gid(), meta.mode() & 0o7777)
        };
        let (node, netd) = (made.node_user, made.netd_user);
        assert!(node.uid != 0 && netd.uid != 0 && node.uid != netd.uid);
        assert_eq!(of(made.node_state()), (node.uid, node.gid, 0o700));
        assert_eq!(of(made.agent_state()), (0, 0, 0o700));
        assert_eq!(of(made.run.join("netd")), (netd.uid, 0, 0o2755));
        assert_eq!(of(made.run.join("node")).2, 0o2755);
        assert!(![0, node.uid, netd.uid].contains(&made.names_user.uid));
        assert_eq!(of(made.names()), (node.uid, made.names_user.gid, 0o2750));
        assert_eq!(fs::read_link(made.public_socket()).unwrap(), Path::new("node/node.sock"));
        drop(made);
        let again = Folders::make(&base.path().join("state"), &base.path().join("run")).unwrap();
        assert_eq!(again.node_user, node, "state keeps its user");
    }
}
