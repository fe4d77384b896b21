//! Parses what the kernel sends by netlink, and writes requests to its packet filter. Pure.

use std::io;

/// NETLINK_ROUTE.
pub const ROUTE: i32 = 0;
/// Size of `struct nlmsghdr` in bytes.
pub const HEADER: usize = 16;
/// Size of `struct nfgenmsg` in bytes. It follows the header in messages of the packet filter.
pub const FAMILY_HEADER: usize = 4;
/// NLMSG_ERROR and NLMSG_DONE.
pub const END: [u16; 2] = [2, 3];
/// NLM_F_DUMP, for all entries.
pub const ALL: u16 = 0x300;
/// NLA_F_NESTED.
pub const NESTED: u16 = 1 << 15;
/// NFNL_MSG_BATCH_BEGIN and NFNL_MSG_BATCH_END.
const BATCH: [u16; 2] = [16, 17];
/// NFNL_SUBSYS_NFTABLES.
const TABLES: u16 = 10;
/// NLM_F_REQUEST.
const REQUEST: u16 = 1;
/// NLM_F_DUMP_INTR.
const INTERRUPTED: u16 = 0x10;
/// The bits of an attribute's type that say how its value is written (NLA_F_NESTED, NLA_F_NET_BYTEORDER).
const FLAGS: u16 = 0xc000;

/// A message without its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'a> {
    /// Its type.
    pub kind: u16,
    /// The list that it belongs to has changed while it was read (NLM_F_DUMP_INTR).
    pub is_interrupted: bool,
    /// The header of its family, then attributes.
    pub content: &'a [u8],
}

/// The messages of a datagram, up to the first one that is cut off.
pub fn messages(datagram: &[u8]) -> impl Iterator<Item = Message<'_>> {
    let mut rest = datagram;
    std::iter::from_fn(move || {
        let length = usize::try_from(u32::from_ne_bytes(*rest.first_chunk()?)).ok()?;
        let kind = u16::from_ne_bytes(*rest.get(4..)?.first_chunk()?);
        let flags = u16::from_ne_bytes(*rest.get(6..)?.first_chunk()?);
        let content = rest.get(HEADER..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, is_interrupted: flags & INTERRUPTED != 0, content })
    })
}

/// A request to the packet filter. The kernel repeats `sequence` in its replies.
pub fn request(kind: u16, flags: u16, sequence: u32, family: u8, attributes: &[u8]) -> Vec<u8> {
    let length = HEADER + FAMILY_HEADER + attributes.len();
    let mut request = Vec::with_capacity(length);
    request.extend(u32::try_from(length).unwrap_or(u32::MAX).to_ne_bytes());
    request.extend(kind.to_ne_bytes());
    request.extend((REQUEST | flags).to_ne_bytes());
    request.extend(sequence.to_ne_bytes());
    request.extend([0; 4]);
    request.extend([family, 0, 0, 0]);
    request.extend(attributes);
    request
}

/// A datagram with requests to nf_tables, of which the kernel carries out all or none.
pub fn transaction(requests: &[u8]) -> Vec<u8> {
    let [begin, end] = BATCH.map(|kind| {
        let mut mark = request(kind, 0, 0, 0, &[]);
        // The last field of `struct nfgenmsg` names the subsystem.
        mark.truncate(HEADER + 2);
        mark.extend(TABLES.to_be_bytes());
        mark
    });
    [begin.as_slice(), requests, end.as_slice()].concat()
}

/// An attribute with this value.
pub fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
    let mut attribute = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    attribute.resize(attribute.len().next_multiple_of(4), 0);
    attribute
}

/// The value of the first attribute of this type.
pub fn attribute(all: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(all).find_map(|(kind, value)| (kind == wanted).then_some(value))
}

/// The types and values of attributes, up to the first one that is cut off.
pub fn attributes(mut rest: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
        let kind = u16::from_ne_bytes(*rest.get(2..)?.first_chunk()?);
        let value = rest.get(4..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & !FLAGS, value))
    })
}

/// Reads a message of a type in [`END`].
///
/// # Errors
/// The error that it reports as a negative number.
pub fn error_of(end: Message<'_>) -> io::Result<()> {
    let code = end.content.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
    if code < 0 { Err(io::Error::from_raw_os_error(code.saturating_neg())) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn all_messages_of_a_datagram_are_found() {
        let mut datagram = Vec::new();
        for (kind, content) in [(3_u16, b"abc".as_slice()), (4, b"")] {
            datagram.extend(u32::try_from(HEADER + content.len()).unwrap().to_ne_bytes());
            datagram.extend(kind.to_ne_bytes());
            datagram.extend([0; 10]);
            datagram.extend(content);
            datagram.resize(datagram.len().next_multiple_of(4), 0);
        }
        let found: Vec<(u16, &[u8])> = messages(&datagram).map(|m| (m.kind, m.content)).collect();
        assert_eq!(found, [(3, b"abc".as_slice()), (4, b"")]);
        datagram[6..8].copy_from_slice(&u16::try_from(nix::libc::NLM_F_DUMP_INTR).unwrap().to_ne_bytes());
        assert_eq!(Vec::from_iter(messages(&datagram).map(|m| m.is_interrupted)), [true, false]);
        datagram.truncate(HEADER + 1);
        assert_eq!(messages(&datagram).count(), 0);
    }

    #[test]
    fn a_nested_attribute_is_found_by_its_plain_type() {
        let attributes = [5, 0, 1, 0, b'x', 0, 0, 0, 6, 0, 4, 0x80, 7, 8];
        assert_eq!(attribute(&attributes, 4), Some([7, 8].as_slice()));
        assert_eq!(attribute(&attributes, 2), None);
        assert_eq!(
            [encode(1, b"x"), encode(0x8004, &[7, 8])].concat().get(..14),
            Some(attributes.as_slice())
        );
    }

    proptest! {
        #[test]
        fn arbitrary_datagrams_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64), length in 0_u8..70) {
            let mut shaped = bytes.clone();
            if let Some(start) = shaped.get_mut(..4) {
                start.copy_from_slice(&u32::from(length).to_ne_bytes());
            }
            for datagram in [bytes, shaped] {
                for message in messages(&datagram) {
                    attribute(message.content, 1);
                }
            }
        }
    }
}
