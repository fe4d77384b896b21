//! Keeps a guest's copy of a client's folder or file up to date.
//!
//! The client offers a listing of its [`Original`]. The guest answers with one byte for each file, so it can
//! ask for nothing that was not offered. If it wants any, the client sends the listing again with a tar of
//! those. Both steps can be repeated, and the [`store`] takes all changes or none.

mod decide;
mod listing;
mod original;
pub mod store;
#[cfg(test)]
mod tests;
mod update;

use std::io::{BufReader, Read, Write};
use std::path::Path;

pub use listing::below;
pub use original::Original;
use store::{RECORDS, Store};
use update::Update;

use crate::error::CopyError;
use crate::program::NAME;
use crate::tree;
use crate::unpack::unpack_as;

/// The store on the VM's disk for copies that the workload can change.
pub const WRITABLE: &str = "copies";
/// The store on the VM's disk whose copies become equal to their originals.
pub const READ_ONLY: &str = "read-only-copies";
/// The bytes of an answer.
const WANTED: u8 = b'w';
const CONFLICT: u8 = b'c';
const DONE: u8 = b'.';

/// What the client sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// A listing. If the guest wants no file, the delivery is complete.
    Offer,
    /// The listing, and a tar with the wanted files.
    Deliver,
    /// A tar that replaces the copy, from a client of version 0.1.0.
    Whole,
}

const STEPS: [(Step, &str); 3] = [(Step::Offer, "offer"), (Step::Deliver, "deliver"), (Step::Whole, "whole")];

/// A request to the program in the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// What the client sends.
    pub step: Step,
    /// [`WRITABLE`], [`READ_ONLY`], or the path of a mount, which stands for its volume.
    pub store: String,
    /// Where the copy is in that store.
    pub subpath: String,
    /// What the VM's configuration calls these files.
    pub digest: String,
}

impl Delivery {
    /// The name of the program, and its arguments.
    pub fn to_args(&self) -> Vec<String> {
        let word = STEPS.iter().find(|(step, _)| *step == self.step).map_or("", |(_, word)| word);
        [NAME, word, &self.store, &self.subpath, &self.digest].map(str::to_owned).into()
    }

    /// The request with these arguments, if they are one.
    pub fn from_args(args: &[String]) -> Option<Self> {
        let [name, word, store, subpath, digest] = <&[String; 5]>::try_from(args).ok()?.clone();
        let (step, _) = STEPS.into_iter().find(|(_, known)| *known == word)?;
        let is_inside =
            !subpath.is_empty() && listing::is_plain(subpath.as_ref()) && !subpath.starts_with(RECORDS);
        let fits_a_line = !subpath.contains('\n') && !digest.contains(char::is_whitespace);
        (name == NAME && is_inside && fits_a_line).then_some(Self { step, store, subpath, digest })
    }

    /// Carries it out in the store at `top`.
    ///
    /// # Errors
    /// The input is not complete, or a file cannot be written.
    pub fn run(&self, top: &Path, input: impl Read, mut output: impl Write) -> Result<(), CopyError> {
        let store = Store(top);
        let answer = self.receive(store, input);
        let _removed_by_the_next_one = store.abandon();
        output.write_all(&answer?).and_then(|()| output.flush()).map_err(CopyError::at("answer for", top))
    }

    fn receive(&self, store: Store<'_>, input: impl Read) -> Result<Vec<u8>, CopyError> {
        let (subpath, mut input) = (Path::new(&self.subpath), BufReader::new(input));
        let failed = CopyError::at("update the copy", subpath);
        let received = store.complete().and_then(|()| store.begin()).map_err(&failed)?;
        if self.step == Step::Whole {
            unpack_as(&received, input)?;
            store.find(subpath).and_then(|_| tree::remove(&store.0.join(subpath))).map_err(&failed)?;
            return store.commit(subpath, &self.digest, None).map(|()| vec![]).map_err(&failed);
        }
        let offered = listing::read(&mut input).map_err(&failed)?;
        if self.step == Step::Deliver {
            unpack_as(&received, input)?;
        }
        let update = Update::plan(store, subpath, &offered, self.store == READ_ONLY).map_err(&failed)?;
        let waits = self.step == Step::Offer && !update.wanted.is_empty();
        let mark = |path: &Path| {
            if waits && update.wanted.contains(path) {
                WANTED
            } else if update.conflicts.contains(path) {
                CONFLICT
            } else {
                DONE
            }
        };
        let answer = offered.keys().map(|path| mark(path)).collect();
        if !waits {
            update.commit(&received, &self.digest).map_err(&failed)?;
        }
        Ok(answer)
    }
}
