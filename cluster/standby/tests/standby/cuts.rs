//! A usable copy recovers to one instant, no older than its last confirmed cut.

use std::time::Duration;
use std::{io, thread};

use blixard_standby::{BLOCK, Extent, Guest};
use proptest::prelude::*;

use crate::world::{JOURNAL, World};

/// The source's side of a test.
#[derive(Default)]
struct Source {
    period: u64,
    /// A cut of the period was confirmed.
    has_cut: bool,
    /// The number of the last confirmed cut, and the position of its instant.
    confirmed: Option<(u64, usize)>,
}

impl Source {
    /// One connection with two cuts.
    fn session(&mut self, world: &World) -> io::Result<()> {
        let mut sender = world.connect()?;
        if !self.has_cut || sender.cut_there().is_none_or(|cut| cut.token != self.period) {
            sender.compare()?;
        }
        for _ in 0..2 {
            world.lock().write();
            let cut = world.cut(&mut sender, self.period)?;
            (self.has_cut, self.confirmed) = (true, Some((cut.number, world.lock().instants.len() - 1)));
        }
        sender.until_applied()
    }

    /// Recovers the copy as a promotion does, and lets the power fail afterwards.
    fn check(&self, world: &World) {
        world.lock().fuse = None;
        let cut = world.open(["a", "b"]).unwrap().cut().cloned();
        let mut state = world.lock();
        state.lose_power();
        let (number, first) = self.confirmed.unwrap_or_default();
        assert!(cut.as_ref().map_or(0, |cut| cut.number) >= number, "a confirmed cut is lost");
        assert!(cut.is_none() || state.instants[first..].contains(&state.copy()), "it shows no instant");
    }
}

proptest! {
    #![proptest_config(crate::cases(500))]

    #[test]
    fn a_copy_shows_one_instant_after_any_series_of_failures(
        seed: u64,
        faults in prop::collection::vec((0..60_usize, 0..8), 1..7),
    ) {
        let (world, mut source) = (World::new(seed), Source::default());
        for (steps, kind) in faults {
            let mut state = world.lock();
            // Early failures hit the recovery from the last one.
            (state.fuse, state.zeal, state.voids) = (Some(if kind < 2 { steps / 6 } else { steps }), 40, 25);
            drop(state);
            source.session(&world).ok();
            match kind {
                0 | 2..=4 => world.lock().lose_power(),
                5 => {
                    world.lock().forget_writes();
                    (source.period, source.has_cut) = (source.period + 1, false);
                }
                // Only the node or the link has failed.
                _ => {}
            }
        }
        source.check(&world);
        world.lock().zeal = 0;
        source.session(&world).unwrap();
        let state = world.lock();
        prop_assert!(state.copy() == state.source());
    }
}

#[test]
fn a_copy_survives_the_loss_of_power_at_each_step() {
    for seed in 0..6 {
        let survives = |steps: &usize| {
            let (world, mut source) = (World::new(seed), Source::default());
            world.lock().zeal = 30;
            world.lock().fuse = Some(*steps);
            let has_failed = source.session(&world).is_err();
            world.lock().lose_power();
            source.check(&world);
            has_failed
        };
        assert!((0..).take_while(survives).count() > 20);
    }
}

#[test]
fn a_copy_survives_the_loss_of_power_while_it_recovers_from_a_crash_of_its_node() {
    for case in 0..14 * 6 * 6 {
        let (first, second, writes) = (case % 14, case / 14 % 6, 3 + case / 84);
        let (world, mut source) = with_cut();
        (0..writes).for_each(|_| world.lock().write());
        world.lock().fuse = Some(first);
        source.session(&world).ok();
        world.lock().fuse = Some(second);
        world.open(["a", "b"]).ok();
        world.lock().lose_power();
        source.check(&world);
    }
}

fn with_cut() -> (World, Source) {
    let (world, mut source) = (World::new(1), Source::default());
    source.session(&world).unwrap();
    (world, source)
}

#[test]
fn only_written_blocks_travel_and_a_comparison_sends_only_what_differs() {
    let (world, mut source) = with_cut();
    world.lock().sent = 0;
    source.session(&world).unwrap();
    assert!(world.lock().sent < 3 * BLOCK);
    world.lock().sent = 0;
    world.connect().unwrap().compare().unwrap();
    assert!(world.lock().sent < 300);
}

#[test]
fn a_comparison_tells_apart_blocks_that_end_with_their_own_crc() {
    let (world, mut source) = with_cut();
    for byte in [1, 2] {
        let mut block = vec![byte; BLOCK - 4];
        block.extend(crc32c::crc32c(&block).to_le_bytes());
        world.lock().files[0].cached[..BLOCK].copy_from_slice(&block);
        source.has_cut = false;
        source.session(&world).unwrap();
        let state = world.lock();
        assert!(state.copy() == state.source());
    }
}

#[test]
fn a_standby_without_room_keeps_its_last_cut() {
    let (world, mut source) = with_cut();
    world.lock().room = 100;
    (0..5).for_each(|_| world.lock().write());
    assert_eq!(source.session(&world).unwrap_err().to_string(), "its disk is almost full");
    source.check(&world);
}

#[test]
fn a_copy_that_was_made_again_or_has_left_is_in_no_cut() {
    let (world, _) = with_cut();
    assert!(world.open(["a", "b"]).unwrap().cut().is_some());
    assert!(world.open(["a", "new"]).unwrap().cut().is_none());
    assert!(world.open(["a", "b"]).unwrap().cut().is_none());
}

#[test]
fn a_damaged_journal_makes_the_copy_unusable_instead_of_wrong() {
    let damaged = (0..30).filter(|steps| {
        let (world, mut source) = with_cut();
        (0..5).for_each(|_| world.lock().write());
        world.lock().fuse = Some(*steps);
        source.session(&world).ok();
        let mut state = world.lock();
        state.fuse = None;
        state.files[JOURNAL].cached.iter_mut().skip(33_000).take(1).for_each(|byte| *byte ^= 1);
        drop(state);
        let is_usable = world.open(["a", "b"]).unwrap().cut().is_some();
        let state = world.lock();
        assert!(!is_usable || state.instants.contains(&state.copy()));
        !is_usable
    });
    assert!(damaged.count() > 0);
}

#[test]
fn a_copy_follows_disks_that_grow_and_shrink() {
    let (world, mut source) = with_cut();
    let size = world.lock().source()[0].len();
    world.lock().files[0].cached.extend([7; BLOCK]);
    source.has_cut = false;
    assert_eq!(source.session(&world).unwrap_err().to_string(), "the copy has not grown yet");
    world.lock().files[2].cached.extend([0; BLOCK]);
    source.session(&world).unwrap();
    assert_eq!(world.lock().copy()[0][size], 7);
    world.lock().files[0].cached.truncate(size);
    source.has_cut = false;
    source.session(&world).unwrap();
    assert_eq!(world.lock().copy()[0][size], 0);
}

/// Writes 8 MiB during each pass, until it was slowed twice.
#[derive(Default)]
struct Hasty {
    limits: Vec<Option<u64>>,
}

impl Guest for Hasty {
    fn take(&mut self) -> io::Result<Vec<Extent>> {
        if self.limits.len() >= 2 {
            return Ok(Vec::new());
        }
        thread::sleep(Duration::from_millis(50));
        Ok(vec![Extent { disk: 0, offset: 0, length: 8 << 20 }])
    }

    fn hold(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn release(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    fn slow(&mut self, limit: Option<u64>) -> io::Result<()> {
        self.limits.push(limit);
        Ok(())
    }
}

#[test]
fn a_guest_that_outruns_the_passes_is_slowed_and_then_freed() {
    let (mut sender, mut guest) = (with_cut().0.connect().unwrap(), Hasty::default());
    assert!(sender.cut(&mut guest, 0, 0).unwrap().cut.is_some());
    let [first, second] = [0, 1].map(|at| guest.limits[at].unwrap());
    assert!(first <= 80 << 20 && second <= first / 2, "{:?}", guest.limits);
    (0..20).for_each(|_| drop(sender.cut(&mut guest, 0, 0).unwrap()));
    assert_eq!((guest.limits[2], guest.limits.last()), (Some(2 * second), Some(&None)));
}
