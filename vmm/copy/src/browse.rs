//! Lists a folder and reads a file, for clients that show the files of a guest.

use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::error::CopyError;
use crate::words::encode;

/// Most entries that are listed. A line with the kind `+` says that there are more.
const ENTRIES_MAX: usize = 10_000;

/// Writes a line `KIND BYTES SECONDS MODE:UID:GID NAME` for each entry. The kind is `d` for a folder, `f` for
/// a regular file and `o` for anything else. A link is described by its target. The name is encoded like a
/// path in a request.
pub(crate) fn list(path: &Path, output: impl Write) -> Result<(), CopyError> {
    let listed = || {
        let (mut output, mut entries) = (BufWriter::new(output), fs::read_dir(path)?);
        for entry in entries.by_ref().take(ENTRIES_MAX) {
            let entry = entry?;
            // The workload may have deleted it meanwhile.
            let Ok(found) = fs::metadata(entry.path()).or_else(|_| entry.metadata()) else { continue };
            let name = encode(&entry.file_name()).replace('\n', "%0A");
            let access = format!("{:o}:{}:{}", found.mode() & 0o777, found.uid(), found.gid());
            writeln!(output, "{} {} {} {access} {name}", kind(&found), found.len(), found.mtime())?;
        }
        if entries.next().is_some() {
            writeln!(output, "+")?;
        }
        output.flush()
    };
    listed().map_err(CopyError::at("list", path))
}

fn kind(found: &Metadata) -> char {
    match (found.is_dir(), found.is_file()) {
        (true, _) => 'd',
        (_, true) => 'f',
        _ => 'o',
    }
}

/// Writes the content of a regular file. A pipe or a device might never end.
pub(crate) fn read(path: &Path, mut output: impl Write) -> Result<(), CopyError> {
    let mut copied = || {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"));
        }
        io::copy(&mut File::open(path)?, &mut output)?;
        output.flush()
    };
    copied().map_err(CopyError::at("read", path))
}

#[cfg(test)]
mod tests {
    use std::ffi::{OsStr, OsString};
    use std::os::unix::ffi::OsStrExt;

    use crate::program::{NAME, Request};

    fn run(verb: &str, path: &str) -> Result<String, u8> {
        let request = Request::from_args([NAME, verb, path].into_iter().map(OsString::from)).unwrap();
        let mut output = vec![];
        request.run(std::io::empty(), &mut output).map_err(|error| error.code())?;
        Ok(String::from_utf8(output).unwrap())
    }

    #[test]
    fn a_listed_name_leads_back_to_its_file() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(OsStr::from_bytes(b"a b\n%\xff")), "text").unwrap();
        std::os::unix::fs::symlink("/", folder.path().join("link")).unwrap();
        let top = folder.path().to_str().unwrap();
        let listing = run("list", top).unwrap();
        let line = |kind| listing.lines().find(|line| line.starts_with(kind)).unwrap();
        assert_eq!(listing.lines().count(), 2);
        assert!(line("d ").ends_with(" link"), "{listing}");
        let name = line("f 4 ").splitn(5, ' ').last().unwrap();
        assert_eq!(run("read", &format!("{top}/{name}")).as_deref(), Ok("text"));
        assert_eq!([run("read", "/dev/zero"), run("list", &format!("{top}/none"))], [Err(1), Err(3)]);
    }
}
