//! Decides after each round of a live move whether to pause the guest, to slow it, or to give up. Pure.
//!
//! A round copies what the guest has written during the round before. So its size and time predict the pause.

use std::time::Duration;

/// A pause of this length is good.
const PAUSE_GOAL: Duration = Duration::from_millis(20);
/// Further rounds cannot shorten such a pause noticeably.
const PAUSE_LEAST: Duration = Duration::from_millis(2);
/// A pause of this length is accepted when the rounds no longer shrink.
pub(super) const PAUSE_ACCEPTED: Duration = Duration::from_millis(300);
/// Longest time for all rounds after the first.
pub(super) const ROUNDS_TIME_MAX: Duration = Duration::from_secs(600);
/// The time of a round of this size shows the rate of the link. That of smaller ones is mostly latency.
const MEASURABLE_BYTES: u64 = 4 << 20;
/// An idle guest writes about this much, so a throttle does not shrink such a round.
const IDLE_BYTES: u64 = 256 << 10;
/// Rounds in a row that must fail to shrink. A throttle shows only in the second round after it.
const FLAT_ROUNDS: u32 = 2;
/// Most rounds in a row that fail to shrink while the pause waits for a small one.
const FLAT_ROUNDS_MAX: u32 = 6;
/// The steps of the throttle in percent.
const THROTTLES: [u8; 7] = [30, 50, 70, 80, 90, 95, 99];

/// What a round has copied of memory and disks, until the target had confirmed it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    pub bytes: u64,
    pub time: Duration,
}

/// What follows a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    Round,
    /// Another round, with vCPUs that sleep for this share of the time.
    Throttle(u8),
    Pause,
    GiveUp,
}

/// What the rounds so far have shown.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The newest round that shows the rate, or else the first.
    measured: Option<Round>,
    /// Bytes of the newest round that has shrunk.
    smallest: u64,
    /// Rounds since then, or since the last step of the throttle.
    flat: u32,
    throttle: u8,
    /// Time of all rounds after the first, which copies all memory.
    spent: Duration,
}

impl Pacing {
    /// Notes that the guest has run without a round. The next one is larger, and the rounds can shrink again.
    pub fn after_break(&mut self) {
        self.smallest = u64::MAX;
    }

    pub fn after(&mut self, round: Round) -> Next {
        let before = if self.measured.is_some() { self.smallest } else { u64::MAX };
        self.spent += self.measured.map_or(Duration::ZERO, |_| round.time);
        if self.measured.is_none() || round.bytes >= MEASURABLE_BYTES {
            self.measured = Some(round);
        }
        if round.bytes < before - before / 4 {
            (self.smallest, self.flat) = (round.bytes, 0);
        } else {
            self.flat += 1;
        }
        let pause = self.predict(round);
        let is_accepted = pause <= PAUSE_ACCEPTED || round.bytes <= IDLE_BYTES;
        if self.spent >= ROUNDS_TIME_MAX {
            return if is_accepted { Next::Pause } else { Next::GiveUp };
        }
        if pause <= PAUSE_GOAL {
            // Such a round costs little, and each one that shrinks the rest shortens the pause.
            return if pause > PAUSE_LEAST && self.flat == 0 { Next::Round } else { Next::Pause };
        }
        if self.flat < FLAT_ROUNDS {
            return Next::Round;
        }
        if is_accepted {
            // A guest that writes in bursts leaves a large rest after a long round.
            let is_burst = round.bytes / 2 > self.smallest && self.flat < FLAT_ROUNDS_MAX;
            return if is_burst { Next::Round } else { Next::Pause };
        }
        let Some(step) = THROTTLES.into_iter().find(|step| *step > self.throttle) else { return Next::Round };
        (self.throttle, self.flat) = (step, 0);
        Next::Throttle(step)
    }

    /// The time for a round of this size, without the latency that every round has.
    fn predict(&self, round: Round) -> Duration {
        let Round { bytes, time } = self.measured.unwrap_or(round);
        let micros = time.as_micros().saturating_mul(round.bytes.into()) / u128::from(bytes.max(1));
        Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX)).min(round.time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[derive(Debug)]
    struct End {
        next: Next,
        rounds: u32,
        throttle: u8,
        /// The time that the rest would take.
        pause: Duration,
        time: Duration,
    }

    /// Moves a guest of 2 GiB that rewrites `hot` bytes at `writes` bytes a second.
    fn play(link: u64, latency_ms: u64, hot: u64, writes: u64) -> End {
        let time_of = |bytes: u64| Duration::from_micros(bytes * 1_000_000 / link + latency_ms * 1000);
        let (mut pacing, mut bytes, mut throttle, mut all) =
            (Pacing::default(), 2048 * MIB, 0, Duration::ZERO);
        for rounds in 1.. {
            let time = time_of(bytes);
            let next = pacing.after(Round { bytes, time });
            let running_ms = u64::try_from(time.as_millis()).unwrap() * u64::from(100 - throttle) / 100;
            (bytes, all) = ((writes * running_ms / 1000).min(hot), all + time);
            match next {
                Next::Round => {}
                Next::Throttle(percent) => throttle = percent,
                Next::Pause | Next::GiveUp => {
                    return End { next, rounds, throttle, pause: time_of(bytes), time: all };
                }
            }
        }
        panic!("too many rounds")
    }

    #[test]
    fn a_guest_that_writes_slower_than_the_link_gets_a_short_pause_and_no_throttle() {
        for writes in [0, MIB, 300 * MIB, 700 * MIB] {
            let end = play(1000 * MIB, 1, 1024 * MIB, writes);
            assert!(end.next == Next::Pause && end.throttle == 0 && end.pause <= PAUSE_GOAL, "{end:?}");
            assert!(end.rounds < 20, "{end:?}");
        }
    }

    #[test]
    fn a_small_set_of_hot_pages_is_accepted_without_a_throttle() {
        let end = play(100 * MIB, 1, 20 * MIB, 5000 * MIB);
        assert!(end.next == Next::Pause && end.throttle == 0 && end.rounds <= 4, "{end:?}");
    }

    #[test]
    fn a_guest_that_writes_faster_than_the_link_is_slowed_as_far_as_needed() {
        for (writes, most) in [(120 * MIB, 50), (800 * MIB, 95)] {
            let end = play(100 * MIB, 1, 500 * MIB, writes);
            assert!(end.next == Next::Pause && end.pause <= PAUSE_ACCEPTED, "{end:?}");
            assert!((1..=most).contains(&end.throttle), "{end:?}");
        }
    }

    /// What follows the last of these rounds, which are given in KiB, on a link with 10 MB a second.
    fn after(pacing: &mut Pacing, rounds: &[u64]) -> Next {
        let round = |kib: &u64| Round { bytes: kib << 10, time: Duration::from_micros(kib * 100) };
        rounds.iter().map(|kib| pacing.after(round(kib))).fold(Next::GiveUp, |_, next| next)
    }

    #[test]
    fn rounds_go_on_while_they_shrink_also_after_a_break() {
        let mut pacing = Pacing::default();
        assert_eq!(after(&mut pacing, &[100_000, 190, 130]), Next::Round);
        assert_eq!(after(&mut pacing, &[120]), Next::Pause);
        pacing.after_break();
        assert_eq!(after(&mut pacing, &[2500, 1500, 800]), Next::Round);
        assert_eq!(after(&mut pacing, &[800, 800]), Next::Pause);
    }

    #[test]
    fn the_pause_waits_for_the_end_of_a_burst_but_not_for_long() {
        assert_eq!(after(&mut Pacing::default(), &[100_000, 400, 400, 1500]), Next::Round);
        assert_eq!(after(&mut Pacing::default(), &[100_000, 400, 400, 1500, 500]), Next::Pause);
        let mut pacing = Pacing::default();
        after(&mut pacing, &[100_000, 400]);
        assert_eq!(after(&mut pacing, &[1500; 6]), Next::Pause);
    }

    #[test]
    fn latency_alone_causes_no_throttle() {
        let end = play(100 * MIB, 700, 100 * MIB, 2 * MIB);
        assert!(end.next == Next::Pause && end.throttle == 0, "{end:?}");
    }

    #[test]
    fn a_move_gives_up_ten_minutes_after_its_first_round() {
        let end = play(2 * MIB, 1, 20 * MIB, 5000 * MIB);
        assert_eq!((end.next, end.throttle), (Next::GiveUp, 99));
        assert!((1024 + 600..1024 + 620).contains(&end.time.as_secs()), "{end:?}");
    }
}
