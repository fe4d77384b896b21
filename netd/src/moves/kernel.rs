//! Reads and changes single entries of the kernel's table of connections.

use std::io::{self, ErrorKind};

use nix::libc::{AF_INET, AF_INET6};

use super::entry::{Entry, Tuple, marked};
use crate::connections::{DELETE, ENTRY, GET};
use crate::generation::PROTOCOL;
use crate::mesh::netlink::{CREATE, Netlink};
use crate::message::{ALL, FAMILY_HEADER};

/// A packet may create an entry between the removal of the old one and the creation of the new one.
const ATTEMPTS: usize = 4;

/// A connection to the table.
pub struct Kernel(Netlink);

impl Kernel {
    pub fn connect() -> io::Result<Self> {
        Netlink::connect(PROTOCOL).map(Self)
    }

    /// The entries for which `is_wanted` holds. `selection` are attributes that say which the kernel lists.
    pub fn list(&mut self, selection: &[u8], is_wanted: impl Fn(&Entry) -> bool) -> io::Result<Vec<Entry>> {
        let mut found = Vec::new();
        self.0.ask(GET, ALL, &[&[0; FAMILY_HEADER], selection].concat(), |message| {
            found.extend(message.content.get(FAMILY_HEADER..).and_then(Entry::read).filter(&is_wanted));
        })?;
        Ok(found)
    }

    /// Creates an entry. Returns false if another one has the packets of one of its directions.
    pub fn create(&mut self, entry: &Entry) -> io::Result<bool> {
        match self.ask(ENTRY, CREATE, entry, &entry.creation()) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// The entry that has these packets, in the protocol of `like`.
    pub fn find(&mut self, like: &Entry, packets: Tuple) -> io::Result<Option<Entry>> {
        self.ask(GET, 0, like, &Entry { sent: packets, zone: 0, ..*like }.key())
    }

    /// The entries that have the packets of this one.
    pub fn rivals(&mut self, entry: &Entry) -> io::Result<Vec<Entry>> {
        let first = self.ask(GET, 0, entry, &entry.key())?;
        if first.is_some_and(|first| first.answer == entry.answer) {
            return Ok(Vec::from_iter(first));
        }
        Ok(first.into_iter().chain(self.find(entry, entry.answer)?).collect())
    }

    /// Creates an entry in place of its rivals, and returns these.
    pub fn replace(&mut self, entry: &Entry) -> io::Result<Vec<Entry>> {
        let mut deleted = Vec::new();
        for _ in 0..ATTEMPTS {
            if self.create(entry)? {
                return Ok(deleted);
            }
            for rival in self.rivals(entry)? {
                self.delete(&rival)?;
                deleted.push(rival);
            }
        }
        Err(ErrorKind::AlreadyExists.into())
    }

    /// Gives an existing entry this timeout and state.
    pub fn renew(&mut self, entry: &Entry) -> io::Result<()> {
        self.ask(ENTRY, 0, entry, &entry.renewal()).map(drop)
    }

    /// Sets the bits `mask` of an entry's mark.
    pub fn mark(&mut self, entry: &Entry, mark: u32, mask: u32) -> io::Result<()> {
        self.ask(ENTRY, 0, entry, &[entry.key(), marked(mark, mask)].concat()).map(drop)
    }

    pub fn delete(&mut self, entry: &Entry) -> io::Result<()> {
        self.ask(DELETE, 0, entry, &entry.key()).map(drop)
    }

    /// Returns the entry in the reply. A missing entry is no error, because each may expire at any time.
    fn ask(&mut self, kind: u16, flags: u16, about: &Entry, attributes: &[u8]) -> io::Result<Option<Entry>> {
        let family = if about.sent.from.is_ipv4() { AF_INET } else { AF_INET6 };
        let content = [&[u8::try_from(family).unwrap_or_default(), 0, 0, 0], attributes].concat();
        let mut found = None;
        let result = self.0.ask(kind, flags, &content, |message| {
            found = message.content.get(FAMILY_HEADER..).and_then(Entry::read);
        });
        match result {
            Err(error) if error.kind() == ErrorKind::NotFound && flags != CREATE => Ok(None),
            result => result.map(|()| found),
        }
    }
}
