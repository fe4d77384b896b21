//! Files with environment variables, as `docker run --env-file` reads them.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::CliError;

/// Largest file in bytes. A command's environment is smaller.
const FILE_MAX: u64 = 1 << 20;

/// Reads the variables of all files, in this order.
///
/// # Errors
/// A file cannot be read, or a line is not valid.
pub fn read_all(paths: &[PathBuf]) -> Result<Vec<(String, String)>, CliError> {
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
pub fn read(path: &Path) -> Result<Vec<(String, String)>, CliError> {
    let mut text = vec![];
    let length = File::open(path).and_then(|file| file.take(FILE_MAX + 1).read_to_end(&mut text));
    length.map_err(|error| CliError::local(format!("cannot read {}", path.display()), error))?;
    let parsed = if text.len() > usize::try_from(FILE_MAX).unwrap_or(usize::MAX) {
        Err("the file is larger than 1 MiB".to_owned())
    } else {
        parse(&text, |name| std::env::var(name).ok())
    };
    parsed.map_err(|reason| CliError::Usage {
        message: format!("{}: {reason}", path.display()),
        suggestion: "one NAME=VALUE in each line, without quotes; # begins a comment".into(),
    })
}

/// Parses the lines of a file. Values are taken as they are, with quotes and spaces. `look_up` has the values
/// for names without one; a name that it does not know is left out.
///
/// # Errors
/// The first line that is not valid, and why.
pub fn parse(text: &[u8], look_up: impl Fn(&str) -> Option<String>) -> Result<Vec<(String, String)>, String> {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    let mut variables = vec![];
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let line = str::from_utf8(line).map_err(|_| format!("line {number} is not UTF-8"))?;
        let line = line.strip_suffix('\r').unwrap_or(line).trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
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
        let value = value.or_else(|| look_up(name));
        variables.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        let known = |name: &str| (name == "KNOWN").then(|| "here".to_owned());
        let variables = parse(text.as_bytes(), known)?;
        Ok(variables.iter().map(|(name, value)| format!("[{name}|{value}]")).collect())
    }

    #[test]
    fn env_files_are_parsed_as_in_docker() {
        for (text, expected) in [
            ("A=b\nB=c", "[A|b][B|c]"),
            ("\u{feff}A=b\r\nB=c\r\n", "[A|b][B|c]"),
            ("# no\n\n  # no\n  A=b", "[A|b]"),
            ("A=\"b c\" # d ", "[A|\"b c\" # d ]"),
            ("A=b=c\nB=", "[A|b=c][B|]"),
            ("KNOWN\nUNKNOWN\nKNOWN  ", "[KNOWN|here][KNOWN|here]"),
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
        assert!(parse(b"A=\xff", |_| None).unwrap_err().contains("line 1 is not UTF-8"));
    }
}
