//! Inherited descriptors by name, each taken once.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

use blixard_vmm_api::spare::FIRST_NUMBER;

/// Why a descriptor cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DescriptorError {
    /// It is not open.
    #[error("descriptors.{name}: cannot use descriptor {number}")]
    NotOpen {
        /// Its name.
        name: String,
        /// Its number.
        number: RawFd,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// No descriptor has this name, or it was taken before. A validated configuration uses each name once.
    #[error("descriptors.{0}: no such descriptor")]
    Absent(String),
}

/// Descriptors that have not been taken yet.
pub struct Descriptors(BTreeMap<String, OwnedFd>);

impl Descriptors {
    /// Takes ownership of the descriptors with these numbers.
    ///
    /// # Errors
    /// One of them is not open.
    ///
    /// # Safety
    /// Nothing else in the process owns them, and no number appears twice.
    pub unsafe fn inherit(numbers: &BTreeMap<String, RawFd>) -> Result<Self, DescriptorError> {
        let mut given = BTreeMap::new();
        for (name, number) in numbers {
            // SAFETY: no pointers are involved.
            if unsafe { libc::fcntl(*number, libc::F_SETFD, libc::FD_CLOEXEC) } != 0 {
                let source = io::Error::last_os_error();
                return Err(DescriptorError::NotOpen { name: name.clone(), number: *number, source });
            }
            // SAFETY: it is open, and the caller promises that nothing else owns it.
            given.insert(name.clone(), unsafe { OwnedFd::from_raw_fd(*number) });
        }
        Ok(Self(given))
    }

    /// Names the descriptors that a spare has received. They are numbered from [`FIRST_NUMBER`].
    pub(crate) fn received(numbers: &BTreeMap<String, RawFd>, received: Vec<OwnedFd>) -> Self {
        let name_of =
            |number| numbers.iter().find(|(_, other)| **other == number).map(|(name, _)| name.clone());
        let mut given = BTreeMap::new();
        given.extend((FIRST_NUMBER..).zip(received).filter_map(|(number, fd)| Some((name_of(number)?, fd))));
        Self(given)
    }

    /// A copy of the descriptor with this name, which stays to be taken.
    pub(crate) fn copy(&self, name: &str) -> io::Result<OwnedFd> {
        self.0.get(name).ok_or(io::ErrorKind::NotFound)?.try_clone()
    }

    /// Takes the descriptor with this name.
    ///
    /// # Errors
    /// There is none, or it was taken before.
    pub fn take(&mut self, name: &str) -> Result<OwnedFd, DescriptorError> {
        self.0.remove(name).ok_or_else(|| DescriptorError::Absent(name.into()))
    }
}
