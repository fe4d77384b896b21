//! Decides which piece is taken from which member. Pure.
//!
//! The rarest pieces come first, so that the only member with the whole file sends each piece about once, and
//! the others pass it on. A member in another zone sends only what no member in this zone has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::state::NodeId;

/// Most pieces that one choice compares, so that its time does not depend on the size of the content.
const COMPARED_MAX: usize = 256;
/// After this time, a member that has nothing else to send may be asked for a piece that is under way.
const LATE: Duration = Duration::from_secs(3);
/// If a piece takes this long, speed matters more than zones.
const SLOW: Duration = Duration::from_secs(16);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Piece {
    Missing,
    /// An earlier copy has left data for it.
    Unchecked,
    Verified,
}

/// A member with a connection.
#[derive(Debug, Default)]
struct Sender {
    is_near: bool,
    /// It has the whole file, or is asked for the first time and may have it.
    may_have_all: bool,
    has: Vec<bool>,
    /// The missing pieces that it has.
    useful: BTreeSet<usize>,
}

impl Sender {
    fn has(&self, piece: usize) -> bool {
        self.has.get(piece) == Some(&true)
    }
}

/// The state of one copy.
#[derive(Debug)]
pub(super) struct Plan {
    pieces: Vec<Piece>,
    verified: usize,
    senders: BTreeMap<NodeId, Sender>,
    /// Who was asked for the pieces that are under way, and when.
    claims: BTreeMap<usize, Vec<(NodeId, Instant)>>,
    ignores_zones: bool,
}

impl Plan {
    pub fn new(count: usize, present: &[usize]) -> Self {
        let mut pieces = vec![Piece::Missing; count];
        present
            .iter()
            .for_each(|piece| pieces.get_mut(*piece).into_iter().for_each(|it| *it = Piece::Unchecked));
        Self { pieces, verified: 0, senders: BTreeMap::new(), claims: BTreeMap::new(), ignores_zones: false }
    }

    pub fn verified(&self) -> usize {
        self.verified
    }

    pub fn is_complete(&self) -> bool {
        self.verified == self.pieces.len()
    }

    /// Whether one of the first `count` pieces is still to be checked.
    pub fn has_unchecked(&self, count: usize) -> bool {
        self.pieces.iter().take(count).any(|piece| *piece == Piece::Unchecked)
    }

    /// Whether a connected member has something to send, or will have.
    pub fn is_supplied(&self) -> bool {
        self.senders
            .values()
            .any(|sender| !sender.useful.is_empty() || (sender.may_have_all && sender.has(0)))
    }

    pub fn join(&mut self, node: NodeId, is_near: bool, is_first_time: bool) {
        self.senders.insert(node, Sender { is_near, may_have_all: is_first_time, ..Sender::default() });
    }

    pub fn leave(&mut self, node: NodeId) {
        self.senders.remove(&node);
        self.claims.retain(|_, claims| {
            claims.retain(|(asked, _)| *asked != node);
            !claims.is_empty()
        });
    }

    pub fn offered(&mut self, node: NodeId, is_whole: bool, pieces: &[usize]) {
        let Some(sender) = self.senders.get_mut(&node) else { return };
        sender.may_have_all = is_whole;
        sender.has.resize(self.pieces.len(), false);
        for piece in pieces {
            sender.has.get_mut(*piece).into_iter().for_each(|has| *has = true);
            if self.pieces.get(*piece) == Some(&Piece::Missing) {
                sender.useful.insert(*piece);
            }
        }
    }

    /// Notes that the file has a piece. Returns false if that was known.
    pub fn verify(&mut self, piece: usize) -> bool {
        let Some(state) = self.pieces.get_mut(piece).filter(|it| **it != Piece::Verified) else {
            return false;
        };
        (*state, self.verified) = (Piece::Verified, self.verified + 1);
        self.claims.remove(&piece);
        self.senders.values_mut().for_each(|sender| _ = sender.useful.remove(&piece));
        true
    }

    /// Notes that the data of an earlier copy is not this piece.
    pub fn discard(&mut self, piece: usize) {
        self.pieces.get_mut(piece).into_iter().for_each(|state| *state = Piece::Missing);
        self.senders.values_mut().filter(|it| it.has(piece)).for_each(|it| _ = it.useful.insert(piece));
    }

    /// Chooses the next piece from this member. `random` keeps other receivers from choosing the same one.
    pub fn claim(&mut self, node: NodeId, now: Instant, random: usize) -> Option<usize> {
        self.ignores_zones |= self.claims.values().flatten().any(|(_, since)| now >= *since + SLOW);
        let sender = self.senders.get(&node)?;
        let is_far = !sender.is_near && !self.ignores_zones;
        let preferred: Vec<&Sender> = self.senders.values().filter(|other| is_far && other.is_near).collect();
        if preferred.iter().any(|near| near.may_have_all) {
            return None;
        }
        let is_free = |piece: &usize| {
            let mut claims = self.claims.get(piece).into_iter().flatten();
            claims.all(|(asked, since)| *asked != node && now >= *since + LATE)
                && !preferred.iter().any(|near| near.has(*piece))
        };
        let rank = |piece: &usize| {
            let holders = self.senders.values().filter(|other| other.has(*piece)).count();
            (
                self.claims.contains_key(piece),
                holders,
                (piece ^ random).wrapping_mul(0x9E37_79B9).swap_bytes(),
            )
        };
        let first = random.checked_rem(self.pieces.len())?;
        let useful = sender.useful.range(first..).chain(sender.useful.range(..first));
        let piece = useful.take(COMPARED_MAX).copied().filter(is_free).min_by_key(rank)?;
        self.claims.entry(piece).or_default().push((node, now));
        Some(piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claims pieces until none is left for this member.
    fn all(plan: &mut Plan, node: NodeId, now: Instant) -> Vec<usize> {
        let mut claimed =
            Vec::from_iter(std::iter::from_fn(|| plan.claim(node, now, rand::random::<u32>() as usize)));
        claimed.sort_unstable();
        claimed
    }

    #[test]
    fn the_rarest_piece_comes_first_and_only_a_late_one_is_asked_for_twice() {
        let (mut plan, now) = (Plan::new(4, &[3]), Instant::now());
        for (node, pieces) in [(1, [0, 1, 2, 3].as_slice()), (2, &[0, 2])] {
            plan.join(NodeId(node), true, true);
            plan.offered(NodeId(node), node == 1, pieces);
        }
        assert_eq!(plan.claim(NodeId(1), now, 7), Some(1));
        assert_eq!((all(&mut plan, NodeId(2), now), all(&mut plan, NodeId(1), now)), (vec![0, 2], vec![]));
        plan.discard(3);
        assert_eq!(all(&mut plan, NodeId(1), now), [3]);
        assert!(plan.verify(0) && !plan.verify(0));
        assert_eq!(all(&mut plan, NodeId(1), now + LATE), [2]);
        plan.leave(NodeId(1));
        plan.offered(NodeId(2), false, &[1]);
        assert_eq!(all(&mut plan, NodeId(2), now), [1]);
    }

    #[test]
    fn another_zone_sends_only_what_this_zone_lacks_or_sends_too_slowly() {
        let (mut plan, now) = (Plan::new(4, &[]), Instant::now());
        plan.join(NodeId(1), false, true);
        plan.join(NodeId(2), true, true);
        plan.offered(NodeId(1), true, &[0, 1, 2, 3]);
        assert!(all(&mut plan, NodeId(1), now).is_empty(), "the near member has not answered yet");
        plan.offered(NodeId(2), false, &[0, 1]);
        assert_eq!(all(&mut plan, NodeId(1), now), [2, 3]);
        assert!(plan.verify(2) && plan.verify(3));
        let slow = plan.claim(NodeId(2), now, 0).unwrap();
        assert!(all(&mut plan, NodeId(1), now + LATE).is_empty());
        assert_eq!(plan.claim(NodeId(1), now + SLOW, 0), Some(1 - slow));
    }
}
