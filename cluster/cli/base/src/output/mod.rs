//! Printing to standard output and standard error: tables, JSON, YAML, names. Text from other users or guests
//! cannot control the terminal.

pub mod cluster;
pub mod gathered;
pub mod joined;
pub mod ports;
pub mod progress;
pub mod results;
pub mod screen;
pub mod standby;
pub mod terminal;
mod upgrade;

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use clap::ValueEnum;
use serde::Serialize;
use serde_json::Value;

use crate::error::CliError;
use screen::is_control;

/// The least room between two columns of a table.
const GAP: &str = "   ";

/// Most characters of a cell before the last column. Each other row is filled up to the widest cell.
const CELL_CHARS_MAX: usize = 1024;

static HIDES_PROGRESS: AtomicBool = AtomicBool::new(false);

/// Turns off lines of progress for the rest of this process. Results and notes are still printed.
pub fn hide_progress() {
    HIDES_PROGRESS.store(true, Ordering::Relaxed);
}

/// Where a command writes its results, and in which format.
#[derive(Debug, Clone, Copy)]
pub struct Output {
    pub format: Format,
    pub quiet: bool,
}

/// A table with a header. Each column is as wide as its widest cell.
pub struct Table {
    head: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new(head: &[&str]) -> Self {
        Self { head: head.iter().map(|name| (*name).to_owned()).collect(), rows: vec![] }
    }

    /// Reads what [`Self::render`] has written. Cells can contain the gap, but the names of columns cannot.
    fn of_text(text: &str) -> Self {
        let first = text.lines().next().unwrap_or_default();
        let after_gap = |at: &usize| {
            first.split_at_checked(*at).is_some_and(|(before, rest)| {
                (before.is_empty() || before.ends_with(GAP)) && !rest.starts_with(' ')
            })
        };
        let starts: Vec<usize> = (0..first.len()).filter(after_gap).collect();
        let mut lines = text.lines().map(|line| {
            let ends = starts.iter().skip(1).copied().chain([usize::MAX]);
            let cell =
                |(start, end): (&usize, usize)| line.chars().take(end).skip(*start).collect::<String>();
            starts.iter().zip(ends).map(|place| cell(place).trim_end().to_owned()).collect()
        });
        Self { head: lines.next().unwrap_or_default(), rows: lines.collect() }
    }

    pub fn row(&mut self, cells: Vec<String>) {
        let mut cells: Vec<String> = cells.iter().map(|cell| printable(cell)).collect();
        for cell in cells.iter_mut().rev().skip(1).filter(|cell| cell.chars().count() > CELL_CHARS_MAX) {
            *cell = cell.chars().take(CELL_CHARS_MAX - 1).chain(['…']).collect();
        }
        self.rows.push(cells);
    }

    /// The table as text. Each line ends with a newline.
    pub fn render(&self) -> String {
        let mut widths: Vec<usize> = self.head.iter().map(String::len).collect();
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        let mut text = String::new();
        for row in std::iter::once(&self.head).chain(&self.rows) {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                let cell = if cell.is_empty() { "-" } else { cell };
                // `format!` panics for a width above 65,535.
                line.extend([cell, " ".repeat(width.saturating_sub(cell.chars().count())).as_str(), GAP]);
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Replaces the characters that control a terminal.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if is_control(c) { '\u{fffd}' } else { c }).collect()
}

/// Escapes control characters that JSON (and YAML) allow unescaped. They only occur in quoted strings, so the
/// value stays the same.
fn escaped(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        if c == '\u{7f}' || (!c.is_ascii() && is_control(c)) {
            text.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            text.push(c);
        }
    }
    text
}

/// A value with its keys in alphabetical order. In a build together with the node, Cedar makes serde_json
/// keep the order of insertion.
fn sorted(value: &impl Serialize) -> Result<Value, CliError> {
    let mut value = serde_json::to_value(value).map_err(|e| CliError::Output(e.into()))?;
    value.sort_all_objects();
    Ok(value)
}

impl Output {
    /// Whether the output is JSON or YAML.
    pub fn structured(self) -> bool {
        matches!(self.format, Format::Json | Format::Yaml)
    }

    /// Whether to print only names or ids.
    pub fn names_only(self) -> bool {
        self.quiet || self.format == Format::Name
    }

    /// Whether tables have more columns.
    pub fn wide(self) -> bool {
        self.format == Format::Wide
    }

    /// Whether to show progress: only on a terminal, and not with `--quiet`, JSON or YAML.
    pub fn progress(self) -> bool {
        !self.quiet
            && !self.structured()
            && !gathered::is_on()
            && io::stderr().is_terminal()
            && !HIDES_PROGRESS.load(Ordering::Relaxed)
    }

    /// Prints text as it is.
    pub fn text(self, text: &str) -> Result<(), CliError> {
        if self.format == Format::Notes {
            return io::stderr().write_all(text.as_bytes()).map_err(CliError::Output);
        }
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(CliError::Output)
    }

    /// Prints a line.
    pub fn line(self, text: &str) -> Result<(), CliError> {
        self.text(&format!("{}\n", printable(text)))
    }

    /// Prints a value as YAML if that is the format, otherwise as JSON.
    pub fn value(self, value: &impl Serialize) -> Result<(), CliError> {
        let value = sorted(value)?;
        if self.format == Format::Yaml {
            return self.text(&escaped(&yaml(&value)));
        }
        let text = serde_json::to_string_pretty(&value).map_err(|e| CliError::Output(e.into()))?;
        self.text(&escaped(&format!("{text}\n")))
    }

    /// Prints a value on one line (YAML: as one document).
    pub fn event(self, value: &impl Serialize) -> Result<(), CliError> {
        let value = sorted(value)?;
        match self.format {
            Format::Yaml => self.text(&escaped(&format!("---\n{}", yaml(&value)))),
            _ => self.text(&escaped(&format!("{value}\n"))),
        }
    }

    /// Prints to standard error. A failure is ignored, because there is nowhere left to report it.
    pub fn note(self, text: &str) {
        if gathered::is_on() {
            return gathered::add(|listing| listing.notes.push(text.to_owned()));
        }
        let _ = writeln!(io::stderr().lock(), "{text}");
    }

    /// Prints an error.
    pub fn error(self, error: &CliError) {
        if error.is_closed_output() {
            return;
        }
        match self.format {
            Format::Json => self.note(&escaped(&error.to_json())),
            _ => self.note(&error.to_text().lines().map(printable).collect::<Vec<_>>().join("\n")),
        }
    }
}

/// The value in YAML 1.2 block style. Strings that are not plain words are quoted as in JSON, which is valid
/// YAML.
pub fn yaml(value: &Value) -> String {
    let mut text = String::new();
    yaml_block(value, 0, &mut text);
    text
}

fn yaml_block(value: &Value, depth: usize, text: &mut String) {
    let indent = "  ".repeat(depth);
    match value {
        Value::Object(map) if !map.is_empty() => {
            for (key, inner) in map {
                text.push_str(&format!("{indent}{}:", yaml_scalar(&Value::String(key.clone()))));
                yaml_inner(inner, depth + 1, text);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for inner in items {
                let mut block = String::new();
                yaml_block(inner, depth + 1, &mut block);
                let nested = "  ".repeat(depth + 1);
                text.push_str(&format!("{indent}- {}", block.trim_prefix(&nested)));
            }
        }
        scalar => text.push_str(&format!("{indent}{}\n", yaml_scalar(scalar))),
    }
}

fn yaml_inner(value: &Value, depth: usize, text: &mut String) {
    let nested = match value {
        Value::Object(map) => !map.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => false,
    };
    if nested {
        text.push('\n');
        yaml_block(value, depth, text);
    } else {
        text.push_str(&format!(" {}\n", yaml_scalar(value)));
    }
}

fn yaml_scalar(value: &Value) -> String {
    let Value::String(word) = value else { return value.to_string() };
    let plain = word.bytes().next().is_some_and(|b| b.is_ascii_alphabetic())
        && word.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_./".contains(&b))
        && !["null", "true", "false", "yes", "no", "on", "off", "y", "n"]
            .contains(&word.to_ascii_lowercase().as_str());
    if plain { word.clone() } else { value.to_string() }
}

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Table
    Table,
    /// Table with more columns
    Wide,
    /// JSON, also for errors
    Json,
    /// YAML
    Yaml,
    /// Names, one per line
    Name,
    /// Text on standard error, while standard output belongs to a workload
    #[value(skip)]
    Notes,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell_and_an_empty_cell_is_a_dash() {
        let mut table = Table::new(&["NAME", "ID"]);
        table.row(vec!["a-long-name".into(), "1".into()]);
        table.row(vec!["b".into(), String::new()]);
        assert_eq!(table.render(), "NAME          ID\na-long-name   1\nb             -\n");
    }

    #[test]
    fn a_long_cell_is_cut_unless_it_is_the_last() {
        let (mut table, long) = (Table::new(&["A", "B"]), "ä".repeat(70_000));
        table.row(vec![long.clone(), long.clone()]);
        assert_eq!(table.render(), format!("A{}B\n{}…   {long}\n", " ".repeat(1026), "ä".repeat(1023)));
    }

    #[test]
    fn escape_sequences_in_untrusted_text_do_not_reach_the_terminal() {
        let mut table = Table::new(&["REASON"]);
        table.row(vec!["\u{1b}[2Jgone\nnext".into()]);
        assert_eq!(table.render(), "REASON\n\u{fffd}[2Jgone\u{fffd}next\n");
    }

    #[test]
    fn json_output_has_no_control_characters_and_keeps_its_meaning() {
        let value = json!({"name\u{9d}": "\u{1b}]0;x\u{7}\u{9b}2J\u{7f}\u{202e}ä"});
        for text in [escaped(&value.to_string()), escaped(&yaml(&value))] {
            assert!(text.trim_end().chars().all(|c| !is_control(c)), "{text:?}");
        }
        let back: Value = serde_json::from_str(&escaped(&value.to_string())).unwrap();
        assert_eq!(back, value);
    }

    #[test]
    fn yaml_output_is_indented_and_quotes_strings_where_necessary() {
        let value = json!([{
            "name": "web", "id": "01ARZ3", "empty": {}, "none": null, "on": true, "list": ["a b", 1, []],
            "spec": { "env": { "A": "no", "B": "x: y" } }
        }]);
        assert_eq!(
            yaml(&sorted(&value).unwrap()),
            "- empty: {}\n  id: \"01ARZ3\"\n  list:\n    - \"a b\"\n    - 1\n    - []\n  name: web\n  none: null\n  \
             \"on\": true\n  spec:\n    env:\n      A: \"no\"\n      B: \"x: y\"\n"
        );
    }
}
