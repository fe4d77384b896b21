//! Files with environment variables, as `docker run --env-file` reads them.

use std::io;
use std::path::{Path, PathBuf};

use blixard_text::{Text, is_blank};

use crate::error::ManifestError;

/// Largest file in MiB. A command's environment is smaller.
const FILE_MIB_MAX: u64 = 1;

/// Reads the variables of all files, in this order.
///
/// # Errors
/// A file cannot be read, or a line is not valid.
pub fn read_all(paths: &[PathBuf]) -> Result<Vec<(String, String)>, ManifestError> {
    let mut all = vec![];
    for path in paths {
        all.extend(read(path)?);
    }
    Ok(all)
}

/// Reads the variables of one file. A name without a value takes that of this process.
///
/// # Errors
/// The file cannot be read, or a line is not valid.
pub fn read(path: &Path) -> Result<Vec<(String, String)>, ManifestError> {
    let lines = parse(&content(path)?).map_err(|reason| wrong(path, &reason))?;
    Ok(inherit(lines, |name| std::env::var(name).ok()))
}

/// Gives names without a value that of `look_up`. A name that it does not know is left out.
fn inherit(
    lines: Vec<(String, Option<String>)>,
    look_up: impl Fn(&str) -> Option<String>,
) -> Vec<(String, String)> {
    lines
        .into_iter()
        .filter_map(|(name, value)| value.or_else(|| look_up(&name)).map(|value| (name, value)))
        .collect()
}

/// The text of a file with variables.
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn content(path: &Path) -> Result<Text, ManifestError> {
    blixard_text::read_file(path, FILE_MIB_MAX).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => wrong(path, &error.to_string()),
        _ => ManifestError::local(format!("cannot read {}", path.display()), error),
    })
}

/// The text with LF as its line end. A file with CR alone would be one line, and often one comment.
pub(crate) fn with_line_feeds(text: &Text) -> String {
    let text = text.lossy();
    if text.contains('\n') { text.to_owned() } else { text.replace('\r', "\n") }
}

/// The error for a file that is not valid.
pub fn wrong(path: &Path, reason: &str) -> ManifestError {
    ManifestError::Usage {
        message: format!("{}: {reason}", path.display()),
        suggestion: "one NAME=VALUE in each line, without quotes; # begins a comment".into(),
    }
}

/// Parses the lines of a file. Values are taken as they are, with quotes and spaces.
///
/// # Errors
/// The first line that is not valid, and why.
pub fn parse(text: &Text) -> Result<Vec<(String, Option<String>)>, String> {
    let mut variables = vec![];
    for (number, line) in (1..).zip(with_line_feeds(text).split('\n')) {
        let line = line.trim_suffix('\r').trim_start_matches(is_blank);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if text.is_damaged(line) {
            return Err(format!("line {number} is not UTF-8; save the file in that encoding"));
        }
        // Files that a shell reads too.
        let line = line.strip_prefix("export ").map_or(line, str::trim_start);
        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (line.trim_end(), None),
        };
        if name.is_empty() {
            return Err(format!("line {number} has no name before ="));
        }
        if name.contains(char::is_whitespace) {
            return Err(format!("line {number}: the name {name:?} contains a space"));
        }
        variables.push((name.to_owned(), value));
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        let known = |name: &str| (name == "KNOWN").then(|| "here".to_owned());
        let variables = inherit(parse(&blixard_text::read(text.as_bytes(), 1).unwrap())?, known);
        Ok(variables.iter().map(|(name, value)| format!("[{name}|{value}]")).collect())
    }

    #[test]
    fn env_files_are_parsed_as_in_docker() {
        for (text, expected) in [
            ("A=b\nB=c", "[A|b][B|c]"),
            ("\u{feff}A=b\r\nB=c\r\n", "[A|b][B|c]"),
            ("\u{feff}A=b\n\u{feff}B=c\n\u{feff}# no", "[A|b][B|c]"),
            ("# no\n\n  # no\n  A=b", "[A|b]"),
            ("A=\"b c\" # d ", "[A|\"b c\" # d ]"),
            ("A=b=c\nB=", "[A|b=c][B|]"),
            ("KNOWN\nUNKNOWN\nKNOWN  ", "[KNOWN|here][KNOWN|here]"),
            ("# old Mac\rA=b\rB=c\r", "[A|b][B|c]"),
            ("", ""),
        ] {
            assert_eq!(parsed(text).as_deref(), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn files_that_a_shell_reads_too_are_accepted() {
        assert_eq!(parsed("export A=b\nexport  KNOWN").as_deref(), Ok("[A|b][KNOWN|here]"));
    }

    #[test]
    fn a_line_that_is_not_valid_is_named() {
        for (text, reason) in [("A=b\n=c", "line 2 has no name"), ("A B=c", "\"A B\" contains a space")] {
            let error = parsed(text).unwrap_err();
            assert!(error.contains(reason), "{text:?}: {error}");
        }
        let damaged = blixard_text::read(&b"# \xff\nA=\xff"[..], 1).unwrap();
        assert!(parse(&damaged).unwrap_err().contains("line 2 is not UTF-8"));
    }
}
