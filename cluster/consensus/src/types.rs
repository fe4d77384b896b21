//! The types that openraft works with here.

use std::fmt;
use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use openraft::alias;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::state::{NodeId, Outcome, Proposal};

/// Initial capacity for the JSON of a proposal. Most proposals fit.
const USUAL_BYTES: usize = 512;

openraft::declare_raft_types!(
    /// What our log carries, and what applying an entry returns.
    pub Types:
        D = Command,
        R = Applied,
        NodeId = NodeId,
        AsyncRuntime = super::runtime::Runtime,
);

/// A proposal in the log: the JSON bytes that every log stores. The node that proposed it also has the value,
/// until it is applied.
#[derive(Clone)]
pub struct Command {
    json: Arc<[u8]>,
    value: Option<Arc<Mutex<Option<Box<Proposal>>>>>,
}

impl Command {
    /// A proposal of this node.
    ///
    /// # Errors
    /// It cannot be written as JSON.
    pub fn new(proposal: Proposal) -> Result<Self, serde_json::Error> {
        let mut json = Vec::with_capacity(USUAL_BYTES);
        serde_json::to_writer(&mut json, &proposal)?;
        Ok(Self { json: json.into(), value: Some(Arc::new(Mutex::new(Some(Box::new(proposal))))) })
    }

    /// A proposal from another node or from the disk. It is parsed when it is applied.
    pub fn from_bytes(json: &[u8]) -> Self {
        Self { json: json.into(), value: None }
    }

    /// The proposal as JSON.
    pub fn bytes(&self) -> &[u8] {
        &self.json
    }

    /// The proposal, to apply it. All clones then keep only the JSON, because the log holds thousands.
    ///
    /// # Errors
    /// This program does not know the command.
    pub fn take_proposal(&self) -> Result<Box<Proposal>, serde_json::Error> {
        let value = self.value.as_ref().and_then(|value| ignore_poison(value.lock()).take());
        value.map_or_else(|| self.parse(), Ok)
    }

    fn parse(&self) -> Result<Box<Proposal>, serde_json::Error> {
        serde_json::from_slice(&self.json)
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.json.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parse() {
            Ok(proposal) => proposal.fmt(f),
            Err(_) => f.write_str("unknown"),
        }
    }
}

impl PartialEq for Command {
    fn eq(&self, other: &Self) -> bool {
        self.json == other.json
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.parse().map_err(serde::ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(Proposal::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// The result of applying one log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// The entry carried no command.
    Nothing,
    /// The result of the command.
    Command(Box<Outcome>),
}

/// An entry of the log.
pub type Entry = alias::EntryOf<Types>;
/// A leader and its term.
pub type LeaderId = alias::LeaderIdOf<Types>;
/// The position of an entry in the log, with the leader that wrote it.
pub type LogId = alias::LogIdOf<Types>;
/// The vote of a member.
pub type Vote = alias::VoteOf<Types>;
/// The membership, and the entry that defines it.
pub type StoredMembership = alias::StoredMembershipOf<Types>;
/// Which entries and which membership a snapshot contains.
pub type SnapshotMeta = alias::SnapshotMetaOf<Types>;
