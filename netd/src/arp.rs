//! The entries that the kernel adds to the sets of `table arp`, by netlink (linux/netfilter/nf_tables.h).
//!
//! Their keys begin with the name of a nic, so a later nic with that name would inherit them. The guest
//! chooses the rest of a key, so netd must list the entries before it can delete them. With nft, that would
//! take two processes for each nic.

use std::collections::BTreeSet;
use std::io;

use blixard_netd_api::NicId;
use rtnetlink::sys::Socket;

use crate::datagram::Buffer;
use crate::firewall::TABLE;
use crate::generation::connect;
use crate::message::{
    ALL, END, FAMILY_HEADER, Message, NESTED, attribute, attributes, encode, error_of, messages, request,
    transaction,
};

/// The sets of the table.
const SETS: [&str; 2] = ["speakers", "strangers"];
/// NFPROTO_ARP.
const FAMILY: u8 = 3;
/// NFT_MSG_GETSETELEM and NFT_MSG_DELSETELEM, with the subsystem nf_tables in the high byte.
const GET: u16 = 10 << 8 | 13;
const DELETE: u16 = 10 << 8 | 14;
/// NFTA_SET_ELEM_LIST_TABLE, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_ELEMENTS.
const TABLE_NAME: u16 = 1;
const SET_NAME: u16 = 2;
const ELEMENTS: u16 = 3;
/// NFTA_LIST_ELEM, NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE. Each contains the next one.
const ELEMENT: u16 = 1;
const KEY: u16 = 1;
const VALUE: u16 = 1;
/// The kernel refuses the whole transaction if an entry has expired since it was listed.
const ATTEMPTS: usize = 3;

/// A connection for the entries. It stays open, because closing it may wait until the kernel has freed them.
#[derive(Debug)]
pub struct Entries {
    socket: Socket,
}

impl Entries {
    /// Connects, in the network namespace of the calling thread.
    ///
    /// # Errors
    /// The system's error.
    pub fn connect() -> io::Result<Self> {
        Ok(Self { socket: connect()? })
    }

    /// Deletes the entries of a nic in one transaction. Returns whether it had any.
    ///
    /// # Errors
    /// The system's error.
    pub fn delete(&self, nic: &NicId) -> io::Result<bool> {
        for _ in 0..ATTEMPTS {
            let mut deletions = vec![];
            for set in SETS {
                deletions.extend(self.keys(set, nic)?.iter().flat_map(|key| deletion(set, key)));
            }
            if deletions.is_empty() {
                return Ok(false);
            }
            match self.ask(&transaction(&deletions), |_| ()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => return result.map(|()| true),
            }
        }
        Err(io::ErrorKind::NotFound.into())
    }

    /// The keys of a nic's entries. There are none if the table does not exist.
    fn keys(&self, set: &str, nic: &NicId) -> io::Result<BTreeSet<Vec<u8>>> {
        let name = text(nic.interface());
        let mut keys = BTreeSet::new();
        let listed = self.ask(&request(GET, ALL, 0, FAMILY, &names(set)), |reply| {
            let elements = reply.content.get(FAMILY_HEADER..).and_then(|all| attribute(all, ELEMENTS));
            let all = attributes(elements.unwrap_or_default())
                .filter_map(|(_, element)| attribute(attribute(element, KEY)?, VALUE));
            keys.extend(all.filter(|key| key.starts_with(&name)).map(<[u8]>::to_vec));
        });
        match listed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(keys),
        }
    }

    /// Sends a datagram. Reads all replies even after a refusal, so that none is left for the next request.
    fn ask(&self, datagram: &[u8], mut read: impl FnMut(Message<'_>)) -> io::Result<()> {
        self.socket.send(datagram, 0)?;
        let mut buffer = Buffer::default();
        let mut result = Ok(());
        loop {
            // The kernel writes its replies during `send` and `recv`, so there is nothing to wait for.
            let datagram = match buffer.receive(&self.socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return result,
                other => other?,
            };
            for reply in messages(datagram) {
                if END.contains(&reply.kind) {
                    result = result.and(error_of(reply));
                } else {
                    read(reply);
                }
            }
        }
    }
}

fn deletion(set: &str, key: &[u8]) -> Vec<u8> {
    let element = encode(NESTED | ELEMENT, &encode(NESTED | KEY, &encode(VALUE, key)));
    request(DELETE, 0, 0, FAMILY, &[names(set), encode(NESTED | ELEMENTS, &element)].concat())
}

/// The attributes that select a set.
fn names(set: &str) -> Vec<u8> {
    [encode(TABLE_NAME, &text(TABLE)), encode(SET_NAME, &text(set))].concat()
}

fn text(name: &str) -> Vec<u8> {
    [name.as_bytes(), &[0]].concat()
}
