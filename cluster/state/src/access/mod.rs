//! Policies, and the last use of tokens.
//!
//! The state stores policies as text and never evaluates them, because versions of Cedar may differ.

pub(crate) mod audit;

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::policy::{POLICIES_MAX, PROJECT_BYTES_MAX, PolicyView};
use blixard_api::{ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, owns, private_index};
use crate::{Answer, Outcome, Refusal, Resource, State};

owns!(PoliciesRecord);

private_index! {
    /// The records of policies in a map that requests can keep after they have unlocked the state.
    SharedPolicies(AllPolicies);
}

/// Maximum size of the policies of all projects together, in bytes. Those of the cluster do not count, so
/// that projects cannot take their room.
const PROJECT_POLICIES_BYTES_MAX: usize = 4 << 20;

/// A policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// Its statements.
    pub text: String,
    /// When it was stored, in milliseconds of Unix time.
    pub changed_at_ms: u64,
}

/// The policies of a project, or of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoliciesRecord {
    /// The project. Empty for the cluster.
    pub project: ProjectName,
    /// The policies by name.
    pub policies: BTreeMap<String, PolicyRecord>,
}

impl Record for PoliciesRecord {
    type Key = ProjectName;

    fn key(&self) -> ProjectName {
        self.project.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        let views = self.policies.iter().map(|(name, policy)| PolicyView {
            name: name.clone(),
            project: (!self.project.is_empty()).then(|| self.project.clone()),
            text: policy.text.clone(),
            changed_at_ms: Some(policy.changed_at_ms),
        });
        views.map(|view| Item::Policy(Arc::new(view))).collect()
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        Arc::make_mut(&mut state.shared_policies.0).insert(self.key(), Arc::clone(self));
    }
}

impl PoliciesRecord {
    /// The size of all texts in bytes.
    pub fn bytes(&self) -> usize {
        self.policies.values().map(|one| one.text.len()).sum()
    }
}

/// All policies by project. A change gives a new allocation while somebody holds the old one.
pub type AllPolicies = Arc<BTreeMap<ProjectName, Arc<PoliciesRecord>>>;

/// A request for the audit log that has not changed the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// When it came, in milliseconds of Unix time.
    pub at_ms: u64,
    /// Whether it was permitted.
    pub allowed: bool,
    /// Its [`blixard_api::audit::Activity`] as JSON.
    pub activity: String,
}

/// A change of policies, or a record of requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessCommand {
    /// Stores a policy, in place of one with the same name.
    PutPolicy {
        /// The project. Empty for the cluster.
        project: ProjectName,
        /// Its name.
        name: String,
        /// Its statements, checked by the proposer.
        text: String,
    },
    /// Removes a policy.
    DeletePolicy {
        /// The project. Empty for the cluster.
        project: ProjectName,
        /// Its name.
        name: String,
    },
    /// Records what a node has seen since its last such command.
    Note {
        /// Lines for the audit log.
        notes: Vec<Note>,
        /// When tokens were used, by name, in milliseconds of Unix time.
        used: BTreeMap<String, u64>,
    },
}

impl AccessCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::PutPolicy { .. } => "put_policy",
            Self::DeletePolicy { .. } => "delete_policy",
            Self::Note { .. } => "note",
        }
    }

    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self) -> Option<Resource> {
        match self {
            Self::PutPolicy { project, name, .. } | Self::DeletePolicy { project, name } => {
                Some(Resource::Policy(project.clone(), name.clone()))
            }
            Self::Note { .. } => None,
        }
    }
}

/// Why a change of policies was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AccessRefusal {
    /// There is no such policy.
    #[error("there is no policy {0:?}")]
    NoPolicy(String),
    /// The cluster or the project has the maximum number of policies.
    #[error("the limit of {0} policies is reached")]
    TooMany(usize),
    /// The policies of all projects together have the maximum size.
    #[error("the policies of all projects have reached the limit of {0} bytes")]
    TooLarge(usize),
    /// The policies of one project would have this many bytes, which is more than the maximum.
    #[error("the policies of the project would have {0} bytes, at most {PROJECT_BYTES_MAX} are possible")]
    ProjectTooLarge(usize),
}

impl State {
    /// The policies of the cluster and of all projects.
    pub fn policies(&self) -> &AllPolicies {
        &self.shared_policies
    }

    pub(crate) fn run_access(&mut self, command: &AccessCommand, now_ms: u64) -> Outcome {
        match command {
            AccessCommand::PutPolicy { project, name, text } => {
                let mut record = self.policies_of(project);
                record
                    .policies
                    .insert(name.clone(), PolicyRecord { text: text.clone(), changed_at_ms: now_ms });
                self.check_room_for(&record).map_err(Refusal::Access)?;
                self.set_policies(record);
            }
            AccessCommand::DeletePolicy { project, name } => {
                let mut record = self.policies_of(project);
                let unknown = || Refusal::Access(AccessRefusal::NoPolicy(name.clone()));
                record.policies.remove(name).ok_or_else(unknown)?;
                self.set_policies(record);
            }
            AccessCommand::Note { notes, used } => {
                for note in notes {
                    self.add_line(
                        note.at_ms,
                        if note.allowed { "allowed" } else { "denied" },
                        &note.activity,
                    );
                }
                for (name, at_ms) in used {
                    self.note_token_use(name, *at_ms);
                }
            }
        }
        Ok(Answer::Done)
    }

    fn policies_of(&self, project: &ProjectStr) -> PoliciesRecord {
        let known = self.policies.get(project).map(|record| record.as_ref().clone());
        known.unwrap_or_else(|| PoliciesRecord { project: project.to_owned(), policies: BTreeMap::new() })
    }

    fn check_room_for(&self, record: &PoliciesRecord) -> Result<(), AccessRefusal> {
        if record.policies.len() > POLICIES_MAX {
            return Err(AccessRefusal::TooMany(POLICIES_MAX));
        }
        if !record.project.is_empty() && record.bytes() > PROJECT_BYTES_MAX {
            return Err(AccessRefusal::ProjectTooLarge(record.bytes()));
        }
        let others = self.policies.values().filter(|other| other.project != record.project);
        let of_projects = others.map(Arc::as_ref).chain([record]).filter(|each| !each.project.is_empty());
        let bytes: usize = of_projects.map(PoliciesRecord::bytes).sum();
        if bytes > PROJECT_POLICIES_BYTES_MAX {
            return Err(AccessRefusal::TooLarge(PROJECT_POLICIES_BYTES_MAX));
        }
        Ok(())
    }

    fn set_policies(&mut self, record: PoliciesRecord) {
        if record.policies.is_empty() {
            self.policies.remove(&record.project);
            Arc::make_mut(&mut self.shared_policies.0).remove(&record.project);
        } else {
            self.policies.put(record).index(self);
        }
    }

    /// Adds the policies of a project of another cluster.
    pub(crate) fn import_policies(&mut self, record: &PoliciesRecord) {
        self.policies.put(record.clone()).index(self);
        // Nodes find by these versions whether their policies are outdated.
        for name in record.policies.keys() {
            self.note_version(Resource::Policy(record.project.clone(), name.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;
    use crate::{Command, Line, Proposal, RecordKey};

    fn put(project: &str, name: &str, bytes: usize) -> Command {
        let (project, name, text) = (project.into(), name.into(), "x".repeat(bytes));
        Command::Access(AccessCommand::PutPolicy { project, name, text })
    }

    fn by_user(state: &mut State, command: Command) -> Vec<Line> {
        let proposal = Proposal { now_ms: 5, key: None, by: Some(r#"{"by":"user:a"}"#.into()), command };
        state.apply(state.revision() + 1, &proposal).ok();
        state.take_audit_lines().collect()
    }

    #[test]
    fn a_replica_that_was_loaded_from_records_continues_the_same_chain() {
        let mut state = Cluster::new(16).state;
        assert!(by_user(&mut state, put("shop", "a", 1))[0].text.contains(r#""outcome":"done""#));
        let record = |key: RecordKey| (key.to_string(), state.record(&key).unwrap().unwrap());
        let mut loaded = State::from_records(state.revision(), state.keys().into_iter().map(record)).unwrap();
        assert_eq!(loaded, state);
        let refused = || Command::DeleteKernel { name: "none".into() };
        let lines = by_user(&mut state, refused());
        assert!(lines[0].seq == 2 && lines[0].text.contains(r#""outcome":"failed""#));
        assert_eq!(by_user(&mut loaded, refused()), lines);
    }

    #[test]
    fn policies_are_limited_and_projects_cannot_take_the_room_of_the_cluster() {
        let mut cluster = Cluster::new(16);
        for number in 0..POLICIES_MAX {
            cluster.run(put("shop", &number.to_string(), PROJECT_BYTES_MAX / POLICIES_MAX)).unwrap();
        }
        let refused = |refusal| Err(Refusal::Access(refusal));
        assert_eq!(cluster.run(put("shop", "more", 0)), refused(AccessRefusal::TooMany(POLICIES_MAX)));
        assert_eq!(
            cluster.run(put("shop", "0", PROJECT_BYTES_MAX / POLICIES_MAX + 1)),
            refused(AccessRefusal::ProjectTooLarge(PROJECT_BYTES_MAX + 1))
        );
        for number in 1..PROJECT_POLICIES_BYTES_MAX / PROJECT_BYTES_MAX {
            cluster.run(put(&format!("project-{number}"), "a", PROJECT_BYTES_MAX)).unwrap();
        }
        assert_eq!(
            cluster.run(put("web", "a", 1)),
            refused(AccessRefusal::TooLarge(PROJECT_POLICIES_BYTES_MAX))
        );
        cluster.run(put("", "a", PROJECT_BYTES_MAX + 1)).unwrap();
    }
}
