//! Masks secrets in the log of the console. The guest's init sends their values over vsock.

use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::mask::{Pieces, StreamMask, list};

/// The last line in the log of a VM whose list is too long.
const NOTICE: &[u8] =
    b"\r\nblixard: the console is not logged, because the VM has more than 1 MiB of secrets\r\n";

/// The mask of one VM. The vsock device and the console share it.
#[derive(Clone, Default)]
pub struct LogMask(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The number of the newest receiver. Only that one has a buffer, so more streams take no more memory.
    receiver: u64,
    arriving: Vec<u8>,
    /// The newest complete list.
    list: Vec<u8>,
    /// Its index. This is built at the next output, because most guests print nothing after their boot.
    pieces: Option<Pieces>,
    stream: StreamMask,
    /// Set once a list was too long, with the part of the notice that is not in the log yet.
    withheld: Option<&'static [u8]>,
}

/// Receives one list of values.
pub struct ListReceiver {
    mask: LogMask,
    number: u64,
    /// The list applies, and the guest has not got the confirmation yet.
    pub must_confirm: bool,
}

impl LogMask {
    /// Begins a new list of values. The previous one applies until this one is complete.
    pub fn receiver(&self) -> ListReceiver {
        let mut state = ignore_poison(self.0.lock());
        state.receiver += 1;
        state.arriving = Vec::new();
        ListReceiver { mask: self.clone(), number: state.receiver, must_confirm: false }
    }

    /// Masks the next output. Unless it `is_last`, an end that may begin a value is held back.
    pub fn apply(&self, output: &[u8], is_last: bool) -> Vec<u8> {
        let state = &mut *ignore_poison(self.0.lock());
        if let Some(notice) = &mut state.withheld {
            return std::mem::take(notice).to_vec();
        }
        let Some(values) = list::decode(&state.list) else { return output.to_vec() };
        let pieces = state.pieces.get_or_insert_with(|| Pieces::of(values));
        let mut masked = state.stream.push(pieces, output);
        if is_last {
            masked.extend(state.stream.finish(pieces));
        }
        masked
    }
}

impl ListReceiver {
    /// Takes the next part of the list. Returns false if the list has ended, or a newer one has begun.
    pub fn take(&mut self, part: &[u8]) -> bool {
        let state = &mut *ignore_poison(self.mask.0.lock());
        if state.receiver != self.number {
            return false;
        }
        state.arriving.extend_from_slice(part);
        if list::is_too_long(&state.arriving) {
            state.withheld.get_or_insert(NOTICE);
        } else if list::decode(&state.arriving).is_none() {
            return true;
        }
        let list = std::mem::take(&mut state.arriving);
        if list != state.list {
            (state.list, state.pieces) = (list, None);
        }
        state.receiver += 1;
        self.must_confirm = true;
        true
    }
}
