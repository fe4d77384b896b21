//! Parses a file of settings so that a syntax error does not hide other problems.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use toml::Table;
use toml::de::{DeTable, Error};

use crate::Problem;

/// Largest file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of syntax errors that are reported.
const ERRORS_MAX: usize = 50;

/// Returns the settings on the lines that can be parsed, and a problem for each other line.
pub fn parse(path: &Path) -> (Table, Vec<Problem>) {
    let wrong = |reason: String| {
        let allowed = "a file in TOML of at most 1 MiB".into();
        Problem { field: path.display().to_string(), value: None, origin: None, reason, allowed }
    };
    let text = match read(path) {
        Ok(text) => text,
        Err(reason) => return (Table::new(), vec![wrong(reason)]),
    };
    let first: Error = match text.parse() {
        Ok(table) => return (table, Vec::new()),
        Err(error) => error,
    };
    let mut errors = BTreeMap::new();
    for error in [first].into_iter().chain(DeTable::parse_recoverable(&text).1).take(ERRORS_MAX) {
        let before = error.span().map_or(0, |span| span.start);
        let line = text.bytes().take(before).filter(|byte| *byte == b'\n').count() + 1;
        errors.entry(line).or_insert(error);
    }
    // Neither the parser's whole message nor the table that it recovers is used. Both contain text of the
    // wrong lines, which may be a secret.
    let rest = without(&text, &errors).parse().unwrap_or_default();
    let reasons = errors.iter().map(|(line, error)| format!("cannot parse line {line}: {}", error.message()));
    (rest, reasons.map(wrong).collect())
}

fn read(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
    let bytes = read.map_err(|error| format!("cannot read it: {error}"))?;
    let fits = u64::try_from(bytes).is_ok_and(|bytes| bytes <= FILE_BYTES_MAX);
    if fits { Ok(text) } else { Err("is too large".into()) }
}

/// Removes the wrong lines. After a wrong header it removes the whole table, whose keys would otherwise be
/// checked as part of the previous one.
fn without(text: &str, errors: &BTreeMap<usize, Error>) -> String {
    let (mut rest, mut in_wrong_table) = (String::new(), false);
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        let is_wrong = errors.contains_key(&number);
        if line.trim_start().starts_with('[') {
            in_wrong_table = is_wrong;
        }
        if !is_wrong && !in_wrong_table {
            rest.push_str(line);
        }
    }
    rest
}
