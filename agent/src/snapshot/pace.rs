//! How much a guest is slowed while its disks are copied. Pure.
//!
//! Disks are copied in cycles. If the guest writes more than half of what a cycle can copy again, the cycles
//! become short pauses, between which the guest runs ever more briefly. Only if that is not enough do they
//! get longer. So the copy always ends, and no pause has to make up for a long time.

use std::time::Duration;

/// How long a cycle copies.
const CYCLE: Duration = Duration::from_millis(40);
/// The time in which the guest runs is halved at most so often, down to about a millisecond.
const HALVINGS: u32 = 5;
/// So many cycles are judged together, because guests write in bursts.
const CYCLES_JUDGED: u32 = 4;

/// What a cycle that did not complete the copy has done, in pieces of disks.
#[derive(Debug, Clone, Copy)]
pub struct Cycle {
    /// Pieces that were copied again; `None` if it has read steps for the first time instead.
    pub copied_again: Option<u64>,
    /// Pieces that the guest has made stale until the next cycle.
    pub made_stale: u64,
}

/// The state of one copy.
#[derive(Debug, Default)]
pub struct Pace {
    /// 0 while the guest runs freely.
    level: u32,
    /// The cycles that are not judged yet, and their sums.
    cycles: u32,
    copied_again: u64,
    made_stale: u64,
    /// What the last cycle with stale pieces has copied.
    capacity: u64,
}

impl Pace {
    /// How long the next cycle copies.
    pub fn cycle_time(&self) -> Duration {
        (HALVINGS..self.level).fold(CYCLE, |time, _| time.saturating_add(time / 4))
    }

    /// How long the guest runs before the next cycle; `None` if it runs during that too.
    pub fn run_time(&self) -> Option<Duration> {
        (self.level > 0).then(|| CYCLE / (1 << self.level.min(HALVINGS)))
    }

    /// Slows the guest at least a little, because a pause that should have been the last was too short.
    pub fn slow_down(&mut self) {
        self.level = self.level.max(1);
    }

    /// Takes the result of a cycle into account.
    pub fn after(&mut self, Cycle { copied_again, made_stale }: Cycle) {
        let Some(copied_again) = copied_again else {
            // Each step is read once, so a guest cannot repeat this forever.
            if made_stale.saturating_mul(8) < self.capacity {
                self.level = self.level.saturating_sub(1);
            }
            return;
        };
        (self.cycles, self.capacity) = (self.cycles + 1, copied_again);
        self.copied_again += copied_again;
        self.made_stale += made_stale;
        if self.cycles == CYCLES_JUDGED {
            self.level += u32::from(2 * self.made_stale > self.copied_again);
            (self.cycles, self.copied_again, self.made_stale) = (0, 0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies 10,000 stale pieces at 3 in a millisecond, while a guest writes so many. Returns the last pace.
    fn copy_beside(per_ms: u64) -> Pace {
        let (mut pace, mut stale) = (Pace::default(), 10_000_u64);
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap();
        for _ in 0..5000 {
            let copied = 3 * ms(pace.cycle_time());
            if stale <= copied {
                return pace;
            }
            let made_stale = per_ms * ms(pace.run_time().unwrap_or(pace.cycle_time()));
            stale = stale - copied + made_stale;
            pace.after(Cycle { copied_again: Some(copied), made_stale });
        }
        panic!("the copy does not end: {pace:?}");
    }

    #[test]
    fn a_guest_is_slowed_only_as_much_as_the_copy_needs() {
        assert_eq!(copy_beside(1).run_time(), None);
        assert_eq!(copy_beside(5).run_time(), Some(CYCLE / 4));
        assert_eq!(copy_beside(50).cycle_time(), CYCLE);
        assert!(copy_beside(200).cycle_time() < Duration::from_millis(200));
        assert!(copy_beside(10_000).cycle_time() > CYCLE);
    }

    #[test]
    fn a_guest_that_has_calmed_down_runs_freely_while_the_rest_is_read() {
        let mut pace = copy_beside(50);
        (0..HALVINGS).for_each(|_| pace.after(Cycle { copied_again: None, made_stale: 50 }));
        assert!(pace.run_time().is_some());
        (0..HALVINGS).for_each(|_| pace.after(Cycle { copied_again: None, made_stale: 1 }));
        assert_eq!(pace.run_time(), None);
    }
}
