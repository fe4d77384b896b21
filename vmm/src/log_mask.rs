//! Masks secrets in the log of the console. The guest's init sends their values over vsock.

use std::sync::{Arc, Mutex};

use blixard_vmm_api::locks::ignore_poison;
use blixard_vmm_api::mask::{Pieces, StreamMask, list};

/// Bytes of values and their encodings that get a full index. For the largest secrets, a full index would not
/// fit into the memory limit of the VMM.
const DENSE_BYTES: usize = 512 << 10;

/// The mask of one VM. The vsock device and the console share it.
#[derive(Clone, Default)]
pub struct LogMask(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The beginning of the next list. All streams use this buffer, so more streams take no more memory.
    arriving: Vec<u8>,
    /// The newest complete list, until it is indexed. Most guests print nothing after their boot.
    list: Vec<u8>,
    pieces: Option<Pieces>,
    stream: StreamMask,
}

impl LogMask {
    /// Begins a new list of values. The previous one applies until this one is complete.
    pub fn begin_list(&self) {
        ignore_poison(self.0.lock()).arriving = Vec::new();
    }

    /// Takes the next part of the list. Returns false if the list is too long.
    pub fn extend_list(&self, part: &[u8]) -> bool {
        let mut state = ignore_poison(self.0.lock());
        if state.arriving.len() + part.len() > list::BYTES_MAX {
            return false;
        }
        state.arriving.extend_from_slice(part);
        if list::decode(&state.arriving).is_some() {
            state.list = std::mem::take(&mut state.arriving);
            state.pieces = None;
        }
        true
    }

    /// Masks the next output. Unless it `is_last`, an end that may begin a value is held back.
    pub fn apply(&self, output: &[u8], is_last: bool) -> Vec<u8> {
        let mut state = ignore_poison(self.0.lock());
        let State { list: newest, pieces, stream, .. } = &mut *state;
        if let Some(values) = list::decode(&std::mem::take(newest)) {
            *pieces = Some(Pieces::sparse_after(DENSE_BYTES, values));
        }
        let Some(pieces) = pieces else { return output.to_vec() };
        let mut masked = stream.push(pieces, output);
        if is_last {
            masked.extend(stream.finish(pieces));
        }
        masked
    }
}
