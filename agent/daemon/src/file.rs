//! Parses a file of settings so that a syntax error does not hide other problems.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_text::Text;
use toml::Table;
use toml::de::Error;

use crate::Problem;

/// Largest file in MiB.
const FILE_MIB_MAX: u64 = 1;
/// Maximum number of syntax errors that are reported.
const ERRORS_MAX: usize = 20;

/// Returns the settings on the lines that can be parsed, and a problem for each other line.
pub fn parse(path: &Path) -> (Table, Vec<Problem>) {
    let wrong = |reason: String| {
        let allowed = "a file in TOML of at most 1 MiB".into();
        Problem { field: path.display().to_string(), value: None, origin: None, reason, allowed }
    };
    let text = match blixard_text::read_file(path, FILE_MIB_MAX).and_then(Text::intact) {
        Ok(text) => text,
        Err(error) => return (Table::new(), vec![wrong(format!("cannot read it: {error}"))]),
    };
    // The parser can recover by itself, but it then stops early and keeps invalid lines as keys.
    let mut reasons = BTreeMap::new();
    let table = loop {
        let rest = without(&text, &reasons);
        let error: Error = match rest.parse() {
            Ok(table) => break Some(table),
            Err(error) => error,
        };
        let before = error.span().map_or(0, |span| span.start);
        let line = rest.bytes().take(before).filter(|byte| *byte == b'\n').count() + 1;
        if reasons.len() >= ERRORS_MAX || reasons.contains_key(&line) {
            break None;
        }
        // The whole error quotes the line, which may contain a secret. This message quotes a number.
        let is_number = error.message().starts_with("invalid type");
        let message = if is_number { "the number is too large" } else { error.message() };
        reasons.insert(line, format!("cannot parse line {line}: {message}"));
    };
    let unchecked = table.is_none().then(|| "its other lines cannot be checked".to_owned());
    (table.unwrap_or_default(), reasons.into_values().chain(unchecked).map(wrong).collect())
}

/// Empties the lines with syntax errors. After an invalid header it empties the whole table, whose keys would
/// otherwise be checked as part of the previous one.
fn without(text: &str, errors: &BTreeMap<usize, String>) -> String {
    let (mut rest, mut in_wrong_table) = (String::new(), false);
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        let is_wrong = errors.contains_key(&number);
        if line.trim_start().starts_with('[') {
            in_wrong_table = is_wrong;
        }
        rest.push_str(if is_wrong || in_wrong_table { "\n" } else { line });
    }
    rest
}
