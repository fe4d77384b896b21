//! Makes the paths of clients absolute.

use std::path::{Component, Path, PathBuf};

use blixard_copy::operation::{Failure, FailureKind};

use super::answers::at;
use crate::users;

/// Changes to the user's home, unless the workload has a working directory of its own.
pub fn go_home() {
    let root = Path::new("/");
    if std::env::current_dir().is_ok_and(|folder| folder == root)
        && let Ok(user) = users::look_up(root, &nix::unistd::getuid().to_string())
    {
        // System users often have a home that does not exist.
        let _stays = std::env::set_current_dir(user.home);
    }
}

/// The absolute path, without `.` and `..`. As in a shell, `~` stands for `HOME`.
pub fn resolve(text: &str) -> Result<PathBuf, Failure> {
    if text.is_empty() {
        return Err(Failure { kind: FailureKind::Invalid, message: "the path is empty".into() });
    }
    let given = Path::new(text);
    let whole = match given.strip_prefix("~") {
        Ok(rest) => Path::new("/").join(std::env::var_os("HOME").unwrap_or_default()).join(rest),
        Err(_) if given.is_absolute() => given.into(),
        Err(_) => std::env::current_dir().map_err(at("find", given))?.join(given),
    };
    let mut path = PathBuf::new();
    for part in whole.components() {
        if part != Component::ParentDir {
            path.push(part);
            continue;
        }
        // After a link, `..` is the folder above its target.
        if path.is_symlink() {
            path = path.canonicalize().map_err(at("find", given))?;
        }
        path.pop();
    }
    Ok(path)
}
