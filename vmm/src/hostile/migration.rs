//! An untrusted migration stream: as it is, and as frames with valid checksums.

use super::Input;
use crate::log_mask::LogMask;
use crate::memory;
use crate::migration::frame::{FrameReader, FrameWriter, Kind};
use crate::migration::pages::LINE;
use crate::migration::receiver::rounds;
use crate::snapshot::codec::Reader;
use crate::worker::Guest;

/// Most frames that one input makes.
const FRAMES_MAX: usize = 32;

/// A stream, and the sections that only a received VM reads.
pub(super) fn migration(data: &[u8]) {
    receive(data);
    let (mut input, mut frames) = (Input::new(data), FrameWriter::new());
    for _ in 0..FRAMES_MAX {
        if input.is_empty() {
            break;
        }
        match input.byte() % 16 {
            kind @ 0..5 => {
                let kind =
                    [Kind::Header, Kind::Pages, Kind::Round, Kind::Digest, Kind::State][usize::from(kind)];
                let length = input.byte() % 32;
                frames.add(kind, input.bytes(length.into()));
            }
            kind => {
                // Memory has four groups.
                let (group, data) = (u64::from(input.byte() % 5), input.long());
                let zero = if kind == 5 { input.long() } else { input.long() & !data };
                let lines = if kind == 6 { u64::MAX } else { input.long() };
                let bytes = vec![input.byte(); lines.count_ones() as usize * LINE];
                let pages = [lines.to_le_bytes().to_vec(), bytes].concat().repeat(data.count_ones() as usize);
                frames
                    .add(Kind::Pages, &[[group, data, zero].map(u64::to_le_bytes).concat(), pages].concat());
            }
        }
    }
    receive(frames.unsent());
    let mask = LogMask::default();
    let _ = mask.restore(&mut Reader::new(data));
    mask.apply(data, true);
    let _ = Guest::default().restore_reports(&mut Reader::new(data));
}

fn receive(stream: &[u8]) {
    if let Ok(mut frames) = FrameReader::open(stream) {
        let _ = rounds(&mut frames, &memory::map_empty(1 << 20).unwrap(), |_, _| Ok(()));
    }
}
