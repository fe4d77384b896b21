//! Notifiers, and the problems that they are told about.
//!
//! The leader compares [`State::problems`] with the open *incidents*, and logs each beginning and end. An
//! incident stays until all notifiers have been told its end, so neither a new leader nor a server that is
//! down loses a notice. Without a notifier nothing is recorded.

mod apply;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::ProjectName;
use blixard_api::notify::{Notice, NotifierKind, Problem, ProblemKind};
use serde::{Deserialize, Serialize};

pub use self::problems::Found;
use crate::changes::Item;
pub use crate::secret::OF_NOTIFIERS as SECRETS;
use crate::secret::Sealed;
use crate::table::{Record, owns};
use crate::{Command, Resource, State};

owns!(NotifierRecord, IncidentRecord);

/// Maximum number of notifiers.
const NOTIFIERS_MAX: usize = 20;
/// Maximum number of open incidents of one kind. Further problems begin when others have ended.
const OPEN_MAX: usize = 200;
/// Maximum number of ended incidents that wait for a notifier. The oldest are dropped.
const ENDED_MAX: usize = 500;

/// Most notices of one message. It has whole entries, so an entry has at most as many.
const BATCH_MAX: usize = 40;

/// What identifies a problem.
pub type ProblemKey = (ProblemKind, Option<ProjectName>, String);

/// The key of a problem.
pub fn key_of(problem: &Problem) -> ProblemKey {
    (problem.kind, problem.project.clone(), problem.subject.clone())
}

/// The settings of a notifier that are not secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notifier {
    /// Name.
    pub name: String,
    /// The form of its messages.
    pub kind: NotifierKind,
    /// Scheme, host and port of its URL.
    pub server: String,
    /// The recipients of mail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
}

/// A notifier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifierRecord {
    /// Its settings.
    pub notifier: Notifier,
    /// The revision at which it was added. It is not told about problems that had ended by then.
    pub added: u64,
    /// It has got the notices up to this revision.
    pub told: u64,
    /// When that was, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_at_ms: Option<u64>,
    /// Why the first attempt since then has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl Record for NotifierRecord {
    type Key = String;

    fn key(&self) -> String {
        self.notifier.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// When something was logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logged {
    /// The revision.
    pub revision: u64,
    /// The time, in milliseconds of Unix time.
    pub at_ms: u64,
}

/// One occurrence of a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncidentRecord {
    /// A number above those of all other records.
    pub number: u64,
    /// The problem at its beginning.
    pub problem: Problem,
    /// Its beginning.
    pub began: Logged,
    /// Its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Logged>,
}

impl Record for IncidentRecord {
    type Key = u64;

    fn key(&self) -> u64 {
        self.number
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

impl IncidentRecord {
    /// Its id in notices. Numbers alone are used again.
    fn id(&self) -> String {
        format!("{}-{}", self.began.revision, self.number)
    }

    fn notice(&self, ended: Option<Logged>) -> Notice {
        let (problem, ended_at_ms) = (self.problem.clone(), ended.map(|end| end.at_ms));
        Notice { id: self.id(), problem, began_at_ms: self.began.at_ms, ended_at_ms }
    }
}

/// A command about notifiers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotifyCommand {
    /// Adds a notifier with its encrypted settings. One that it replaces passes on what it has yet to get.
    Put(Notifier, Sealed),
    /// Removes a notifier.
    Delete(String),
    /// The leader has seen problems begin and end. What is known already has no effect.
    Note {
        /// The new problems.
        begun: Vec<Problem>,
        /// The ids of the incidents that have ended.
        ended: Vec<String>,
    },
    /// A notifier has got the notices up to this revision.
    Told(String, u64),
    /// A notifier cannot be reached, for this reason.
    Failed(String, String),
}

impl NotifyCommand {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Put(..) => "put_notifier",
            Self::Delete(_) => "delete_notifier",
            Self::Note { .. } => "note_problems",
            Self::Told(..) | Self::Failed(..) => "notified",
        }
    }

    pub(crate) fn configures(&self) -> Option<Resource> {
        match self {
            Self::Put(Notifier { name, .. }, _) | Self::Delete(name) => {
                Some(Resource::Notifier(name.clone()))
            }
            Self::Note { .. } | Self::Told(..) | Self::Failed(..) => None,
        }
    }
}

impl From<NotifyCommand> for Command {
    fn from(command: NotifyCommand) -> Self {
        Self::Notify(Box::new(command))
    }
}

/// Why a command about notifiers is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotifyRefusal {
    /// There is no notifier of this name.
    #[error("there is no notifier {0:?}")]
    Unknown(String),
    /// There are too many.
    #[error("the limit of {0} notifiers is reached")]
    TooMany(usize),
}

/// For how long a problem must be absent to count as ended, in milliseconds.
const END_MS: u64 = 2000;
/// After a longer time without a look, as between two terms of a leader, nothing is known to have lasted.
const GAP_MS: u64 = 10_000;

/// The leader's memory of when it first saw each difference between problems and incidents.
#[derive(Debug, Default)]
pub struct Watch {
    since_ms: BTreeMap<(ProblemKey, bool), u64>,
    looked_ms: u64,
}

impl Watch {
    /// The command for the differences that have lasted long enough, if there are any. `steady_ms` is a time
    /// that never goes back.
    pub fn look(&mut self, state: &State, steady_ms: u64, unix_ms: u64) -> Option<Command> {
        let mut before = std::mem::take(&mut self.since_ms);
        if steady_ms.saturating_sub(std::mem::replace(&mut self.looked_ms, steady_ms)) > GAP_MS {
            before.clear();
        }
        state.notifiers().next()?;
        let mut has_lasted = |key: ProblemKey, is_present: bool, wanted_ms: u64| {
            let key = (key, is_present);
            let since_ms = before.get(&key).copied().unwrap_or(steady_ms);
            self.since_ms.insert(key, since_ms);
            steady_ms.saturating_sub(since_ms) >= wanted_ms
        };
        let open: BTreeMap<_, _> = state.open_incidents().map(|it| (key_of(&it.problem), it)).collect();
        let mut counts = BTreeMap::<ProblemKind, usize>::new();
        open.keys().for_each(|key| *counts.entry(key.0).or_default() += 1);
        let (mut present, mut begun) = (BTreeSet::new(), Vec::new());
        for Found { problem, patience_ms } in state.problems(unix_ms) {
            let key = key_of(&problem);
            let is_new = present.insert(key.clone()) && !open.contains_key(&key);
            let count = counts.entry(problem.kind).or_default();
            if is_new
                && has_lasted(key, true, patience_ms)
                && *count < OPEN_MAX
                && begun.len() < BATCH_MAX / 2
            {
                *count += 1;
                begun.push(problem);
            }
        }
        let absent = open.into_iter().filter(|(key, _)| !present.contains(key));
        let mut ended: Vec<_> =
            absent.filter(|(key, _)| has_lasted(key.clone(), false, END_MS)).map(|(_, it)| it.id()).collect();
        ended.truncate(BATCH_MAX / 2);
        (!begun.is_empty() || !ended.is_empty()).then(|| NotifyCommand::Note { begun, ended }.into())
    }
}

impl State {
    /// The notifiers in order of name.
    pub fn notifiers(&self) -> impl Iterator<Item = &Arc<NotifierRecord>> {
        self.notifiers.values()
    }

    /// A notifier.
    ///
    /// # Errors
    /// There is none of this name.
    pub fn notifier(&self, name: &str) -> Result<&Arc<NotifierRecord>, NotifyRefusal> {
        self.notifiers.get(name).ok_or_else(|| NotifyRefusal::Unknown(name.to_owned()))
    }

    fn open_incidents(&self) -> impl Iterator<Item = &Arc<IncidentRecord>> {
        self.incidents.values().filter(|incident| incident.ended.is_none())
    }

    /// The beginnings and ends that a notifier has yet to get, each with its revision.
    fn untold<'a>(
        &'a self,
        notifier: &'a NotifierRecord,
    ) -> impl Iterator<Item = (u64, &'a IncidentRecord, Option<Logged>)> {
        let all = self.incidents.values().map(Arc::as_ref);
        let own = all.filter(|it| it.ended.is_none_or(|end| end.revision > notifier.added));
        let changes = own.flat_map(|it| {
            let end = it.ended.map(|end| (end.revision, it, Some(end)));
            std::iter::once((it.began.revision, it, None)).chain(end)
        });
        changes.filter(|(revision, ..)| *revision > notifier.told)
    }

    /// How many notices a notifier has yet to get.
    pub fn notice_count(&self, notifier: &NotifierRecord) -> usize {
        self.untold(notifier).count()
    }

    /// The oldest of these notices for one message, and the revision up to which they are complete.
    pub fn notices(&self, notifier: &NotifierRecord) -> (Vec<Notice>, u64) {
        let mut all: Vec<_> = self.untold(notifier).collect();
        all.sort_by_key(|(revision, incident, _)| (*revision, incident.problem.kind));
        let (mut notices, mut until) = (Vec::new(), notifier.told);
        for entry in all.chunk_by(|one, next| one.0 == next.0) {
            if !notices.is_empty() && notices.len() + entry.len() > BATCH_MAX {
                break;
            }
            for (revision, incident, ended) in entry {
                notices.push(incident.notice(*ended));
                until = *revision;
            }
        }
        (notices, until)
    }
}

#[cfg(test)]
pub(crate) mod tests;
