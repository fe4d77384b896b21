//! The messages of the guest link.

use super::WorkloadExit;
use crate::health::Health;
use crate::identity::Identity;
use crate::limits::LINK_PAYLOAD_MAX;
use crate::shortage::Shortage;

/// A message on the guest link: `kind u8, version u8, length u16 LE, payload`, at most
/// [`LinkRecord::PAYLOAD_MAX`] bytes of payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkRecord {
    /// Guest → host: init has begun (sent first on each connection).
    Started,
    /// Guest → host: root mounted, network up, exec streams accepted, and the workload has started or waits
    /// for files ([`FILES_WORD`](super::FILES_WORD)).
    Ready,
    /// Guest → host: the workload ended.
    WorkloadExited(WorkloadExit),
    /// Guest → host: why init cannot continue. Next it powers the guest off.
    Problem(String),
    /// Guest → host: the health of the workload changed. Only guests with a health check send it.
    Health(Health),
    /// Guest → host: the guest has taken on the identity of [`Self::Restored`].
    Refreshed,
    /// Guest → host: all of [`GuestConfig::mounts`](super::GuestConfig::mounts) are mounted. Sent before
    /// [`Self::Ready`], and only if there are any, because older hosts do not know it.
    Mounted,
    /// Guest → host: send the time again. The guest's clock seems to be fast, or the last message was late.
    AskTime,
    /// Guest → host: the guest is ready to become a [template](crate::template).
    Booted,
    /// Guest → host: a copy of a template has taken over its devices, and waits for its assignment.
    Waiting,
    /// Guest → host: what the guest lacks now. Sent only with
    /// [`GuestConfig::growing`](super::GuestConfig::growing), because older hosts do not know it.
    Shortage(Shortage),
    /// Host → guest: the next piece of an [`Assignment`](crate::template::Assignment), after
    /// [`Self::Restored`] and in reply to [`Self::Waiting`]. An empty piece ends it.
    Assignment(Vec<u8>),
    /// Host → guest: end the workload (SIGTERM, after a grace time SIGKILL), sync and power off.
    Stop,
    /// Host → guest: this VM was restored from a snapshot or is a fork. It must take on this identity.
    Restored(Identity),
    /// Host → guest: the time, every minute and after each jump of the host's clock. Only for guests that
    /// send [`Self::VERSION`] 1 or later.
    Time(HostTime),
}

/// The host's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostTime {
    /// Nanoseconds since 1970.
    pub unix_ns: u64,
    /// The host has slept since the last message. The guest's clock may have stood still meanwhile.
    pub slept: bool,
}

/// Bytes on the guest link that are not a valid record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("guest link: kind {kind} with {length} bytes is not a valid record")]
pub struct NotALinkRecord {
    /// First byte.
    pub kind: u8,
    /// Length field.
    pub length: u16,
}

impl LinkRecord {
    /// Longest payload in bytes.
    pub const PAYLOAD_MAX: usize = LINK_PAYLOAD_MAX;
    /// Length of the header in bytes.
    pub const HEADER: usize = 4;
    /// Version of the link. Older programs send 0 and ignore the byte, but close the link when they get a
    /// kind of record that they do not know.
    pub const VERSION: u8 = 1;

    /// Version of the program that sent the record at the front of `buffer`.
    pub fn version(buffer: &[u8]) -> u8 {
        buffer.get(1).copied().unwrap_or(0)
    }

    /// The record as bytes. A problem text is cut to [`Self::PAYLOAD_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, payload): (u8, Vec<u8>) = match self {
            Self::Started => (1, vec![]),
            Self::Ready => (2, vec![]),
            Self::WorkloadExited(exit) => (3, exit.to_bytes().into()),
            Self::Problem(text) => (4, text.bytes().take(Self::PAYLOAD_MAX).collect()),
            Self::Health(health) => (5, health.encode()),
            Self::Refreshed => (6, vec![]),
            Self::AskTime => (7, vec![]),
            Self::Mounted => (8, vec![]),
            Self::Waiting => (9, vec![]),
            Self::Booted => (10, vec![]),
            Self::Shortage(shortage) => (15, shortage.encode()),
            Self::Stop => (16, vec![]),
            Self::Restored(identity) => (17, identity.encode()),
            Self::Time(time) => (18, [time.unix_ns.to_le_bytes().as_slice(), &[time.slept.into()]].concat()),
            Self::Assignment(piece) => (19, piece.clone()),
        };
        let length = u16::try_from(payload.len()).unwrap_or(0).to_le_bytes();
        [&[kind, Self::VERSION], length.as_slice(), &payload].concat()
    }

    /// Takes one record from the front of `buffer`; `None` when it is not yet complete. `buffer` needs at
    /// most `HEADER + PAYLOAD_MAX` bytes to hold any record.
    ///
    /// # Errors
    /// The bytes are not a valid record. The caller must close the stream.
    pub fn decode(buffer: &mut Vec<u8>) -> Result<Option<Self>, NotALinkRecord> {
        let [kind, _, low, high, ..] = buffer.as_slice() else { return Ok(None) };
        let (kind, length) = (*kind, u16::from_le_bytes([*low, *high]));
        let end = Self::HEADER + usize::from(length);
        let wrong = NotALinkRecord { kind, length };
        if usize::from(length) > Self::PAYLOAD_MAX {
            return Err(wrong);
        }
        let Some(payload) = buffer.get(Self::HEADER..end) else { return Ok(None) };
        let record = match (kind, payload) {
            (1, []) => Self::Started,
            (2, []) => Self::Ready,
            (3, bytes) => Self::WorkloadExited(WorkloadExit::from_bytes(bytes).ok_or(wrong)?),
            (4, text) => {
                // Replacement characters are longer than the invalid bytes that they replace.
                let mut text = String::from_utf8_lossy(text).into_owned();
                text.truncate(text.floor_char_boundary(Self::PAYLOAD_MAX));
                Self::Problem(text)
            }
            (5, bytes) => Self::Health(Health::decode(bytes).ok_or(wrong)?),
            (6, []) => Self::Refreshed,
            (7, []) => Self::AskTime,
            (8, []) => Self::Mounted,
            (9, []) => Self::Waiting,
            (10, []) => Self::Booted,
            (15, bytes) => Self::Shortage(Shortage::decode(bytes).ok_or(wrong)?),
            (16, []) => Self::Stop,
            (17, bytes) => Self::Restored(Identity::decode(bytes).ok_or(wrong)?),
            (18, [time @ .., slept @ (0 | 1)]) => {
                let unix_ns = u64::from_le_bytes(time.try_into().map_err(|_| wrong)?);
                Self::Time(HostTime { unix_ns, slept: *slept == 1 })
            }
            (19, piece) => Self::Assignment(piece.to_vec()),
            _ => return Err(wrong),
        };
        buffer.drain(..end);
        Ok(Some(record))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::health::HealthState;

    proptest! {
        #[test]
        fn what_a_guest_sends_is_the_same_when_it_is_written_again(
            kind in prop_oneof![Just(3), Just(4), Just(5), Just(17)],
            payload in prop::collection::vec(prop_oneof![Just(0_u8), Just(0xFD), Just(b'x'), any::<u8>()], 0..=LinkRecord::PAYLOAD_MAX),
        ) {
            let length = u16::try_from(payload.len()).unwrap().to_le_bytes();
            let mut bytes = [&[kind, 0], &length[..], &payload].concat();
            if let Ok(record) = LinkRecord::decode(&mut bytes) {
                prop_assert_eq!(LinkRecord::decode(&mut record.clone().unwrap().encode()), Ok(record));
            }
        }
    }

    proptest! {
        #[test]
        fn link_records_survive_being_cut_anywhere(cut in 0usize..40, text in "[a-z]{0,20}") {
            let records = [
                LinkRecord::Started, LinkRecord::Problem(text), LinkRecord::Ready,
                LinkRecord::WorkloadExited(WorkloadExit::Code(3)), LinkRecord::Stop, LinkRecord::Refreshed,
                LinkRecord::Health(Health { state: HealthState::Unhealthy, output: "no answer".into() }),
                LinkRecord::Restored(Identity { unix_ns: 7, seed: [3; 32], hostname: "web-1".into(), nics: vec![] }),
                LinkRecord::Booted, LinkRecord::Waiting, LinkRecord::Assignment(vec![1, 2]), LinkRecord::Assignment(vec![]),
                LinkRecord::AskTime, LinkRecord::Mounted, LinkRecord::Time(HostTime { unix_ns: u64::MAX, slept: true }),
            ];
            let bytes: Vec<u8> = records.iter().flat_map(LinkRecord::encode).collect();
            let cut = cut.min(bytes.len());
            let (mut buffer, mut seen) = (vec![], vec![]);
            for part in [&bytes[..cut], &bytes[cut..]] {
                buffer.extend_from_slice(part);
                while let Some(record) = LinkRecord::decode(&mut buffer).unwrap() {
                    seen.push(record);
                }
            }
            prop_assert_eq!(seen.as_slice(), records.as_slice());
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..700)) {
            while let Ok(Some(_)) = LinkRecord::decode(&mut bytes) {}
        }
    }
}
