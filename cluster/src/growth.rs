//! Checks how work grows with the size of a cluster. It compares the processor time of this thread at two
//! sizes, so neither the speed nor the load of the machine matters.

use std::hint::black_box;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// Number of nodes of the small cluster.
const SMALL: u32 = 50;
/// The large cluster is this many times as large. Quadratic work takes the square of it, 1,600 times as long.
const FACTOR: u32 = 40;
/// Linear work may take this much longer than in proportion, because a large cluster fits in no cache.
const MARGIN: u32 = 8;
/// Least time of one measurement. Some kernels count processor time in steps of 10 ms.
const MEASURED_MIN: Duration = Duration::from_millis(50);

fn used() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap().into()
}

/// The processor time of one call, by the best of three measurements.
fn cost<T>(work: impl Fn() -> T) -> Duration {
    let measure = |_| {
        let (begin, mut calls) = (used(), 0_u32);
        while calls == 0 || used() - begin < MEASURED_MIN {
            // Reading this clock is a system call, whose time must not count much.
            let more = calls.max(1);
            for _ in 0..more {
                black_box(work());
            }
            calls += more;
        }
        (used() - begin) / calls
    };
    (0..3).map(measure).min().unwrap()
}

/// Checks that `work` takes time in proportion to its input. `build` returns the input for a number of nodes.
pub fn assert_linear<I, T>(build: impl Fn(u64) -> I, work: impl Fn(&I) -> T) {
    let [small, large] = [SMALL, SMALL * FACTOR].map(|nodes| {
        let input = build(nodes.into());
        cost(|| work(black_box(&input)))
    });
    assert!(large < small * FACTOR * MARGIN, "{FACTOR} times the size takes {large:?} instead of {small:?}");
}
