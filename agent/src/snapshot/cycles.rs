//! Brings the copies of a running VM's disks to one moment, in cycles of a limited time (`pace`).
//!
//! The work of a pause does not depend on the size of a disk or on its extents. A pause that does not
//! complete the copies ends on time, and another one follows.

use std::thread;
use std::time::Instant;

use super::error::SnapshotError;
use super::live_copy::LiveCopy;
use super::pace::{Cycle, Pace};
use super::pauses::Pauses;
use crate::vmm_call::VmmCall;

/// Up to this many stale pieces wait until all steps are read, because guests often write the same ones
/// again. They take a few seconds to copy.
const STALE_PIECES_MAX: u64 = 8192;

/// A copy, with what its owner adds to the work on it.
pub trait Copying<'a> {
    /// Why the copy has failed.
    type Error: From<SnapshotError>;

    /// The copy.
    fn live(&mut self) -> &mut LiveCopy<'a>;

    /// See [`LiveCopy::collect`].
    fn collect(&mut self, vmm: &VmmCall, is_paused: bool) -> Result<(), Self::Error>;

    /// Called after a step has written this many bytes.
    fn wrote(&mut self, _bytes: u64) -> Result<(), Self::Error> {
        Ok(())
    }
}

impl<'a> Copying<'a> for LiveCopy<'a> {
    type Error = SnapshotError;

    fn live(&mut self) -> &mut LiveCopy<'a> {
        self
    }

    fn collect(&mut self, vmm: &VmmCall, is_paused: bool) -> Result<(), SnapshotError> {
        LiveCopy::collect(self, vmm, is_paused)
    }
}

/// Copies until little is left. The VM runs afterwards.
pub fn catch_up<'a, C: Copying<'a>>(vm: &mut Pauses<'_>, copies: &mut [C]) -> Result<(), C::Error> {
    cycles(vm, copies, false)?;
    Ok(vm.proceed()?)
}

/// Completes the copies. The VM is paused afterwards, at their moment.
pub fn complete<'a, C: Copying<'a>>(vm: &mut Pauses<'_>, copies: &mut [C]) -> Result<(), C::Error> {
    cycles(vm, copies, true)?;
    Ok(copies.iter_mut().try_for_each(|copy| copy.live().complete())?)
}

fn cycles<'a, C: Copying<'a>>(vm: &mut Pauses<'_>, copies: &mut [C], is_last: bool) -> Result<(), C::Error> {
    let (mut pace, mut is_little_left) = (Pace::default(), false);
    // What the previous cycle has copied again, and how many stale pieces it has left.
    let mut previous: Option<(Option<u64>, u64)> = None;
    loop {
        if vm.can_proceed
            && let Some(time) = pace.run_time()
        {
            thread::sleep(time);
        }
        copies.iter_mut().try_for_each(|copy| copy.collect(&vm.vmm, false))?;
        let has_unread = copies.iter_mut().any(|copy| copy.live().backlog.has_unread());
        let is_slowed = pace.run_time().is_some();
        let needs_one_pause = is_blind(copies) || is_slowed && !vm.can_proceed;
        if needs_one_pause && !is_last {
            return Ok(());
        }
        let is_paused = needs_one_pause || is_slowed || is_little_left;
        if is_paused {
            vm.pause()?;
            copies.iter_mut().try_for_each(|copy| copy.collect(&vm.vmm, true))?;
            if is_blind(copies) && !is_last {
                return Ok(());
            }
        }
        let stale = stale_pieces(copies);
        if let Some((copied_again, left)) = previous.take() {
            pace.after(Cycle { copied_again, made_stale: stale.saturating_sub(left) });
        }
        let again = !has_unread || stale > STALE_PIECES_MAX && vm.can_proceed;
        let may_end = !is_paused || vm.can_proceed && !is_blind(copies);
        let deadline = may_end.then(|| vm.paused_at.unwrap_or_else(Instant::now) + pace.cycle_time());
        let is_complete = copy_until(copies, deadline, again, is_paused)?;
        if is_complete && (is_paused || !is_last) {
            return Ok(());
        }
        if !is_complete {
            let left = stale_pieces(copies);
            previous = Some((again.then_some(stale - left), left));
            if is_little_left {
                pace.slow_down();
            }
        }
        is_little_left = is_complete;
        vm.proceed()?;
    }
}

fn is_blind<'a>(copies: &mut [impl Copying<'a>]) -> bool {
    copies.iter_mut().any(|copy| copy.live().is_blind())
}

fn stale_pieces<'a>(copies: &mut [impl Copying<'a>]) -> u64 {
    copies.iter_mut().map(|copy| copy.live().backlog.stale_pieces()).sum()
}

/// Makes at least one step. Stale pieces come first if `again`. Returns whether the backlogs are empty.
fn copy_until<'a, C: Copying<'a>>(
    copies: &mut [C],
    deadline: Option<Instant>,
    again: bool,
    is_paused: bool,
) -> Result<bool, C::Error> {
    'all: for again in [again, !again] {
        for copy in copies.iter_mut() {
            while let Some(bytes) = copy.live().step(again, is_paused)? {
                copy.wrote(bytes)?;
                if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    break 'all;
                }
            }
        }
    }
    Ok(stale_pieces(copies) == 0 && !copies.iter_mut().any(|copy| copy.live().backlog.has_unread()))
}
