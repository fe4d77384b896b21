//! The program in the guest that reads and writes files for the host. It is init's own program under another
//! name, so an image needs none.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use crate::browse;
use crate::error::CopyError;
use crate::pack::{Source, pack};
use crate::place::Mode;
use crate::unpack::{Destination, unpack};
use crate::words::{decode, encode};

/// Name of the program.
pub const NAME: &str = "blixard-copy";

/// The only argument with which init's program writes the files of the root, without those of mounts.
pub const ROOT_WORD: &str = "send-root";

/// Like [`ROOT_WORD`], but the program fails if a file changes meanwhile.
pub const STILL_ROOT_WORD: &str = "send-still-root";

/// Exit code if the host asks for something that this program does not know. It is that of a shell for a
/// command that does not exist, as with an init without this program.
pub const UNKNOWN: u8 = 127;
/// The code with which init does not start this program for a user or group that does not exist (`EX_NOUSER`
/// of `sysexits.h`).
pub const NO_USER: u8 = 67;

/// What the program does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Write this file or folder to standard output.
    Send {
        /// Path in the guest.
        path: PathBuf,
        /// Copy the target of a link.
        follows: bool,
    },
    /// Create the files that standard input contains.
    Receive {
        /// Path in the guest.
        path: PathBuf,
        /// How the path is interpreted.
        mode: Mode,
        /// Files keep the numbers of their users and groups.
        keeps_owners: bool,
    },
    /// Write a line for each entry of this folder.
    List(PathBuf),
    /// Write the content of this file.
    Read(PathBuf),
}

/// The words for [`Mode`].
const MODES: [(Mode, &str); 3] =
    [(Mode::Copy, "receive"), (Mode::Extract, "extract"), (Mode::Replace, "replace")];

impl Request {
    /// The name of the program, and its arguments.
    pub fn to_args(&self) -> Vec<String> {
        let (word, option, path) = match self {
            Self::Send { path, follows } => ("send", follows.then_some("-L"), path),
            Self::List(path) => ("list", None, path),
            Self::Read(path) => ("read", None, path),
            Self::Receive { path, mode, keeps_owners } => {
                let word = MODES.iter().find(|(known, _)| known == mode).map_or("", |(_, word)| word);
                (word, keeps_owners.then_some("-a"), path)
            }
        };
        let words = [NAME, word].into_iter().chain(option).map(str::to_owned);
        words.chain([encode(path.as_os_str())]).collect()
    }

    /// The request with these arguments, or `None` if it is from a newer host.
    pub fn from_args(args: impl Iterator<Item = OsString>) -> Option<Self> {
        let args: Vec<String> = args.skip(1).take(4).map_while(|word| word.into_string().ok()).collect();
        let (word, option, path) = match args.as_slice() {
            [word, path] => (word, None, path),
            [word, option, path] => (word, Some(option.as_str()), path),
            _ => return None,
        };
        // As in Docker, all paths are relative to the root.
        let path = Path::new("/").join(decode(path)?);
        let mode = MODES.iter().find(|(_, known)| known == word).map(|(mode, _)| *mode);
        match (word.as_str(), mode, option) {
            ("send", _, None | Some("-L")) => Some(Self::Send { path, follows: option.is_some() }),
            ("list", _, None) => Some(Self::List(path)),
            ("read", _, None) => Some(Self::Read(path)),
            (_, Some(mode), None | Some("-a")) => {
                Some(Self::Receive { path, mode, keeps_owners: option.is_some() })
            }
            _ => None,
        }
    }

    /// Carries it out.
    ///
    /// # Errors
    /// See [`pack`] and [`unpack`].
    pub fn run(self, input: impl Read, output: impl Write) -> Result<(), CopyError> {
        match self {
            Self::Send { path, follows } => pack(&Source::new(&path, follows), output),
            Self::List(path) => browse::list(&path, output),
            Self::Read(path) => browse::read(&path, output),
            Self::Receive { path, mode, keeps_owners } => {
                let to = Destination { path, mode, keeps_owners, is_careful: false, name: None };
                unpack(&to, input).map(|_none| ())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_request_survives_encoding(
            name in proptest::collection::vec(1_u8.., 1..20), one in any::<bool>(), which in 0_usize..4,
        ) {
            let path = Path::new("/").join(OsString::from_vec(name));
            let request = match MODES.get(which) {
                Some((mode, _)) => Request::Receive { path, mode: *mode, keeps_owners: one },
                None => Request::Send { path, follows: one },
            };
            let args = request.to_args().into_iter().map(OsString::from);
            prop_assert_eq!(Request::from_args(args), Some(request));
        }
    }

    #[test]
    fn unknown_copy_requests_are_refused() {
        for words in ["", "send", "send -x /a", "receive -L /a", "move /a", "send -L /a /b", "send /a%"] {
            let args = std::iter::once(NAME).chain(words.split_whitespace()).map(OsString::from);
            assert_eq!(Request::from_args(args), None, "{words}");
        }
    }
}
