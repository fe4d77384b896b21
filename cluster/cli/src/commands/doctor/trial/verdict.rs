//! Judges the answers of the witness. It cannot notice by itself that all of it has gone back, has booted, or
//! has a wrong time. Pure.

use std::time::{Duration, Instant};

use blixard_doctor::{BAD, OK, WARNING};
use blixard_witness::{Check, Outcomes, Testimony, VCPUS};
use serde::Serialize;

/// Init corrects an error of the wall clock of up to a second only gradually.
const WALL_ERROR: Duration = Duration::from_secs(2);
/// How much a monotonic clock may gain, besides a fiftieth of the time.
const GAIN: Duration = Duration::from_millis(100);

/// An answer of the witness, and when this process has asked for it.
pub struct Heard {
    pub testimony: Testimony,
    pub asked: Instant,
    pub asked_unix_ms: u64,
    pub took: Duration,
}

/// The result of one check in one step.
#[derive(Debug, Serialize)]
pub struct Verdict {
    pub check: Check,
    pub state: &'static str,
    pub work: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

/// What a step with the witness has found. `None` is unknown.
#[derive(Debug, Default, Serialize)]
pub struct Measured {
    pub checks: Vec<Verdict>,
    pub standstill_ms: Option<u64>,
    pub huge_percent: Option<u64>,
}

impl Measured {
    /// The checks that have passed, or else the faults.
    pub fn text(&self) -> String {
        let name = |verdict: &Verdict| format!("{:?}", verdict.check).to_lowercase();
        let fault = |verdict| Some(format!("{}: {}", name(verdict), verdict.fault.as_ref()?));
        let faults: Vec<String> = self.checks.iter().filter_map(fault).collect();
        if faults.is_empty() {
            self.checks.iter().map(name).collect::<Vec<_>>().join(", ")
        } else {
            faults.join("; ")
        }
    }
}

/// The worst of these states.
pub fn worst<'a>(states: impl Iterator<Item = &'a str> + Clone) -> &'static str {
    [BAD, WARNING].into_iter().find(|bad| states.clone().any(|state| state == *bad)).unwrap_or(OK)
}

/// What the guest has found itself. A check without work has not passed.
pub fn of_outcomes(outcomes: &Outcomes) -> Vec<Verdict> {
    let verdicts = outcomes.iter().map(|(check, outcome)| {
        let (state, fault) = match &outcome.fault {
            Some(fault) => (BAD, Some(fault.clone())),
            None if outcome.work == 0 => (WARNING, Some("nothing was checked".into())),
            None => (OK, None),
        };
        Verdict { check: *check, state, work: outcome.work, fault }
    });
    verdicts.collect()
}

/// Adds what only a comparison with the answer `before` and with our clocks shows. Without `has_our_clock`,
/// the guest's host may have another time than this computer.
pub fn of_witness(before: Option<&Heard>, now: &Heard, has_our_clock: bool) -> Vec<Verdict> {
    let vcpus = now.testimony.vcpus;
    let lost_vcpu = (vcpus != usize::from(VCPUS)).then(|| format!("the guest has {vcpus} of {VCPUS} vCPUs"));
    let faults = [
        (Check::Registers, BAD, lost_vcpu),
        (Check::Memory, BAD, before.and_then(|before| continuity(&before.testimony, &now.testimony))),
        (Check::Clock, BAD, before.and_then(|before| monotonic_clock(before, now))),
        (Check::Clock, if has_our_clock { BAD } else { WARNING }, wall_clock(now)),
    ];
    let mut verdicts = of_outcomes(&now.testimony.outcomes);
    for (check, state, fault) in faults.into_iter().filter(|(.., fault)| fault.is_some()) {
        if let Some(verdict) = verdicts.iter_mut().find(|it| it.check == check && it.state != BAD) {
            (verdict.state, verdict.fault) = (state, fault);
        }
    }
    verdicts
}

fn continuity(before: &Testimony, now: &Testimony) -> Option<String> {
    if now.life != before.life {
        return Some("the guest has booted instead of continuing".into());
    }
    let (found, wanted) = (now.questions, before.questions.saturating_add(1));
    let other =
        || format!("the guest continues from another moment: this is its answer {found}, not {wanted}");
    (found != wanted).then(other)
}

/// It may lose time, because it stands still with the guest.
fn monotonic_clock(before: &Heard, now: &Heard) -> Option<String> {
    if now.testimony.life != before.testimony.life {
        return None;
    }
    let (then, reading) = (before.testimony.monotonic_ms, now.testimony.monotonic_ms);
    let Some(counted) = reading.checked_sub(then) else {
        return Some(format!("the monotonic clock went back by {} ms", then - reading));
    };
    let passed = now.asked.duration_since(before.asked) + now.took;
    let gained = || format!("the monotonic clock has counted {counted} ms in {} ms", passed.as_millis());
    (Duration::from_millis(counted) > passed + passed / 50 + GAIN).then(gained)
}

fn wall_clock(now: &Heard) -> Option<String> {
    let asked = Duration::from_millis(now.asked_unix_ms);
    let reading = Duration::from_millis(now.testimony.unix_ms);
    let error = reading.abs_diff(reading.clamp(asked, asked + now.took));
    let side = if reading < asked { "behind" } else { "ahead of" };
    let wrong = || format!("the wall clock is {} ms {side} that of this computer", error.as_millis());
    // In a guest that answers slowly, the time that its host has sent was late too.
    (error > WALL_ERROR + now.took).then(wrong)
}

#[cfg(test)]
mod tests {
    use blixard_witness::Outcome;

    use super::*;

    /// What is wrong with an answer ten seconds after another one.
    fn faults(has_our_clock: bool, change: fn(&mut Testimony)) -> String {
        let (begin, checks) = (Instant::now(), [Check::Clock, Check::Memory, Check::Registers]);
        let heard = |questions, ms| Heard {
            testimony: Testimony {
                questions,
                vcpus: 2,
                monotonic_ms: ms,
                unix_ms: ms + 50,
                outcomes: checks.map(|check| (check, Outcome { work: 1, fault: None })).into(),
                ..Testimony::default()
            },
            asked: begin + Duration::from_millis(ms),
            asked_unix_ms: ms,
            took: Duration::from_millis(100),
        };
        let (before, mut now) = (heard(1, 10_000), heard(2, 20_000));
        change(&mut now.testimony);
        let checks = of_witness(Some(&before), &now, has_our_clock);
        let state = worst(checks.iter().map(|check| check.state));
        format!("{state} {}", Measured { checks, ..Measured::default() }.text())
    }

    #[test]
    fn a_guest_that_has_stood_still_passes() {
        assert_eq!(faults(true, |now| now.monotonic_ms = 10_001), "ok clock, memory, registers");
        assert_eq!(faults(true, |now| now.unix_ms -= 1000), "ok clock, memory, registers");
    }

    #[test]
    fn what_the_guest_cannot_notice_is_a_fault_too() {
        type Change = fn(&mut Testimony);
        let cases: [(Change, &str); 8] = [
            (|now| now.life = 1, "bad memory: the guest has booted"),
            (|now| now.questions = 3, "bad memory: the guest continues from another moment"),
            (|now| now.vcpus = 1, "bad registers: the guest has 1 of 2 vCPUs"),
            (|now| now.monotonic_ms = 9000, "bad clock: the monotonic clock went back by 1000 ms"),
            (|now| now.monotonic_ms = 21_000, "bad clock: the monotonic clock has counted 11000 ms"),
            (|now| now.unix_ms = 16_000, "bad clock: the wall clock is 4000 ms behind"),
            (|now| now.unix_ms = 24_100, "bad clock: the wall clock is 4000 ms ahead"),
            (|now| now.outcomes.entry(Check::Memory).or_default().work = 0, "warning memory: nothing"),
        ];
        for (change, expected) in cases {
            assert!(faults(true, change).starts_with(expected), "{}", faults(true, change));
        }
    }

    #[test]
    fn the_time_of_another_host_is_a_warning_and_hides_no_fault() {
        assert!(faults(false, |now| now.unix_ms = 0).starts_with("warning clock: the wall clock"));
        let both = |now: &mut Testimony| {
            now.unix_ms = 0;
            now.outcomes.entry(Check::Clock).or_default().fault = Some("vCPU 1: back".into());
        };
        assert_eq!(faults(false, both), "bad clock: vCPU 1: back");
    }
}
