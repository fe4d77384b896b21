//! Reads and writes the content of regular files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use blixard_copy::operation::{Answer, Attributes, Failure, FailureKind, PAYLOAD_MAX, Record};
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{SigSet, Signal};
use rustix::fs::XattrFlags;

use super::answers::{Answers, PIECE, at, next_record, refused};
use super::changes::make_parents;
use super::entries::attribute_names;
use super::paths::resolve;
use super::staged::Staged;

/// Opens a regular file. A pipe or a device might never end.
fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    match path.metadata() {
        Ok(found) if found.is_dir() => Err(io::Error::from_raw_os_error(libc::EISDIR)),
        Ok(found) if !found.is_file() => {
            Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"))
        }
        _ => options.custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path),
    }
}

/// A larger pipe lets this process and init take turns less often.
fn enlarge(pipe: impl AsFd) {
    let bytes = i32::try_from(PAYLOAD_MAX).unwrap_or(0);
    let _stays_small = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(bytes));
}

/// Sends a file as long as it was when it was opened.
pub fn read(path: &Path, answers: &mut Answers) -> Result<(), Failure> {
    let failed = at("read", path);
    let file = open(path, OpenOptions::new().read(true)).map_err(&failed)?;
    let stated = file.metadata().map_err(&failed)?.len();
    // The files of `/proc` and `/sys` state a wrong length.
    let mut first = Vec::with_capacity(PIECE);
    let begun = (&file).take(PIECE as u64).read_to_end(&mut first).map_err(&failed)?;
    let bytes = if begun < PIECE { Some(begun as u64) } else { (stated >= begun as u64).then_some(stated) };
    answers.add(&Answer::Opened { bytes })?;
    enlarge(io::stdout());
    let sent = answers.copy(first.as_slice().chain(file).take(bytes.unwrap_or(u64::MAX)), &failed)?;
    if bytes.is_some_and(|bytes| sent < bytes) {
        return Err(refused(FailureKind::Other, "read", path, "it became shorter meanwhile"));
    }
    Ok(())
}

/// Writes standard input to a file. An existing file keeps its owner, mode and other names, and changes only
/// when all input has arrived. A new one is removed if it does not become complete.
pub fn write(text: &str, attributes: Option<&Attributes>, answers: &mut Answers) -> Result<PathBuf, Failure> {
    let path = resolve(text)?;
    if text.ends_with('/') {
        return Err(refused(FailureKind::IsFolder, "write", &path, "a path that ends with / is a folder"));
    }
    // If the connection breaks, this program gets SIGHUP and the end of its input.
    let _not_blocked = SigSet::from(Signal::SIGHUP).thread_block();
    make_parents(&path).map_err(at("write", &path))?;
    let is_new = path.symlink_metadata().is_err();
    let file = open(&path, OpenOptions::new().write(true).create(true).truncate(false).mode(0o644));
    let mut file = file.map_err(at("write", &path))?;
    let set_attributes =
        || attributes.map_or(Ok(()), |new| replace(&path, new)).map_err(at("set the attributes of", &path));
    let mut fill = || {
        if is_new {
            set_attributes()?;
        }
        enlarge(io::stdin());
        answers.send(&Answer::Ready)?;
        if is_new {
            return receive(&mut file).map_err(at("write", &path));
        }
        let mut staged = Staged::new(&path);
        receive(&mut staged).map_err(at("write", &path))?;
        set_attributes()?;
        staged.overwrite(&mut file).map_err(at("write", &path))
    };
    let result = fill();
    if result.is_err() && is_new {
        let _stays = fs::remove_file(&path);
    }
    result.map(|()| path)
}

fn receive(file: &mut impl Write) -> io::Result<()> {
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut buffer = vec![0; PAYLOAD_MAX];
    loop {
        let length = next_record(&mut input, Record::Data)?;
        let Some(data) = buffer.get_mut(..length).filter(|data| !data.is_empty()) else { return Ok(()) };
        input.read_exact(data)?;
        file.write_all(data)?;
    }
}

fn replace(path: &Path, Attributes { prefix, values }: &Attributes) -> io::Result<()> {
    for name in attribute_names(path, prefix) {
        rustix::fs::removexattr(path, name)?;
    }
    for (name, value) in values {
        rustix::fs::setxattr(path, format!("{prefix}{name}"), value.as_bytes(), XattrFlags::empty())?;
    }
    Ok(())
}
