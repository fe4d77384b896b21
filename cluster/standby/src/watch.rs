//! Decides when a copy is current and when it is behind. Pure.
//!
//! An armed VMM completes no write once the copy's age exceeds the bound. So it is armed before the log says
//! `Current`, and stays armed until the log has a higher claim, under which that entry would be refused.

use std::time::{Duration, Instant};

/// How long all must go well before a copy that has failed is current again.
const PROBATION: Duration = Duration::from_secs(30);

/// How the copy relates to the disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Likeness {
    /// The standby was not asked yet.
    Unknown,
    /// It has no cut with all disks, or has lost a cut that it had confirmed.
    Missing,
    /// It has a cut, but the writes since then are not known.
    Differs,
    /// It has the cut with this number, and all writes since then are tracked.
    Follows(u64),
}

/// What the source knows.
#[derive(Debug, Clone, Copy)]
pub struct Facts {
    /// The claim in the log.
    pub claim: u64,
    /// Whether the log calls the copy current.
    pub is_current: bool,
    /// The most that a failover may lose.
    pub bound: Duration,
    /// Whether a VMM writes to the disks.
    pub runs: bool,
    /// No VMM can begin that knows nothing of the claim.
    pub is_settled: bool,
    /// The claim with which that VMM is armed.
    pub armed: Option<u64>,
    /// When the oldest tracked write was made that the copy lacks.
    pub oldest: Option<Instant>,
    /// How the copy relates to the disks.
    pub likeness: Likeness,
}

/// What the source does next. Entries and requests name [`Facts::claim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Nothing, until a fact changes or this moment comes.
    Wait(Option<Instant>),
    /// Arm the VMM.
    Arm,
    /// Disarm the VMM.
    Disarm,
    /// Propose `Current` with the cut of this number.
    Current(u64),
    /// Propose `Behind`.
    Behind,
}

/// The memory of these decisions.
#[derive(Debug, Default)]
pub struct Watch {
    /// A `Current` under this claim may still enter the log.
    proposed: Option<u64>,
    /// The copy is on probation until then.
    not_before: Option<Instant>,
}

impl Watch {
    /// Notes that a cut has failed. That only extends a probation.
    pub fn failed(&mut self, now: Instant) {
        self.not_before = self.not_before.map(|_| now + PROBATION);
    }

    /// Decides. A step that has failed is returned again.
    pub fn step(&mut self, facts: &Facts, now: Instant) -> Step {
        let Facts { claim, is_current, bound, runs, is_settled, armed, oldest, likeness } = *facts;
        // The other half is the time for the entry, so that a dead standby stalls no write.
        let due = oldest.map(|oldest| oldest + bound / 2);
        let is_late = due.is_some_and(|due| due <= now);
        let is_bad = is_late || matches!(likeness, Likeness::Missing | Likeness::Differs);
        let is_promised = is_current || self.proposed == Some(claim);
        if is_bad && (is_promised || armed == Some(claim)) {
            self.not_before = is_late.then_some(now + PROBATION).or(self.not_before);
            return Step::Behind;
        }
        if is_late {
            self.failed(now);
        }
        // A VMM with a higher claim knows more than this replica of the log.
        let needs_arming = runs && armed.is_none_or(|armed| armed < claim);
        if is_promised && needs_arming {
            return Step::Arm;
        }
        if !is_promised && armed.is_some_and(|armed| armed < claim) {
            return Step::Disarm;
        }
        self.not_before = self.not_before.filter(|until| *until > now);
        match likeness {
            Likeness::Follows(cut) if !is_current && !is_bad && is_settled && self.not_before.is_none() => {
                if needs_arming {
                    return Step::Arm;
                }
                self.proposed = Some(claim);
                Step::Current(cut)
            }
            _ => Step::Wait(due.filter(|due| *due > now).into_iter().chain(self.not_before).min()),
        }
    }
}
