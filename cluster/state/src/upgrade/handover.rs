//! Gives all members one converted state.
//!
//! Members stop with their stored states at different entries, and today's rules only approximate those of
//! the old entries that follow. If each member converted its own state, the replicas could differ. So the
//! leader converts its state and sends the records through the log, and every member replaces its own.
//!
//! All progress is in the state, so a member can crash at any entry. A new leader begins again.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{convert, is_old};
use crate::changes::Item;
use crate::table::{Record, Unguarded};
use crate::{Answer, Command, Outcome, RecordError, RecordKey, Refusal, Resource, State, invariants};

/// An entry of a hand-over. Its `attempt` is the revision of its [`Self::Begin`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Handover {
    /// Drops an unfinished attempt. The state refuses all other commands until this one ends.
    Begin,
    /// One converted record.
    Record {
        /// The attempt.
        attempt: u64,
        /// The record.
        record: HandedRecord,
    },
    /// Replaces the state by the records of the attempt.
    End {
        /// The attempt.
        attempt: u64,
        /// How many records it has.
        count: usize,
    },
}

impl From<Handover> for Command {
    fn from(entry: Handover) -> Self {
        Self::Handover(Box::new(entry))
    }
}

/// A record that waits for the end of the hand-over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandedRecord {
    /// Its stored key.
    pub key: String,
    /// Not a text, so that the node finds the values that it must encrypt.
    pub value: Value,
}

impl Record for HandedRecord {
    type Key = String;

    fn key(&self) -> String {
        self.key.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// Whether a hand-over has begun and not ended.
pub fn is_under_way(state: &State) -> bool {
    attempt(state) > 0
}

fn attempt(state: &State) -> u64 {
    state.cluster().map_or(0, |cluster| cluster.handover)
}

/// Outside the log: converts an old state, and drops an unfinished hand-over. Only for a state that no other
/// member continues.
pub fn convert_alone(state: &mut State) {
    set_attempt(state, 0);
    if is_old(state) {
        convert(state);
    }
}

/// The records of this state in today's format.
///
/// # Errors
/// [`RecordError::Encode`].
pub fn records(mut state: State) -> Result<Vec<HandedRecord>, RecordError> {
    set_attempt(&mut state, 0);
    convert(&mut state);
    let handed = |key: RecordKey| {
        let value = serde_json::from_slice(&state.record(&key)?.unwrap_or_default());
        let value = value.map_err(|source| RecordError::Encode { key: key.to_string(), source })?;
        Ok(HandedRecord { key: key.to_string(), value })
    };
    state.keys().into_iter().map(handed).collect()
}

fn set_attempt(state: &mut State, attempt: u64) {
    for key in state.handed.keys().cloned().collect::<Vec<_>>() {
        state.handed.remove(&key);
    }
    if let Some(cluster) = state.cluster.edit_if(&(), |cluster| cluster.handover != attempt) {
        cluster.handover = attempt;
    }
}

pub(crate) fn apply(state: &mut State, entry: &Handover) -> Outcome {
    let present = attempt(state);
    match entry {
        Handover::Begin => set_attempt(state, state.revision()),
        Handover::Record { attempt, record } if *attempt == present => drop(state.handed.put(record.clone())),
        Handover::End { attempt, count } if *attempt == present => {
            let next = received(state, *count);
            set_attempt(state, 0);
            replace(state, next.map_err(Refusal::NotConverted)?);
        }
        Handover::Record { .. } | Handover::End { .. } => return Err(Refusal::Converting),
    }
    Ok(Answer::Done)
}

fn received(state: &State, count: usize) -> Result<State, String> {
    if state.handed.len() != count {
        return Err(format!("{} of {count} records have arrived", state.handed.len()));
    }
    let records = state.handed.values().map(|it| (it.key.clone(), it.value.to_string().into_bytes()));
    let next = State::from_records(state.revision(), records).map_err(|error| error.to_string())?;
    let broken = invariants::broken(&next);
    if broken.is_empty() { Ok(next) } else { Err(broken.join("; ")) }
}

fn replace(state: &mut State, mut next: State) {
    let stored = state.take_changed().into_iter().chain(state.keys());
    for key in stored.chain(next.keys()) {
        next.mark(key);
    }
    next.note_removed_since(state);
    next.note_version(Resource::Cluster);
    *state = next;
}

#[cfg(test)]
#[path = "handover_test.rs"]
mod tests;
