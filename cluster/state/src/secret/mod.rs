//! Secrets of projects. The state has only their encrypted values. The keys stay with the nodes
//! (`cluster/auth/src/secret_keys.rs`).

pub mod lost;

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use blixard_api::secret::SecretUse;
use blixard_api::vm::Desired;
use blixard_api::{ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{Answer, NewJob, Outcome, Refusal, State, VmRecord};

owns!(SecretRecord);

/// Maximum number of secrets of one project.
const PROJECT_SECRETS_MAX: usize = 1000;
/// Most bytes that the encrypted values of one project have together.
const PROJECT_BYTES_MAX: usize = 4 << 20;
/// Most bytes of all projects. Members keep them in memory.
const BYTES_MAX: usize = 64 << 20;
/// Bytes that each secret counts in addition to its value.
const OVERHEAD: usize = 512;

/// An encrypted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// Name of the key. Newer keys sort after older ones.
    pub key: String,
    /// Nonce, encrypted value and tag of AES-256-GCM, in Base64.
    pub data: String,
}

/// A secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRecord {
    /// Its project.
    pub project: ProjectName,
    /// Name, unique in the project.
    pub name: String,
    /// Counts its values, from 1.
    pub generation: u64,
    /// Revision at which its value was set.
    pub revision: u64,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When its value was set, in milliseconds of Unix time.
    pub updated_at_ms: u64,
    /// Its value.
    pub sealed: Sealed,
}

/// The settings of a notifier are the secret with its name in this project, whose name no user can give. So
/// they take part in the rotation and the backup of keys.
pub const OF_NOTIFIERS: &ProjectStr = ProjectStr::new("/notifiers");

impl Record for SecretRecord {
    type Key = (ProjectName, String);

    fn key(&self) -> (ProjectName, String) {
        (self.project.clone(), self.name.clone())
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        if self.project == OF_NOTIFIERS {
            return Vec::new();
        }
        let mut secret = self.as_ref().clone();
        secret.sealed.data = String::new();
        vec![Item::Secret(Arc::new(secret))]
    }
}

/// Changes one secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretCommand {
    /// Its project.
    pub project: ProjectName,
    /// Its name.
    pub name: String,
    /// Refuse the command if the secret has another generation. One that does not exist has 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_generation: Option<u64>,
    /// The change.
    pub change: SecretChange,
}

/// A change of a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretChange {
    /// Creates the secret, or gives it another value.
    Set(Sealed),
    /// Replaces the value by the same one, encrypted with another key. Has no effect if it was set since.
    Reseal {
        /// [`SecretRecord::revision`] of the value.
        revision: u64,
        /// The value.
        sealed: Sealed,
    },
    /// Removes it. Legal if nothing needs it.
    Delete,
}

impl SecretCommand {
    /// Name of the change, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self.change {
            SecretChange::Set(_) => "set_secret",
            SecretChange::Reseal { .. } => "reseal_secret",
            SecretChange::Delete => "delete_secret",
        }
    }
}

/// Why something is not possible because of a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SecretRefusal {
    /// The project has no secret of this name.
    #[error("there is no secret {0:?}")]
    Unknown(String),
    /// The secret has changed since the client read it.
    #[error("the secret has changed: its generation is now {0}")]
    Generation(u64),
    /// There are too many secrets, or they are too long together.
    #[error("the limit of {0} is reached")]
    Full(String),
    /// During an upgrade: the init in the kernel would start the workload without its secrets. A job stores
    /// the text, so it is that of the last release.
    #[error(
        "the kernel of the VM was imported before the cluster had feature level 13, and cannot get secrets"
    )]
    OldKernel,
    /// A fork would write the secrets to the host's disk.
    #[error("the VM {0:?} has secrets, and a fork or a snapshot of its memory would write them to a disk")]
    Fork(String),
    /// See [`lost`].
    #[error("the values of {0} were lost with the keys of the cluster")]
    LostValues(String),
}

impl From<SecretRefusal> for Refusal {
    fn from(refusal: SecretRefusal) -> Self {
        Self::Secret(refusal)
    }
}

impl VmRecord {
    /// The secrets that the workload of its newest start gets.
    pub fn secrets(&self) -> &[SecretUse] {
        if self.is_rescue() { &[] } else { &self.config().attachments.secrets }
    }

    /// Names of the secrets that it needs now and after its next start.
    pub fn needed_secrets(&self) -> BTreeSet<&str> {
        let uses = self.attachments.secrets.iter().chain(&self.config().attachments.secrets);
        uses.filter(|_| self.desired != Desired::Gone).map(|used| used.name.as_str()).collect()
    }
}

impl State {
    /// A secret.
    pub fn secret(&self, project: &ProjectStr, name: &str) -> Option<&Arc<SecretRecord>> {
        self.secrets.get(&(project.to_owned(), name.to_owned()))
    }

    /// The secrets of all projects.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<SecretRecord>> {
        self.secrets.values()
    }

    /// Secrets of a project in order of name, beginning after `after`.
    pub fn secrets_of<'a>(
        &'a self,
        project: &'a ProjectStr,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<SecretRecord>> + use<'a> {
        let begin = Bound::Excluded((project.to_owned(), after.unwrap_or_default().to_owned()));
        let from_there = self.secrets.range((begin, Bound::Unbounded)).map(|(_, secret)| secret);
        from_there.take_while(move |secret| secret.project == project)
    }

    /// Names of the keys with which secrets are encrypted, the newest last.
    pub fn secret_keys(&self) -> BTreeSet<&str> {
        self.secrets().map(|secret| secret.sealed.key.as_str()).collect()
    }

    pub(crate) fn run_secret_command(&mut self, command: &SecretCommand, now_ms: u64) -> Outcome {
        let SecretCommand { project, name, if_generation, change } = command;
        let known = self.secret(project, name).cloned();
        let generation = known.as_ref().map_or(0, |known| known.generation);
        if if_generation.is_some_and(|wanted| wanted != generation) {
            return Err(SecretRefusal::Generation(generation).into());
        }
        let record = match change {
            SecretChange::Set(sealed) => {
                self.check_room_for_secret(project, name, sealed)?;
                Some(SecretRecord {
                    project: project.clone(),
                    name: name.clone(),
                    generation: generation.saturating_add(1),
                    revision: self.revision,
                    created_at_ms: known.map_or(now_ms, |known| known.created_at_ms),
                    updated_at_ms: now_ms,
                    sealed: sealed.clone(),
                })
            }
            SecretChange::Reseal { revision, sealed } => {
                let Some(known) = known.filter(|known| known.revision == *revision) else {
                    return Ok(Answer::Done);
                };
                Some(SecretRecord { sealed: sealed.clone(), ..known.as_ref().clone() })
            }
            SecretChange::Delete => {
                known.ok_or_else(|| SecretRefusal::Unknown(name.clone()))?;
                self.check_secret_unneeded(project, name)?;
                None
            }
        };
        match record {
            Some(record) => drop(self.secrets.put(record)),
            None => drop(self.secrets.remove(&(project.clone(), name.clone()))),
        }
        // Answers are kept for idempotency keys. One with the record would keep the value after its removal.
        Ok(Answer::Done)
    }

    fn check_room_for_secret(
        &self,
        project: &ProjectStr,
        name: &str,
        sealed: &Sealed,
    ) -> Result<(), SecretRefusal> {
        let bytes = |sealed: &Sealed| sealed.data.len() + OVERHEAD;
        let (mut count, mut of_project, mut of_all) = (1, bytes(sealed), bytes(sealed));
        for other in self.secrets().filter(|other| other.project != project || other.name != name) {
            of_all += bytes(&other.sealed);
            if other.project == project {
                count += 1;
                of_project += bytes(&other.sealed);
            }
        }
        let limit = if count > PROJECT_SECRETS_MAX {
            format!("{PROJECT_SECRETS_MAX} secrets of a project")
        } else if of_project > PROJECT_BYTES_MAX {
            format!("{} MiB for the secrets of a project", PROJECT_BYTES_MAX >> 20)
        } else if of_all > BYTES_MAX {
            format!("{} MiB for the secrets of all projects", BYTES_MAX >> 20)
        } else {
            return Ok(());
        };
        Err(SecretRefusal::Full(limit))
    }

    /// Checks whether the secrets of a VM or a job exist.
    fn check_secrets_exist(&self, project: &ProjectStr, uses: &[SecretUse]) -> Result<(), SecretRefusal> {
        let missing = uses.iter().find(|used| self.secret(project, &used.name).is_none());
        missing.map_or(Ok(()), |used| Err(SecretRefusal::Unknown(used.name.clone())))
    }

    /// Checks whether the VMs of a job can get its secrets, so that it does not fail only when it is due.
    pub(crate) fn check_secrets_of_job(&self, job: &NewJob) -> Result<(), SecretRefusal> {
        if job.attachments.secrets.is_empty() {
            return Ok(());
        }
        self.check_secrets_exist(&job.project, &job.attachments.secrets)?;
        let name = self.kernel_for(&job.project, &job.spec.image, job.spec.kernel.as_deref());
        self.kernel(name).map_or(Ok(()), |kernel| self.check_init_for_secrets(kernel.initramfs))
    }

    /// Checks whether a new or changed VM can get its secrets.
    pub(crate) fn check_secrets(
        &self,
        before: Option<&VmRecord>,
        vm: &VmRecord,
    ) -> Result<(), SecretRefusal> {
        if vm.attachments.secrets.is_empty() {
            return Ok(());
        }
        self.check_secrets_exist(&vm.project, &vm.attachments.secrets)?;
        let init = vm.pins.initramfs;
        // The record of its kernel may have been replaced since it was checked.
        let is_checked = before
            .is_some_and(|before| !before.attachments.secrets.is_empty() && before.pins.initramfs == init);
        if is_checked { Ok(()) } else { self.check_init_for_secrets(init) }
    }

    /// Adds a secret of another cluster.
    pub(crate) fn import_secret(&mut self, secret: &SecretRecord) {
        self.secrets.put(SecretRecord { revision: self.revision, ..secret.clone() });
    }
}

#[cfg(test)]
mod tests;
