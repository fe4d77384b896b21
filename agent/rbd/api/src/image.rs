//! The names of pools and images. They become arguments of programs that run as root.

use blixard_project::ProjectName;
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

/// Longest name of a cluster, user, pool or project in bytes.
const WORD_MAX: usize = 64;

/// A Ceph pool, and how a host reaches it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pool {
    /// Name of the Ceph cluster. Its settings are in `/etc/ceph/CLUSTER.conf`.
    pub cluster: String,
    /// The Ceph user, without `client.`. Its key is in `/etc/ceph/CLUSTER.client.USER.keyring`.
    pub user: String,
    /// Name of the pool.
    pub name: String,
}

/// The image of a volume, as one host may use it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Image {
    /// Its pool.
    pub pool: Pool,
    /// The project of the volume.
    pub project: ProjectName,
    /// The volume.
    pub volume: VmId,
    /// A fencing token. Once a host has opened the image with a higher claim, this one can write nothing.
    pub claim: u64,
}

/// Checks the name of a Ceph cluster, user or pool.
///
/// # Errors
/// What a valid name looks like.
pub fn check_word(word: &str) -> Result<(), String> {
    let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let begins = word.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric());
    if begins && word.len() <= WORD_MAX && word.bytes().all(is_good) {
        return Ok(());
    }
    Err(format!(
        "must be 1 to {WORD_MAX} letters, digits, hyphens, dots and underscores, and begin with a letter or digit"
    ))
}

impl Pool {
    /// Checks all names.
    ///
    /// # Errors
    /// Which name is wrong, and why.
    pub fn check(&self) -> Result<(), String> {
        let words = [("cluster", &self.cluster), ("user", &self.user), ("pool", &self.name)];
        words
            .into_iter()
            .try_for_each(|(what, word)| check_word(word).map_err(|why| format!("the Ceph {what} {why}")))
    }
}

impl Image {
    /// Checks all names.
    ///
    /// # Errors
    /// Which name is wrong, and why.
    pub fn check(&self) -> Result<(), String> {
        self.pool.check()?;
        check_word(&self.project).map_err(|why| format!("the project {why}"))
    }

    /// Its name in the pool. Users choose ids, so the project keeps them from the images of others.
    pub fn name(&self) -> String {
        format!("blixard.{}.{}", self.project, self.volume)
    }
}

#[cfg(test)]
mod tests {
    use super::check_word;

    #[test]
    fn a_name_cannot_be_an_option_a_path_or_a_snapshot() {
        assert_eq!(check_word("rbd.fast-2_a"), Ok(()));
        for bad in ["", "--conf", "../x", "a/b", "a@b", "a b", "a,b", "$name", &"a".repeat(65)] {
            assert!(check_word(bad).is_err(), "{bad}");
        }
    }
}
