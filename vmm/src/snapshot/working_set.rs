//! The pages that a guest needs after a restore, and the file that lists them.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use blixard_vmm_api::snapshot::WORKING_SET_BYTES_MAX;
use vm_memory::{Bytes, GuestAddress};

use super::codec::{Invalid, Writer};
use super::file::{FileError, State, StateWriter};
use super::restore_error::RestoreError;
use super::sections::{extents, save_extents};
use crate::layout::address_of_page;
use crate::memory::dirty::PAGE;
use crate::memory::pages::{Extent, Pages};
use crate::memory::sparse;
use crate::virtio::device::GuestMemory;

const LOADED: &str = "working-set";
const TOUCHED: &str = "touched";

/// A recorded working set.
#[derive(Debug, Clone, Default)]
pub struct WorkingSet {
    /// Pages that are loaded before the guest runs. For a template these are the pages that a start writes.
    pub loaded: Vec<Extent>,
    /// Pages of a template that a start reads or writes. A spare maps them into the guest.
    pub touched: Vec<Extent>,
}

impl WorkingSet {
    /// The working set of a trial start that has `touched` these pages of the memory file `template`.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn of_trial(memory: &GuestMemory, mut template: &File, touched: &Pages) -> io::Result<Self> {
        let mut written = Pages::new(sparse::size(memory) / 4096);
        let (mut before, mut now) = (vec![0; PAGE], vec![0; PAGE]);
        for page in touched.runs().flat_map(|(first, count)| first..first + count) {
            // The sandbox does not allow `pread` while the guest runs.
            template.seek(SeekFrom::Start(u64::from(page) * 4096))?;
            template.read_exact(&mut before)?;
            memory.read_slice(&mut now, GuestAddress(address_of_page(page))).map_err(io::Error::other)?;
            // A guest rarely just reads a page of zeros. Usually it has allocated and cleared that page.
            if now != before || now.iter().all(|byte| *byte == 0) {
                written.add((page, 1));
            }
        }
        Ok(Self { loaded: written.extents(), touched: touched.extents() })
    }

    /// Adds the pages that a second trial has `written` to both lists. [`Self::of_trial`] misses pages that
    /// are written but end up unchanged, such as those with locks or page tables.
    pub fn with_written(&self, written: &Pages) -> Self {
        let joined = |extents: &[Extent]| {
            let mut pages = written.clone();
            extents.iter().for_each(|extent| pages.add(*extent));
            pages.extents()
        };
        Self { loaded: joined(&self.loaded), touched: joined(&self.touched) }
    }

    /// Reads the file, for a memory of this many pages.
    ///
    /// # Errors
    /// It is refused.
    pub fn read_from(file: &File, pages: u64) -> Result<Self, RestoreError> {
        let length = file.metadata().map_err(RestoreError::ReadMemory)?.len();
        if length > WORKING_SET_BYTES_MAX as u64 {
            let source = Invalid::Value { what: "length", value: length };
            return Err(FileError::Refused { name: LOADED.into(), source }.into());
        }
        let mut state = State::read_from(file)?;
        Ok(Self {
            loaded: state.take(LOADED, |from| extents(from, pages))?,
            touched: state.take_optional(TOUCHED, |from| extents(from, pages))?.unwrap_or_default(),
        })
    }

    /// Writes the file.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write_to(&self, file: &File) -> Result<(), FileError> {
        let section = |list: &[Extent]| {
            let mut fields = Writer::new();
            save_extents(list, &mut fields);
            fields
        };
        let mut state = StateWriter::default();
        state.add(LOADED, section(&self.loaded));
        if !self.touched.is_empty() {
            state.add_optional(TOUCHED, section(&self.touched));
        }
        state.write_to(file).map(drop)
    }
}
