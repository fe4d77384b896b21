//! Decides whether a VM can share a path of this computer, or only get a copy of it.

use std::path::{Component, Path, PathBuf};

use blixard_api::endpoint;
use blixard_api::share::{ShareList, ShareMount, ShareView};

use super::context::Context;
use crate::error::CliError;

/// What the cluster can share with the VMs of a project.
#[derive(Debug, Clone, Default)]
pub struct Sharing {
    list: ShareList,
    /// The node that responded runs on this computer.
    is_local: bool,
}

impl Sharing {
    /// Asks the node. Nothing is shared if the caller may not see shares.
    pub async fn ask(context: &Context) -> Result<Self, CliError> {
        let list = match context.client.call(endpoint::ListShares.at([&context.project])).await {
            Err(error) if error.status() == Some(403) => return Ok(Self::default()),
            list => list?,
        };
        Ok(Self { is_local: is_local(&list), list })
    }

    /// Whether some node can have shared volumes.
    pub fn has_virtiofsd(&self) -> bool {
        self.list.has_virtiofsd
    }

    /// The mount that shows `from` at `to` in a guest, if a share of this computer contains it. `from` need
    /// not exist. Of nested shares the innermost one counts.
    pub fn locate(&self, from: &Path, to: &str, read_only: bool) -> Option<ShareMount> {
        let from = resolve(from)?;
        let is_here = |share: &&ShareView| self.is_local && share.node == self.list.node;
        let around = self.list.items.iter().filter(is_here).filter(|share| from.starts_with(&share.path));
        let share = around.max_by_key(|share| share.path.len()).filter(|it| read_only || !it.read_only)?;
        Some(ShareMount {
            share: share.name.clone(),
            subpath: from.strip_prefix(&share.path).ok()?.to_str()?.to_owned(),
            path: to.to_owned(),
            read_only,
            node: Some(share.node.clone()),
        })
    }

    /// The line for writable paths that are only copied. `what` names them, and `folder` contains them.
    pub fn copy_note(&self, what: &str, folder: &Path) -> String {
        let folder = resolve(folder).unwrap_or_else(|| folder.to_owned());
        let folder = folder.parent().filter(|_| folder.is_file()).unwrap_or(&folder);
        let word = shell_word(&folder.to_string_lossy());
        // The nearest folder that exists may be `/` or `/home`.
        let create = if folder.exists() { String::new() } else { format!("mkdir -p {word} && ") };
        let how =
            if self.is_local { "to share instead" } else { "to share, work on the node's host and run" };
        format!(
            "{what}: copied, so what the VM writes does not appear here; {how}: \
             {create}sudo blixard share add {word}"
        )
    }
}

/// Whether the node that has sent this list runs on this computer.
pub fn is_local(list: &ShareList) -> bool {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").is_ok_and(|own| own.trim() == list.boot_id)
}

/// A path as users type it in a command.
pub fn shell_word(path: &str) -> String {
    let is_plain = path.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    if is_plain { path.to_owned() } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

/// The absolute path without links, also if its end does not exist.
fn resolve(path: &Path) -> Option<PathBuf> {
    let mut resolved = PathBuf::new();
    for part in std::path::absolute(path).ok()?.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    Some(resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_a_missing_folder_offers_no_folder_above_it() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().canonicalize().unwrap();
        std::fs::write(top.join("file"), "").unwrap();
        let note = |name: &str| {
            Sharing::default().copy_note(name, &top.join(name)).replace(top.to_str().unwrap(), "/top")
        };
        assert!(note("a/b").ends_with(": mkdir -p /top/a/b && sudo blixard share add /top/a/b"));
        assert!(note("file").ends_with(": sudo blixard share add /top"));
    }
}
