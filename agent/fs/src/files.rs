//! The host's files behind the numbers that the guest uses: a node for each inode that it knows, and a handle
//! for each that it has open.

use std::fs::File;
use std::io;
use std::sync::{Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use virtiofsd::filesystem::{FileSystem, ZeroCopyWriter};
use virtiofsd::fuse::Attr;
use virtiofsd::oslib::ReadvFlags;
use virtiofsd::passthrough::xattrmap::XattrMap;
use virtiofsd::passthrough::{Config, MigrationOnError, PassthroughFs};

use crate::owners::Owners;
pub use crate::owners::daemon;

/// Other attributes hold capabilities, access lists and labels, which the host would obey.
const ONLY_USER_ATTRIBUTES: &str = ":ok:all:user.:user.::unsupported:all:::";

/// The files below the daemon's root.
pub struct Files {
    /// It does what the guest asks with the daemon's rights.
    pub host: PassthroughFs,
    /// Absent if the daemon is root, and files get the guest's ids.
    owners: Option<Mutex<Owners>>,
}

/// The library shows the file of a handle only to the receiver of a read.
struct Borrower(Option<File>);

impl ZeroCopyWriter for Borrower {
    fn read_from_file_at(
        &mut self,
        file: &File,
        _: usize,
        _: u64,
        _: Option<ReadvFlags>,
    ) -> io::Result<usize> {
        self.0 = Some(file.try_clone()?);
        Ok(0)
    }
}

impl Files {
    /// Nodes and handles together use at most so many `descriptors`.
    pub fn new(descriptors: u64, owners: Option<Owners>) -> io::Result<Self> {
        let attributes = XattrMap::try_from(ONLY_USER_ATTRIBUTES);
        let config = Config {
            // The working folder is the daemon's `/proc/self/fd`.
            proc_sfd_rawfd: Some(File::open(".")?),
            guest_fd_limit: descriptors,
            xattr: true,
            xattrmap: Some(attributes.map_err(|error| io::Error::other(error.to_string()))?),
            // Without it, a guest asks for the file's capabilities before each write.
            killpriv_v2: true,
            // Otherwise one deleted file in the guest's cache would make a saved state invalid.
            migration_on_error: MigrationOnError::GuestError,
            ..Config::default()
        };
        Ok(Self { host: PassthroughFs::new(config)?, owners: owners.map(Mutex::new) })
    }

    pub fn owners(&self) -> Option<MutexGuard<'_, Owners>> {
        self.owners.as_ref().map(|owners| ignore_poison(owners.lock()))
    }

    /// Turns the host's attributes of a node into the guest's.
    pub fn for_guest(&self, node: u64, host: Attr) -> Attr {
        self.owners().map_or(host, |mut owners| owners.show(&self.host, node, host))
    }

    /// The attributes of a node now, as the guest sees them.
    pub fn attributes(&self, node: u64) -> io::Result<Attr> {
        Ok(self.for_guest(node, self.host.getattr(daemon(), node, None)?.0))
    }

    /// Another descriptor for the open file description of a handle.
    pub fn of_handle(&self, node: u64, handle: u64) -> io::Result<File> {
        let mut borrower = Borrower(None);
        self.host.read(daemon(), node, handle, &mut borrower, 0, 0, None, 0)?;
        borrower.0.ok_or_else(|| io::Error::from_raw_os_error(libc::EBADF))
    }

    /// A new open file description of a regular file or a folder, with the `flags` of `open(2)`.
    pub fn open(&self, node: u64, flags: i32) -> io::Result<File> {
        let handle = self.host.open(daemon(), node, false, flags.cast_unsigned())?.0.unwrap_or_default();
        let file = self.of_handle(node, handle);
        self.host.release(daemon(), node, 0, handle, false, false, None).and(file)
    }
}
