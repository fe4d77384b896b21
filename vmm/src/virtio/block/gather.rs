//! Decides whether a disk waits for further requests before it answers those that it has served.
//!
//! A disk that keeps up with its driver serves one request at a time, so each costs the guest a kick and an
//! interrupt. These take longer than a request to the host's page cache. If the disk holds its answers back
//! for a moment, a driver with a deep queue adds more requests without a kick, and all share one interrupt.
//!
//! A driver that needs the answers adds nothing. After each such wait the disk skips twice as many waits.

/// A wait lasts as long as this many small requests. The guest prepares its requests on the same kind of
/// processor, so this fits slow and fast hosts.
const PATIENCE: u64 = 16;
/// Longest wait in nanoseconds.
const WAIT_MAX: u64 = 2_000_000;
/// The time of a larger request in bytes says little about the speed of the processor.
const SMALL_BYTES: usize = 4096;
/// Most successful waits before an answer.
const WAITS_MAX: u32 = 16;
/// With fewer successful waits before an answer, the gain does not make up for the last wait.
const WAITS_MIN: u32 = 8;
/// Most answers between two attempts.
const SKIPS_MAX: u32 = 255;

/// What a disk has learned about its driver.
#[derive(Debug)]
pub(super) struct Gather {
    /// Estimate of the median time of a small request in nanoseconds. Each moves it by a sixteenth.
    median: Option<u64>,
    /// Successful waits in a row.
    found: u32,
    /// Answers between the last attempt and the next one.
    skips: u32,
    skips_left: u32,
}

impl Gather {
    /// Begins without waits, so that none delays the start of a guest.
    pub fn new() -> Self {
        Self { median: None, found: 0, skips: SKIPS_MAX, skips_left: SKIPS_MAX }
    }

    /// Records that the page cache has served a request.
    pub fn served(&mut self, bytes: usize, nanoseconds: u64) {
        if (1..=SMALL_BYTES).contains(&bytes) {
            let median = self.median.unwrap_or(nanoseconds);
            let step = median / 16 + 1;
            self.median = Some(nanoseconds.clamp(median.saturating_sub(step), median.saturating_add(step)));
        }
    }

    /// Called when the queue is empty and answers are due. `poll` polls the queue for at most the given
    /// nanoseconds. Returns true if a request has arrived, and false if the disk must answer now.
    ///
    /// # Errors
    /// Those of `poll`.
    pub fn wait<E>(&mut self, poll: impl FnOnce(u64) -> Result<bool, E>) -> Result<bool, E> {
        let Some(median) = self.median else { return Ok(false) };
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return Ok(false);
        }
        if self.found < WAITS_MAX && poll(median.saturating_mul(PATIENCE).min(WAIT_MAX))? {
            self.found += 1;
            return Ok(true);
        }
        let has_paid = std::mem::take(&mut self.found) >= WAITS_MIN;
        self.skips = if has_paid { 0 } else { (self.skips * 2 + 1).min(SKIPS_MAX) };
        self.skips_left = self.skips;
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves 10,000 requests of a driver with this depth. Counts answers and useless waits.
    fn serve(gather: &mut Gather, depth: u32) -> (u32, u32) {
        let (mut answers, mut useless, mut unanswered) = (0, 0, 0);
        for _ in 0..10_000 {
            gather.served(4096, 1000);
            unanswered += 1;
            let poll = |_| {
                useless += u32::from(unanswered == depth);
                Ok::<_, ()>(unanswered < depth)
            };
            if !gather.wait(poll).unwrap() {
                (answers, unanswered) = (answers + 1, 0);
            }
        }
        (answers, useless)
    }

    #[test]
    fn a_deep_queue_shares_answers_and_a_shallow_one_is_rarely_delayed() {
        let mut gather = Gather::new();
        for _ in 0..2 {
            let (answers, useless) = serve(&mut gather, 32);
            assert!((550..850).contains(&answers) && useless == 0, "{answers} {useless}");
            for depth in [1, 8] {
                let (answers, useless) = serve(&mut gather, depth);
                assert!(useless < 50, "depth {depth}: {useless}");
                assert_eq!(answers + useless * (depth - 1), 10_000, "only a wait joins requests");
            }
        }
    }

    #[test]
    fn a_wait_follows_the_usual_small_request_and_has_a_limit() {
        let first_wait = |requests: &[(usize, u64)]| {
            let mut gather = Gather::new();
            requests.iter().for_each(|(bytes, time)| gather.served(*bytes, *time));
            (0..1000).find_map(|answers| Some((answers, gather.wait(Err).err()?)))
        };
        let usual = [(4096, 1000), (512, 1), (4096, 1000), (4096, 900_000), (4096, 1000), (0, 1)];
        assert_eq!(first_wait(&usual.repeat(9)), Some((255, 16_000)));
        assert_eq!(
            first_wait(&[[(4096, 50_000)].as_slice(), &[(4096, 1000); 99]].concat()),
            Some((255, 16_000))
        );
        assert_eq!(first_wait(&[(4096, 1_000_000)]), Some((255, WAIT_MAX)));
        assert_eq!(first_wait(&[(8192, 1000)]), None);
    }
}
