//! The files of a build on this computer: its context, its Dockerfile and its secrets.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use blixard_build::dockerfile::BYTES_MAX;
use blixard_build::ignore::Rules;
use blixard_copy::pack::{Source, pack_selected};
use blixard_manifest::build::Place;
use blixard_text::Text;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::upload;
use crate::error::CliError;

/// The names of a Dockerfile that no option names, the first choice first.
const USUAL: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];
/// Largest Dockerfile or ignore file in MiB.
const FILE_MIB_MAX: u64 = (BYTES_MAX >> 20) as u64;
/// Largest secret in bytes, as in Docker.
const SECRET_MAX: usize = 500 << 10;
/// The first bytes of gzip, bzip2, xz and zstd.
const COMPRESSED: [&[u8]; 4] = [b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd"];

/// The files that `COPY` can read.
pub enum BuildContext {
    Empty,
    Folder(PathBuf, Rules),
    /// Standard input is a tar archive, which begins with these bytes.
    Archive(Vec<u8>),
}

/// What a build reads.
pub struct BuildFiles {
    pub context: BuildContext,
    /// The name of the Dockerfile for messages, or its path in an archive.
    pub name: String,
    /// The text of the Dockerfile, unless it is in an archive.
    pub text: Option<String>,
}

fn usage(message: String, suggestion: &str) -> CliError {
    CliError::Usage { message, suggestion: suggestion.into() }
}

impl BuildFiles {
    /// Finds the files as `docker build` does.
    pub fn find(context: &Path, place: &Place) -> Result<Self, CliError> {
        if context == Path::new("-") {
            return Self::of_input(place);
        }
        let shown = context.display().to_string();
        if shown.contains("://") || shown.starts_with("git@") {
            let suggestion = "download it first, for example with git clone, and build that folder";
            return Err(usage(format!("the context {shown} is not on this computer"), suggestion));
        }
        let found = context.metadata();
        if !found
            .map_err(|error| CliError::local(format!("cannot read the context {shown}"), error))?
            .is_dir()
        {
            let suggestion = "name a Dockerfile with -f, or send an archive: blixard build - < FILE";
            return Err(usage(format!("the context {shown} is not a folder"), suggestion));
        }
        let mut ignore_files = vec![context.join(".dockerignore")];
        let (name, text) = match place {
            Place::Inline(text) => ("dockerfile_inline".into(), text.clone()),
            Place::File(path) if path == Path::new("-") => input_text(vec![])?,
            Place::File(path) => with_own_rules(path, &mut ignore_files)?,
            Place::Usual => {
                let path = USUAL.iter().map(|name| context.join(name)).find(|path| path.exists());
                with_own_rules(&path.unwrap_or_else(|| context.join("Dockerfile")), &mut ignore_files)?
            }
        };
        let rules = ignore_files.iter().rfind(|path| path.exists()).map(|path| {
            let wrong = |why| usage(format!("{}, {why}", path.display()), "correct the pattern");
            Rules::parse(&file_text(path)?).map_err(wrong)
        });
        let context = BuildContext::Folder(context.into(), rules.transpose()?.unwrap_or_default());
        Ok(Self { context, name, text: Some(text) })
    }

    /// Standard input is an archive with the context, or a Dockerfile without one.
    fn of_input(place: &Place) -> Result<Self, CliError> {
        let both =
            || usage("with the context -, -f can only name a file in its archive".into(), "leave out -f");
        let name = match place {
            Place::File(path) if path == Path::new("-") => return Err(both()),
            Place::File(path) => Some(path.display().to_string()),
            Place::Usual | Place::Inline(_) => None,
        };
        let mut head = vec![];
        let read = io::stdin().take(512).read_to_end(&mut head);
        read.map_err(|error| CliError::local("cannot read standard input", error))?;
        if head.get(257..262) == Some(b"ustar") || COMPRESSED.iter().any(|magic| head.starts_with(magic)) {
            let name = name.unwrap_or_else(|| "Dockerfile".into());
            return Ok(Self { context: BuildContext::Archive(head), name, text: None });
        }
        if name.is_some() {
            return Err(both());
        }
        let (name, text) = input_text(head)?;
        Ok(Self { context: BuildContext::Empty, name, text: Some(text) })
    }
}

/// Reads a Dockerfile. Its own ignore file has priority over that of the context.
fn with_own_rules(path: &Path, ignore_files: &mut Vec<PathBuf>) -> Result<(String, String), CliError> {
    ignore_files.push(path.with_added_extension("dockerignore"));
    Ok((path.display().to_string(), file_text(path)?))
}

fn input_text(head: Vec<u8>) -> Result<(String, String), CliError> {
    let text =
        blixard_text::read(Read::chain(Cursor::new(head), io::stdin()), FILE_MIB_MAX).and_then(Text::intact);
    Ok(("standard input".into(), text.map_err(|error| CliError::local("cannot read standard input", error))?))
}

fn file_text(path: &Path) -> Result<String, CliError> {
    let read = blixard_text::read_file(path, FILE_MIB_MAX).and_then(Text::intact);
    read.map_err(|error| CliError::local(format!("cannot read {}", path.display()), error))
}

fn bounded(source: impl Read, most: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![];
    source.take(most as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > most {
        return Err(io::Error::other(format!("it has more than {} KiB", most >> 10)));
    }
    Ok(bytes)
}

/// The content of a secret in a file.
pub fn secret(path: &Path) -> Result<Vec<u8>, CliError> {
    let read = File::open(path).and_then(|file| bounded(file, SECRET_MAX));
    read.map_err(|error| CliError::local(format!("cannot read the secret {}", path.display()), error))
}

/// The selected files of a folder as a tar stream.
pub fn packed(folder: PathBuf, rules: Rules) -> impl AsyncRead + Unpin + Send {
    upload::piped(move |out| {
        let source = Source::new(&folder.join("."), true);
        pack_selected(&source, &|path| rules.selects(&folder, path), out).map_err(io::Error::other)
    })
}

/// All of standard input, of which `head` has been read.
pub fn whole_input(head: Vec<u8>) -> impl AsyncRead + Unpin + Send {
    AsyncReadExt::chain(Cursor::new(head), tokio::io::stdin())
}
