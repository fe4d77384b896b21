//! A request of the guest before the library's server sees it, and what becomes of it.

use std::io;

use virtiofsd::descriptor_utils::Reader;
use virtiofsd::fuse::InHeader;

/// Names a request while it is parked. No two requests have the same.
pub type Ticket = u64;

/// A request from the guest's queue.
pub struct Request<'a> {
    pub ticket: Ticket,
    pub header: InHeader,
    /// What follows the header. Reading it takes nothing away from the server.
    pub body: Reader<'a>,
}

/// How a request ends.
#[derive(Debug)]
pub enum Answer {
    /// The library's server handles it.
    Serve,
    /// The guest gets these bytes after a header, or the number of the error.
    Reply(io::Result<Vec<u8>>),
}
