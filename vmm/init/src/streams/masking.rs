//! Masks secrets in the output that the host records. The history keeps the original bytes for the client.

use std::sync::Arc;

use blixard_vmm_api::mask::{Pieces, StreamMask};
use blixard_vmm_api::output::OutputStream;

/// Returns the index of the values that the guest has or had.
pub type SecretIndex = Arc<dyn Fn() -> Arc<Pieces> + Send + Sync>;

/// Parts of both outputs, in the order in which they came.
pub type Parts = Vec<(OutputStream, Vec<u8>)>;

/// The state of the masks at one position of the history.
#[derive(Clone)]
pub struct Masking {
    index: SecretIndex,
    stdout: StreamMask,
    stderr: StreamMask,
    at: u64,
}

impl Masking {
    /// Begins at the start of the workload.
    pub fn new(index: SecretIndex) -> Self {
        Self { index, stdout: StreamMask::default(), stderr: StreamMask::default(), at: 0 }
    }

    /// Masks the parts between the positions `begin` and `end`. If `is_last`, adds what was held back.
    pub fn apply(&mut self, parts: &mut Parts, begin: u64, end: u64, is_last: bool) {
        // Init learns a value before the workload does. So an index that is taken after the output has all
        // values that can be in it.
        let pieces = (self.index)();
        if begin != self.at {
            self.stdout.skip();
            self.stderr.skip();
        }
        self.at = end;
        for (stream, bytes) in parts.iter_mut() {
            let mask = match stream {
                OutputStream::Stdout => &mut self.stdout,
                OutputStream::Stderr => &mut self.stderr,
            };
            *bytes = mask.push(&pieces, bytes);
        }
        if is_last {
            parts.push((OutputStream::Stdout, self.stdout.finish(&pieces)));
            parts.push((OutputStream::Stderr, self.stderr.finish(&pieces)));
        }
        parts.retain(|(_, bytes)| !bytes.is_empty());
    }
}
