//! What the witness answers. `blixard doctor --try --long` runs that program in its guests, and reads this.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The number of vCPUs that the witness watches.
pub const VCPUS: u8 = 2;

/// What the witness checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// No clock goes back on any vCPU.
    Clock,
    /// Each page has what was last written to it.
    Memory,
    /// Registers keep their values.
    Registers,
    /// Each flushed block reads back.
    Disk,
    /// One TCP connection carries numbered records there and back.
    Stream,
}

/// The result of a check since the last answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// How many readings, pages, rounds, blocks or records were right.
    pub work: u64,
    /// The first one that was not. The text has no name and no address.
    pub fault: Option<String>,
}

/// The results of the checks that a command makes.
pub type Outcomes = BTreeMap<Check, Outcome>;

/// The answer of the command `watch`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Testimony {
    /// A random number that the process has chosen at its start.
    pub life: u64,
    /// How many questions the process has got, with this one.
    pub questions: u64,
    /// The number of the last block that it has flushed.
    pub flushed: u64,
    /// How many vCPUs it has found, up to [`VCPUS`].
    pub vcpus: usize,
    /// The time since its start by the monotonic clock, in milliseconds.
    pub monotonic_ms: u64,
    /// The wall clock, in milliseconds of Unix time.
    pub unix_ms: u64,
    /// All checks but [`Check::Stream`].
    pub outcomes: Outcomes,
}

/// The answer of the command `follow`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The longest time between two packets of the witness since the last answer, in milliseconds.
    pub silence_ms: u64,
    /// [`Check::Stream`].
    pub outcomes: Outcomes,
}
