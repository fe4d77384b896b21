//! Splits the packets of tunnels into QUIC datagrams, which may hold little more than 1,000 bytes. Pure.
//!
//! A datagram has the packet's number (4 bytes), the piece's index and the count of pieces (1 byte each), and
//! the piece. The loss of a piece loses its packet.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Largest packet. One of a guest has 1,500 bytes, and the headers of the tunnels add at most 130.
pub const BYTES_MAX: usize = 2048;
const HEADER_BYTES: usize = 6;
const PIECES_MAX: u8 = 4;
/// Packets that may be incomplete at a time. Pieces overtake each other when the path changes.
const INCOMPLETE_MAX: usize = 32;

/// The datagrams of a packet, each of at most `size_max` bytes. There are none if it is too large.
pub fn split(number: u32, packet: &[u8], size_max: usize) -> impl Iterator<Item = Bytes> {
    let pieces = packet.chunks(size_max.saturating_sub(HEADER_BYTES).max(1));
    let count =
        u8::try_from(pieces.len()).ok().filter(|count| *count <= PIECES_MAX && packet.len() <= BYTES_MAX);
    let count = count.unwrap_or(0);
    (0..count).zip(pieces).map(move |(index, piece)| {
        let mut datagram = BytesMut::with_capacity(HEADER_BYTES + piece.len());
        datagram.put_u32(number);
        datagram.put_slice(&[index, count]);
        datagram.put_slice(piece);
        datagram.freeze()
    })
}

/// Puts the packets of one connection together again.
#[derive(Default)]
pub struct Assembler {
    incomplete: VecDeque<(u32, Vec<Option<Bytes>>)>,
}

impl Assembler {
    /// Returns the packet that this datagram completes.
    pub fn push(&mut self, mut datagram: Bytes) -> Option<Bytes> {
        let number = datagram.try_get_u32().ok()?;
        let (index, count) = (datagram.try_get_u8().ok()?, datagram.try_get_u8().ok()?);
        if index >= count || count > PIECES_MAX || datagram.len() > BYTES_MAX {
            return None;
        }
        if count == 1 {
            return Some(datagram);
        }
        let known = self.incomplete.iter().rposition(|(known, _)| *known == number);
        let known = known.and_then(|position| self.incomplete.remove(position));
        let mut pieces = known.map_or_else(|| vec![None; count.into()], |(_, pieces)| pieces);
        *pieces.get_mut(usize::from(index))? = Some(datagram);
        if pieces.iter().all(Option::is_some) {
            return Some(pieces.into_iter().flatten().collect::<Vec<_>>().concat().into());
        }
        if self.incomplete.len() >= INCOMPLETE_MAX {
            self.incomplete.pop_front();
        }
        self.incomplete.push_back((number, pieces));
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn packets_and_datagrams() -> impl Strategy<Value = (Vec<Vec<u8>>, Vec<Bytes>)> {
        (vec(vec(any::<u8>(), 1..=BYTES_MAX), 1..8), 600..1500_usize).prop_flat_map(|(packets, size)| {
            let numbered = (0..).zip(&packets);
            let datagrams: Vec<_> =
                numbered.flat_map(|(number, packet)| split(number, packet, size)).collect();
            assert!(datagrams.iter().all(|datagram| datagram.len() <= size));
            (Just(packets), Just(datagrams).prop_shuffle())
        })
    }

    proptest! {
        #[test]
        fn packets_arrive_whole_in_any_order_and_a_lost_piece_loses_only_one(
            (mut sent, datagrams) in packets_and_datagrams(),
            lost in 0..2_usize,
        ) {
            let mut assembler = Assembler::default();
            for arrived in datagrams.into_iter().skip(lost).filter_map(|datagram| assembler.push(datagram)) {
                sent.remove(sent.iter().position(|packet| arrived == *packet).unwrap());
            }
            prop_assert_eq!(sent.len(), lost);
        }

        #[test]
        fn any_datagrams_take_bounded_memory(datagrams in vec(vec(0..5_u8, 0..9), 0..500)) {
            let mut assembler = Assembler::default();
            datagrams.into_iter().for_each(|datagram| drop(assembler.push(datagram.into())));
            prop_assert!(assembler.incomplete.len() <= INCOMPLETE_MAX);
        }
    }
}
