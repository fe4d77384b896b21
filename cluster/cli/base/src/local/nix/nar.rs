//! Reads archives of Nix (NAR), as its manual specifies them in "Nix Archive Format".

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Longest name, link target or path: that of Linux. This also limits the depth of folders.
const TEXT_MAX: usize = 4096;

/// An entry of an archive.
pub enum Entry<'a> {
    Folder,
    Link(&'a Path),
    File { is_executable: bool, size: u64, content: &'a mut dyn Read },
}

/// Calls `visit` for each entry, with its path below `root`. A folder comes before its entries.
pub fn read(
    source: &mut dyn Read,
    root: &Path,
    visit: &mut dyn FnMut(&Path, Entry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let (mut nar, mut path, mut depth) = (Words(source), root.to_owned(), 0_usize);
    nar.expect(&["nix-archive-1"])?;
    loop {
        let mut is_in_folder = nar.node(&path, visit)?;
        // Climbs until a folder has a further entry.
        loop {
            if is_in_folder {
                match nar.word()?.as_slice() {
                    b"entry" => break,
                    b")" => {}
                    _ => return Err(wrong()),
                }
            }
            let Some(less) = depth.checked_sub(1) else { return Ok(()) };
            nar.expect(&[")"])?;
            path.pop();
            (depth, is_in_folder) = (less, true);
        }
        nar.expect(&["(", "name"])?;
        let name = nar.word()?;
        if matches!(name.as_slice(), b"" | b"." | b"..")
            || name.contains(&b'/')
            || path.as_os_str().len() > TEXT_MAX
        {
            return Err(wrong());
        }
        nar.expect(&["node"])?;
        path.push(OsString::from_vec(name));
        depth += 1;
    }
}

fn wrong() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is not an archive of Nix")
}

/// Each word has its length before it, and is padded to a multiple of 8 bytes.
struct Words<'a>(&'a mut dyn Read);

impl Words<'_> {
    /// Reads a whole file or link, or only the beginning of a folder. Returns whether it is a folder.
    fn node(
        &mut self,
        path: &Path,
        visit: &mut dyn FnMut(&Path, Entry<'_>) -> io::Result<()>,
    ) -> io::Result<bool> {
        self.expect(&["(", "type"])?;
        match self.word()?.as_slice() {
            b"directory" => return visit(path, Entry::Folder).map(|()| true),
            b"symlink" => {
                self.expect(&["target"])?;
                visit(path, Entry::Link(&PathBuf::from(OsString::from_vec(self.word()?))))?;
            }
            b"regular" => {
                let is_executable = match self.word()?.as_slice() {
                    b"executable" => self.expect(&["", "contents"]).map(|()| true)?,
                    b"contents" => false,
                    _ => return Err(wrong()),
                };
                let size = self.number()?;
                let mut content = Read::take(&mut *self.0, size);
                visit(path, Entry::File { is_executable, size, content: &mut content })?;
                io::copy(&mut content, &mut io::sink())?;
                self.skip_padding(size)?;
            }
            _ => return Err(wrong()),
        }
        self.expect(&[")"]).map(|()| false)
    }

    fn number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    }

    fn skip_padding(&mut self, length: u64) -> io::Result<()> {
        io::copy(&mut Read::take(&mut *self.0, length.wrapping_neg() % 8), &mut io::sink()).map(drop)
    }

    fn word(&mut self) -> io::Result<Vec<u8>> {
        let length = self.number()?;
        let mut word = vec![0; usize::try_from(length).ok().filter(|it| *it <= TEXT_MAX).ok_or_else(wrong)?];
        self.0.read_exact(&mut word)?;
        self.skip_padding(length)?;
        Ok(word)
    }

    fn expect(&mut self, words: &[&str]) -> io::Result<()> {
        words.iter().try_for_each(|word| if self.word()? == word.as_bytes() { Ok(()) } else { Err(wrong()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(words: &str) -> io::Result<Vec<PathBuf>> {
        let mut bytes = vec![];
        for word in words.split(' ') {
            bytes.extend((word.len() as u64).to_le_bytes());
            bytes.extend(word.as_bytes());
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        }
        let mut found = vec![];
        let mut visit = |path: &Path, _: Entry<'_>| {
            found.push(path.to_owned());
            Ok(())
        };
        read(&mut bytes.as_slice(), Path::new("/r"), &mut visit).map(|()| found)
    }

    #[test]
    fn a_cut_archive_and_a_name_that_leaves_its_folder_are_refused() {
        let whole = "nix-archive-1 ( type directory entry ( name a node ( type directory ) ) \
                     entry ( name b node ( type regular contents text ) ) )";
        assert_eq!(paths(whole).unwrap(), ["/r", "/r/a", "/r/b"].map(PathBuf::from));
        for (at, _) in whole.match_indices(' ') {
            assert!(paths(whole.split_at(at).0).is_err(), "{at}");
        }
        for name in ["..", "x/y", &"n".repeat(5000)] {
            assert!(paths(&whole.replace("name b", &format!("name {name}"))).is_err());
        }
    }
}
