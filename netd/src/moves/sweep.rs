//! Ends moves, and deletes the entries of connections whose VM or translating host is gone.

use std::io;
use std::time::{Duration, Instant};

use blixard_netd_api::routing::Key;

use super::entry::marked;
use super::kernel::Kernel;
use crate::Node;
use crate::error::ChangeError;
use crate::routing::Entries;

/// Time between two sweeps of a table without marked entries. The packet filter can add some.
const CLEAN_PAUSE: Duration = Duration::from_secs(60);

impl Node {
    /// The routing calls this every few seconds.
    pub(crate) fn sweep_moves(&self, entries: &Entries) -> Result<(), ChangeError> {
        if self.moves.borrow().stages.values().any(|stage| stage.is_over()) {
            self.moves.borrow_mut().stages.retain(|_, stage| !stage.is_over());
            self.write_moves()?;
        }
        let ended = {
            let moves = self.moves.borrow();
            moves.gaps.iter().copied().filter(|address| !moves.has_left(*address)).collect()
        };
        self.end_gap(&ended)?;
        let is_due = self.moves.borrow().clean_at.is_none_or(|at| at.elapsed() >= CLEAN_PAUSE);
        if is_due && self.transit.borrow().index().is_some() {
            self.sweep(entries).map_err(ChangeError::Connections)?;
        }
        Ok(())
    }

    fn sweep(&self, entries: &Entries) -> io::Result<()> {
        let (mut kernel, marks, guests) = (Kernel::connect()?, self.marks, self.guests());
        let kept = kernel.list(&marked(marks.kept(), marks.mask()), |entry| marks.is_kept(entry.mark))?;
        let is_of_guest = |end| guests.contains(&end);
        let diverted = kernel.list(&marked(marks.flag(), marks.flag()), |it| is_of_guest(it.ends()[0]))?;
        let mut moves = self.moves.borrow_mut();
        for entry in &kept {
            let ends = entry.ends();
            if ends.iter().any(|end| entries.contains_key(&Key::Route(*end)) || moves.has_left(*end)) {
                continue;
            }
            if ends.into_iter().any(is_of_guest) {
                kernel.mark(entry, 0, marks.mask())?;
            } else {
                kernel.delete(entry)?;
            }
        }
        // Otherwise a sender of datagrams would keep its entry alive, and never get a new translation.
        let transit = self.transit.borrow();
        for entry in diverted.iter().filter(|it| marks.host(it.mark).is_some_and(|it| !transit.is_edge(it))) {
            kernel.delete(entry)?;
        }
        moves.clean_at = (kept.is_empty() && diverted.is_empty()).then(Instant::now);
        Ok(())
    }
}
