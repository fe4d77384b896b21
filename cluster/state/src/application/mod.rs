//! What was applied of each application, so that its users can go back.

pub mod rollout;
pub(crate) mod spread;

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::ProjectStr;
use blixard_api::application::{KeepRevision, Revision};
use blixard_api::watch::ApplicationChange;
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::{Outcome, ProjectRecord, Refusal, Resource, State};

/// Most revisions of one application.
const REVISIONS_MAX: usize = 5;
/// Most bytes that the revisions of one project have together. The oldest ones are dropped.
const PROJECT_BYTES_MAX: usize = 1 << 20;
/// Most bytes of all projects.
const BYTES_MAX: usize = 64 << 20;
/// Bytes that each revision counts in addition to its texts.
const OVERHEAD: usize = 64;

/// A revision of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Name of the application.
    pub application: String,
    /// The revision.
    #[serde(flatten)]
    pub revision: Revision,
}

impl Applied {
    fn bytes(&self) -> usize {
        self.application.len() + self.revision.content.len() + OVERHEAD
    }
}

impl State {
    /// The revisions of an application, the newest first.
    pub fn applied<'a>(
        &'a self,
        project: &ProjectStr,
        application: &'a str,
    ) -> impl Iterator<Item = &'a Revision> {
        let all = self.projects.get(project).into_iter().flat_map(|record| &record.applied);
        all.filter(move |known| known.application == application).map(|known| &known.revision)
    }

    /// The names of the applications of a project that have revisions.
    pub fn applications_of(&self, project: &ProjectStr) -> BTreeSet<String> {
        let all = self.projects.get(project).into_iter().flat_map(|record| &record.applied);
        all.map(|known| known.application.clone()).collect()
    }

    /// Adds a revision to an application, or removes all of them.
    pub(crate) fn keep_revision(
        &mut self,
        project: &ProjectStr,
        application: &str,
        revision: Option<&KeepRevision>,
        now_ms: u64,
    ) -> Outcome {
        let mut record = self.project_record(project);
        let applied = &mut record.applied;
        let mut dropped: BTreeSet<String> = applied.iter().map(|known| known.application.clone()).collect();
        applied.retain(|known| {
            let stays = |new: &KeepRevision| known.revision.complete && known.revision.content != new.content;
            known.application != application || revision.is_some_and(stays)
        });
        if let Some(KeepRevision { complete, content }) = revision {
            let revision = Revision { at_ms: now_ms, complete: *complete, content: content.clone() };
            applied.insert(0, Applied { application: application.to_owned(), revision });
            let (mut same, mut bytes) = (0, 0);
            applied.retain(|known| {
                same += usize::from(known.application == application);
                bytes += known.bytes();
                bytes <= PROJECT_BYTES_MAX && (known.application != application || same <= REVISIONS_MAX)
            });
            let others = self.projects.values().filter(|other| other.name != project);
            let all = others.flat_map(|other| &other.applied).chain(&*applied);
            if all.map(Applied::bytes).sum::<usize>() > BYTES_MAX {
                return Err(Refusal::TooMuchApplied(BYTES_MAX));
            }
        }
        for known in &record.applied {
            dropped.remove(&known.application);
        }
        let done = self.put_project(record)?;
        for name in dropped {
            self.forget_version(Resource::Application(project.to_owned(), name));
        }
        Ok(done)
    }

    /// The applications of a project as watchers see them, in order of name.
    pub(crate) fn application_items(&self, record: &ProjectRecord) -> impl Iterator<Item = Item> {
        let mut newest = BTreeMap::new();
        for applied in &record.applied {
            newest.entry(applied.application.as_str()).or_insert(&applied.revision);
        }
        newest.into_iter().map(|(name, revision)| {
            let (project, name) = (record.name.clone(), name.to_owned());
            let version = self.configured_at(&Resource::Application(project.clone(), name.clone()));
            let (at_ms, complete) = (revision.at_ms, revision.complete);
            Item::Application(ApplicationChange { project, name, at_ms, complete }, version)
        })
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::project::Quota;

    use super::*;
    use crate::testing::Cluster;
    use crate::{Command, RecordKey};

    fn keep(application: &str, content: &str, complete: bool) -> Command {
        let revision = Some(KeepRevision { complete, content: content.into() });
        Command::KeepRevision { project: "shop".into(), application: application.into(), revision }
    }

    fn contents<'a>(cluster: &'a Cluster, application: &'a str) -> Vec<&'a str> {
        cluster.state.applied("shop".into(), application).map(|revision| revision.content.as_str()).collect()
    }

    #[test]
    fn the_previous_revision_is_always_complete_and_different() {
        let mut cluster = Cluster::new(16);
        for (content, complete, all) in [
            ("1", true, vec!["1"]),
            ("2", false, vec!["2", "1"]),
            ("2", true, vec!["2", "1"]),
            ("3", false, vec!["3", "2", "1"]),
            ("4", false, vec!["4", "2", "1"]),
            ("1", true, vec!["1", "2"]),
        ] {
            cluster.run(keep("web", content, complete)).unwrap();
            assert_eq!(contents(&cluster, "web"), all);
        }
    }

    #[test]
    fn the_number_of_revisions_is_limited_and_the_oldest_are_removed() {
        let mut cluster = Cluster::new(16);
        for number in 0..10 {
            cluster.run(keep("web", &number.to_string(), true)).unwrap();
        }
        assert_eq!(contents(&cluster, "web"), ["9", "8", "7", "6", "5"]);
        let long = "x".repeat(PROJECT_BYTES_MAX / 3);
        for application in ["a", "b", "c"] {
            cluster.run(keep(application, &long, true)).unwrap();
        }
        assert_eq!(contents(&cluster, "c").len(), 1);
        assert!(contents(&cluster, "web").is_empty() && contents(&cluster, "a").is_empty());
    }

    #[test]
    fn a_project_is_forgotten_once_it_has_neither_quota_nor_revisions() {
        let mut cluster = Cluster::new(16);
        let set = |quota| Command::SetQuota { project: "shop".into(), quota };
        let quota = Quota { vms: Some(3), ..Quota::default() };
        cluster.run(keep("web", "1", true)).unwrap();
        cluster.run(set(quota)).unwrap();
        assert_eq!((contents(&cluster, "web"), cluster.state.quota("shop".into())), (vec!["1"], quota));
        let forget =
            Command::KeepRevision { project: "shop".into(), application: "web".into(), revision: None };
        cluster.run(forget).unwrap();
        assert_eq!((contents(&cluster, "web").len(), cluster.state.quota("shop".into())), (0, quota));
        cluster.run(set(Quota::default())).unwrap();
        assert_eq!(cluster.state.record(&RecordKey::Project("shop".into())).unwrap(), None);
    }
}
