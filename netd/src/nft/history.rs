//! Which of netd's tables each transaction has touched, by the kernel's notifications. A large table need not
//! be written again because Docker or fail2ban has changed its own.

use std::collections::BTreeSet;
use std::io;

use nix::libc::ENOBUFS;
use rtnetlink::sys::Socket;

use crate::changes::{self, FILTER_GROUP};
use crate::datagram::Buffer;
use crate::generation::{self, PROTOCOL};
use crate::message::messages;

/// The transactions that netd has not looked at yet.
#[derive(Debug)]
pub struct History {
    socket: Socket,
    /// Our tables in the current transaction. `None` if notifications were lost.
    touched: Option<BTreeSet<String>>,
}

impl History {
    /// Begins now.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: changes::subscribe(PROTOCOL, &[FILTER_GROUP])?, touched: Some(BTreeSet::new()) })
    }

    /// Returns the generation after each new transaction, and our tables in it. Leaves out those that may be
    /// incomplete.
    pub fn read(&mut self) -> Vec<(u32, BTreeSet<String>)> {
        let (mut found, mut has_gap) = (Vec::new(), false);
        let mut buffer = Buffer::default();
        loop {
            let datagram = buffer.receive(&self.socket);
            match &datagram {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(ENOBUFS) => has_gap = true,
                Err(_) => break,
            }
            for message in messages(datagram.unwrap_or_default()) {
                if let Some(generation) = generation::of(message) {
                    found.extend(self.touched.replace(BTreeSet::new()).map(|tables| (generation, tables)));
                } else if let Some(touched) = &mut self.touched {
                    touched.extend(changes::own_table(message).map(str::to_owned));
                }
            }
        }
        if has_gap {
            self.touched = None;
            found.clear();
        }
        found
    }
}
