//! Masks secrets in the log of the console. The guest's init sends their values over vsock.

use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::mask::{Pieces, StreamMask, list};

use crate::snapshot::codec::{Invalid, Reader, Writer};

/// The last line in the log of a VM whose list is too long.
const NOTICE: &[u8] =
    b"\r\nblixard: the console is not logged, because the VM has more than 1 MiB of secrets\r\n";

/// Bytes of output that decide how the next ones are masked: more than two pieces of a value.
const RECENT_BYTES: usize = 32;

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
    /// The end of the output. After a migration it is masked again, which restores `stream`.
    recent: Vec<u8>,
    must_replay: bool,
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
        if std::mem::take(&mut state.must_replay) {
            state.stream.push(pieces, &state.recent);
        }
        state.recent.extend(output.iter().skip(output.len().saturating_sub(RECENT_BYTES)));
        state.recent.drain(..state.recent.len().saturating_sub(RECENT_BYTES));
        let mut masked = state.stream.push(pieces, output);
        if is_last {
            masked.extend(state.stream.finish(pieces));
        }
        masked
    }

    /// Whether the guest has sent a list.
    pub fn has_values(&self) -> bool {
        let state = ignore_poison(self.0.lock());
        !state.list.is_empty() || state.withheld.is_some()
    }

    /// Writes the mask for a migration. It has the secrets, so it must not reach a file unencrypted.
    pub fn save(&self, to: &mut Writer) {
        let state = ignore_poison(self.0.lock());
        to.bytes(&state.list);
        to.bytes(&state.recent);
        to.bool(state.withheld.is_some());
        to.bool(state.withheld == Some(NOTICE));
    }

    /// Reads what [`Self::save`] wrote.
    ///
    /// # Errors
    /// It is cut off or too long.
    pub fn restore(&self, from: &mut Reader<'_>) -> Result<(), Invalid> {
        let mut state = ignore_poison(self.0.lock());
        (state.list, state.pieces) = (from.bytes("values", 2 * list::BYTES_MAX)?.to_vec(), None);
        (state.recent, state.must_replay) = (from.bytes("output", RECENT_BYTES)?.to_vec(), true);
        let (is_withheld, lacks_notice) = (from.bool("withheld")?, from.bool("notice")?);
        state.withheld = is_withheld.then_some(if lacks_notice { NOTICE } else { &[] });
        Ok(())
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
