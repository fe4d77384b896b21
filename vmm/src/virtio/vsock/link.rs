//! The guest link: the stream that the guest's init opens to the VMM itself. [`blixard_vmm_api::guest`]
//! defines its records.

use std::mem::discriminant;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{SystemTime, UNIX_EPOCH};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::{HostTime, Identity, LinkRecord, NotALinkRecord};

use crate::snapshot::codec::{Invalid, Reader, Writer};
use crate::virtio::turn::Turn;

/// Most records that a guest can send on one connection. Init sends a handful, one for each change of the
/// workload's health, and some to ask for the time. At the limit the connection ends, and init opens another.
const RECORDS_MAX: u32 = 64;

/// Records for the guest: the newest of each kind, with ascending numbers. They stay here after they were
/// sent, and each connection begins with all of them. The reason is that a slow guest gives up a connection
/// (Linux after 2 s) over which we may already have sent them.
#[derive(Default)]
pub(super) struct Outbox {
    records: Vec<(u64, LinkRecord)>,
    next: u64,
    /// What a guest gets that is restored from a template, each time that it asks for it.
    assignment: Option<Vec<u8>>,
    /// The guest's clock has stood still since it was last told the time.
    slept: bool,
}

fn lock(outbox: &Mutex<Outbox>) -> MutexGuard<'_, Outbox> {
    ignore_poison(outbox.lock())
}

/// Sends records to the guest, from any thread.
pub struct LinkSender {
    outbox: Arc<Mutex<Outbox>>,
    turn: Turn,
}

impl LinkSender {
    pub(super) fn new(outbox: Arc<Mutex<Outbox>>, turn: Turn) -> Self {
        Self { outbox, turn }
    }

    /// Sends `record` as soon as the guest's link is open, and again on each new link. It replaces an older
    /// record of the same kind.
    pub fn send(&self, record: LinkRecord) {
        let mut outbox = lock(&self.outbox);
        outbox.records.retain(|(_, older)| discriminant(older) != discriminant(&record));
        let number = outbox.next;
        outbox.records.push((number, record));
        outbox.next += 1;
        drop(outbox);
        self.turn.ask();
    }

    /// Makes the next time say that the host has slept. Init then sets even a clock that a service keeps.
    pub fn note_sleep(&self) {
        lock(&self.outbox).slept = true;
    }

    /// Sends these bytes in pieces when the guest says that it waits for them, after all other records.
    pub fn assign(&self, assignment: Vec<u8>) {
        lock(&self.outbox).assignment = Some(assignment);
    }
}

/// Our end of one connection.
pub(super) struct LinkEnd {
    inbound: Vec<u8>,
    records: u32,
    outbox: Arc<Mutex<Outbox>>,
    /// Number of the next record to send.
    next: u64,
    /// The guest understands [`LinkRecord::Time`].
    hears_time: bool,
    /// The guest must be sent the time. The value says whether the host has slept.
    time_due: Option<bool>,
    /// While the assignment is being sent: how many of its bytes were sent.
    assigned: Option<usize>,
}

impl LinkEnd {
    pub(super) fn new(outbox: &Arc<Mutex<Outbox>>) -> Self {
        let outbox = Arc::clone(outbox);
        Self {
            inbound: Vec::new(),
            records: 0,
            outbox,
            next: 0,
            hears_time: false,
            time_due: None,
            assigned: None,
        }
    }

    /// Writes what another process needs to continue the connection.
    pub(super) fn save(&self, to: &mut Writer) {
        to.bytes(&self.inbound);
        to.bool(self.hears_time);
    }

    /// Continues a connection. The guest gets the time first.
    pub(super) fn restore(from: &mut Reader<'_>, outbox: &Arc<Mutex<Outbox>>) -> Result<Self, Invalid> {
        let inbound = from.bytes("part of a record", LinkRecord::HEADER + LinkRecord::PAYLOAD_MAX)?.to_vec();
        let mut end = Self { inbound, hears_time: from.bool("time")?, ..Self::new(outbox) };
        end.tell_time(false);
        Ok(end)
    }

    /// Takes bytes from the guest and calls `each` with the records in them.
    pub(super) fn take(
        &mut self,
        bytes: &[u8],
        each: &mut dyn FnMut(LinkRecord),
    ) -> Result<(), NotALinkRecord> {
        self.inbound.extend_from_slice(bytes);
        let mut version = LinkRecord::version(&self.inbound);
        while let Some(record) = LinkRecord::decode(&mut self.inbound)? {
            self.records += 1;
            if self.records > RECORDS_MAX {
                return Err(NotALinkRecord { kind: 0, length: 0 });
            }
            let hears_time = version >= 1;
            if record == LinkRecord::AskTime || hears_time != self.hears_time {
                self.hears_time = hears_time;
                self.tell_time(false);
            }
            if record == LinkRecord::Waiting && lock(&self.outbox).assignment.is_some() {
                self.assigned.get_or_insert(0);
            }
            each(record);
            version = LinkRecord::version(&self.inbound);
        }
        Ok(())
    }

    /// Whether the guest wants to be told the time.
    pub(super) fn hears_time(&self) -> bool {
        self.hears_time
    }

    /// Sends the time as soon as the guest takes it.
    pub(super) fn tell_time(&mut self, slept: bool) {
        self.time_due = self.hears_time.then_some(slept || self.time_due == Some(true));
    }

    pub(super) fn has_records(&self) -> bool {
        self.time_due.is_some() || self.assigned.is_some() || lock(&self.outbox).next > self.next
    }

    /// The next record as bytes.
    pub(super) fn next_record(&mut self) -> Option<Vec<u8>> {
        let mut outbox = lock(&self.outbox);
        let Some((number, record)) = outbox.records.iter().find(|(number, _)| *number >= self.next) else {
            if let Some((sent, assignment)) = self.assigned.zip(outbox.assignment.as_ref()) {
                let piece: Vec<u8> =
                    assignment.iter().skip(sent).take(LinkRecord::PAYLOAD_MAX).copied().collect();
                self.assigned = (!piece.is_empty()).then_some(sent + piece.len());
                return Some(LinkRecord::Assignment(piece).encode());
            }
            let slept = self.time_due.take()? | std::mem::take(&mut outbox.slept);
            return Some(LinkRecord::Time(HostTime { unix_ns: unix_ns(), slept }).encode());
        };
        self.next = number + 1;
        Some(match record {
            // The record may have waited for the guest to connect, so it gets the current time.
            LinkRecord::Restored(identity) => {
                LinkRecord::Restored(Identity { unix_ns: unix_ns(), ..identity.clone() }).encode()
            }
            record => record.encode(),
        })
    }
}

fn unix_ns() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_nanos()).unwrap_or(0)
}
